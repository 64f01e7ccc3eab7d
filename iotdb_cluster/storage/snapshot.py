"""What a unit consists of at one moment."""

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
    """Files, memtables and tombstones are each in the order of their writes."""

    unit: UnitId
    files: tuple[UnitFile, ...]
    memtables: tuple[Memtable, ...]
    tombstones: tuple[Tombstone, ...]
    sequence: int  # of the last write that belongs to it
    settled: int  # ... of the last one that is not in these memtables, or of the last deletion
    number: int  # of the unit in the running program


class SnapshotReader(Protocol):
    """What multi-device reads need of a `UnitReader`."""

    @property
    def snapshot(self) -> Snapshot: ...

    def rows(self, device: str, wanted: Sequence[SeriesKey], low: int, high: int) -> Iterator[Table]:
        """Yield the live rows of one device in the order of time."""
        ...

    def report_corruption(self, error: CorruptData) -> None:
        """Mark the unit as corrupt."""
        ...
