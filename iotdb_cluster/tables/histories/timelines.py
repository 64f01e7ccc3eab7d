"""The entries of a history in memory, and the values that they give. Importing this module loads Arrow."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import repeat

import numpy as np
import pyarrow as pa

from iotdb_cluster.common.columns import Array, BoolArray, Int64Array
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables.arrays import array_of, integer_array

NO_VALUE = ""  # the value of an entry from which the attribute is null
ENTRY_BYTES = 150  # an estimate, without the text of the value
DEVICE_BYTES = 150


@dataclass(frozen=True, eq=False)
class Timeline:
    """Values of one attribute, as strings. They are sorted by the number of their device and then by their time.

    An entry applies until the next one of its device. A first entry at time 0 or before also applies backward.
    """

    devices: Int64Array
    times: Int64Array
    values: Array

    @classmethod
    def of(cls, devices: Int64Array, times: Int64Array, values: Array) -> Timeline:
        """Sort entries. Of those with the same device and time, the last one counts."""
        order = np.lexsort((times, devices))
        devices, times = devices[order], times[order]
        is_last = np.ones(len(order), np.bool_)
        is_last[:-1] = (devices[1:] != devices[:-1]) | (times[1:] != times[:-1])
        return cls(devices[is_last], times[is_last], values[order[is_last]])

    def __len__(self) -> int:
        return len(self.times)

    def __getitem__(self, index: Array) -> Timeline:
        return Timeline(self.devices[index], self.times[index], self.values[index])

    def __or__(self, other: Timeline) -> Timeline:
        """Return the entries of both, in which those of `other` prevail."""
        pairs = zip((self.devices, self.times, self.values), (other.devices, other.times, other.values), strict=True)
        return Timeline.of(*map(np.concatenate, pairs))

    @cached_property
    def _index(self) -> tuple[Int64Array, Int64Array]:
        """The distinct times, and an ascending key for each entry. A time's rank keeps the key within 64 bits."""
        distinct, ranks = np.unique(self.times, return_inverse=True)
        return distinct, self.devices * (len(distinct) + 1) + ranks + 1

    def _following(self, devices: Int64Array, times: Int64Array | int) -> Int64Array:
        """Return the position at which an entry would be inserted after each device and time."""
        distinct, keys = self._index
        return keys.searchsorted(devices * (len(distinct) + 1) + distinct.searchsorted(times, "right"), "right")

    def _if_own(self, positions: Int64Array, devices: Int64Array) -> Int64Array:
        if not len(self):
            return np.full(len(devices), -1)
        return np.where((positions < len(self)) & (self.devices.take(positions, mode="clip") == devices), positions, -1)

    def latest(self, devices: Int64Array, times: Int64Array | int) -> Int64Array:
        """Return the position of each device's last entry up to a time, or -1."""
        return self._if_own(self._following(devices, times) - 1, devices)

    def next_times(self, devices: Int64Array, time: Int64Array | int) -> Int64Array:
        """Return the time of each device's first entry after a time, or INT64_MAX."""
        return np.append(self.times, INT64_MAX)[self._if_own(self._following(devices, time), devices)]

    def applying(self, devices: Int64Array, times: Int64Array | int) -> Int64Array:
        """Return the position of the entry that applies to each device at a time, or -1."""
        following = self._following(devices, times)
        found = self._if_own(following - 1, devices)
        if len(self) and np.min(times, initial=0) < 0:
            first = self._if_own(following, devices)
            found = np.where((found < 0) & (self.times[first] <= 0), first, found)
        return found

    def values_at(self, devices: Int64Array, times: Int64Array | int) -> Array:
        """Return the value that applies to each device at a time, or None."""
        return np.append(self.values, np.array([None]))[self.applying(devices, times)]

    def has_times_of(self, other: Timeline) -> BoolArray:
        """Return which entries of another timeline have the device and the time of one of this."""
        found = self.latest(other.devices, other.times)
        is_shared: BoolArray = (found >= 0) & (np.append(self.times, 0)[found] == other.times)
        return is_shared

    @cached_property
    def labels(self) -> pa.Array:
        """The values as a query reads them."""
        return array_of(np.where(self.values == NO_VALUE, np.array(None), self.values).tolist(), ClientType.STRING)


NO_ENTRIES = Timeline(np.empty(0, np.int64), np.empty(0, np.int64), np.empty(0, object))


@dataclass(frozen=True, eq=False)
class History:
    """The `timelines` of attributes, by column id. A device's number is the position of its path in the source."""

    paths: Sequence[str]
    timelines: Mapping[int, Timeline]

    def __bool__(self) -> bool:
        return any(map(len, self.timelines.values()))

    @property
    def size(self) -> int:
        """An estimate of its memory in bytes."""
        entries = sum(ENTRY_BYTES * len(item) + 2 * sum(map(len, item.values)) for item in self.timelines.values())
        return entries + DEVICE_BYTES * len(self.paths) + sum(map(len, self.paths))

    @cached_property
    def _numbers(self) -> dict[str, int]:
        return dict(zip(self.paths, range(len(self.paths)), strict=True))

    def numbers_of(self, paths: Sequence[str]) -> Int64Array:
        """Return the number of each device, or -1 if it has none."""
        return np.fromiter(map(self._numbers.get, paths, repeat(-1)), np.int64, len(paths))

    def timeline(self, attribute_id: int) -> Timeline:
        return self.timelines.get(attribute_id, NO_ENTRIES)

    def dated(self, attribute_id: int, present: pa.Array, devices: Int64Array, times: Int64Array | int) -> pa.Array:
        """Return an attribute's value for each device at a time. Where no entry applies, that is the `present` one."""
        timeline = self.timeline(attribute_id)
        found = timeline.applying(devices, times)
        if found.max(initial=-1) < 0:
            return present
        if found.min() >= 0:
            return timeline.labels.take(integer_array(found))
        sources = np.where(found < 0, np.arange(len(found)), found + len(found))
        return pa.concat_arrays([present, timeline.labels]).take(integer_array(sources))
