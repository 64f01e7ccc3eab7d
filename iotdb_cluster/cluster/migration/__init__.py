"""Copies data between nodes, to move slots between groups and to repair corrupt shards."""

from __future__ import annotations

from iotdb_cluster.cluster.migration.assembly import Migration
from iotdb_cluster.cluster.migration.file_copy import BrokenFile, Fetcher, ListedFile, SharedCopies, listed_files

__all__ = [
    "BrokenFile",
    "Fetcher",
    "ListedFile",
    "Migration",
    "SharedCopies",
    "listed_files",
]
