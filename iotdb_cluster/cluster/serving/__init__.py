"""Serves the requests that coordinators send to a group's leader: writes, schema reads and point reads."""

from __future__ import annotations

from iotdb_cluster.cluster.serving.census import CensusServing
from iotdb_cluster.cluster.serving.compared_inserts import ComparedInserts
from iotdb_cluster.cluster.serving.conditional_changes import ConditionalChanges
from iotdb_cluster.cluster.serving.link_changes import LinkChangeServing
from iotdb_cluster.cluster.serving.load_comparisons import LoadComparisons
from iotdb_cluster.cluster.serving.points import PointServing
from iotdb_cluster.cluster.serving.schema import SchemaServing
from iotdb_cluster.cluster.serving.undo_sources import UndoSources
from iotdb_cluster.cluster.serving.writes import WriteServing

__all__ = [
    "CensusServing",
    "ComparedInserts",
    "ConditionalChanges",
    "LinkChangeServing",
    "LoadComparisons",
    "PointServing",
    "SchemaServing",
    "UndoSources",
    "WriteServing",
]
