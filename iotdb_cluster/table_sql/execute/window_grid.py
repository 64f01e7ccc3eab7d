"""The time extent of a scan's rows, and the windows that cover it."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.table_sql.expressions.temporal.bins import Bins
from iotdb_cluster.tables.arrays import to_int64
from iotdb_cluster.tables.scans.interface import AggregateScan, BatchCursor, DeviceList, LatestScan, TableReader


@dataclass(frozen=True, slots=True)
class RowTimeProbe:
    """Looks up the times and counts of some devices' rows, without reading the rows."""

    reader: TableReader
    devices: DeviceList

    def edges(self, low: int, high: int, *, newest: bool, any_device: bool = False) -> Steps[Int64Array]:
        """Return the time of each device's last row in a range, newest first; or of its first row, oldest first.

        With `any_device`, only the first of these times is certain to be returned.
        """
        end = "last" if newest else "first"
        cursor = self.reader.scan(LatestScan(self.devices, (), low, high, (end,), any_device))
        times = np.sort((yield from _column(cursor, f"{end}_time")))
        return times[::-1] if newest else times

    def rows(self, low: int, high: int) -> Steps[int]:
        """Count the rows in a range; for a view, its points."""
        scan = AggregateScan(self.devices, (), np.array([low]), np.array([high]), self.devices.groups(()), False)
        return int((yield from _column(self.reader.scan(scan), "rows")).sum())


def _column(cursor: BatchCursor, name: str) -> Steps[Int64Array]:
    arrays: list[Int64Array] = [np.zeros(0, np.int64)]
    while (batch := (yield from cursor.next())) is not None:
        arrays.append(to_int64(batch[name]))
    return np.concatenate(arrays)


@dataclass(frozen=True, slots=True)
class WindowGrid:
    """The time windows of a grouping, clipped to [low, high].

    For calendar windows, `starts` lists the start of each window except the first, and `labels` has all labels.
    """

    low: int
    high: int
    bins: Bins | None = None
    starts: Int64Array | None = None
    labels: Int64Array | None = None

    def labels_of(self, times: Int64Array) -> Int64Array:
        """Return the label of the calendar window that contains each time."""
        if self.starts is None or self.labels is None:  # no windows were listed because there are no rows
            return times
        return self.labels[np.searchsorted(self.starts, times, "right")]

    def start_of(self, time: int) -> int:
        """Return the first time of the window that contains `time`; without windows, that time."""
        if self.starts is not None:
            return int(self.starts[self.starts <= time].max(initial=self.low))
        return time if self.bins is None else max(self.low, self.bins.label_of(time))

    def end_of(self, time: int) -> int:
        if self.starts is not None:
            return int((self.starts[self.starts > time] - 1).min(initial=self.high))
        return time if self.bins is None else min(self.high, self.bins.label_of(time) + self.bins.width - 1)

    def windows(self, low: int, high: int) -> tuple[Int64Array, Int64Array]:
        """Return the inclusive bounds of the windows, clipped to a range; without windows, of that range."""
        inner_starts: Int64Array = np.zeros(0, np.int64)
        if self.starts is not None:
            inner_starts = self.starts[(self.starts > low) & (self.starts <= high)]
        elif self.bins is not None and (count := self.bins.count(low, high)) > 1:
            inner_starts = self.bins.label_of(low) + self.bins.width + np.arange(count - 1) * self.bins.width
        return np.append(low, inner_starts), np.append(inner_starts - 1, high)
