"""The rule by which snapshots and backups recognize an unchanged shard. See docs/design/unchanged-shards.md.

Within one history of the log, copies with equal fingerprints have applied the same changes, whatever their files are.
That does not show that the files are intact, and different fingerprints do not show that the points differ.
"""

from __future__ import annotations

from typing import NamedTuple

from iotdb_cluster.storage.disk.filenames import GENERATION_SHIFT, directory_number
from iotdb_cluster.storage.disk.manifest import ManifestState
from iotdb_cluster.storage.types import NO_POSITION, FileInfo, Position, ShardId


class ShardFingerprint(NamedTuple):
    """Identifies the points of a shard by the log entries that have changed it."""

    shard: ShardId
    generation: int
    last_change: Position
    lineage: int


class FileFingerprint(NamedTuple):
    """Identifies a chunk file by the writes of a shard that it has, and by its size and checksum.

    A file's `folded` position plays no part, because it also rises for deletions that leave the bytes as they are.
    """

    shard: ShardId
    low: Position
    high: Position
    unused: Position  # snapshot offers need this field, in which releases up to 0.8 send `folded`
    size: int
    crc32c: int


def fingerprint_of(shard: ShardId, directory: str, state: ManifestState) -> ShardFingerprint:
    """Return the fingerprint of a shard, given the name or path of its directory, and its manifest."""
    return ShardFingerprint(shard, directory_number(directory) >> GENERATION_SHIFT, state.last_change, state.lineage)


def file_fingerprint(shard: ShardId, info: FileInfo) -> FileFingerprint:
    """Return the fingerprint of a shard's file. For a part, it stands for the whole shared file."""
    return FileFingerprint(shard, info.low, info.high, NO_POSITION, info.whole_bytes, info.crc32c)
