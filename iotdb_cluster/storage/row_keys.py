"""A set of rows, identified by device and time, with which one tombstone deletes any number of scattered rows."""

from __future__ import annotations

import base64
import zlib
from bisect import bisect_left
from collections.abc import Sequence
from functools import cached_property

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.packing import pack, unpack

NAME_OVERHEAD_BYTES = 60  # of a Python string in a list


class RowKeys:
    """An immutable, non-empty set of (device, time) pairs.

    `devices` and `times` are distinct and ascending. The key of a row is the index of its device times `len(times)`,
    plus the index of its time.
    """

    def __init__(self, devices: list[str], times: Int64Array, keys: Int64Array) -> None:
        self.devices = devices
        self.times = times
        self._keys = keys

    @classmethod
    def of(cls, names: Sequence[str], numbers: Int64Array, times: Int64Array) -> RowKeys:
        """Return the set of the rows (`names[numbers[i]]`, `times[i]`). The names must be distinct."""
        used = sorted(np.flatnonzero(np.bincount(numbers)).tolist(), key=names.__getitem__)
        indexes = np.zeros(len(names), np.int64)
        indexes[used] = np.arange(len(used))
        distinct, ranks = np.unique(times.astype(np.int64), return_inverse=True)
        keys = np.sort(indexes[numbers] * len(distinct) + ranks)
        return cls(list(map(names.__getitem__, used)), distinct, keys[np.diff(keys, prepend=-1) > 0])

    def __len__(self) -> int:
        return len(self._keys)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, RowKeys) and self.encoded == other.encoded

    def __hash__(self) -> int:
        return hash(self.encoded)

    @property
    def nbytes(self) -> int:
        names = sum(map(len, self.devices)) + NAME_OVERHEAD_BYTES * len(self.devices)
        return names + self.times.nbytes + self._keys.nbytes

    def times_of(self, device: str) -> Int64Array:
        """Return the times of a device's rows, ascending."""
        index, count = bisect_left(self.devices, device), len(self.times)
        if index == len(self.devices) or self.devices[index] != device:
            return self.times[:0]
        begin, end = self._keys.searchsorted((index * count, (index + 1) * count))
        return self.times[self._keys[begin:end] - index * count]

    def has_any_time(self, times: Int64Array) -> bool:
        """Return whether a row of any device has one of these times."""
        return bool(np.count_nonzero(self.times.take(self.times.searchsorted(times), mode="clip") == times))

    def contains(self, indexes: Int64Array, times: Int64Array) -> BoolArray:
        """Return a mask of the rows (`devices[indexes[i]]`, `times[i]`) that are in the set."""
        ranks = self.times.searchsorted(times)
        mask: BoolArray = self.times.take(ranks, mode="clip") == times
        keys = indexes[mask] * len(self.times) + ranks[mask]
        mask[mask.copy()] = self._keys.take(self._keys.searchsorted(keys), mode="clip") == keys
        return mask

    def overlaps_each(self, indexes: Int64Array, lows: Int64Array, highs: Int64Array) -> BoolArray:
        """Return whether the set has a row of `devices[indexes[i]]` with lows[i] <= time <= highs[i], for each i."""
        first_keys = indexes * len(self.times)
        begins = self._keys.searchsorted(first_keys + self.times.searchsorted(lows))
        return begins < self._keys.searchsorted(first_keys + self.times.searchsorted(highs, "right"))

    @cached_property
    def encoded(self) -> str:
        """The set as text, for a manifest. This is a stored format."""
        steps = [np.diff(array, prepend=0).astype("<i8").tobytes() for array in (self.times, self._keys)]
        return base64.b64encode(zlib.compress(pack(self.devices, steps), 1)).decode()

    @classmethod
    def decode(cls, encoded: str) -> RowKeys:
        """Return the set whose `encoded` form is given. Raises CorruptData."""
        try:
            devices, buffers = unpack(zlib.decompress(base64.b64decode(encoded)))
            times, keys = (np.frombuffer(steps, "<i8").cumsum() for steps in buffers)
        except (ValueError, zlib.error) as error:
            raise CorruptData(f"the rows of a tombstone cannot be read: {error}") from None
        rows = cls(devices, times, keys)
        rows.__dict__["encoded"] = encoded
        return rows
