"""Finds the devices of a scan in its sources."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.read.sources import ScanSource
from iotdb_cluster.storage.rows.device_names import NO_DEVICES, DeviceNames, NameMatches
from iotdb_cluster.storage.rows.device_set import DeviceSetRows, intersection
from iotdb_cluster.storage.rows.name_lists import NameList

# Searching for fewer than one in this many names is faster than visiting all.
NAMES_PER_SEARCH_MIN = tunable(8, tests=(1, 1_000_000))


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
        self._matches: dict[DeviceNames, NameMatches] = {}
        self._by_number: dict[DeviceNames, _ByNumber] = {}
        # The result for sources with the first n devices of a list, which is the same throughout a stable fleet.
        self._in_complete: dict[tuple[DeviceNames, int], tuple[Int64Array, Int64Array]] = {}

    def __len__(self) -> int:
        return len(self.devices)

    def locate(self, sources: Sequence[ScanSource]) -> list[LocatedDevices]:
        """Return the sources that have any of the devices."""
        pairs = ((source, self._find(source.device_set)) for source in interruptible(sources))
        return [LocatedDevices(source, *common) for source, common in pairs if len(common[0])]

    def _matches_in(self, names: DeviceNames) -> NameMatches:
        matches = self._matches.get(names)
        if matches is None:
            matches = self._matches[names] = names.matches(self.devices)
        return matches

    def _find(self, device_set: DeviceSetRows) -> tuple[Int64Array, Int64Array]:
        count = len(device_set.devices)
        if device_set.devices.item(-1) >= count:
            return self._search(device_set)
        key = device_set.names, count
        if key not in self._in_complete:
            positions, numbers, _ = self._matches_in(device_set.names)
            (kept,) = (numbers < count).nonzero()
            is_all = len(kept) == len(numbers)
            self._in_complete[key] = (positions, numbers) if is_all else (positions[kept], numbers[kept])
        return self._in_complete[key]

    def _sorted_matches(self, names: DeviceNames) -> _ByNumber:
        if names not in self._by_number:
            positions, numbers, _ = self._matches_in(names)
            if is_shuffled := bool(np.count_nonzero(numbers[1:] < numbers[:-1])):
                order = numbers.argsort()
                positions, numbers = positions[order], numbers[order]
            self._by_number[names] = _ByNumber(positions, numbers, is_shuffled)
        return self._by_number[names]

    def _search(self, device_set: DeviceSetRows) -> tuple[Int64Array, Int64Array]:
        devices = device_set.devices
        positions, numbers, is_shuffled = self._sorted_matches(device_set.names)
        first, end = devices.item(0), devices.item(-1) + 1
        within = slice(*numbers.searchsorted((first, end)).tolist())
        positions, numbers = positions[within], numbers[within]
        if not len(numbers):
            return NO_DEVICES, NO_DEVICES
        if end - first == len(devices):
            indexes = numbers - first
        else:
            kept, indexes = _common_numbers(numbers, devices)
            positions = positions[kept]
        if is_shuffled:
            order = positions.argsort()
            return positions[order], indexes[order]
        return positions, indexes


def _common_numbers(numbers: Int64Array, devices: Int64Array) -> tuple[Int64Array, Int64Array]:
    """Return the indexes in both ascending arrays of their common numbers. `numbers` must not be empty."""
    first, span = numbers.item(0), numbers.item(-1) - numbers.item(0) + 1
    begin, end = devices.searchsorted((first, first + span)).tolist()
    if NAMES_PER_SEARCH_MIN * min(len(numbers), end - begin) < span:
        return intersection(numbers, devices)
    index_of = np.full(span, -1)
    index_of[devices[begin:end] - first] = np.arange(begin, end)
    indexes = index_of[numbers - first]
    (kept,) = (indexes >= 0).nonzero()
    return kept, indexes[kept]
