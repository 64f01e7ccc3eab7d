"""Finds the devices of a scan in its sources."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.read.sources import ScanSource
from iotdb_cluster.storage.rows.device_names import NO_DEVICES, NameMatches
from iotdb_cluster.storage.rows.device_set import DeviceSetRows, intersection
from iotdb_cluster.storage.rows.name_lists import NameList

# Searching for fewer than one in this many names is faster than visiting all.
NAMES_PER_SEARCH_MIN = tunable(8, tests=(1, 1_000_000))
RECENT_LISTS_MAX = tunable(4, tests=(1,))  # whose matches a scan keeps; in an untidy fleet each file has its own


class LocatedDevices(NamedTuple):
    """The devices of a scan that one source contains.

    The scan's device `positions[i]` (ascending) is `source.device_set.devices[indexes[i]]`.
    """

    source: ScanSource
    positions: Int64Array
    indexes: Int64Array

    def where(self, mask: BoolArray) -> list[LocatedDevices]:
        """Keep only the devices in `mask`. Return the result in a list, which is empty if no device remains."""
        count = np.count_nonzero(mask)
        if count in (0, len(mask)):
            return [self] if count else []
        return [LocatedDevices(self.source, self.positions[mask], self.indexes[mask])]


class _ByNumber(NamedTuple):
    """The devices of a scan that one file or memtable has, in ascending order of their numbers there."""

    positions: Int64Array
    numbers: Int64Array
    is_shuffled: bool  # the positions do not ascend


class ScanSelection:
    """The distinct devices that a scan reads, with cached lookups of them in each source.

    Create it after the sources, because a memtable's list of names can grow.
    """

    def __init__(self, devices: Sequence[str]) -> None:
        self.devices = NameList.of(devices)
        self._recent: dict[Hashable, _ListSelection] = {}  # the most recently used one is last

    def __len__(self) -> int:
        return len(self.devices)

    def locate(self, sources: Sequence[ScanSource]) -> list[LocatedDevices]:
        """Return the sources that have any of the devices."""
        pairs = ((source, self._find(source.device_set)) for source in interruptible(sources))
        return [LocatedDevices(source, *common) for source, common in pairs if len(common[0])]

    def _find(self, device_set: DeviceSetRows) -> tuple[Int64Array, Int64Array]:
        names = device_set.names
        selection = self._recent.pop(names.cache_key, None) or _ListSelection(names.matches(self.devices))
        self._recent[names.cache_key] = selection
        if len(self._recent) > RECENT_LISTS_MAX:
            del self._recent[next(iter(self._recent))]
        return selection.find(device_set)


class _ListSelection:
    """The devices of a scan that one list of names has. All files with that list share it."""

    def __init__(self, matches: NameMatches) -> None:
        self._matches = matches
        self._by_number: _ByNumber | None = None
        self._in_ranges: dict[tuple[int, int], tuple[Int64Array, Int64Array]] = {}
        self._in_ranges_count = 0  # of the devices in those results

    def find(self, device_set: DeviceSetRows) -> tuple[Int64Array, Int64Array]:
        """Return the positions and indexes of `LocatedDevices`."""
        first, last = bounds = device_set.device_bounds
        if last - first >= device_set.device_count:
            return self._search(device_set)
        # The groups of a stable fleet have the same ranges of devices in every file.
        if (found := self._in_ranges.get(bounds)) is None:
            found = self._search(device_set) if first else self._up_to(last)
            if self._in_ranges_count <= len(self._matches.numbers):
                self._in_ranges[bounds] = found
                self._in_ranges_count += 1 + len(found[0])
        return found

    def _up_to(self, last: int) -> tuple[Int64Array, Int64Array]:
        positions, numbers, _ = self._matches
        is_kept = numbers <= last
        return (positions, numbers) if is_kept.all() else (positions[is_kept], numbers[is_kept])

    def _sorted_matches(self) -> _ByNumber:
        if self._by_number is None:
            positions, numbers, _ = self._matches
            if is_shuffled := bool(np.count_nonzero(numbers[1:] < numbers[:-1])):
                order = numbers.argsort()
                positions, numbers = positions[order], numbers[order]
            self._by_number = _ByNumber(positions, numbers, is_shuffled)
        return self._by_number

    def _search(self, device_set: DeviceSetRows) -> tuple[Int64Array, Int64Array]:
        positions, numbers, is_shuffled = self._sorted_matches()
        first, last = device_set.device_bounds
        within = slice(*numbers.searchsorted((first, last + 1)).tolist())
        positions, numbers = positions[within], numbers[within]
        if not len(numbers):
            return NO_DEVICES, NO_DEVICES
        if last - first < device_set.device_count:
            indexes = numbers - first
        else:
            skipped, devices = device_set.devices_between(numbers.item(0), numbers.item(-1) + 1)
            if not len(devices):
                return NO_DEVICES, NO_DEVICES
            kept, indexes = _common_numbers(numbers, devices)
            positions, indexes = positions[kept], indexes + skipped
        if is_shuffled:
            order = positions.argsort()
            return positions[order], indexes[order]
        return positions, indexes


def _common_numbers(numbers: Int64Array, devices: Int64Array) -> tuple[Int64Array, Int64Array]:
    """Return the indexes in both ascending arrays of their common numbers. `numbers` must span all `devices`."""
    first, span = numbers.item(0), numbers.item(-1) - numbers.item(0) + 1
    if NAMES_PER_SEARCH_MIN * min(len(numbers), len(devices)) < span:
        return intersection(numbers, devices)
    index_of = np.full(span, -1)
    index_of[devices - first] = np.arange(len(devices))
    indexes = index_of[numbers - first]
    (kept,) = (indexes >= 0).nonzero()
    return kept, indexes[kept]
