"""Reads a scan in growing time ranges from one end, until it has enough rows: in all, or for each device."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import numpy as np
import pyarrow as pa

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.time_units import DAY_S
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.table_sql.execute.window_grid import RowTimeProbe, WindowGrid
from iotdb_cluster.table_sql.plan.scans import LimitedRows, ScanPlan, TimeLimit, WindowStates
from iotdb_cluster.tables.arrays import to_int64
from iotdb_cluster.tables.scans.fragments import DEVICE, FragmentConditions, FragmentDeclinedError
from iotdb_cluster.tables.scans.interface import AggregateScan, BatchCursor, RowScan, TableReader

FIRST_ROWS = tunable(2_048, tests=(4,))  # minimum target of the first range; so few rows cost less than another request
GROWTH_MIN, GROWTH_MAX = 2, 16
LONG_GROWTH_MAX = 4  # growth of a range of more than a day, whose cost is dominated by its rows
LEAP_SECONDS = 7 * DAY_S  # least width of a range whose cost is bounded otherwise
LEAP_GROWTH_MAX = 8
FEW_DEVICES = tunable(8, tests=(1,))  # the end rows of so few devices cost about as much as finding their times
RANGE_WINDOWS_MAX = 100_000
SMALL_INPUT = FragmentConditions(cost_max=1 << 17, shards_max=16)  # is read faster at once than in several ranges
END_SPAN_S = DAY_S  # of the first range in which the rows of each device are counted
END_SPAN_GROWTH = 8
COUNTED_DEVICES_MIN = tunable(17, tests=(2,))  # fewer are read at once, which saves the requests that count their rows


class LimitedCursor:
    """A `BatchCursor` that scans growing time ranges with `open_range(low, high)` until a LIMIT is satisfied.

    Each range is read completely and has whole windows, so all ties of the last row are returned too.
    A fragment is first tried on all times, on condition that it has a `small_input`. While the cost of a range is
    bounded by that condition or by a limit for each device, the ranges *leap*: they grow from a week, not from seconds.

    `cutoffs` has, for each union, the time until which one of its scans has found enough rows. The others stop there.
    """

    def __init__(
        self,
        plan: ScanPlan,
        limit: TimeLimit,
        extent: RowTimeProbe,
        grid: WindowGrid,
        open_range: Callable[[int, int], BatchCursor],
        open_fragment: Callable[[FragmentConditions, int, int], BatchCursor | None],
        small_input: FragmentConditions,
        cutoffs: dict[str, int],
    ) -> None:
        self._plan, self._limit, self._extent, self._grid, self._open_range = plan, limit, extent, grid, open_range
        self.schema = open_range(0, 0).schema
        self._cutoffs = cutoffs
        self._low, self._high = grid.low, grid.high  # the unread times
        self._whole_scan = open_fragment(small_input, grid.low, grid.high)
        self._open_leap = partial(open_fragment, FragmentConditions(small_input.cost_max))
        self._limits_devices = isinstance(plan.form, LimitedRows) and plan.form.limits_devices
        end_rows = limit.rows * len(extent.devices) if self._limits_devices else 0
        is_bounded = plan.fragment is not None or 0 < end_rows <= (small_input.cost_max or 0)
        self._may_leap = is_bounded and limit.bins is None
        self._leaps_first = 0 < end_rows <= FIRST_ROWS and len(extent.devices) <= FEW_DEVICES
        self._before_range = self._low, self._high  # the unread times before the current range
        self._short_width = 0  # of the first range
        self._edge_count = 0  # the devices that had rows near it
        self._cursor: BatchCursor | None = None
        self._width, self._missing = 0, limit.rows
        self._count = 0  # rows or groups read in the current range
        self._groups = extent.devices.groups(limit.labels)
        self._seen: Int64Array = np.zeros((2, 0), np.int64)  # the distinct (group, window) of the current range

    def next(self) -> Steps[pa.RecordBatch | None]:
        if self._whole_scan is not None:
            try:
                return (yield from self._whole_scan.next())
            except FragmentDeclinedError:
                self._whole_scan = None
        while True:
            try:
                batch = None if self._cursor is None else (yield from self._cursor.next())
            except FragmentDeclinedError:
                self._low, self._high = self._before_range
                self._width = self._short_width  # the rows may be much denser from here on
                self._may_leap = False
                batch = None
            if batch is not None:
                self._tally(batch)
                return batch
            self._missing -= self._count
            if self._limit.union:
                self._share_cutoff()
            is_leap = self._may_leap and self._width > 0
            self._before_range = self._low, self._high
            span = (yield from self._next_range()) if self._missing > 0 and self._low <= self._high else None
            self._cursor, self._count, self._seen = None, 0, self._seen[:, :0]
            if span is None:
                return None
            self._cursor = (self._open_leap(*span) if is_leap else None) or self._open_range(*span)

    def _share_cutoff(self) -> None:
        """Tell the other scans of a union how far this one had to read, and skip the times that none needs."""
        union = self._limit.union
        if self._limit.newest:
            cutoff = max(self._cutoffs.get(union, INT64_MIN), self._high + 1 if self._missing <= 0 else INT64_MIN)
            self._low = max(self._low, cutoff)
        else:
            cutoff = min(self._cutoffs.get(union, INT64_MAX), self._low - 1 if self._missing <= 0 else INT64_MAX)
            self._high = min(self._high, cutoff)
        self._cutoffs[union] = cutoff

    def _tally(self, batch: pa.RecordBatch) -> None:
        if self._limit.bins is None:
            self._count += batch.num_rows
        elif self._count < self._missing:  # a group may have several partial rows
            added = self._groups[to_int64(batch[DEVICE])], to_int64(batch[self._limit.window])
            pairs = np.hstack((self._seen, np.stack(added)))
            pairs = pairs[:, np.lexsort(pairs)]
            self._seen = pairs[:, np.append(True, (pairs[:, 1:] != pairs[:, :-1]).any(axis=0))]
            self._count = self._seen.shape[1]

    def _next_range(self) -> Steps[tuple[int, int] | None]:
        """Return the next time range to scan, or None if no rows remain. Periods without rows are skipped."""
        newest, bins = self._limit.newest, self._limit.bins
        bound = self._high if newest else self._low
        starts_at_bound = not self._width and INT64_MIN < bound < INT64_MAX and (bins is not None or self._leaps_first)
        # An empty range of a filter rarely means a gap, until the ranges are long.
        is_filtered = self._may_leap and self._plan.fragment is not None
        is_short = 0 < self._width <= LEAP_SECONDS * self._limit.per_second
        if self._count or starts_at_bound or (is_filtered and is_short):  # usually there are rows nearby
            edges = np.array([bound])
        elif not len(edges := (yield from self._extent.edges(self._low, self._high, newest=newest, any_device=True))):
            return None
        if len(edges) > 2 * self._edge_count:  # the first range, or the first after a few stray rows
            self._edge_count = len(edges)
            self._width = self._short_width = self._first_width(edges)
        else:
            self._width = self._next_width()
        if bins is not None and bins.width and isinstance(self._plan.form, WindowStates):
            self._width = min(self._width, RANGE_WINDOWS_MAX * bins.width)
        edge = int(edges[0])
        if newest:
            low = self._grid.start_of(max(self._low, edge - self._width + 1))
            self._high = low - 1
            return low, edge
        high = self._grid.end_of(min(self._high, edge + self._width - 1))
        self._low = high + 1
        return edge, high

    def _first_width(self, edges: Int64Array) -> int:
        rows, bins, second = self._limit.rows, self._limit.bins, self._limit.per_second
        if bins is not None:
            windows = -(-rows // len(np.unique(self._groups)))
            return max(second, (windows - 1) * bins.longest + 1)
        if self._leaps_first:
            return LEAP_SECONDS * second
        width = second * -(-max(rows, FIRST_ROWS) // len(self._extent.devices))
        if not self._limits_devices:
            return width
        # Only a few rows of each device are read, so a range that is too wide costs little.
        return min(60 * width, abs(int(edges[0]) - int(edges[rows - 1])) + 1) if rows <= len(edges) else 60 * width

    def _next_width(self) -> int:
        growth = LONG_GROWTH_MAX if self._width > DAY_S * self._limit.per_second else GROWTH_MAX
        if self._may_leap:
            growth = LEAP_GROWTH_MAX
        if self._count:
            growth = min(growth, GROWTH_MIN + 2 * self._missing // self._count)
        if self._may_leap and growth == LEAP_GROWTH_MAX:
            return max(growth * self._width, LEAP_SECONDS * self._limit.per_second)
        return growth * max(self._width, 0 if self._limit.bins is None else self._limit.bins.width)


def open_end_rows(reader: TableReader, per_second: int, scan: RowScan) -> BatchCursor:
    """Open a scan with `rows_each`. If its devices are many, look for their rows near the end of its range first."""
    span = END_SPAN_S * per_second
    if scan.high - scan.low <= END_SPAN_GROWTH * span:
        return reader.scan(scan)
    # The counts of a view are those of its points, not of its rows.
    is_counted = len(scan.devices) >= COUNTED_DEVICES_MIN and scan.devices.table.view is None
    return _EndRowCursor(reader, scan, span) if is_counted else reader.scan(scan)


def open_nearby_end_rows(reader: TableReader, per_second: int, scan: RowScan) -> BatchCursor:
    """Open a scan with `rows_each`, whose rows are probably in the time partition at that end of its range."""
    if scan.devices.table.view is not None:
        return reader.scan(scan)
    interval = reader.partition_interval
    start = (scan.high if scan.rows_each < 0 else scan.low) // interval * interval
    nearby = max(scan.low, start), min(scan.high, start + interval - 1)
    if nearby == (scan.low, scan.high):
        return reader.scan(scan)
    return _EndRowCursor(reader, scan, END_SPAN_S * per_second, nearby)


class _EndRowCursor:
    """A `BatchCursor` that counts rows in growing time ranges from one end, and reads the devices that have enough.

    The `first_range` must lie at that end. Otherwise, and afterwards, ranges start at the next row.
    """

    def __init__(
        self, reader: TableReader, scan: RowScan, span: int, first_range: tuple[int, int] | None = None
    ) -> None:
        self._first_range = first_range
        self.schema = reader.scan(scan).schema
        self._reader = reader
        self._scan = scan
        self._span = span
        self._uncounted = scan.low, scan.high
        self._missing: Int64Array = np.full(len(scan.devices), abs(scan.rows_each))
        self._cursor: BatchCursor | None = None

    def next(self) -> Steps[pa.RecordBatch | None]:
        while True:
            if self._cursor is not None and (batch := (yield from self._cursor.next())) is not None:
                return batch
            if not len(positions := np.flatnonzero(self._missing > 0)):
                return None
            low, high = yield from self._count_next_range(positions)
            devices = self._scan.devices.take(positions[self._missing[positions] <= 0])
            scan = replace(self._scan, devices=devices, low=low, high=high)
            self._cursor = self._reader.scan(scan) if len(devices) else None

    def _count_next_range(self, positions: Int64Array) -> Steps[tuple[int, int]]:
        """Count more rows of some devices, and return the range of all times that have been counted."""
        scan = self._scan
        newest = scan.rows_each < 0
        devices = scan.devices.take(positions)
        extent = RowTimeProbe(self._reader, devices)
        low, high = self._uncounted
        if self._first_range is not None:
            first, last = self._first_range
            self._first_range = None
        elif low <= high and len(edges := (yield from extent.edges(low, high, newest=newest, any_device=True))):
            edge = int(edges[0])
            first, last = (max(low, edge - self._span), edge) if newest else (edge, min(high, edge + self._span))
            self._span *= END_SPAN_GROWTH
        else:
            self._missing[:] = 0
            return scan.low, scan.high
        self._uncounted = (low, first - 1) if newest else (last + 1, high)
        windows = np.array([first]), np.array([last])
        counts = self._reader.scan(AggregateScan(devices, (), *windows, np.arange(len(devices)), row_times=False))
        while (batch := (yield from counts.next())) is not None:
            self._missing[positions[to_int64(batch[DEVICE])]] -= to_int64(batch["rows"])
        return (first, scan.high) if newest else (scan.low, last)
