"""Turns a SELECT of one device into a program, by flattening the plan that the planner makes for a placeholder.

That plan depends on neither the device's name nor the time range, so it serves all devices with the same series.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from msgspec import structs

from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.query.aggregation.windows import WholeWindow, WindowRuns, windows_of
from iotdb_cluster.query.operators.flat import PLACEHOLDER, FlatArguments, FlatPlan
from iotdb_cluster.query.plan import QueryContext, drive
from iotdb_cluster.query.planner import prepare_query
from iotdb_cluster.query.planner.choice import dialect_for
from iotdb_cluster.query.planner.compiler import keeps_state
from iotdb_cluster.query.planner.conditions import without_time_bounds
from iotdb_cluster.query.planner.series import expressions_of
from iotdb_cluster.query.programs import SERIES_MAX, NotAProgram, Program, ProgramRows
from iotdb_cluster.query.requests import MatchSeries, Request, SeriesInfo
from iotdb_cluster.sql.ast.expressions import paths_of
from iotdb_cluster.sql.ast.queries import Query
from iotdb_cluster.sql.ast.statements import GroupByTime
from iotdb_cluster.sql.intervals import time_intervals_of
from iotdb_cluster.storage.statistics.sums import round_column

WINDOWS_MAX = 5_000
_WHOLE_WINDOW = WholeWindow().slice(0, 1)


class DeviceQuery(NamedTuple):
    """A SELECT of one device and one time range. `shape` is the rest of it, and reads the placeholder."""

    shape: Query
    device: str
    low: int
    high: int
    grouping: GroupByTime | None


def device_query(query: Query) -> DeviceQuery | None:
    """Divide a query into its shape and its arguments. Return None if it certainly is no program."""
    grouping, where = query.grouping, query.where
    if len(query.from_) != 1 or "*" in query.from_[0] or len(query.items) > SERIES_MAX:
        return None
    if not isinstance(grouping, GroupByTime | None):
        return None
    intervals, is_exact = time_intervals_of(where)
    if len(intervals) != 1 or (query.last and intervals[0][1] != INT64_MAX):  # dialects differ in that upper bound
        return None
    shape = structs.replace(
        query,
        from_=(PLACEHOLDER,),
        where=None if where is None or is_exact else without_time_bounds(where),
        grouping=grouping and GroupByTime(0, 1, grouping.interval, grouping.step, grouping.left_open),
    )
    return DeviceQuery(shape, query.from_[0], *intervals[0], grouping)


def _may_flatten(shape: Query) -> bool:
    """Return whether a query has only clauses and expressions that mean the same for each device and time range."""
    clauses = {name: getattr(shape, name) for name in ("where", "grouping", "having", "order", "limit", "offset")}
    if shape != Query(items=shape.items, from_=shape.from_, last=shape.last, **clauses):
        return False
    if isinstance(grouping := shape.grouping, GroupByTime) and (
        grouping.interval.months or grouping.step.months or grouping.step.fixed < grouping.interval.fixed
    ):
        return False
    expressions = expressions_of(shape)
    # Equal names share a column, so an alias must not be able to equal the name of a series.
    names = [*(path for node in expressions for path in paths_of(node)), *(item.alias or "" for item in shape.items)]
    return PLACEHOLDER not in repr(shape.items) and not (
        any("." in name or "**" in name for name in names) or any(map(keeps_state, expressions))
    )


class TreeProgram:
    """A compiled shape. `names` are the measurements that its paths match, and those paths that match none."""

    def __init__(
        self, query: Query, shape: Query, context: QueryContext, match: Callable[[MatchSeries], list[list[SeriesInfo]]]
    ) -> None:
        """Compile a query's shape for the series that `match` finds. Raises NotAProgram or CallerError."""
        if not _may_flatten(shape):
            raise NotAProgram
        self._context = context
        self.names: set[str] = set()

        def respond(request: Request) -> list[list[SeriesInfo]]:
            if not isinstance(request, MatchSeries):
                raise NotAProgram
            matches = match(request)
            for pattern, matched in zip(request.patterns, matches, strict=True):
                self.names.update([series.measurement for series in matched] or [pattern.rpartition(".")[2]])
            return [list(map(_of_placeholder, matched)) for matched in matches]

        plan = drive(prepare_query(shape, replace(context, dialect=dialect_for(query, context.dialect))), respond)
        self.header = plan.header
        self._flat = flat = FlatPlan()
        plan.source.flatten(flat)
        self._series = [(series.measurement, series.type) for series in flat.series]
        decimals = [None if flat.is_latest else series.decimals for series in flat.series]
        self._decimals: Sequence[int | None] = decimals if any(each is not None for each in decimals) else ()

    def bind(self, query: DeviceQuery, shown_device: str, visible_from: int) -> Program:
        """Return the program for a query's device and times. Raises NotAProgram or CallerError."""
        flat, windows = self._flat, _WHOLE_WINDOW
        low, high = max(query.low, flat.low, visible_from), min(query.high, flat.high)
        if flat.window_range is not None and (query.grouping is not None or flat.window_range[1:] != (0, None)):
            descending, first, stop = flat.window_range
            context = self._context
            listed = windows_of(query.grouping, context.zone, context.precision) if query.grouping else WholeWindow()
            runs = WindowRuns(listed, WINDOWS_MAX, descending=descending, low=first, high=stop)
            if (run := runs.next()) is None or runs.next() is not None:
                raise NotAProgram
            windows = run
            low, high = max(low, run[0].item(0)), min(high, run[1].item(-1))
        finish = partial(self._finish, FlatArguments(shown_device, windows))
        return Program((query.device,), self._series, low, high, finish, None, flat.end_rows, flat.is_latest)

    def _finish(self, arguments: FlatArguments, read: ProgramRows) -> RowBatch:
        columns = list(map(round_column, read.columns, self._decimals)) if self._decimals else read.columns
        rows = RowBatch(read.times, columns)
        for step in self._flat.steps:
            rows = step(rows, arguments)
        return rows


def _of_placeholder(series: SeriesInfo) -> SeriesInfo:
    return structs.replace(series, path=f"{PLACEHOLDER}.{series.measurement}", tags=(), attributes=())
