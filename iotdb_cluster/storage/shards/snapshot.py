"""The immutable view of a shard that readers use."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol

from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.storage.chunk.counters import ScanCounters
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.memory.memtable import Memtable
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.rows.row_set import RowSet
from iotdb_cluster.storage.shards.latest_cache import LatestCache
from iotdb_cluster.storage.shared.parts import ShardFile
from iotdb_cluster.storage.tombstones import Tombstone
from iotdb_cluster.storage.types import ShardId

type SharedRows = tuple[ChunkFile, int, int]  # a shared file, and the first and last time of a shard's part


@dataclass(frozen=True, slots=True)
class ShardSnapshot:
    """The files, memtables and tombstones of a shard at one point in time, each in write order."""

    shard: ShardId
    files: tuple[ShardFile, ...]
    memtables: tuple[Memtable, ...]
    tombstones: tuple[Tombstone, ...]
    sequence: int  # sequence number of the last write in the snapshot
    settled: int  # sequence number of the last flushed write or the last deletion
    instance_id: int  # identifies the `Shard` object within this process


class SnapshotReader(Protocol):
    """The part of a `ShardReader` that multi-device scans use."""

    @property
    def latest_cache(self) -> LatestCache: ...

    @property
    def shard_id(self) -> ShardId: ...

    @property
    def version(self) -> tuple[int, int]: ...

    @property
    def snapshot(self) -> ShardSnapshot: ...

    def shared_rows(self) -> SharedRows | None: ...

    def rows(
        self,
        device: str,
        wanted: Sequence[SeriesKey],
        low: int,
        high: int,
        ascending: bool = True,
        counters: ScanCounters | None = None,
    ) -> Iterator[RowSet]:
        """Yield the live rows of one device in the order of time."""
        ...

    def report_corruption(self, error: CorruptData) -> None:
        """Mark the shard as corrupt."""
        ...
