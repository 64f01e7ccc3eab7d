"""Aggregations over windows of time, which may overlap, or over all of time."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from iotdb_cluster.common.columns import Column, Int64Array, RowBatch, concat_columns
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.query import partials
from iotdb_cluster.query.budget import Reservation, column_bytes
from iotdb_cluster.query.expressions.values import Frame, Leaf, compute_all
from iotdb_cluster.query.functions.accumulators import Accumulator
from iotdb_cluster.query.functions.aggregates import AggregateCall
from iotdb_cluster.query.operators.basic import Operator
from iotdb_cluster.query.operators.sources import Condition, frame_of, leaf_rows
from iotdb_cluster.query.operators.states import StateReader, over_windows, stored_states, windows_per_run
from iotdb_cluster.query.panes import Panes
from iotdb_cluster.query.partials import Partials
from iotdb_cluster.query.requests import Needs, SeriesInfo, Steps
from iotdb_cluster.query.windows import WindowRuns, Windows

FINISH_BYTES = 256 * KIB  # of one aggregation's states; beyond it, complete windows are reduced to their results


def is_direct(call: AggregateCall, condition: Condition) -> bool:
    """Whether the stores can compute it: a common function of series as they stand, under a condition on time."""
    return (
        condition.value is None and call.is_partial and all(argument.series is not None for argument in call.arguments)
    )


def _sees_all_rows(call: AggregateCall) -> bool:
    """Whether those rows count, too, in which none of its series has a value: IS NULL is true there."""
    series = [leaf for leaf in call.leaves if isinstance(leaf, SeriesInfo)]
    if call.reads_nulls or len(series) < len(call.leaves):
        return True
    nothing: dict[Leaf, Column] = {one: Column.nulls(one.type, 1) for one in series}
    frame = Frame(np.zeros(1, np.int64), nothing)
    return any(one.series is None and bool(one.compute(frame).mask()[0]) for one in call.arguments)


class WindowRows(Operator):
    """A row for each window low <= k < high with the results of the calls; in descending order if asked for."""

    def __init__(
        self,
        calls: Sequence[AggregateCall],
        windows: Windows,
        condition: Condition,
        *,
        descending: bool = False,
        low: int = 0,
        high: int | None = None,
        run_size: int | None = None,
        reader: StateReader | None = None,
    ) -> None:
        """`run_size`: the windows of one batch; by default as many as fit in memory."""
        self.types = tuple(call.kind.type for call in calls)
        self._calls, self._condition, self._reader = tuple(calls), condition, reader
        self._direct: list[int] = []  # the places of calls that the stores compute, ...
        self._others: list[int] = []  # ... and of those that are computed here
        for at, call in enumerate(calls):
            (self._direct if is_direct(call, condition) else self._others).append(at)
        self._descending = descending
        self._opened: list[Operator] = []
        size = run_size or windows_per_run(sum(len(call.arguments) for call in calls))
        self._runs = WindowRuns(windows, size, descending=descending, low=low, high=high)
        self.ends: Int64Array = np.zeros(0, np.int64)  # the last instants of the windows pulled last

    def pull(self) -> Steps[RowBatch | None]:
        run = self._runs.next()
        if run is None:
            return None
        starts, ends, times = run
        panes = Panes(starts, ends)
        found: dict[int, Column] = {}
        if self._direct:
            columns = yield from self._asked([self._calls[at] for at in self._direct], panes)
            found |= zip(self._direct, columns, strict=True)
        if self._others:
            columns = yield from self._gathered([self._calls[at] for at in self._others], panes)
            found |= zip(self._others, columns, strict=True)
        rows = RowBatch(times, [found[at] for at in range(len(self._calls))])
        self.ends = ends
        if self._descending:
            rows = RowBatch(np.ascontiguousarray(times[::-1]), [column[::-1] for column in rows.columns])
            self.ends = ends[::-1]
        return rows

    def _asked(self, calls: Sequence[AggregateCall], panes: Panes) -> Steps[list[Column]]:
        """What the stores compute: the states of each series over the pieces of the windows."""
        needs: dict[SeriesInfo, Needs] = {}
        of_calls = []
        for call in calls:
            need = call.function.needs
            series = [argument.series for argument in call.arguments if argument.series is not None]
            of_calls.append((call.function, series))
            for one in series:
                needs[one] = needs.get(one, need) | need
        intervals = self._condition.intervals
        answers = yield from stored_states(
            tuple(needs), tuple(needs.values()), panes.starts, panes.ends, intervals, self._reader
        )
        states = dict(zip(needs, over_windows(answers, panes), strict=True))
        return [
            function.finish(partials.merge(_only(function.needs, [states[one] for one in series])))
            for function, series in of_calls
        ]

    def _gathered(self, calls: Sequence[AggregateCall], panes: Panes) -> Steps[list[Column]]:
        """What is computed here, from rows."""
        read = self._calls if any(map(_sees_all_rows, calls)) else calls
        leaves = tuple(dict.fromkeys(leaf for call in read for leaf in call.leaves))
        order, source = leaf_rows(leaves, self._condition, within=(int(panes.starts[0]), int(panes.ends[-1])))
        self._opened.append(source)
        with Reservation("aggregation results") as reservation:
            results = [_Result(call, panes, reservation) for call in calls]
            while (rows := (yield from source.pull())) is not None:
                frame = frame_of(order, rows)
                low = int(np.searchsorted(panes.ends, rows.times[0], "left"))
                high = int(np.searchsorted(panes.starts, rows.times[-1], "right"))
                for result in results:
                    result.add(frame, low, max(low, high))
            yield from source.close()
            self._opened.remove(source)
            return [result.column() for result in results]

    def close(self) -> Steps[None]:
        self._runs.stop()
        while self._opened:
            yield from self._opened.pop().close()


class _Result:
    """One aggregation over a run of windows, computed from rows. Finished cells are charged to `reservation`."""

    def __init__(self, call: AggregateCall, panes: Panes, reservation: Reservation) -> None:
        self._call, self._panes, self._reservation = call, panes, reservation
        self._states = Accumulator(call)
        self._parts: list[Column] = []
        self._finished = 0  # panes

    def add(self, frame: Frame, low: int, high: int) -> None:
        """Add rows, which touch the panes low <= k < high."""
        panes = self._panes
        columns = compute_all([argument.compute for argument in self._call.arguments], frame)
        self._states.add(frame.times, columns, panes.starts[low:high], panes.ends[low:high], np.arange(low, high))
        if not panes.overlap and self._states.nbytes > FINISH_BYTES and high - 1 > self._finished:
            self._finish(high - 1)

    def _finish(self, stop: int) -> None:
        fold = self._states.fold
        state = self._panes.combine(self._states.take(np.arange(self._finished, stop)), fold.reduce)
        self._parts.append(fold.finish(state))
        self._reservation.add(2 * column_bytes(self._parts[-1]))
        self._finished = stop

    def column(self) -> Column:
        self._finish(len(self._panes))
        return self._parts[0] if len(self._parts) == 1 else concat_columns(self._parts)


def _only(needs: Needs, states: list[Partials]) -> list[Partials]:
    """Without what the function does not look at, so that series of several types can be merged."""
    if len(states) == 1 or needs & (Needs.ENDS | Needs.EXTREMES):
        return states
    return [
        Partials(state.type, state.count, state.first_time, state.last_time, state.sum_hi, state.sum_lo)
        for state in states
    ]
