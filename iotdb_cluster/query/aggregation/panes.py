"""Overlapping windows, computed from disjoint panes.

The edges of w windows cut time into fewer than 2w panes. Their states are the leaves of a segment tree, and a window
combines at most two nodes of each level. Time and memory are O(w log w), however much the windows overlap.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.runtime.cancellation import interruption_point

type Reduce[State] = Callable[[Sequence[State], Int64Array | None, Int64Array, int], State]
"""A function that merges states into one per window, with the signature of `Fold.reduce`."""

NODE_BYTES = 150  # working memory for each tree node that a window uses


class Panes:
    """Disjoint, ascending, inclusive ranges of time that cover the given windows."""

    def __init__(self, starts: Int64Array, ends: Int64Array) -> None:
        self.starts, self.ends = starts, ends
        self.overlap = len(starts) > 1 and not (starts[1:] > ends[:-1]).all()
        if not self.overlap:
            return
        last = ends.max()
        self.starts = np.unique(np.concatenate([starts, ends[ends < last] + 1]))
        self.ends = np.append(self.starts[1:] - 1, last)
        self._first, self._stop = np.searchsorted(self.starts, starts), np.searchsorted(self.starts, ends, "right")
        self._levels, self._index, self._window_of = _tree_nodes(self._first, self._stop, len(self))
        self._window_count = len(starts)

    def __len__(self) -> int:
        return len(self.starts)

    def tile(self, count: int) -> Panes:
        """Return these panes repeated `count` times, for the states of several series stored one after another."""
        if not self.overlap or count == 1:
            return self
        shifts = np.arange(count)[:, None] * len(self)
        return Panes((shifts + self._first).ravel(), (shifts + self._stop - 1).ravel())

    def combine[State](self, state: State, reduce: Reduce[State]) -> State:
        """Return the states of the windows, given those of the panes."""
        if not self.overlap:
            return state
        with Reservation("overlapping windows", NODE_BYTES * len(self._index)):
            levels, count = [state], len(self)
            while len(levels) < self._levels:
                interruption_point()
                parents, count = np.arange(count) // 2, (count + 1) // 2
                levels.append(reduce(levels[-1:], None, parents, count))
            return reduce(levels, self._index, self._window_of, self._window_count)


def _tree_nodes(first: Int64Array, stop: Int64Array, count: int) -> tuple[int, Int64Array, Int64Array]:
    """Find the segment tree nodes that cover panes first[i] <= pane < stop[i] of each window i, in time order.

    Return (number of levels, node numbers, the window of each node). Nodes are numbered level by level, starting with
    the `count` leaves.
    """
    left, right, offset = [], [], 0
    while (unfinished := first < stop).any():
        odd = unfinished & (first % 2 == 1)
        left.append(np.where(odd, offset + first, -1))
        first = first + odd
        odd = (first < stop) & (stop % 2 == 1)
        stop = stop - odd
        right.append(np.where(odd, offset + stop, -1))
        first, stop = first // 2, stop // 2
        offset, count = offset + count, (count + 1) // 2
    nodes = np.column_stack(left + right[::-1])
    used = nodes >= 0
    return len(left), nodes[used], np.nonzero(used)[0]
