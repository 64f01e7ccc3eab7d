"""Assigns devices to the buckets of a time partition, and buckets to slots. See docs/design/partition.md."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from itertools import count, filterfalse, islice, repeat
from operator import methodcaller
from typing import NamedTuple, Protocol

import mmh3
import numpy as np
import numpy.typing as npt

from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.columns import Int64Array

CACHED_LISTS_MAX = 256
FILTER_SLOTS_PER_DEVICE = 16
FEW_DEVICES = 16  # up to this many, a loop is faster than numpy

type Buckets = npt.NDArray[np.uint8]


class BucketLayout(NamedTuple):
    """The division of a time partition into buckets of devices. It is fixed when the partition is first listed.

    The first `fill` devices of the database are in bucket 0, the next `fill` in bucket 1, and so on.
    """

    buckets: int
    fill: int

    @property
    def capacity(self) -> int:
        """The number of devices that are placed by their position in the list. All others are placed by their hash."""
        return self.buckets * self.fill


UNDIVIDED = BucketLayout(1, 0)


def device_hashes(devices: Iterable[str]) -> list[int]:
    """Return the signed 32-bit MurmurHash3 of each path. Must never change: stored data depends on it."""
    return list(map(mmh3.hash, devices))


class HashedDatabase(Protocol):
    """A database's path, and the path that replaces it in the hashes of its devices, or "" if none does."""

    @property
    def path(self) -> str: ...
    @property
    def hashed_path(self) -> str: ...


def bucket_hashes(database: HashedDatabase, devices: Iterable[str]) -> list[int]:
    """Return the hashes that determine the buckets of some devices of a database."""
    if database.hashed_path:
        devices = map(methodcaller("replace", database.path, database.hashed_path, 1), devices)
    return device_hashes(devices)


class FirstDevices:
    """The hashes of a database's first devices, in the order of their first writes. The list only ever grows."""

    __slots__ = ("_filter", "_positions")

    def __init__(self, packed: bytes = b"") -> None:
        """Load a list of first devices from distinct little-endian int32 hashes."""
        hashes = np.frombuffer(packed, "<i4")
        self._positions: dict[int, int] = dict(zip(hashes.tolist(), count()))
        # Marks the low bits of the hashes, so that most devices of a large fleet need no dictionary lookup.
        self._filter = np.zeros(1 << (FILTER_SLOTS_PER_DEVICE * len(hashes)).bit_length(), np.bool_)
        self._filter[hashes & (len(self._filter) - 1)] = True

    def __len__(self) -> int:
        return len(self._positions)

    def unplaced(self, hashes: Iterable[int], layout: BucketLayout) -> list[int]:
        """Return the device hashes that must be added to the list before each given device has a final bucket."""
        free = layout.capacity - len(self._positions)
        if free <= 0:
            return []
        return list(islice(dict.fromkeys(filterfalse(self._positions.__contains__, hashes)), free))

    def bucket_of(self, device_hash: int, layout: BucketLayout) -> int:
        """Return the bucket of a device. An `unplaced` one has no data yet, so any bucket will do for reading."""
        buckets, fill = layout
        position = self._positions.get(device_hash)
        return position // fill if position is not None and position < buckets * fill else device_hash % buckets

    def buckets_of(self, hashes: Sequence[int], layout: BucketLayout) -> int | Buckets:
        """Return the bucket of each device, or a single number if it is the same for all."""
        if len(hashes) <= FEW_DEVICES:
            few = [self.bucket_of(device_hash, layout) for device_hash in hashes] or [0]
            return few[0] if few.count(few[0]) == len(few) else np.array(few, np.uint8)
        numbers = np.fromiter(hashes, np.int32, len(hashes))
        buckets = (numbers % layout.buckets).astype(np.uint8)
        marked = np.flatnonzero(self._filter.take(numbers & (len(self._filter) - 1)))
        lookups = map(self._positions.get, numbers[marked].tolist(), repeat(layout.capacity))
        positions = np.fromiter(lookups, np.int32, len(marked))
        enrolled = positions < layout.capacity
        buckets[marked[enrolled]] = positions[enrolled] // layout.fill
        return int(buckets[0]) if (buckets == buckets[0]).all() else buckets


@cached("rosters", CACHED_LISTS_MAX)
def first_devices_of(packed: bytes) -> FirstDevices:
    """Return the list of first devices for these packed hashes, from a cache."""
    return FirstDevices(packed)


def members_by_bucket(buckets: Buckets) -> list[tuple[int, Int64Array]]:
    """Return each bucket that occurs, with its ascending indexes."""
    order, counts = buckets.argsort(kind="stable"), np.bincount(buckets)
    sizes = zip(counts.tolist(), counts.cumsum().tolist(), strict=True)
    return [(bucket, order[end - size : end]) for bucket, (size, end) in enumerate(sizes) if size]


def bucket_slot(
    owned: Mapping[int, Sequence[int]], schema_slot: int, first_slot: int, bucket: int, buckets: int
) -> int:
    """Choose a slot for a bucket above 0, so that the buckets of a partition are in different groups.

    `owned` has the ascending slots of each group that may get new data. Bucket 0 is in `first_slot`.

    A bucket stays with the same group from one partition to the next, unless bucket 0 is there, so a query over many
    partitions needs few requests. The slots have evenly spaced ranks within their groups: a new node takes the last
    slots of every group, and so gets its share of the buckets and no more.
    """
    groups, first_group, first_rank = sorted(owned), None, first_slot % 100 / 100
    for group, slots in owned.items():
        index = bisect_left(slots, first_slot)
        if index < len(slots) and slots[index] == first_slot:
            first_group, first_rank = group, index / len(slots)
    group = groups[(schema_slot + bucket) % len(groups)]
    if group == first_group and bucket < len(groups):
        group = groups[schema_slot % len(groups)]
    slots = owned[group]
    return slots[int((first_rank + bucket / buckets) * len(slots)) % len(slots)]
