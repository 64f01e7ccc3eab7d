"""How points are read, whoever holds them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Protocol

from iotdb_cluster.common.columns import DataType, Int64Array, RowBatch, Values
from iotdb_cluster.common.limits import SCAN_BATCH_ROWS
from iotdb_cluster.storage.shared.parts import FilePart
from iotdb_cluster.storage.statistics.windows import BlockSource


class ReadInterface(Protocol):
    """`UnitReader` for one unit; anything else that merges or fakes several.

    Every method may be called from a worker thread. A series is named by device, measurement *and* type; points that
    were written under another type are not seen. Bounds are inclusive. SystemFault (CorruptData) where a file of the
    unit is damaged.
    """

    def series(self) -> list[tuple[str, str, DataType]]:
        """(device, measurement, type) of every series with a live point, sorted."""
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
        """The points with low <= time <= high: non-empty batches (times int64[n], values[n]), n <= batch_rows.

        Times are strictly ascending (descending) over all batches; arrays are native and contiguous, and not to be
        written to. Pages are decoded as they are needed.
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
    ) -> Iterator[RowBatch]:
        """Rows of several series of one device, joined by time: one column for each wanted, null where it has no point.

        Rows in which every wanted series is null do not appear. Otherwise as `read`.
        """
        ...

    def parts(self) -> Sequence[FilePart] | None:
        """For `statistics_of`: the parts of shared files that are all of the unit; None where it has anything else."""
        ...

    def wholes(self, series: Sequence[tuple[str, str, DataType]]) -> Sequence[bytes | None]:
        """For `statistics_of`: of each series the BLOCK records that together are all of its points here, ascending.

        None where that is not known without a look at points.
        """
        ...

    def sources(self, device: str, measurement: str, kind: DataType, low: int, high: int) -> list[BlockSource]:
        """For `statistics_of`: what holds points of a series with low <= time <= high, the earliest writes first."""
        ...
