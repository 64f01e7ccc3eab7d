"""The interface through which queries read the points of one device."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Protocol

from iotdb_cluster.common.columns import Int64Array, RowBatch, Values
from iotdb_cluster.common.limits import SCAN_BATCH_ROWS
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage.chunk.counters import ScanCounters


class ReadInterface(Protocol):
    """Reads stored points. Implemented by `ShardReader`, and by classes that merge or fake shards.

    Every method may be called from a worker thread. A series is identified by device, measurement *and* type; points
    written under another type are not returned. Bounds are inclusive. Methods raise CorruptData if a file is corrupt.
    """

    def series(self) -> list[tuple[str, str, DataType]]:
        """Return the sorted (device, measurement, type) of every series with a live point."""
        ...

    def read(
        self,
        device: str,
        measurement: str,
        kind: DataType,
        low: int,
        high: int,
        ascending: bool = True,
        batch_rows: int = SCAN_BATCH_ROWS,
    ) -> Iterator[tuple[Int64Array, Values]]:
        """Yield a series' points with low <= time <= high, as non-empty (times, values) of at most `batch_rows`.

        Times strictly ascend, or descend, across batches. The arrays are native and contiguous, and must not be
        modified. Pages are decoded on demand.
        """
        ...

    def read_device(
        self,
        device: str,
        wanted: Sequence[tuple[str, DataType]],
        low: int,
        high: int,
        ascending: bool = True,
        batch_rows: int = SCAN_BATCH_ROWS,
        counters: ScanCounters | None = None,
    ) -> Iterator[RowBatch]:
        """Yield several series of one device joined by time, with a null if a series has no point at a time.

        Rows in which every series is null are omitted. Order and batching are the same as for `read`.
        """
        ...
