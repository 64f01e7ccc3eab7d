"""The latest points of many devices, as arrays."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from iotdb_cluster.columns import Column, Int64Array
from iotdb_cluster.storage.grouping import SeriesKey
from iotdb_cluster.storage.reader import UnitReader


class LatestPoints(NamedTuple):
    """One entry for each device; where `column` is null the device has no point, and its time is meaningless."""

    times: Int64Array
    column: Column


def latest_points(
    readers: Sequence[UnitReader], devices: Sequence[str], wanted: Sequence[SeriesKey], low: int
) -> list[LatestPoints]:
    """Return for each of `wanted` the latest live point with time >= low of each device.

    `readers` are units with disjoint times, in ascending order. `devices` are distinct.
    """
    results = []
    for name, kind in wanted:
        points = [
            next(filter(None, (reader.last(device, name, kind, low) for reader in reversed(readers))), (0, None))
            for device in devices
        ]
        times = np.array([time for time, _ in points], np.int64)
        results.append(LatestPoints(times, Column.of(kind, [value for _, value in points])))
    return results
