"""Bounded sets of the time ranges in which rows have changed, for the trackers of materialized views and of links."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from iotdb_cluster.common.blocks import Block, span_of, times_of
from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.time_ranges import Intervals, coarsen, covers, unite

RANGES_MAX = 256  # per set of a tracker; beyond that, the closest ranges are merged


def merge_ranges(*parts: Intervals) -> Intervals:
    return coarsen(unite(parts), RANGES_MAX)


def with_rows(ranges: Intervals, blocks: Sequence[Block], width: int, origin: int = 0) -> Intervals:
    """Add the cells of a time grid in which these blocks have rows. Return `ranges` itself if it has all of them."""
    added = []
    for block in filter(len, blocks):
        low, high = span_of(block)
        if not covers(ranges, low, high):
            added.append(occupied_cells(times_of(block), low, high, width, origin))
    return merge_ranges(ranges, *added) if added else ranges


def occupied_cells(times: Int64Array, low: int, high: int, width: int, origin: int = 0) -> Intervals:
    """Return the runs of grid cells that contain these times, which span [low, high]."""
    origin %= width
    firsts, lasts = [(low - origin) // width], [(high - origin) // width]
    if lasts[0] - firsts[0] > 1:
        times = times.astype(np.int64)
        quotients, remainders = np.divmod(times[np.append(True, times[1:] != times[:-1])], width)
        cells = np.unique(quotients - (remainders < origin))
        steps = np.diff(cells).view(np.uint64)
        gaps = np.flatnonzero(steps > 1)
        gaps = np.sort(gaps[np.argsort(steps[gaps], kind="stable")[-RANGES_MAX:]])
        firsts, lasts = firsts + cells[gaps + 1].tolist(), cells[gaps].tolist() + lasts
    return tuple(
        (max(INT64_MIN, origin + first * width), min(INT64_MAX, origin + (last + 1) * width - 1))
        for first, last in zip(firsts, lasts, strict=True)
    )
