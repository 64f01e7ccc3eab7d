"""Turns the changes of a materialized view into the windows and groups to compute. Importing this loads Arrow."""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache, reduce
from itertools import pairwise
from operator import or_
from typing import NamedTuple

from iotdb_cluster.common.time_ranges import Intervals, covers, intersect, subtract, unite
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.data.changed_devices import DeviceChange
from iotdb_cluster.table_sql.views.scopes import EVERYTHING, NOTHING, LabelChoice, ViewLabels
from iotdb_cluster.table_sql.views.windows import RollupWindows

# Computing so many windows of single devices needlessly costs less than another pair of queries.
NEEDLESS_ROWS_MAX = tunable(768, tiny_views=1)
BRIDGED_WINDOWS_MAX = tunable(24, tests=(0,))  # unchanged windows between two changes that share their queries
UNIONS_CACHED_MAX = 8
NAMED_DEVICES_MIN = tunable(1_000, tiny_views=2)  # from which selecting a device costs about as much as computing it


@dataclass(frozen=True, slots=True)
class ViewChanges:
    """The times at which any device may have changed, and the further changes of some devices."""

    common: Intervals = ()
    by_device: tuple[DeviceChange, ...] = ()

    @property
    def times(self) -> Intervals:
        return unite([self.common, *(change.times for change in self.by_device)])

    def widened(self, device_count: int) -> ViewChanges:
        """Return the changes, of which those that name most of many devices now apply to all."""
        named_max = max(NAMED_DEVICES_MIN, device_count // 2) if device_count else math.inf
        wide = (change.times for change in self.by_device if len(change.selectors) > named_max)
        narrow = tuple(change for change in self.by_device if len(change.selectors) <= named_max)
        return ViewChanges(unite([self.common, *wide]), narrow)

    def __or__(self, other: ViewChanges) -> ViewChanges:
        return ViewChanges(unite([self.common, other.common]), self.by_device + other.by_device)


class StaleRange(NamedTuple):
    """Consecutive windows in which some `groups` must be computed. Unless that is all, `causes` select them."""

    low: int
    high: int
    groups: LabelChoice = EVERYTHING
    causes: tuple[DeviceChange, ...] = ()


def clipped(ranges: Sequence[StaleRange], times: Intervals) -> list[StaleRange]:
    """Return the parts of some ranges that lie within these times."""
    lows, highs = [low for low, _ in times], [high for _, high in times]
    return [
        stale._replace(low=max(low, stale.low), high=min(high, stale.high))
        for stale in ranges
        for low, high in times[bisect_left(highs, stale.low) : bisect_right(lows, stale.high)]
    ]


def stale_ranges(
    changes: ViewChanges, within: Intervals, windows: RollupWindows, labels: ViewLabels
) -> list[StaleRange]:
    """Return disjoint ranges that cover the changes `within` some whole windows. Call this on a worker."""
    causes = [change for change in changes.by_device if intersect([change.times, within])]
    choices = [labels.groups(change.selectors) for change in causes]
    covered = [windows.covering(intersect([change.times, within])) for change in causes]
    unselective = (times for times, choice in zip(covered, choices, strict=True) if choice.is_all)
    common = unite([windows.covering(intersect([changes.common, within])), *unselective])

    @lru_cache(UNIONS_CACHED_MAX)
    def groups(members: frozenset[int]) -> LabelChoice:
        return reduce(or_, map(choices.__getitem__, members), NOTHING)

    def size(members: frozenset[int]) -> int:
        return len(groups(members)) * (1 if labels.names_devices(groups(members)) else NEEDLESS_ROWS_MAX + 1)

    def rows(low: int, high: int, members: frozenset[int]) -> int:
        return size(members) * (high + 1 - low) // windows.length

    # Neighbors share their queries if that adds few rows, or at most doubles the groups of each.
    runs: list[tuple[int, int, frozenset[int]]] = []
    smallest = 0
    for low, high, members in _overlaps([subtract(times, common) for times in covered]):
        if runs:
            first, last, earlier = runs[-1]
            smallest = min(smallest, size(members))
            together = size(earlier | members)
            needless = rows(first, high, earlier | members) - rows(*runs[-1]) - rows(low, high, members)
            is_near = low - last <= BRIDGED_WINDOWS_MAX * windows.length and not intersect([common, ((last, low),)])
            if (is_near and needless <= NEEDLESS_ROWS_MAX) or (low == last + 1 and together <= 2 * smallest):
                runs[-1] = first, high, earlier | members
                continue
        runs.append((low, high, members))
        smallest = size(members)

    united = {members: groups(members) for members in {run[2] for run in runs}}
    return [StaleRange(low, high) for low, high in common] + [
        StaleRange(low, high, united[members], tuple(map(causes.__getitem__, members))) for low, high, members in runs
    ]


def _overlaps(sets: Sequence[Intervals]) -> Iterator[tuple[int, int, frozenset[int]]]:
    """Cut time at the bounds of some sets, and yield each range that any of them covers, with their indexes."""
    bounds = sorted({bound for times in sets for low, high in times for bound in (low, high + 1)})
    for low, stop in pairwise(bounds):
        if members := frozenset(index for index, times in enumerate(sets) if covers(times, low, low)):
            yield low, stop - 1, members
