"""Finds the rows of a time range for many devices at once, without reading their timestamps."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.tunables import tunable

SAMPLE_ROWS = tunable(16, tiny_pages=3)  # one row in this many is indexed
_TIME_BITS = 31  # of a key; the higher bits are the device's index


class TimeIndex:
    """A sorted sample of the devices and times of rows. Times are rounded down, so that both fit into one key."""

    __slots__ = ("_first_time", "_keys", "_last_time", "_shift", "_starts", "_step")

    def __init__(self, starts: Int64Array, first_time: int, last_time: int, pages: Iterable[Int64Array]) -> None:
        """Index the rows of a `DeviceSetRows`, given all their times in consecutive `pages`."""
        self._starts = starts
        self._first_time, self._last_time = first_time, last_time
        self._step = SAMPLE_ROWS
        self._shift = max(0, (last_time - first_time).bit_length() - _TIME_BITS + 1)
        samples = []
        count = 0
        for times in pages:
            samples.append(times[-count % self._step :: self._step] >> self._shift)
            count += len(times)
        device_keys = (np.arange(len(starts) - 1) << _TIME_BITS).repeat(np.diff(-(-starts // self._step)))
        self._keys = np.concatenate(samples) - (first_time >> self._shift) + device_keys

    @property
    def nbytes(self) -> int:
        return int(self._keys.nbytes)

    def rows_around(self, indexes: Int64Array, low: int, high: int) -> tuple[Int64Array, Int64Array]:
        """Return a range of rows for each device that includes those with low <= time <= high. It may be empty."""
        begins, ends = self._starts[indexes], self._starts[1:][indexes]
        device_keys = indexes << _TIME_BITS
        if low > self._first_time:
            earlier = self._keys.searchsorted(device_keys + self._offset(low))
            begins = np.maximum(begins, earlier * self._step - (self._step - 1))
        if high < self._last_time:
            ends = np.minimum(ends, self._keys.searchsorted(device_keys + self._offset(high), "right") * self._step)
        return begins, ends

    def _offset(self, time: int) -> int:
        return (min(max(time, self._first_time), self._last_time) >> self._shift) - (self._first_time >> self._shift)
