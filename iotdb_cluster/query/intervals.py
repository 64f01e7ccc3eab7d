"""Sets of time intervals."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN

Intervals: TypeAlias = tuple[tuple[int, int], ...]
"""Inclusive intervals of time: ascending, disjoint, and with a gap between neighbours."""

EVER: Intervals = ((INT64_MIN, INT64_MAX),)


def unite(parts: Sequence[Intervals]) -> Intervals:
    out: list[tuple[int, int]] = []
    for low, high in sorted(interval for part in parts for interval in part):
        if out and low <= out[-1][1] + 1:
            out[-1] = (out[-1][0], max(out[-1][1], high))
        else:
            out.append((low, high))
    return tuple(out)


def complement(part: Intervals) -> Intervals:
    out, next_low = [], INT64_MIN
    for low, high in part:
        if next_low < low:
            out.append((next_low, low - 1))
        next_low = high + 1
    if next_low <= INT64_MAX:
        out.append((next_low, INT64_MAX))
    return tuple(out)


def intersect(parts: Sequence[Intervals]) -> Intervals:
    return complement(unite([complement(part) for part in parts]))


def _ends(intervals: Intervals) -> tuple[Int64Array, Int64Array]:
    pairs = np.array(intervals, np.int64).reshape(-1, 2)
    return pairs[:, 0].copy(), pairs[:, 1].copy()


def times_within(times: Int64Array, intervals: Intervals) -> BoolArray:
    """bool[n]: which times lie in one of the intervals."""
    if intervals == EVER:
        return np.ones(len(times), np.bool_)
    lows, highs = _ends(intervals)
    at = np.searchsorted(lows, times, "right") - 1
    inside: BoolArray = at >= 0
    inside[inside] = times[inside] <= highs[at[inside]]
    return inside


def cut_windows(
    starts: Int64Array, ends: Int64Array, intervals: Intervals
) -> tuple[Int64Array, Int64Array, Int64Array]:
    """(starts, ends, window) of the pieces of inclusive windows that lie within the intervals, in ascending order."""
    if intervals == EVER:
        used = np.flatnonzero(starts <= ends)
        return (starts, ends, used) if len(used) == len(starts) else (starts[used], ends[used], used)
    lows, highs = _ends(intervals)
    first = np.searchsorted(highs, starts, "left")
    counts = np.where(starts <= ends, np.maximum(np.searchsorted(lows, ends, "right") - first, 0), 0)
    window = np.repeat(np.arange(len(starts)), counts)
    which = np.arange(len(window)) - np.repeat(np.cumsum(counts) - counts, counts) + first[window]
    return np.maximum(starts[window], lows[which]), np.minimum(ends[window], highs[which]), window
