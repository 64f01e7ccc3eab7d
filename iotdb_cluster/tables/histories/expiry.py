"""Finds the entries of a history that no row needs any more. Importing this module loads Arrow."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from iotdb_cluster.common.columns import pick
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.tables.histories.timelines import NO_ENTRIES, History

RANGES_MAX = 64  # of one run; each is a delete


def ended_entries(history: History, grids: Sequence[int]) -> dict[tuple[int, int], Sequence[str]]:
    """Return time ranges, each with the devices in which it has only entries that later ones have replaced.

    If the ranges would be too many, they shrink to multiples of the ascending `grids`, so that devices share them.
    """
    rows = lasting = NO_ENTRIES
    for timeline in history.timelines.values():
        rows |= timeline
        lasting |= timeline[np.diff(timeline.devices, append=-1) != 0]
    ended = rows[~lasting.has_times_of(rows)]
    previous = lasting.latest(ended.devices, ended.times)
    following = np.where(previous >= 0, previous + 1, lasting.devices.searchsorted(ended.devices))
    for grid in grids:
        lows = np.where(previous >= 0, lasting.times[previous] // grid * grid + grid, INT64_MIN)
        highs = lasting.times[following] // grid * grid - 1
        is_inside = (lows <= ended.times) & (ended.times <= highs)
        ranges, numbers = np.unique(np.stack([lows, highs], 1)[is_inside], axis=0, return_inverse=True)
        if len(ranges) <= RANGES_MAX:
            break
    return {
        (low, high): pick(history.paths, np.unique(ended.devices[is_inside][numbers == number]))
        for number, (low, high) in enumerate(ranges[:RANGES_MAX].tolist())
    }
