"""Tracks the newest timestamp of each device in a memtable, which shows without a read that a row is not in it."""

from __future__ import annotations

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN


class NewestTimes:
    """An upper bound on each device's timestamps in a memtable. The event loop updates it; any thread may read.

    Tracking starts on demand. `earlier` bounds the rows from before that, and is None until a reader has computed it.
    """

    def __init__(self) -> None:
        self.earlier: int | None = None
        self._times = np.full(1, INT64_MIN)  # the last element represents all devices without tracked rows

    def add(self, devices: int | Int64Array, times: Int64Array, device_count: int) -> None:
        """Record the timestamps of new rows. `devices` is one device number, or one for each row."""
        if device_count >= len(self._times):
            self._times = np.append(self._times, np.full(device_count, INT64_MIN))
        if isinstance(devices, int):
            self._times[devices] = max(self._times.item(devices), times.item(times.argmax()))
        else:
            np.maximum.at(self._times, devices, times.astype(np.int64))

    def of(self, devices: Int64Array) -> Int64Array:
        """Return for each device number (-1: not in the memtable) a time that none of its rows exceeds."""
        earlier = INT64_MAX if self.earlier is None else self.earlier
        return np.where(devices < 0, INT64_MIN, np.maximum(self._times.take(devices, mode="clip"), earlier))
