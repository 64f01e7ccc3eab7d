"""Aggregations over windows of time, which may overlap, or over all of time."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import Column, Int64Array, RowBatch, concat_columns
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.query.aggregation import partials
from iotdb_cluster.query.aggregation.panes import Panes
from iotdb_cluster.query.aggregation.windows import WindowRuns, Windows
from iotdb_cluster.query.budget import Reservation, column_bytes
from iotdb_cluster.query.devices.series_reads import read_states
from iotdb_cluster.query.expressions.values import CompiledValue, InputFrame, Leaf, compute_all
from iotdb_cluster.query.functions.accumulators import Accumulator
from iotdb_cluster.query.functions.aggregates import AggregateCall
from iotdb_cluster.query.intervals import describe_intervals
from iotdb_cluster.query.operators.basic import Operator, describe_work
from iotdb_cluster.query.operators.flat import FlatArguments, FlatPlan, reversed_rows
from iotdb_cluster.query.operators.pushdown import (
    PushedAggregation,
    input_key,
    inputs_of,
    is_pushable,
    reads_single_devices,
    series_in,
)
from iotdb_cluster.query.operators.sources import CompiledCondition, frame_of, leaf_rows
from iotdb_cluster.query.operators.states import StateReader, combine_panes, read_window_states, windows_per_run
from iotdb_cluster.query.programs import NotAProgram
from iotdb_cluster.query.requests import Needs, SeriesInfo, Steps
from iotdb_cluster.storage.statistics.states import Partials

FINISH_BYTES = 256 * KIB  # once an aggregation's states exceed this, complete windows are reduced to their results
_ARRAYS = {Needs.SUM: ("sum_hi", "sum_lo"), Needs.EXTREMES: ("low", "high"), Needs.ENDS: ("first", "last")}


def uses_statistics(call: AggregateCall, condition: CompiledCondition) -> bool:
    """Return whether a call aggregates plain series into `Partials` states, with at most a condition on time."""
    reads_series = all(argument.series is not None for argument in call.arguments)
    return condition.value is None and call.is_partial and reads_series


def _counts_null_rows(call: AggregateCall) -> bool:
    """Return whether rows in which all of a call's series are null can affect its result, as with IS NULL."""
    series = [leaf for leaf in call.leaves if isinstance(leaf, SeriesInfo)]
    if call.reads_nulls or len(series) < len(call.leaves):
        return True
    null_columns: dict[Leaf, Column] = {item: Column.nulls(item.type, 1) for item in series}
    frame = InputFrame(np.zeros(1, np.int64), null_columns)
    return any(item.series is None and bool(item.compute(frame).mask()[0]) for item in call.arguments)


class WindowRows(Operator):
    """Aggregates over time windows: one row for each window low <= k < high, and one column for each call."""

    def __init__(
        self,
        calls: Sequence[AggregateCall],
        windows: Windows,
        condition: CompiledCondition,
        *,
        descending: bool = False,
        low: int = 0,
        high: int | None = None,
        expected_windows: int | None = None,
        run_size: int | None = None,
        reader: StateReader | None = None,
    ) -> None:
        """Plan the calls. `run_size` is the number of windows per batch; by default as many as fit in memory.

        `expected_windows` is how many windows the consumer will probably read before it stops.
        """
        self.types = tuple(call.kind.type for call in calls)
        self._calls, self._condition, self._reader = tuple(calls), condition, reader
        self._statistics_calls: list[int] = []  # the indexes of calls that need only statistics
        self._row_calls: list[int] = []  # the indexes of calls that need rows
        for index, call in enumerate(calls):
            (self._statistics_calls if uses_statistics(call, condition) else self._row_calls).append(index)
        self._pushed = self.plan_pushdown() if self._row_calls and reader is None else None
        self._descending, self._window_range = descending, (low, high)
        self._open_sources: list[Operator] = []
        size = run_size or windows_per_run(sum(len(call.arguments) for call in calls))
        # functions of whole series restart each run
        first_size = expected_windows if self._pushed or not self._row_calls else None
        self._runs = WindowRuns(windows, size, descending=descending, low=low, high=high, first_size=first_size)
        self.ends: Int64Array = np.zeros(0, np.int64)  # the last instants of the windows pulled last

    def plan_pushdown(self) -> PushedAggregation | None:
        """Return how data groups compute the calls that need rows, or None if the rows must be read here."""
        calls, condition = [self._calls[index] for index in self._row_calls], self._condition
        if (condition.value is not None and condition.source is None) or not all(map(is_pushable, calls)):
            return None
        shared = list(condition.series)
        if any(map(_counts_null_rows, calls)):
            shared += series_in(value for call in self._calls for value in call.arguments)
        return PushedAggregation(calls, condition.source, shared) if reads_single_devices(calls, shared) else None

    def details(self) -> list[str]:
        lines, pushed = describe_intervals(self._condition.intervals), self._pushed is not None
        if self._condition.value is not None:
            lines.append(describe_work("filter", [self._condition.value.name], pushed=pushed))
        for indexes, is_pushed in ((self._statistics_calls, True), (self._row_calls, pushed)):
            if indexes:
                labels = [self._calls[index].label for index in indexes]
                lines.append(describe_work("aggregate", labels, pushed=is_pushed))
        return lines

    def pull(self) -> Steps[RowBatch | None]:
        run = self._runs.next()
        if run is None:
            return None
        starts, ends, times = run
        panes = Panes(starts, ends)
        by_call: dict[int, Column] = {}
        if self._statistics_calls:
            calls = [self._calls[index] for index in self._statistics_calls]
            columns = yield from self._aggregate_remotely(calls, panes)
            by_call |= zip(self._statistics_calls, columns, strict=True)
        if self._row_calls:
            calls = [self._calls[index] for index in self._row_calls]
            if self._pushed:
                columns = yield from self._aggregate_remotely(calls, panes, self._pushed)
            else:
                columns = yield from self._aggregate_locally(calls, panes)
            by_call |= zip(self._row_calls, columns, strict=True)
        rows = RowBatch(times, [by_call[index] for index in range(len(self._calls))])
        self.ends = ends
        if self._descending:
            rows = RowBatch(np.ascontiguousarray(times[::-1]), [column[::-1] for column in rows.columns])
            self.ends = ends[::-1]
        return rows

    def flatten(self, flat: FlatPlan) -> None:
        calls = self._calls
        if not all(call.is_partial and len(call.arguments) == 1 for call in calls):
            raise NotAProgram
        order, source = leaf_rows(tuple(dict.fromkeys(leaf for call in calls for leaf in call.leaves)), self._condition)
        source.flatten(flat)
        keys = [call.arguments[0].series or call.arguments[0] for call in calls]  # calls of one series share a state
        inputs: dict[object, tuple[CompiledValue, Needs]] = {}
        for key, call in zip(keys, calls, strict=True):
            inputs[key] = call.arguments[0], call.function.needs | (inputs[key][1] if key in inputs else Needs.COUNT)
        finishing = [(call.function.finish, list(inputs).index(key)) for key, call in zip(keys, calls, strict=True)]

        def aggregate(rows: RowBatch, arguments: FlatArguments) -> RowBatch:
            frame, (starts, ends, times), states = frame_of(order, rows), arguments.windows, []
            panes = Panes(starts, ends)
            for value, needs in inputs.values():
                column = value.compute(frame) if len(rows.times) else Column.nulls(value.kind.type, 0)
                states.append(partials.of_points(rows.times, column, panes.starts, panes.ends, needs))
            states = combine_panes(states, panes)
            return RowBatch(times, [finish(states[index]) for finish, index in finishing])

        flat.steps.append(aggregate)
        flat.window_range, flat.keeps_rows = (self._descending, *self._window_range), False
        if self._descending:
            flat.add(reversed_rows, self.types, keeps_rows=True)

    def _aggregate_remotely(
        self, calls: Sequence[AggregateCall], panes: Panes, pushed: PushedAggregation | None = None
    ) -> Steps[list[Column]]:
        """Compute the result columns of calls from states that the data groups provide."""
        read: Callable[[Int64Array, Int64Array], Steps[list[Partials]]]
        if pushed is None:
            inputs = list(inputs_of(calls).values())
            series = [value.series for value, _ in inputs if value.series is not None]
            read = partial(self._reader or read_states, series, [needs for _, needs in inputs])
        else:
            inputs, read = pushed.inputs, pushed.read
        pane_states = yield from read_window_states(read, inputs, panes.starts, panes.ends, self._condition.intervals)
        states = dict(zip([input_key(value) for value, _ in inputs], combine_panes(pane_states, panes), strict=True))
        columns = []
        for call in calls:
            own_states = [states[input_key(value)] for value in call.arguments]
            columns.append(call.function.finish(partials.merge(_keep_needed_arrays(call.function.needs, own_states))))
        return columns

    def _aggregate_locally(self, calls: Sequence[AggregateCall], panes: Panes) -> Steps[list[Column]]:
        """Compute the result columns of calls at the coordinator, by scanning their rows."""
        read = self._calls if any(map(_counts_null_rows, calls)) else calls
        leaves = tuple(dict.fromkeys(leaf for call in read for leaf in call.leaves))
        order, source = leaf_rows(leaves, self._condition, within=(int(panes.starts[0]), int(panes.ends[-1])))
        self._open_sources.append(source)
        with Reservation("aggregation results") as reservation:
            results = [_RowAggregation(call, panes, reservation) for call in calls]
            while (rows := (yield from source.pull())) is not None:
                frame = frame_of(order, rows)
                low = int(np.searchsorted(panes.ends, rows.times[0], "left"))
                high = int(np.searchsorted(panes.starts, rows.times[-1], "right"))
                for result in results:
                    result.add(frame, low, max(low, high))
            yield from source.close()
            self._open_sources.remove(source)
            return [result.column() for result in results]

    def close(self) -> Steps[None]:
        self._runs.stop()
        while self._open_sources:
            yield from self._open_sources.pop().close()


class _RowAggregation:
    """One aggregation over a run of windows, computed from rows. Finished cells are charged to `reservation`."""

    def __init__(self, call: AggregateCall, panes: Panes, reservation: Reservation) -> None:
        self._call, self._panes, self._reservation = call, panes, reservation
        self._states = Accumulator(call)
        self._parts: list[Column] = []
        self._finished_panes = 0

    def add(self, frame: InputFrame, low: int, high: int) -> None:
        """Aggregate a batch of rows that overlaps the panes low <= k < high."""
        panes = self._panes
        columns = compute_all([argument.compute for argument in self._call.arguments], frame)
        self._states.add(frame.times, columns, panes.starts[low:high], panes.ends[low:high], np.arange(low, high))
        if not panes.overlap and self._states.nbytes > FINISH_BYTES and high - 1 > self._finished_panes:
            self._finish(high - 1)

    def _finish(self, stop: int) -> None:
        fold = self._states.fold
        state = self._panes.combine(self._states.take(np.arange(self._finished_panes, stop)), fold.reduce)
        self._parts.append(fold.finish(state))
        self._reservation.add(2 * column_bytes(self._parts[-1]))
        self._finished_panes = stop

    def column(self) -> Column:
        self._finish(len(self._panes))
        return self._parts[0] if len(self._parts) == 1 else concat_columns(self._parts)


def _keep_needed_arrays(needs: Needs, states: list[Partials]) -> list[Partials]:
    """Drop the arrays that other functions requested for some of the series, so that all states can be merged."""
    if len(states) == 1:
        return states
    unused: dict[str, Any] = {name: None for need, names in _ARRAYS.items() if need not in needs for name in names}
    return [replace(state, **unused) for state in states]
