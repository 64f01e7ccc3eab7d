"""Turns a SELECT of a few devices into programs, one for each device, by flattening its plan.

A query of one device is planned for a placeholder and without its time range, so that plan serves all devices with the
same series.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple, Protocol

import numpy as np
from msgspec import structs

from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.query.aggregation.windows import WholeWindow, WindowBounds, WindowRuns, windows_of
from iotdb_cluster.query.operators.flat import PLACEHOLDER, FlatArguments, FlatPlan, concat_batches
from iotdb_cluster.query.operators.joining import JoinSource, next_rows, scatter
from iotdb_cluster.query.plan import QueryContext, drive
from iotdb_cluster.query.planner import prepare_query
from iotdb_cluster.query.planner.compiler import keeps_state
from iotdb_cluster.query.planner.conditions import without_time_bounds
from iotdb_cluster.query.planner.plain_select import is_aggregation
from iotdb_cluster.query.planner.series import expressions_of
from iotdb_cluster.query.programs import SERIES_MAX, NotAProgram, Points, Program, ProgramRows
from iotdb_cluster.query.requests import MatchSeries, Request, SeriesInfo
from iotdb_cluster.runtime.cancellation import Abandoned
from iotdb_cluster.sql.ast.expressions import paths_of
from iotdb_cluster.sql.ast.queries import Query
from iotdb_cluster.sql.ast.statements import GroupByTime
from iotdb_cluster.sql.intervals import time_intervals_of
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.statistics.sums import round_column

WINDOWS_MAX = 5_000
JOINED_DEVICES_MAX = tunable(8, tests=(2,))  # for more, one scan costs less than a flat read of each
JOINED_CELLS_MAX = 100_000
_WHOLE_WINDOW = WholeWindow().slice(0, 1)


class DeviceQuery(NamedTuple):
    """A SELECT of one device and one time range. `shape` is the rest of it, and reads the placeholder."""

    shape: Query
    device: str
    low: int
    high: int


def _is_short_and_regular(query: Query) -> bool:
    """Return whether a query has a short select list, and no groups other than windows of a fixed length."""
    grouping = query.grouping
    is_fixed = isinstance(grouping, GroupByTime) and not (grouping.interval.months or grouping.step.months)
    return (is_fixed or grouping is None) and len(query.items) <= SERIES_MAX


def needs_no_cursor(query: Query) -> bool:
    """Return whether the plan of a query usually asks only for states, latest points, or the rows of whole devices."""
    return _is_short_and_regular(query) and (query.last or query.by_device or is_aggregation(query))


def may_flatten(query: Query) -> bool:
    """Return whether a query has only clauses that a flat plan can have."""
    return _is_short_and_regular(query) and query == Query(
        items=query.items,
        from_=query.from_,
        last=query.last,
        where=query.where,
        grouping=query.grouping,
        having=query.having,
        order=query.order,
        fill=query.fill,
        limit=query.limit,
        offset=query.offset,
    )


def device_query(query: Query) -> DeviceQuery | None:
    """Divide a query into its shape and its arguments. Return None unless it has one device and one time range."""
    grouping, where = query.grouping, query.where
    if len(query.from_) != 1 or "*" in query.from_[0] or not isinstance(grouping, GroupByTime | None):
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
    return DeviceQuery(shape, query.from_[0], *intervals[0])


def is_reusable(shape: Query) -> bool:
    """Return whether the plan of a shape means the same for each device and time range, and keeps no state."""
    expressions = expressions_of(shape)
    # Equal names share a column, so an alias must not be able to equal the name of a series.
    names = [*(path for node in expressions for path in paths_of(node)), *(item.alias or "" for item in shape.items)]
    return PLACEHOLDER not in repr(shape.items) and not (
        any("." in name or "**" in name for name in names) or any(map(keeps_state, expressions))
    )


class DeviceReads(Protocol):
    """The reads of a flat plan. They replace the placeholder, and apply TTLs."""

    def rows(self, program: Program) -> RowBatch: ...

    def latest(self, device: str, series: Sequence[SeriesKey], low: int, high: int) -> Points: ...


class _DeviceColumns(NamedTuple):
    """The series that a flat plan reads of each of some devices, and their decimals if any is rounded.

    `positions` are those of all these columns in the plan, device by device.
    """

    devices: Sequence[str]
    series: Sequence[SeriesKey]
    decimals: Sequence[int | None]
    positions: tuple[int, ...]

    def joined(self, read: ProgramRows) -> RowBatch:
        columns = list(map(round_column, read.columns, self.decimals)) or read.columns
        if read.owners is None:
            return RowBatch(read.times, columns)
        times, rows = np.unique(read.times, return_inverse=True)
        count, devices = len(times), len(self.devices)
        if count * len(self.positions) > JOINED_CELLS_MAX:
            raise Abandoned
        stacks = [scatter(column.type, devices * count, [(read.owners * count + rows, column)]) for column in columns]
        return RowBatch(times, [stack[at * count : (at + 1) * count] for at in range(devices) for stack in stacks])


class TreeProgram:
    """A flattened plan. `paths` are the series that it matches, and those of its patterns that match none."""

    def __init__(
        self, query: Query, context: QueryContext, match: Callable[[MatchSeries], list[list[SeriesInfo]]]
    ) -> None:
        """Compile a query for the series that `match` finds. Raises NotAProgram or CallerError."""
        self._context = context
        self.paths: set[str] = set()

        def respond(request: Request) -> list[list[SeriesInfo]]:
            if not isinstance(request, MatchSeries):
                raise NotAProgram
            matches = match(request)
            for pattern, matched in zip(request.patterns, matches, strict=True):
                self.paths.update([series.path for series in matched] or [pattern])
            return matches

        plan = drive(prepare_query(query, context), respond)
        self.header = plan.header
        self._flat = FlatPlan()
        plan.source.flatten(self._flat)
        self._devices = _by_device(self._flat)
        if not 0 < len(self._devices) <= JOINED_DEVICES_MAX:
            raise NotAProgram

    def run(self, grouping: object, low: int, high: int, shown_device: str, reads: DeviceReads) -> RowBatch:
        """Return the result for a query's windows and times. `shown_device` replaces the placeholder in the rows.

        Raises NotAProgram, Abandoned or CallerError.
        """
        flat, windows = self._flat, _WHOLE_WINDOW
        low, high = max(low, flat.low), min(high, flat.high)
        if flat.window_range is not None and (grouping is not None or flat.window_range[1:] != (0, None)):
            windows = self._windows(grouping, *flat.window_range)
            low, high = max(low, windows[0].item(0)), min(high, windows[1].item(-1))
        if flat.last_rows is not None:
            points = {
                each.positions[index]: point
                for each in self._devices
                for index, point in reads.latest(each.devices[0], each.series, low, high).items()
            }
            rows = flat.last_rows(points, shown_device)
        else:
            batches = [
                reads.rows(Program(each.devices, each.series, low, high, each.joined, None, flat.end_rows))
                for each in self._devices
            ]
            is_in_order = len(batches) == 1 and len(self._devices[0].devices) == 1
            rows = batches[0] if is_in_order else self._joined(batches)
        arguments = FlatArguments(shown_device, windows)
        for step in flat.steps:
            rows = step(rows, arguments)
        return rows

    def _windows(self, grouping: object, descending: bool, first: int, stop: int | None) -> WindowBounds:
        zone, precision = self._context.zone, self._context.precision
        listed = windows_of(grouping, zone, precision) if isinstance(grouping, GroupByTime) else WholeWindow()
        runs = WindowRuns(listed, WINDOWS_MAX, descending=descending, low=first, high=stop)
        if (run := runs.next()) is None or runs.next() is not None:
            raise NotAProgram
        return run

    def _joined(self, batches: Sequence[RowBatch]) -> RowBatch:
        types = [series.type for series in self._flat.series]
        if sum(map(len, batches)) * len(types) > JOINED_CELLS_MAX:
            raise Abandoned
        pairs = zip(self._devices, batches, strict=True)
        sources = [JoinSource(each.positions, rows if len(rows) else None, done=True) for each, rows in pairs]
        return concat_batches(iter(partial(next_rows, sources, types, True), None), types)


def _by_device(flat: FlatPlan) -> list[_DeviceColumns]:
    """Divide the series among reads. Of many devices, those with the same series share one."""
    positions: dict[str, list[int]] = {}
    for position, series in enumerate(flat.series):
        positions.setdefault(series.device, []).append(position)
    shares = len(positions) > JOINED_DEVICES_MAX and flat.last_rows is None
    groups: dict[object, _DeviceColumns] = {}
    for device, own in positions.items():
        listed = [flat.series[position] for position in own]
        keys, decimals = [(each.measurement, each.type) for each in listed], [each.decimals for each in listed]
        is_rounded = decimals.count(None) < len(decimals)
        key = (*keys, *decimals) if shares else device
        group = groups.get(key) or _DeviceColumns((), keys, decimals if is_rounded else (), ())
        groups[key] = group._replace(devices=(*group.devices, device), positions=(*group.positions, *own))
    return list(groups.values())
