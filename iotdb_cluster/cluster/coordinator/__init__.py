"""Client requests at the node that receives them: checked, planned, sent to the leaders of groups, and answered."""

from __future__ import annotations

from iotdb_cluster.cluster.coordinator.access.audit import Audit
from iotdb_cluster.cluster.coordinator.assembly import Coordinator
from iotdb_cluster.cluster.coordinator.read.shard_routes import Directory
from iotdb_cluster.cluster.coordinator.schema.changes import SchemaChanges
from iotdb_cluster.cluster.coordinator.write.writer import Writer

__all__ = [
    "Audit",
    "Coordinator",
    "Directory",
    "SchemaChanges",
    "Writer",
]
