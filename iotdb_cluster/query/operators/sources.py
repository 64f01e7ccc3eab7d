"""Builds the operators that supply a query's input rows: filtered scans of series, and series functions."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np

from iotdb_cluster.common.columns import BoolArray, RowBatch, concat_rows
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.time_ranges import ALL_TIME, Intervals, intersect
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.query.budget import Reservation, batch_bytes
from iotdb_cluster.query.expressions.values import CompiledValue, ExpressionSource, InputFrame, Leaf
from iotdb_cluster.query.functions.series import SeriesCall
from iotdb_cluster.query.intervals import times_within
from iotdb_cluster.query.operators.basic import (
    BATCH_ROWS_MIN,
    Chained,
    Operator,
    SeriesScan,
    SingleSourceOperator,
    Union,
    batch_rows_for,
    describe_work,
    rows_for_width,
)
from iotdb_cluster.query.operators.flat import FlatPlan
from iotdb_cluster.query.requests import SeriesInfo, Steps

# Intervals that are scanned one by one; more are scanned as one, and the rows between them dropped.
SCANS_MAX = tunable(8, tests=(1,))
ROW_WORK_BYTES = 100  # working memory of a function for one row


@dataclass(frozen=True, slots=True)
class CompiledCondition:
    """A compiled WHERE clause. `intervals` are the times at which it can hold, and `value` tests the rest, if any."""

    intervals: Intervals = ALL_TIME
    value: CompiledValue | None = None
    source: ExpressionSource | None = None  # the expression of `value`, if data groups may evaluate it

    @property
    def series(self) -> tuple[SeriesInfo, ...]:
        leaves = () if self.value is None else self.value.leaves
        return tuple(leaf for leaf in leaves if isinstance(leaf, SeriesInfo))


def frame_of(leaves: Sequence[Leaf], rows: RowBatch) -> InputFrame:
    return InputFrame(rows.times, dict(zip(leaves, rows.columns, strict=True)))


class Passing(SingleSourceOperator):
    """Filters rows by a condition, and returns their first `keep` columns."""

    def __init__(self, source: Operator, leaves: Sequence[Leaf], condition: CompiledValue, keep: int) -> None:
        super().__init__(source, source.types[:keep])
        self._leaves, self._condition, self._keep = tuple(leaves), condition, keep

    def details(self) -> list[str]:
        return [describe_work("filter", [self._condition.name], pushed=False)]

    def pull(self) -> Steps[RowBatch | None]:
        while (rows := (yield from self._source.pull())) is not None:
            if len(rows := self._filter(rows)):
                return rows
        return None

    def _filter(self, rows: RowBatch) -> RowBatch:
        test = self._condition.compute(frame_of(self._leaves, rows))
        passed: BoolArray = np.asarray(test.values) if test.valid is None else test.valid & np.asarray(test.values)
        rows = RowBatch(rows.times, rows.columns[: self._keep])
        return rows if np.count_nonzero(passed) == len(passed) else rows[passed]

    def flatten(self, flat: FlatPlan) -> None:
        self._source.flatten(flat)
        flat.add(self._filter, self.types, keeps_rows=False)


class _Argument(SingleSourceOperator):
    """Evaluates the argument of a series function, and drops the rows in which it is null."""

    def __init__(self, source: Operator, leaves: Sequence[Leaf], value: CompiledValue) -> None:
        super().__init__(source, [value.kind.type])
        self._leaves, self._value = tuple(leaves), value

    def pull(self) -> Steps[RowBatch | None]:
        while (rows := (yield from self._source.pull())) is not None:
            column = self._value.compute(frame_of(self._leaves, rows))
            points = RowBatch(rows.times, [column])
            if column.valid is not None:
                points = points[column.valid]
                points.columns[0].valid = None
            if len(points):
                return points
        return None


class _Transformed(SingleSourceOperator):
    """The operator that runs a series function, prepending the rows that it carries over to each batch."""

    def __init__(self, source: Operator, call: SeriesCall, *, descending: bool) -> None:
        super().__init__(source, [call.kind.type])
        start = call.function.start
        if descending and call.function.chronological:
            start = partial(start, reverse=True)
        self._transform, self._name = start(*call.options), call.function.name
        self._carried: RowBatch | None = None
        self._reservation = Reservation(self._name)
        self._done = False

    def pull(self) -> Steps[RowBatch | None]:
        while not self._done:
            rows = yield from self._source.pull()
            self._done = rows is None
            parts = [part for part in (self._carried, rows) if part is not None]
            if not parts:
                break
            work_bytes = sum(max(ROW_WORK_BYTES * len(part), 2 * batch_bytes(part)) for part in parts)
            with Reservation(self._name, work_bytes), np.errstate(all="ignore"):
                result, self._carried = self._transform(concat_rows(parts), self._done)
            self._reservation.resize(batch_bytes(self._carried))
            if len(result):
                return result
        return None

    def close(self) -> Steps[None]:
        self._done, self._carried = True, None
        self._reservation.release()
        return self._source.close()


def series_rows(
    series: Sequence[SeriesInfo],
    condition: CompiledCondition,
    *,
    descending: bool = False,
    rows: int | None = None,
    within: tuple[int, int] = (INT64_MIN, INT64_MAX),
) -> Operator:
    """Return an operator that scans distinct series and filters their rows. `rows` caps the batch size."""
    intervals = intersect([condition.intervals, (within,)]) if within != ALL_TIME[0] else condition.intervals
    selected = set(series)
    scanned = [*series, *(item for item in condition.series if item not in selected)]
    value = condition.value
    scans_whole_span = len(intervals) > SCANS_MAX
    scans = _scans(scanned, ((intervals[0][0], intervals[-1][1]),) if scans_whole_span else intervals, descending, rows)
    source = scans if value is None else Passing(scans, scanned, value, len(series))
    return InIntervals(source, intervals) if scans_whole_span else source


def _scans(series: Sequence[SeriesInfo], intervals: Intervals, descending: bool, rows: int | None) -> Operator:
    batch = batch_rows_for(series) if rows is None else min(rows, batch_rows_for(series))
    scans = [
        SeriesScan(series, low, high, ascending=not descending, batch_rows=batch)
        for low, high in (reversed(intervals) if descending else intervals)
    ]
    return scans[0] if len(scans) == 1 else Chained([item.type for item in series], scans)


class InIntervals(SingleSourceOperator):
    """Keeps the rows whose times lie in one of the given intervals."""

    def __init__(self, source: Operator, intervals: Intervals) -> None:
        super().__init__(source)
        self._intervals = intervals

    def pull(self) -> Steps[RowBatch | None]:
        while (rows := (yield from self._source.pull())) is not None:
            rows = rows[times_within(rows.times, self._intervals)]
            if len(rows):
                return rows
        return None


def leaf_rows(
    leaves: Sequence[Leaf],
    condition: CompiledCondition,
    *,
    descending: bool = False,
    rows: int | None = None,
    within: tuple[int, int] = (INT64_MIN, INT64_MAX),
) -> tuple[tuple[Leaf, ...], Operator]:
    """Build an operator that reads the series and series functions among `leaves`, joined by time.

    Return (the leaves in the order of its columns, the operator).
    """
    series = [leaf for leaf in leaves if isinstance(leaf, SeriesInfo)]
    calls = [leaf for leaf in leaves if isinstance(leaf, SeriesCall)]
    if not calls:
        return tuple(series), series_rows(series, condition, descending=descending, rows=rows, within=within)
    operators: list[Operator] = []
    rows = max(BATCH_ROWS_MIN, rows_for_width(2 * len(leaves)))  # each scan has its own times
    if series:
        operators.append(series_rows(series, condition, descending=descending, rows=rows, within=within))
    for call in calls:
        inner, source = leaf_rows(call.argument.leaves, condition, descending=descending, rows=rows, within=within)
        operators.append(_Transformed(_Argument(source, inner, call.argument), call, descending=descending))
    joined = operators[0] if len(operators) == 1 else Union(operators, ascending=not descending)
    return (*series, *calls), joined
