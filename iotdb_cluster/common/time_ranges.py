"""Operations on sets of time intervals."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from itertools import pairwise

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN

type Intervals = tuple[tuple[int, int], ...]
"""Inclusive intervals of time: ascending, disjoint, and with a gap between neighbours."""

ALL_TIME: Intervals = ((INT64_MIN, INT64_MAX),)


def unite(parts: Sequence[Intervals]) -> Intervals:
    result: list[tuple[int, int]] = []
    for low, high in sorted(interval for part in parts for interval in part):
        if result and low <= result[-1][1] + 1:
            result[-1] = (result[-1][0], max(result[-1][1], high))
        else:
            result.append((low, high))
    return tuple(result)


def complement(part: Intervals) -> Intervals:
    result, next_low = [], INT64_MIN
    for low, high in part:
        if next_low < low:
            result.append((next_low, low - 1))
        next_low = high + 1
    if next_low <= INT64_MAX:
        result.append((next_low, INT64_MAX))
    return tuple(result)


def intersect(parts: Sequence[Intervals]) -> Intervals:
    if len(parts) == 2 and len(parts[0]) == len(parts[1]) == 1:  # as in most conditions
        low, high = max(parts[0][0][0], parts[1][0][0]), min(parts[0][0][1], parts[1][0][1])
        return ((low, high),) if low <= high else ()
    return complement(unite([complement(part) for part in parts]))


def bounded(ranges: Intervals, limits: tuple[int, int] = (INT64_MIN, INT64_MAX)) -> Intervals:
    """Return the ranges that reach neither of the limits."""
    return tuple((low, high) for low, high in ranges if low > limits[0] and high < limits[1])


def subtract(intervals: Intervals, removed: Intervals) -> Intervals:
    return complement(unite([complement(intervals), removed]))


def covers(intervals: Intervals, low: int, high: int) -> bool:
    """Return whether the intervals contain every time in [low, high]."""
    index = bisect_right(intervals, (low, INT64_MAX))
    return index > 0 and intervals[index - 1][1] >= high


def coarsen(intervals: Intervals, count_max: int) -> Intervals:
    """Limit the number of intervals by closing the smallest gaps between them."""
    if len(intervals) <= count_max:
        return intervals
    gaps = sorted(((left[1], right[0]) for left, right in pairwise(intervals)), key=lambda gap: gap[1] - gap[0])
    return unite([intervals, tuple(gaps[: len(intervals) - count_max])])
