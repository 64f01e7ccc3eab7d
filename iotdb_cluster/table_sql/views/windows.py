"""Finds the bounds of a materialized view's time windows."""

from __future__ import annotations

import math
from datetime import tzinfo

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.time_ranges import Intervals, intersect, unite
from iotdb_cluster.common.time_units import DAY_S, SECOND_US
from iotdb_cluster.table_sql.expressions.temporal.bins import LISTED_YEARS_MAX, Bins
from iotdb_cluster.table_sql.expressions.temporal.zones import offset_at
from iotdb_cluster.tables.errors import semantic_error

_YEAR_S = 366 * DAY_S
_ZONE_STEP_S = 900  # the offsets of today's time zones are multiples of this
_SAMPLE_TIMES_S = (1_736_900_000, 1_752_500_000)  # in winter and in summer
WINDOW_YEARS_MAX = 10


def _local_grid(bins: Bins) -> tuple[int, int]:
    """Return the width and origin of cells that each lie within one local window, but last at least a second.

    A row in a cell that reaches into a frozen window counts as a gap.
    """
    second = bins.calendar.per_second
    width = math.gcd(bins.longest, _ZONE_STEP_S * second)
    if width < second:  # each new cell costs an insert some work
        return min(bins.longest, _ZONE_STEP_S * second), 0
    origin = bins.calendar.units_of(bins.origin) % width
    finer = math.gcd(width, origin)  # a clock change can start a window too
    return (finer, 0) if finer >= second else (width, origin)


class RollupWindows:
    """The time windows of a view.

    `length` is that of the longest window. `domain` is the range of times whose windows can be computed. `grid` has the
    width and origin of the cells in which data groups record changes.
    """

    def __init__(self, bins: Bins) -> None:
        second = bins.calendar.per_second
        self._bins, self.length = bins, bins.longest
        if self.length > WINDOW_YEARS_MAX * _YEAR_S * second:
            raise semantic_error(f"the windows of a materialized view can be at most {WINDOW_YEARS_MAX} years long")
        if not bins.width and self.length < 60 * second:
            raise semantic_error("windows in local time must be at least a minute long: use date_bin")
        self._reach = self.length + 2 * DAY_S * second  # exceeds any window, even across a clock change
        limit = INT64_MAX if bins.width else min(INT64_MAX, LISTED_YEARS_MAX * _YEAR_S * second)
        self.domain = 4 * self._reach - limit, limit - 4 * self._reach
        self.grid = (bins.width, bins.origin % bins.width) if bins.width else _local_grid(bins)

    def bounds(self, time: int) -> tuple[int, int]:
        """Return the first and last time of the window that contains `time`, or of the nearest one in the domain.

        Local windows can interleave when the clocks go back. They then count as one.
        """
        bins, time = self._bins, min(max(time, self.domain[0]), self.domain[1])
        if bins.width:
            return bins.label_of(time), bins.label_of(time) + bins.width - 1
        starts, labels = bins.windows(time - self._reach, time + self._reach)
        earlier, later = np.maximum.accumulate(labels)[:-1], np.minimum.accumulate(labels[::-1])[::-1][1:]
        cuts = starts[1:][(earlier < starts[1:]) & (starts[1:] <= later)]
        index = int(cuts.searchsorted(time, "right"))
        return cuts.item(index - 1), cuts.item(index) - 1

    def ignores_zone(self, zone: tzinfo) -> bool:
        """Return whether the windows start at round times in UTC, but not in a time zone."""
        calendar = self._bins.calendar
        differs = False
        for time_s in _SAMPLE_TIMES_S:
            first, last = self.bounds(time_s * calendar.per_second)
            period = min(last - first + 1, DAY_S * calendar.per_second)
            if first % period:
                return False
            differs |= calendar.units_of(offset_at(zone, time_s * SECOND_US)) % period != 0
        return differs

    def first_start_from(self, time: int) -> int:
        """Return the start of the first window that does not begin before `time`."""
        if time <= self.domain[0]:
            return time
        first, last = self.bounds(time)
        return time if first == time else last + 1

    def starts_of(self, times: Int64Array) -> Int64Array:
        """Return the start of the window that contains each time."""
        distinct = np.unique(np.clip(times, *self.domain))
        starts: list[int] = []
        index = 0
        while index < len(distinct):
            first, last = self.bounds(distinct.item(index))
            starts.append(first)
            index = int(distinct.searchsorted(last, "right"))
        return np.array(starts, np.int64)[np.maximum(0, np.searchsorted(starts, times, "right") - 1)]

    def covering(self, ranges: Intervals) -> Intervals:
        """Extend time ranges to whole windows."""
        valid = intersect([ranges, (self.domain,)])
        return unite([((self.bounds(low)[0], self.bounds(high)[1]),) for low, high in valid])

    def cells_of(self, times: Int64Array) -> Intervals:
        """Return the cells of the grid that contain these times."""
        width, origin = self.grid
        valid = times[(times >= self.domain[0]) & (times <= self.domain[1])]
        starts = np.unique(valid - (valid - origin) % width).tolist()
        return unite([tuple((start, start + width - 1) for start in starts)])

    def starting_in(self, ranges: Intervals) -> Intervals:
        """Return the windows that start in these time ranges."""
        starts = [(self.first_start_from(low), high) for low, high in intersect([ranges, (self.domain,)])]
        return self.covering(tuple((low, high) for low, high in starts if low <= high))

    def signature(self) -> tuple[int, ...]:
        """Return the bounds of some sample windows, which differ for another length, origin or time zone."""
        second = self._bins.calendar.per_second
        return tuple(bound for seconds in _SAMPLE_TIMES_S for bound in self.bounds(seconds * second))
