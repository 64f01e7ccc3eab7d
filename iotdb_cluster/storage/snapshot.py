"""The immutable view of a shard that readers use."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol

from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.storage.chunk.grouping import SeriesKey
from iotdb_cluster.storage.memtable import Memtable
from iotdb_cluster.storage.shared.parts import UnitFile
from iotdb_cluster.storage.tables import Table
from iotdb_cluster.storage.tombstones import Tombstone
from iotdb_cluster.storage.types import UnitId


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The files, memtables and tombstones of a shard at one point in time, each in write order."""

    unit: UnitId
    files: tuple[UnitFile, ...]
    memtables: tuple[Memtable, ...]
    tombstones: tuple[Tombstone, ...]
    sequence: int  # sequence number of the last write in the snapshot
    settled: int  # sequence number of the last flushed write or the last deletion
    number: int  # identifies the `Shard` object within this process


class SnapshotReader(Protocol):
    """The part of a `ShardReader` that multi-device scans use."""

    @property
    def snapshot(self) -> Snapshot: ...

    def rows(self, device: str, wanted: Sequence[SeriesKey], low: int, high: int) -> Iterator[Table]:
        """Yield the live rows of one device in the order of time."""
        ...

    def report_corruption(self, error: CorruptData) -> None:
        """Mark the shard as corrupt."""
        ...
