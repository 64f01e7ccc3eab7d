"""Partial statistics of windows of time, and how they become one result.

Whoever looks at blocks or points adds arrays with a row per window and piece; all are brought together once, at the
end: a call of numpy costs more than a piece.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Self

import numpy as np
import numpy.typing as npt

from iotdb_cluster.common.columns import Array, DataType, Int64Array, TextColumn, Values, concat_values, spread
from iotdb_cluster.storage.statistics.segments import from_bits, largest_of, segment_bounds, smallest_of
from iotdb_cluster.storage.statistics.sums import merged_sums, round_values, segment_sums
from iotdb_cluster.storage.types import Statistics


@dataclass(frozen=True, slots=True)
class Plan:
    """Which windows are asked for, and what of them."""

    kind: DataType
    starts: Int64Array  # int64[u]: those that are not empty
    ends: Int64Array  # inclusive
    used: Int64Array  # int64[u]: their places among all
    windows: int  # how many there are in all
    decimals: int | None
    values: bool
    sums: bool

    @classmethod
    def of(
        cls, kind: DataType, starts: Int64Array, ends: Int64Array, decimals: int | None, values: bool, sums: bool
    ) -> Self:
        if kind not in (DataType.FLOAT, DataType.DOUBLE):
            decimals = None
        windows, used = len(starts), np.flatnonzero(ends >= starts)
        if len(used) < windows:
            starts, ends = starts[used], ends[used]
        return cls(kind, starts, ends, used, windows, decimals, values, sums and values and kind.is_numeric)

    @property
    def bounds(self) -> bool:
        return self.values and self.kind.is_numeric

    @property
    def blocks_answer(self) -> bool:
        """A block cannot give the first text of a window, nor the sum of rounded numbers."""
        return not (self.values and self.kind is DataType.TEXT) and not (self.sums and self.decimals is not None)

    def rounded(self, values: Array) -> Array:
        return values if self.decimals is None else round_values(values, self.decimals)

    def windows_of(self, first: Int64Array, last: Int64Array) -> tuple[Int64Array, Int64Array, npt.NDArray[np.bool_]]:
        """Of ranges of time: (the first window that one meets, the last one, whether it lies inside a single one).

        One that meets none has its first window behind its last one.
        """
        window = self.ends.searchsorted(first, "left")
        latest = self.starts.searchsorted(last, "right") - 1
        here = np.minimum(window, len(self.ends) - 1)
        return window, latest, (window == latest) & (self.starts[here] <= first) & (self.ends[here] >= last)


@dataclass(slots=True)
class Partials:
    """Partial results: one row per window and piece. `base` is the first window of the series that is looked at."""

    base: int = 0
    windows: list[Int64Array] = field(default_factory=list)
    count: list[Int64Array] = field(default_factory=list)
    first_times: list[Int64Array] = field(default_factory=list)
    last_times: list[Int64Array] = field(default_factory=list)
    firsts: list[Values] = field(default_factory=list)
    lasts: list[Values] = field(default_factory=list)
    least: list[Array] = field(default_factory=list)
    greatest: list[Array] = field(default_factory=list)
    hi: list[Array] = field(default_factory=list)
    lo: list[Array] = field(default_factory=list)

    def add_blocks(self, plan: Plan, blocks: Array, windows: Int64Array) -> None:
        """Statistics blocks, each of which lies inside its window."""
        if not len(blocks):
            return
        self.windows.append(windows + self.base)
        self.count.append(blocks["count"])
        self.first_times.append(blocks["first_time"])
        self.last_times.append(blocks["last_time"])
        if plan.values and plan.kind is not DataType.TEXT:
            self.firsts.append(plan.rounded(from_bits(plan.kind, blocks["first"])))
            self.lasts.append(plan.rounded(from_bits(plan.kind, blocks["last"])))
        if plan.bounds:
            self.least.append(plan.rounded(from_bits(plan.kind, blocks["min"])))
            self.greatest.append(plan.rounded(from_bits(plan.kind, blocks["max"])))
        if plan.sums:
            self.hi.append(blocks["sum_hi"])
            self.lo.append(blocks["sum_lo"])

    def add_points(
        self, plan: Plan, times: Int64Array, values: Values, pieces: tuple[Int64Array, Int64Array, Int64Array]
    ) -> None:
        """Points in order of time; `pieces` are (starts, ends, window), ascending, disjoint, ends inclusive."""
        starts, ends, window = pieces
        lows = times.searchsorted(starts, "left")
        highs = times.searchsorted(ends, "right")
        filled = np.flatnonzero(highs > lows)
        if not len(filled):
            return
        lows, highs = lows[filled], highs[filled]
        self.windows.append(window[filled] + self.base)
        self.count.append(highs - lows)
        self.first_times.append(times[lows])
        self.last_times.append(times[highs - 1])
        if not plan.values:
            return
        if isinstance(values, TextColumn):
            self.firsts.append(values[lows])
            self.lasts.append(values[highs - 1])
            return
        # cells between windows are cut out, so that each window is one segment
        lengths = highs - lows
        begins = np.cumsum(lengths) - lengths
        if int(lengths.sum()) == int(highs[-1] - lows[0]):
            values = values[int(lows[0]) : int(highs[-1])]
        else:
            values = values[np.repeat(lows - begins, lengths) + np.arange(int(lengths.sum()))]
        values = plan.rounded(values)
        self.firsts.append(values[begins])
        self.lasts.append(values[begins + lengths - 1])
        if plan.bounds:
            least, greatest = segment_bounds(values, begins)
            self.least.append(least)
            self.greatest.append(greatest)
            if plan.sums:
                hi, lo = segment_sums(values, begins, largest_of(least, greatest), smallest_of(least, greatest))
                self.hi.append(hi)
                self.lo.append(lo)


class _Order:
    """The rows of all pieces by window and time: which come first and last in each window, and how several join.

    Pieces have no point in common, but one may begin before another and end behind it.
    """

    def __init__(self, windows: Int64Array, first_times: Int64Array, last_times: Int64Array) -> None:
        self.single = bool((windows[1:] > windows[:-1]).all())  # each piece is a window of its own, in order
        self.windows = windows
        if not self.single:
            order = np.lexsort((first_times, windows))
            by_last = np.lexsort((last_times, windows))
            windows = windows[order]
            self.starts = np.flatnonzero(np.concatenate(([True], windows[1:] != windows[:-1])))
            self.order = order
            self.windows = windows[self.starts]
            self.first = order[self.starts]
            self.last = by_last[np.append(self.starts[1:], len(windows)) - 1]

    def counted(self, counts: Array) -> Int64Array:
        found: Int64Array = counts.astype(np.int64, copy=False)
        return found if self.single else np.add.reduceat(found[self.order], self.starts)

    def firsts(self, parts: list[Any]) -> Any:
        values = concat_values(parts)
        return values if self.single else values[self.first]

    def lasts(self, parts: list[Any]) -> Any:
        values = concat_values(parts)
        return values if self.single else values[self.last]

    def bounds(self, least: list[Array], greatest: list[Array]) -> tuple[Array, Array]:
        low, high = np.concatenate(least), np.concatenate(greatest)
        if self.single:
            return low, high
        return segment_bounds(low[self.order], self.starts)[0], segment_bounds(high[self.order], self.starts)[1]

    def sums(self, hi: list[Array], lo: list[Array]) -> tuple[Array, Array]:
        high, low = np.concatenate(hi), np.concatenate(lo)
        return (high, low) if self.single else merged_sums(high[self.order], low[self.order], self.starts)


def finish(plan: Plan, partials: Partials, series: int) -> Statistics:
    """All windows of so many series, one series after another, from the partial results of each window."""
    total = series * plan.windows
    if not partials.windows:
        return _nothing(plan, total)
    order = _Order(*map(np.concatenate, (partials.windows, partials.first_times, partials.last_times)))
    places = order.windows
    if len(plan.used) < plan.windows:
        places = places // len(plan.used) * plan.windows + plan.used[places % len(plan.used)]

    def placed(values: Any) -> Any:
        return values if len(places) == total else spread(values, places, total)

    result = Statistics(
        placed(order.counted(np.concatenate(partials.count))),
        placed(order.firsts(partials.first_times)),
        placed(order.lasts(partials.last_times)),
    )
    if plan.values:
        result.first_values = placed(order.firsts(partials.firsts))
        result.last_values = placed(order.lasts(partials.lasts))
    if plan.bounds:
        least, greatest = order.bounds(partials.least, partials.greatest)
        result.min_values, result.max_values = placed(least), placed(greatest)
    if plan.sums:
        hi, lo = order.sums(partials.hi, partials.lo)
        result.sum_hi, result.sum_lo = placed(hi), placed(lo)
    return result


def _nothing(plan: Plan, total: int) -> Statistics:
    kind = plan.kind
    result = Statistics(np.zeros(total, np.int64), np.zeros(total, np.int64), np.zeros(total, np.int64))
    if plan.values:
        text = kind is DataType.TEXT
        result.first_values = result.last_values = TextColumn.full(total, b"") if text else np.zeros(total, kind.dtype)
    if plan.bounds:
        result.min_values = result.max_values = np.zeros(total, kind.dtype)
    if plan.sums:
        result.sum_hi = result.sum_lo = np.zeros(total)
    return result
