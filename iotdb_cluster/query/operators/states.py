"""Requests the partial aggregation states of windows from the data groups."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.time_ranges import Intervals
from iotdb_cluster.query.aggregation import partials
from iotdb_cluster.query.aggregation.panes import Panes
from iotdb_cluster.query.budget import Reservation, scale_to_budget
from iotdb_cluster.query.intervals import cut_windows
from iotdb_cluster.query.operators.pushdown import AggregationInput
from iotdb_cluster.query.requests import Needs, SeriesInfo, Steps
from iotdb_cluster.storage.statistics.states import Partials, empty

STATES_MAX = 100_000  # states (series times windows) of one request
WINDOWS_MAX = 10_000  # windows of one request
STATE_COPIES = 2  # copies of a request's states that exist at once: encoded and merged

type StateReader = Callable[[Sequence[SeriesInfo], Sequence[Needs], Int64Array, Int64Array], Steps[list[Partials]]]
"""A function that reads aggregation states, like `read_states`, for merged or in-memory series."""


def windows_per_run(series_count: int) -> int:
    """Return how many windows to compute at a time for this number of series."""
    return max(1, min(scale_to_budget(WINDOWS_MAX), scale_to_budget(STATES_MAX) // (series_count or 1)))


def reserve_states(needs: Iterable[Needs], windows: int) -> Reservation:
    """Reserve memory for `windows` aggregation states of each series; `needs` has one entry per series."""
    return Reservation("aggregation states", STATE_COPIES * windows * sum(map(partials.state_bytes, needs)))


def read_window_states(
    read: Callable[[Int64Array, Int64Array], Steps[list[Partials]]],
    inputs: Sequence[AggregationInput],
    starts: Int64Array,
    ends: Int64Array,
    intervals: Intervals,
) -> Steps[list[Partials]]:
    """Read each input's states for disjoint windows, counting only the points within the intervals."""
    lows, highs, window_of = cut_windows(starts, ends, intervals)
    if not len(window_of):
        return [empty(value.kind.type, needs, len(starts)) for value, needs in inputs]
    with reserve_states([needs for _, needs in inputs], max(len(window_of), len(starts))) as reservation:
        pieces = yield from read(lows, highs)
        reservation.add(STATE_COPIES * sum(map(partials.text_bytes, pieces)))
        if len(window_of) == len(starts) and (len(window_of) == 1 or bool((window_of == np.arange(len(starts))).all())):
            return list(pieces)
        return [partials.reduce_windows(piece, window_of, len(starts)) for piece in pieces]


def combine_panes(states: Sequence[Partials], panes: Panes) -> list[Partials]:
    """Return the states of the windows, given those of their panes."""
    if not panes.overlap:
        return list(states)
    combined = []
    with Reservation("aggregated strings") as reservation:
        for state in states:
            combined.append(panes.combine(state, partials.reduce_pieces))
            reservation.add(partials.text_bytes(combined[-1]))
    return combined
