"""Finds the devices of a scan in its sources."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.read.sources import FileUse, ScanSource, reporting_corruption
from iotdb_cluster.storage.rows.device_names import NO_DEVICES, DeviceNames
from iotdb_cluster.storage.rows.device_set import DeviceSetRows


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


class _DeviceNumbers:
    """The numbers that a scan's devices have in one file or memtable, with -1 for absent devices."""

    def __init__(self, numbers: Int64Array) -> None:
        self.numbers = numbers

    @cached_property
    def bounds(self) -> Int64Array:
        """The lowest number of a present device, and one more than the highest."""
        listed = self.numbers[self.numbers >= 0]
        return np.array((int(listed.min()), int(listed.max()) + 1) if len(listed) else (0, 0))


class ScanSelection:
    """The distinct devices that a scan reads, with cached lookups of them in each source.

    Create it after the sources, because a memtable's list of names can grow.
    """

    def __init__(self, devices: Sequence[str]) -> None:
        self.devices = devices if isinstance(devices, list) else list(devices)
        self._numbers: dict[DeviceNames, _DeviceNumbers] = {}
        self._positions: dict[DeviceNames, Int64Array] = {}
        # The result for sources with the first n devices of a list, which is the same throughout a stable fleet.
        self._in_complete: dict[tuple[DeviceNames, int], tuple[Int64Array, Int64Array]] = {}

    def __len__(self) -> int:
        return len(self.devices)

    def locate(self, sources: Sequence[ScanSource]) -> list[LocatedDevices]:
        """Return the sources that have any of the devices."""
        pairs = ((source, self._find(source.device_set)) for source in interruptible(sources))
        return [LocatedDevices(source, *common) for source, common in pairs if len(common[0])]

    def _numbers_in(self, names: DeviceNames) -> _DeviceNumbers:
        cached = self._numbers.get(names)
        if cached is None:
            cached = self._numbers[names] = _DeviceNumbers(names.find_all(self.devices))
        return cached

    def _find(self, device_set: DeviceSetRows) -> tuple[Int64Array, Int64Array]:
        count = len(device_set.devices)
        if device_set.devices.item(-1) >= count:
            return self._search(device_set)
        key = device_set.names, count
        if key not in self._in_complete:
            numbers = self._numbers_in(device_set.names).numbers
            (positions,) = (numbers.view(np.uint64) < count).nonzero()
            self._in_complete[key] = positions, numbers[positions]
        return self._in_complete[key]

    def _search(self, device_set: DeviceSetRows) -> tuple[Int64Array, Int64Array]:
        listed = self._numbers_in(device_set.names)
        numbers = listed.numbers
        begin, end = device_set.devices.searchsorted(listed.bounds).tolist()
        if begin == end:
            return NO_DEVICES, NO_DEVICES
        if 8 * len(numbers) < len(device_set.names) and len(numbers) <= len(device_set.devices):
            indexes = device_set.devices.searchsorted(numbers)
            positions = np.flatnonzero(device_set.devices.take(indexes, mode="clip") == numbers)
            return positions, indexes[positions]
        position_of = self._positions.get(device_set.names)
        if position_of is None:
            size = max(len(device_set.names), int(numbers.max(initial=0)) + 1)
            # the last entry takes the missing ones
            position_of = self._positions[device_set.names] = np.full(size + 1, -1)
            position_of[numbers] = np.arange(len(numbers))
        positions = position_of[device_set.devices[begin:end]]
        indexes = np.flatnonzero(positions >= 0)
        positions, indexes = positions[indexes], indexes + begin
        if (positions[1:] < positions[:-1]).any():
            order = np.argsort(positions)
            return positions[order], indexes[order]
        return positions, indexes

    def with_row_groups(self, uses: Sequence[FileUse]) -> BoolArray:
        """Return for each device whether it has row groups in any of the files."""
        names: set[str] = set()
        for use in uses:
            with reporting_corruption(use.readers):
                groups = use.file.row_groups()
            names.update(groups if len(groups) < len(self) else filter(groups.__contains__, self.devices))
        if not names:
            return np.zeros(len(self), np.bool_)
        return np.fromiter(map(names.__contains__, self.devices), np.bool_, len(self))
