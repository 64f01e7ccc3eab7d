"""Aggregations over windows: pushed down where the condition is on time only, else computed here from the rows."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import numpy as np

from iotdb_cluster.columns import Column, DataType, Int64Array, RowBatch
from iotdb_cluster.query import partials
from iotdb_cluster.query.budget import Reservation, scaled
from iotdb_cluster.query.filters import Filter, Intervals, bounds, cut_windows, is_time_only
from iotdb_cluster.query.operators import Operator, batch_rows_for
from iotdb_cluster.query.panes import Panes
from iotdb_cluster.query.partials import Gatherer, Partials
from iotdb_cluster.query.requests import Aggregate, Needs, SeriesInfo, Steps
from iotdb_cluster.query.scans import rows_of
from iotdb_cluster.query.windows import WindowRuns, Windows

STATES_MAX = 100_000  # states (series times windows) of one request
WINDOWS_MAX = 10_000  # windows of one request
STATE_COPIES = 2  # of the states of a request that exist at a time: encoded and merged


def windows_per_run(series: int) -> int:
    """Return how many windows of so many series are computed at a time."""
    return max(1, min(scaled(WINDOWS_MAX), scaled(STATES_MAX) // (series or 1)))


def reserve_states(needs: Iterable[Needs], windows: int) -> Reservation:
    """Reserve the states of one series for each of `needs`."""
    return Reservation("aggregation states", STATE_COPIES * windows * sum(map(partials.state_bytes, needs)))


def stored_states(
    series: Sequence[SeriesInfo], needs: Sequence[Needs], starts: Int64Array, ends: Int64Array, intervals: Intervals
) -> Steps[list[Partials]]:
    """Ask the data groups for the states of each series over the parts of disjoint windows within the intervals."""
    lows, highs, owner = cut_windows(starts, ends, intervals)
    if not len(owner) or not series:
        return [partials.empty(one.type, need, len(starts)) for one, need in zip(series, needs, strict=True)]
    with reserve_states(needs, max(len(owner), len(starts))) as reservation:
        pieces: list[Partials] = yield Aggregate(tuple(series), tuple(needs), lows, highs)
        reservation.add(STATE_COPIES * sum(map(partials.text_bytes, pieces)))
        if len(owner) == len(starts) and (len(owner) == 1 or bool((owner == np.arange(len(starts))).all())):
            return list(pieces)
        return [partials.reduce_windows(piece, owner, len(starts)) for piece in pieces]


def over_windows(states: Sequence[Partials], panes: Panes) -> list[Partials]:
    """Return the states of the windows, given those of their panes."""
    if not panes.overlap:
        return list(states)
    combined = []
    with Reservation("aggregated strings") as reservation:
        for state in states:
            combined.append(panes.combine(state, partials.reduce_pieces))
            reservation.add(partials.text_bytes(combined[-1]))
    return combined


@dataclass(frozen=True, slots=True)
class Output:
    """One result column: the aggregation of one series, or of several as if they were one (GROUP BY LEVEL)."""

    function: str
    series: tuple[SeriesInfo, ...]
    type: DataType


def aggregate(
    series: Sequence[SeriesInfo],
    needs: Sequence[Needs],
    starts: Int64Array,
    ends: Int64Array,
    node: Filter | None,
    opened: list[Operator],
) -> Steps[list[Partials]]:
    """The states of each series over w windows (ascending, disjoint, inclusive), of points that pass the condition.

    `opened` holds the scan while it is read: where that fails, or is given up, the caller is to close it.
    """
    if is_time_only(node):
        return (yield from stored_states(series, needs, starts, ends, bounds(node)))
    with reserve_states(needs, len(starts)):
        gathered = [Gatherer(one.type, need, len(starts)) for one, need in zip(series, needs, strict=True)]
        source = rows_of(series, node, batch_rows_for(series), within=(int(starts[0]), int(ends[-1])))
        opened.append(source)
        while (rows := (yield from source.pull())) is not None:
            for one, column in zip(gathered, rows.columns, strict=True):
                one.add(rows.times, column, starts, ends)
        yield from source.close()
        opened.remove(source)
        return [one.result() for one in gathered]


class AggregateRows(Operator):
    """A row for each window low <= k < high, in descending order if asked for; nothing is read before it is pulled."""

    def __init__(
        self,
        outputs: Sequence[Output],
        windows: Windows,
        node: Filter | None,
        *,
        descending: bool = False,
        low: int = 0,
        high: int | None = None,
        batch_rows: int = WINDOWS_MAX,
    ) -> None:
        self.types = tuple(output.type for output in outputs)
        self._outputs, self._node = tuple(outputs), node
        self._descending = descending
        self._opened: list[Operator] = []
        self._needs: dict[SeriesInfo, Needs] = {}
        for output in outputs:
            for one in output.series:
                self._needs[one] = self._needs.get(one, Needs.COUNT) | partials.needs_of(output.function)
        size = min(batch_rows, windows_per_run(max(len(self._needs), len(outputs))))
        self._runs = WindowRuns(windows, size, descending=descending, low=low, high=high)

    def pull(self) -> Steps[RowBatch | None]:
        run = self._runs.next()
        if run is None or not self._outputs:
            return None
        starts, ends, times = run
        series, needs, panes = list(self._needs), list(self._needs.values()), Panes(starts, ends)
        states = yield from aggregate(series, needs, panes.starts, panes.ends, self._node, self._opened)
        known = dict(zip(series, over_windows(states, panes), strict=True))
        columns = [self._finish(output, [known[one] for one in output.series]) for output in self._outputs]
        rows = RowBatch(times, columns)
        if self._descending:
            rows = RowBatch(np.ascontiguousarray(times[::-1]), [column[::-1] for column in columns])
        return rows

    def close(self) -> Steps[None]:
        self._runs.stop()
        while self._opened:
            yield from self._opened.pop().close()

    @staticmethod
    def _finish(output: Output, states: list[Partials]) -> Column:
        return partials.finish(output.function, partials.merge(_only(output.function, states)))


def _only(function: str, states: list[Partials]) -> list[Partials]:
    """Without the parts that this aggregation does not look at, so that series of several types can be merged."""
    if len(states) == 1 or partials.needs_of(function) & (Needs.ENDS | Needs.EXTREMES):
        return states
    return [
        Partials(state.type, state.count, state.first_time, state.last_time, state.sum_hi, state.sum_lo)
        for state in states
    ]
