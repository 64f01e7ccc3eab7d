"""Numbers the devices of a scan that reads all of them, mostly without reading their names.

Positions only serve to recognize rows of the same device and time. They must therefore agree only among sources whose
time ranges overlap, and the groups of one file already share their numbers.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Sequence

import numpy as np

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import INT64_MIN, KIB, MIB
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.read.selection import LocatedDevices
from iotdb_cluster.storage.read.sources import ScanSource
from iotdb_cluster.storage.rows.device_names import DeviceNames, GrowingNames, number_range
from iotdb_cluster.storage.rows.packed_names import names_at

# Lists of this many names are compared pair by pair. The names of shorter ones, which can be many, are collected.
LONG_LIST_MIN = tunable(4_096, tests=(1, 8))
NAMES_PER_LOOKUP = tunable(65_536, tests=(3,))
LOOKUPS_BYTES_MAX = 8 * MIB
_lookups: Cache[Hashable, Int64Array] = Cache("device_numbers", bytes_max=LOOKUPS_BYTES_MAX, grows=True, scanned=True)


def locate_every_device(sources: Sequence[ScanSource]) -> list[LocatedDevices]:
    """Return the sources with all their devices. A position means the same device only at the same time."""
    located = {}
    sources = [source for source in sources if source.device_set.device_count]
    for overlapping in interruptible(_by_time(sources)):
        lists = dict.fromkeys(source.device_set.names for source in overlapping)
        positions = _common_positions(lists) if len(lists) > 1 else {}
        for source in overlapping:
            located[id(source)] = _locate(source, positions.get(source.device_set.names))
    return [located[id(source)] for source in sources]


def _by_time(sources: Sequence[ScanSource]) -> Iterator[list[ScanSource]]:
    """Divide sources into the smallest groups whose time ranges do not overlap."""
    members: list[ScanSource] = []
    last_time = INT64_MIN
    for source in sorted(sources, key=lambda source: source.device_set.first_time):
        if members and source.device_set.first_time > last_time:
            yield members
            members = []
        members.append(source)
        last_time = max(last_time, source.device_set.last_time)
    yield members


def _locate(source: ScanSource, position_of: Int64Array | None) -> LocatedDevices:
    """Select all devices of a source, given the position for each of their numbers unless that is the number."""
    rows = source.device_set
    first, last = rows.device_bounds
    numbers = number_range(first, last + 1) if last - first < rows.device_count else rows.devices
    if position_of is None:
        return LocatedDevices(source, numbers, number_range(0, len(numbers)))
    positions = position_of[numbers]
    order = positions.argsort(kind="stable")
    return LocatedDevices(source, positions[order], order)


def _common_positions(lists: Iterable[DeviceNames]) -> dict[DeviceNames, Int64Array]:
    """Return a position for each name of each list, which is equal exactly for equal names."""
    lengths = {names: len(names) for names in lists}  # the list of a memtable can grow meanwhile
    long_lists: dict[DeviceNames, Int64Array] = {}
    short_lists = {}
    collected = GrowingNames()
    long_count = 0
    for names in interruptible(sorted(lengths, key=lengths.__getitem__, reverse=True)):
        positions = np.full(lengths[names], -1)
        for other, other_positions in long_lists.items():
            if positions.min() >= 0:
                break
            numbers = _numbers_in(other, lengths[other], names, lengths[names])
            is_found = numbers >= 0
            positions[is_found] = other_positions[numbers[is_found]]
        (new,) = (positions < 0).nonzero()
        if lengths[names] >= LONG_LIST_MIN:
            positions[new] = long_count + np.arange(len(new))
            long_count += len(new)
            long_lists[names] = positions
        else:
            positions[new] = long_count + collected.add_all(names_at(names.names, new))
            short_lists[names] = positions
    return long_lists | short_lists


def _numbers_in(other: DeviceNames, other_length: int, names: DeviceNames, length: int) -> Int64Array:
    """Return the number of each of the first `length` names among the first `other_length` of another list, or -1."""
    key = other.cache_key, other_length, names.cache_key, length
    if (numbers := _lookups.get(key)) is None:
        numbers = np.empty(length, np.int64)
        for begin in interruptible(range(0, length, NAMES_PER_LOOKUP)):
            step = slice(begin, min(length, begin + NAMES_PER_LOOKUP))
            numbers[step] = other.find_all(names.names[step])
        numbers[numbers >= other_length] = -1
        _lookups.put(key, numbers, numbers.nbytes + KIB)
    return numbers
