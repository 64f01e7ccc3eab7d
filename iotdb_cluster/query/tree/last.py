"""SELECT LAST of the tree dialect: the newest point of each series, as text."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from iotdb_cluster.columns import Column, DataType, RowBatch, TextColumn, bytes_of_text
from iotdb_cluster.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.query.expressions.values import refuse
from iotdb_cluster.query.filters import Intervals
from iotdb_cluster.query.last import SERIES_MAX
from iotdb_cluster.query.operators import Limit, Operator
from iotdb_cluster.query.plan import Plan, QueryContext, header_of
from iotdb_cluster.query.requests import Aggregate, Last, Needs, Point, SeriesInfo, Steps
from iotdb_cluster.query.tree.device_last import LastOfDevices
from iotdb_cluster.query.tree.matching import match_sets, spans_devices
from iotdb_cluster.query.tree.planner import finder, match_all, rows_wanted
from iotdb_cluster.query.tree.sorting import Sort, SortKey
from iotdb_cluster.query.tree.sources import times_of
from iotdb_cluster.releases import Release
from iotdb_cluster.schema import java_text
from iotdb_cluster.sql.ast.expressions import Path, TimeOperand
from iotdb_cluster.sql.ast.queries import OrderKey, Query

COLUMNS = ("Timeseries", "Value", "DataType")
COLUMNS_0_13 = ("timeseries", "value", "dataType")


def prepare_last(query: Query, context: QueryContext) -> Steps[Plan]:
    """Raises CallerError."""
    paths = [item.expression for item in query.items]
    if not all(isinstance(path, Path) for path in paths):
        raise refuse("Last queries can only be applied on raw time series.")
    intervals: Intervals = ((INT64_MIN, INT64_MAX),)
    if query.where is not None:
        intervals, exact = times_of(query.where)
        if not exact:
            raise refuse("Only time filters are supported in LAST query")
    source: Operator
    if spans_devices(query, context):
        matched = yield from match_sets(query, context)
        source = LastOfDevices(matched, intervals, None if query.order else rows_wanted(query))
    else:
        known = yield from match_all(query)
        find = finder(known, query.from_, quoted=True)
        series = {one: name for path in paths if isinstance(path, Path) for one, name in find(path.text)}
        source = LastRows(sorted(series.items(), key=lambda pair: pair[0].device), intervals)
    if query.order:
        source = Sort(source, [_key(one) for one in query.order], rows_wanted(query))
    if query.limit is not None or query.offset:
        source = Limit(source, query.limit, query.offset)
    names = COLUMNS if context.release >= Release.V1_0 else COLUMNS_0_13
    return Plan(header_of([(name, DataType.TEXT) for name in names], query.operation), source)


def _key(key: OrderKey) -> SortKey:
    if isinstance(key.expression, TimeOperand):
        return SortKey(None, key.descending)
    word = key.expression.text.upper() if isinstance(key.expression, Path) else ""
    places = [name.upper() for name in COLUMNS]
    if word not in places:
        raise refuse("Last queries are sorted by time, timeseries, value or datatype only")
    return SortKey(places.index(word), key.descending)


def _text(series: SeriesInfo, point: Point) -> str:
    if series.declared_type == "BLOB":
        return "0x" + bytes_of_text(TextColumn.of([point.value]))[0].hex()
    return java_text(point.value, series.type)


class LastRows(Operator):
    """A row for each series that has a point within the intervals."""

    def __init__(self, series: Sequence[tuple[SeriesInfo, str]], intervals: Intervals) -> None:
        self.types = (DataType.TEXT,) * 3
        self._series, self._intervals = tuple(series), intervals

    def pull(self) -> Steps[RowBatch | None]:
        while self._series and self._intervals:
            some, self._series = self._series[:SERIES_MAX], self._series[SERIES_MAX:]
            points = yield from self._newest([one for one, _ in some])
            rows = [(one, name, point) for (one, name), point in zip(some, points, strict=True) if point is not None]
            if rows:
                cells = (
                    [name for _, name, _ in rows],
                    [_text(one, point) for one, _, point in rows],
                    [one.declared_type for one, _, _ in rows],
                )
                times = np.array([point.time for _, _, point in rows], np.int64)
                return RowBatch(times, [Column.of(DataType.TEXT, texts) for texts in cells])
        return None

    def _newest(self, series: Sequence[SeriesInfo]) -> Steps[list[Point | None]]:
        low, high = self._intervals[0][0], self._intervals[-1][1]
        if len(self._intervals) == 1 and high == INT64_MAX:
            newest: list[Point | None] = yield Last(tuple(series), low)
            return newest
        starts, ends = (np.array(bounds, np.int64) for bounds in zip(*self._intervals, strict=True))
        states = yield Aggregate(tuple(series), (Needs.ENDS,) * len(series), starts, ends)
        found: list[Point | None] = []
        for one, state in zip(series, states, strict=True):
            there = np.flatnonzero(state.count)
            if len(there) and state.last is not None:
                at = int(there[-1])
                cell = Column(one.type, state.last[at : at + 1]).tolist()[0]
                found.append(Point(int(state.last_time[at]), cell))
            else:
                found.append(None)
        return found
