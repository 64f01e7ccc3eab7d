"""Copies data between nodes, to move slots between groups and to repair corrupt shards."""

from __future__ import annotations

from iotdb_cluster.cluster.slot_moves.assembly import SlotMoveServices
from iotdb_cluster.cluster.slot_moves.file_copy import (
    ChecksumMismatch,
    CopyServer,
    FileFetcher,
    ListedFile,
)

__all__ = [
    "ChecksumMismatch",
    "CopyServer",
    "FileFetcher",
    "ListedFile",
    "SlotMoveServices",
]
