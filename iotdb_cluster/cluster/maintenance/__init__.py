"""A node's background work: checkpoints and flushes, compaction, expiry, cleanup and content digests."""

from __future__ import annotations

from iotdb_cluster.cluster.maintenance.assembly import Maintenance
from iotdb_cluster.cluster.maintenance.checkpoints import Checkpointer
from iotdb_cluster.cluster.maintenance.digests import ContentDigests, corrupt_replica_error

__all__ = [
    "Checkpointer",
    "ContentDigests",
    "Maintenance",
    "corrupt_replica_error",
]
