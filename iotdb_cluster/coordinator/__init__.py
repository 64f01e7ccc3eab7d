"""Handles client requests on the node that receives them: checks and plans them, and sends them to group leaders."""

from __future__ import annotations

from iotdb_cluster.coordinator.access.audit import AuditLog
from iotdb_cluster.coordinator.assembly import Coordinator
from iotdb_cluster.coordinator.corrections.findings import (
    backup_warnings,
    correction_findings,
    corrections_of,
)
from iotdb_cluster.coordinator.read.shard_routes import ShardDirectory
from iotdb_cluster.coordinator.schema.changes import SchemaChanges
from iotdb_cluster.coordinator.write.database_loader import DatabaseLoader
from iotdb_cluster.coordinator.write.writer import BlockWriter

__all__ = [
    "AuditLog",
    "BlockWriter",
    "Coordinator",
    "DatabaseLoader",
    "SchemaChanges",
    "ShardDirectory",
    "backup_warnings",
    "correction_findings",
    "corrections_of",
]
