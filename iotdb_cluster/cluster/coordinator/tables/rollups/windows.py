"""Finds the bounds of a materialized view's time windows."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from iotdb_cluster.common.time_ranges import Intervals, intersect, unite

if TYPE_CHECKING:
    from iotdb_cluster.tables.rollups.analysis import RollupPlan

CACHED_WINDOWS = 512
_SAMPLE_TIMES_S = (1_736_900_000, 1_752_500_000)  # in winter and in summer


class RollupWindows:
    """The time windows of a view. `select_integers` runs generated SQL, so calendar windows match the query's."""

    def __init__(self, plan: RollupPlan, select_integers: Callable[[str], Awaitable[list[int]]]) -> None:
        self._plan = plan
        self._select_integers = select_integers
        self._starts: list[int] = []

    async def bounds(self, time: int) -> tuple[int, int]:
        """Return the first and last time of the window that contains `time`, or of the nearest one that is valid."""
        bins, (low, high), length = self._plan.bins, self._plan.time_domain, self._plan.window_length
        time = min(max(time, low), high)
        if bins.width:
            return bins.label_of(time), bins.label_of(time) + bins.width - 1
        if not self._starts or not self._starts[0] <= time < self._starts[-1]:
            last = min(time + CACHED_WINDOWS * length, high + 2 * length)
            self._starts = sorted(set(await self._select_integers(bins.labels_query(time, last, "start"))))
        index = bisect_right(self._starts, time)
        return self._starts[index - 1], self._starts[index] - 1

    async def first_start_from(self, time: int) -> int:
        """Return the start of the first window that does not begin before `time`."""
        if time <= self._plan.time_domain[0]:
            return time
        first, last = await self.bounds(time)
        return time if first == time else last + 1

    async def covering(self, ranges: Intervals) -> Intervals:
        """Extend time ranges to whole windows."""
        valid = intersect([ranges, (self._plan.time_domain,)])
        return unite([(((await self.bounds(low))[0], (await self.bounds(high))[1]),) for low, high in valid])

    async def signature(self) -> tuple[int, ...]:
        """Return the bounds of some sample windows, which differ for another length, origin or time zone."""
        per_second = self._plan.bins.calendar.per_second
        return tuple([bound for seconds in _SAMPLE_TIMES_S for bound in await self.bounds(seconds * per_second)])
