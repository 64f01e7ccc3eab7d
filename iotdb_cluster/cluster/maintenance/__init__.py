"""A node's background work: checkpoints and flushes, compaction, expiry, cleanup, scrubbing and content digests."""

from __future__ import annotations

from iotdb_cluster.cluster.maintenance.assembly import Maintenance
from iotdb_cluster.cluster.maintenance.checkpoints import Checkpointer
from iotdb_cluster.cluster.maintenance.digests import ContentDigests, corrupt_replica_error
from iotdb_cluster.cluster.maintenance.freezing import (
    SourceTtls,
    erased_cutoffs,
    freeze_before_drop,
    freeze_erased_windows,
    source_databases,
    view_cutoffs,
    without_erased_windows,
)
from iotdb_cluster.cluster.maintenance.scrub_duration import scrub_duration_findings
from iotdb_cluster.cluster.maintenance.undo_holds import UndoHolds, ViewLineage, lineage_of, lineages

__all__ = [
    "Checkpointer",
    "ContentDigests",
    "Maintenance",
    "SourceTtls",
    "UndoHolds",
    "ViewLineage",
    "corrupt_replica_error",
    "erased_cutoffs",
    "freeze_before_drop",
    "freeze_erased_windows",
    "lineage_of",
    "lineages",
    "scrub_duration_findings",
    "source_databases",
    "view_cutoffs",
    "without_erased_windows",
]
