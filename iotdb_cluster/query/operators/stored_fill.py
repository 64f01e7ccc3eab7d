"""`FILL(type[method], ...)`, which takes values from stored points outside the rows of the query."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import Column, RowBatch
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.devices.series_reads import Point, read_points
from iotdb_cluster.query.expressions.constants import parse_literal
from iotdb_cluster.query.operators.basic import Operator
from iotdb_cluster.query.operators.fill import FillPrevious
from iotdb_cluster.query.requests import SeriesInfo, Steps
from iotdb_cluster.sql.ast.queries import Fill


def _fill_of(fills: Sequence[Fill], series: SeriesInfo, default: str) -> Fill:
    """Return the fill for the series' type, else that for all types, else the default method without a range."""
    return next((fill for only in (series.type.name, None) for fill in fills if fill.only_type == only), Fill(default))


def _row(series: SeriesInfo, time: int, value: Any) -> RowBatch:
    return RowBatch(np.array([time], np.int64), [Column.of(series.type, [value])])


class FillPoint(Operator):
    """The one row of `WHERE time = t FILL(...)`: each series' point at that time, or a value from its neighbors."""

    def __init__(self, series: Sequence[SeriesInfo], time: int, fills: Sequence[Fill]) -> None:
        self.types = tuple(item.type for item in series)
        self._series, self._time = tuple(series), time
        self._fills = {item: _fill_of(fills, item, "previous") for item in series}
        self._cells = {item: fill.value and parse_literal(fill.value, item) for item, fill in self._fills.items()}

    def pull(self) -> Steps[RowBatch | None]:
        by_range: dict[tuple[int, int], list[SeriesInfo]] = {}
        fills, self._fills = self._fills, {}
        for series, fill in fills.items():
            by_range.setdefault(self._range(fill), []).append(series)
        for (low, high), group in by_range.items():
            previous = yield from read_points(group, low, self._time)
            following = yield from read_points(group, self._time + 1, high, earliest=True)
            for series, before, after in zip(group, previous, following, strict=True):
                if before is not None and (before.time == self._time or fills[series].method != "linear"):
                    self._cells[series] = before.value
                elif before is not None and after is not None and series.type.is_numeric:
                    self._cells[series] = _interpolate(before, after, self._time, series.type)
        if not fills:
            return None
        columns = [Column.of(series.type, [self._cells[series]]) for series in self._series]
        return RowBatch(np.array([self._time], np.int64), columns)

    def _range(self, fill: Fill) -> tuple[int, int]:
        """Return the time range in which a fill looks for neighboring points."""
        low = INT64_MIN if fill.bound is None else max(INT64_MIN, self._time - fill.bound.total)
        high = INT64_MAX if fill.after is None else min(INT64_MAX, self._time + fill.after.total)
        return self._time if fill.method == "value" else low, high if fill.method == "linear" else self._time


def _interpolate(before: Point, after: Point, time: int, kind: DataType) -> int | float:
    """Interpolate linearly between two points. For integers the increment is truncated, not the result."""
    step = float(after.value - before.value) / float(after.time - before.time) * float(time - before.time)
    return int(before.value) + int(step) if kind in (DataType.INT32, DataType.INT64) else float(before.value) + step


class FillWindows(FillPrevious):
    """Fills the `last_value` of each series from the previous window, starting with the point before the first one.

    A range that is shorter than the windows fills nothing. A descending result is the ascending one in reverse.
    """

    def __init__(
        self, source: Operator, series: Sequence[SeriesInfo], fills: Sequence[Fill], interval: int, *, descending: bool
    ) -> None:
        series_fills = [_fill_of(fills, item, "until_last") for item in series]
        columns = [
            index for index, fill in enumerate(series_fills) if fill.bound is None or fill.bound.total >= interval
        ]
        super().__init__(source, columns, None)
        self._series, self._descending = tuple(series), descending
        self._until_last = [index for index in columns if series_fills[index].method == "until_last"]
        self._last_times: dict[int, int] | None = None  # by column

    def pull(self) -> Steps[RowBatch | None]:
        rows = yield from self._slicer.pull(self._source, self._rows_that_fit)
        if rows is None:
            return None
        order = np.arange(len(rows))[:: -1 if self._descending else 1]
        if self._descending or self._last_times is None:
            yield from self._start_before(int(rows.times[order[0]]))
        if self._last_times is None:
            series = tuple(self._series[index] for index in self._until_last)
            points = yield from read_points(series)
            times = (INT64_MIN if point is None else point.time for point in points)
            self._last_times = dict(zip(self._until_last, times, strict=True))
        columns = list(self._fill_rows(rows[order])[order].columns)
        for index, last_time in self._last_times.items():
            valid = rows.columns[index].mask() | (columns[index].mask() & (rows.times <= last_time))
            columns[index] = Column(columns[index].type, columns[index].values, valid)
        return RowBatch(rows.times, columns)

    def _start_before(self, time: int) -> Steps[None]:
        """Set each column's previous value to its latest stored point before `time`."""
        points = yield from read_points(self._series, INT64_MIN, time - 1)
        for index in self._previous:
            before = points[index]
            self._previous[index] = before and _row(self._series[index], before.time, before.value)
