"""What the leader of a group serves: writes, its part of the schema, and points."""

from __future__ import annotations

from iotdb_cluster.cluster.serving.census import CensusServing
from iotdb_cluster.cluster.serving.compared_inserts import ComparedInserts
from iotdb_cluster.cluster.serving.points import PointServing
from iotdb_cluster.cluster.serving.schema import SchemaServing
from iotdb_cluster.cluster.serving.writes import WriteServing

__all__ = [
    "CensusServing",
    "ComparedInserts",
    "PointServing",
    "SchemaServing",
    "WriteServing",
]
