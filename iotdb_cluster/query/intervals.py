"""Applies sets of time intervals to arrays of times and windows."""

from __future__ import annotations

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.time_ranges import ALL_TIME, Intervals


def _bounds(intervals: Intervals) -> tuple[Int64Array, Int64Array]:
    pairs = np.array(intervals, np.int64).reshape(-1, 2)
    return pairs[:, 0].copy(), pairs[:, 1].copy()


def times_within(times: Int64Array, intervals: Intervals) -> BoolArray:
    """Return a mask of the times that lie in one of the intervals."""
    if intervals == ALL_TIME:
        return np.ones(len(times), np.bool_)
    lows, highs = _bounds(intervals)
    interval_index = np.searchsorted(lows, times, "right") - 1
    inside: BoolArray = interval_index >= 0
    inside[inside] = times[inside] <= highs[interval_index[inside]]
    return inside


def cut_windows(
    starts: Int64Array, ends: Int64Array, intervals: Intervals
) -> tuple[Int64Array, Int64Array, Int64Array]:
    """Intersect inclusive windows with the intervals. Return (starts, ends, window index) of the pieces, ascending."""
    if len(intervals) == 1:
        if intervals != ALL_TIME:
            starts, ends = np.maximum(starts, intervals[0][0]), np.minimum(ends, intervals[0][1])
        (non_empty,) = (starts <= ends).nonzero()
        return (
            (starts, ends, non_empty)
            if len(non_empty) == len(starts)
            else (starts[non_empty], ends[non_empty], non_empty)
        )
    lows, highs = _bounds(intervals)
    first = np.searchsorted(highs, starts, "left")
    counts = np.where(starts <= ends, np.maximum(np.searchsorted(lows, ends, "right") - first, 0), 0)
    window = np.repeat(np.arange(len(starts)), counts)
    interval_index = np.arange(len(window)) - np.repeat(np.cumsum(counts) - counts, counts) + first[window]
    return np.maximum(starts[window], lows[interval_index]), np.minimum(ends[window], highs[interval_index]), window


def describe_intervals(intervals: Intervals) -> list[str]:
    """Return the EXPLAIN line for the time intervals that are read, or no line if time is unrestricted."""
    if not intervals or intervals == ALL_TIME:
        return [] if intervals else ["time: none"]
    low, high = intervals[0][0], intervals[-1][1]
    bounds = f"[{'-inf' if low == INT64_MIN else low}, {'inf' if high == INT64_MAX else high}]"
    return [f"time: {bounds}" if len(intervals) == 1 else f"time: {len(intervals)} intervals in {bounds}"]
