"""The numbered devices of a memtable or chunk file. The numbers are private to it; logs and requests carry names."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import compress, count, filterfalse, repeat
from typing import NamedTuple

import numpy as np

from iotdb_cluster.columns import Int64Array
from iotdb_cluster.interruption import interruption_point
from iotdb_cluster.storage.tombstones import Tombstone

NAMES_PER_STEP = 8_192  # handled by one call that holds the interpreter lock
MATCHES_CACHED_MAX = 1 << 20  # device numbers in the cache of tombstone matches, which is cleared when full
MATCH_OVERHEAD = 40  # what an entry of that cache costs, in device numbers
NO_DEVICES: Int64Array = np.empty(0, np.int64)


class _Matches(NamedTuple):
    """The devices that match, among the first `checked` candidates."""

    checked: int
    numbers: Int64Array


class DeviceNames:
    """Device i is `names[i]`. The list is sorted and fixed unless a subclass says otherwise. For any thread."""

    def __init__(self, names: list[str]) -> None:
        self.names = names
        self._matches: dict[tuple[str | None, str | None], _Matches] = {}
        self._matches_size = 0

    def __len__(self) -> int:
        return len(self.names)

    def find(self, name: str) -> int:
        """Return the number of a device, or -1."""
        number = bisect_left(self.names, name)
        return number if number < len(self.names) and self.names[number] == name else -1

    def find_all(self, devices: Sequence[str]) -> Int64Array:
        """Return the number of each of these distinct devices, or -1."""
        names = self.names
        if not len(devices):
            return NO_DEVICES
        first = self.find(devices[0])
        if first >= 0 and names[first : first + len(devices)] == devices:
            return np.arange(first, first + len(devices))
        numbers = np.full(len(devices), -1)
        for begin in range(0, len(devices), NAMES_PER_STEP):
            interruption_point()
            step = devices[begin : begin + NAMES_PER_STEP]
            low, high = bisect_left(names, min(step)), bisect_left(names, max(step)) + 1
            if high - low > 12 * len(step):  # searching is then cheaper than hashing the whole range
                matches: Iterable[int] = map(self.find, step)
            else:
                matches = map(dict(zip(names[low:high], count(low))).get, step, repeat(-1))
            numbers[begin : begin + len(step)] = np.fromiter(matches, np.int64, len(step))
        return numbers

    def candidates(self, stone: Tombstone) -> Int64Array:
        """Return the devices of which a tombstone may cover series, judging by the literal start of its pattern."""
        known = self._matches.get((stone.pattern, None), _Matches(0, NO_DEVICES))
        total = len(self.names)
        if known.checked < total:
            prefixes = stone.prefixes
            # A prefix may reach into the measurement: then the device is one of its leading parts.
            leading = {prefix[:end] for prefix in prefixes for end, char in enumerate(prefix) if char == "."}
            added = self._starting_with(prefixes, known.checked, total)
            added.append(np.fromiter(map(self.find, leading), np.int64))
            numbers = np.sort(np.concatenate(added))
            numbers = numbers[(numbers >= known.checked) & (numbers < total) & (np.diff(numbers, prepend=-1) > 0)]
            known = self._store((stone.pattern, None), known, total, numbers)
        return known.numbers

    def covered(self, stone: Tombstone, measurement: str) -> Int64Array:
        """Return the devices of which a tombstone covers this measurement."""
        candidates = self.candidates(stone)
        if stone.pattern is None:
            return candidates
        known = self._matches.get((stone.pattern, measurement), _Matches(0, NO_DEVICES))
        while known.checked < len(candidates):
            interruption_point()
            step = candidates[known.checked : known.checked + NAMES_PER_STEP]
            matching = stone.covers_each(map(self.names.__getitem__, step.tolist()), measurement)
            known = self._store((stone.pattern, measurement), known, known.checked + len(step), step[matching])
        return known.numbers

    def _starting_with(self, prefixes: tuple[str, ...], begin: int, end: int) -> list[Int64Array]:
        def matching(prefix: str) -> Int64Array:
            low = bisect_left(self.names, prefix, begin, end)
            return np.arange(low, bisect_left(self.names, True, low, end, key=lambda name: not name.startswith(prefix)))

        return list(map(matching, prefixes))

    def _store(self, key: tuple[str | None, str | None], known: _Matches, checked: int, added: Int64Array) -> _Matches:
        self._matches_size += len(added) + MATCH_OVERHEAD
        if self._matches_size > MATCHES_CACHED_MAX:
            self._matches, self._matches_size = {}, len(known.numbers) + len(added)
        matches = self._matches[key] = _Matches(checked, np.concatenate((known.numbers, added)))
        return matches


class GrowingNames(DeviceNames):
    """Devices in the order of their first write. One thread adds to them while others read.

    A name is numbered before it is listed, so `find` knows every listed name but may return a number beyond the list.
    """

    def __init__(self) -> None:
        super().__init__([])
        self._numbers: dict[str, int] = {}

    def find(self, name: str) -> int:
        return self._numbers.get(name, -1)

    def find_all(self, devices: Sequence[str]) -> Int64Array:
        return np.fromiter(map(self._numbers.get, devices, repeat(-1)), np.int64, len(devices))

    def add(self, name: str) -> int:
        """Return the number of a device, adding it if it is new."""
        number = self._numbers.get(name)
        if number is None:
            number = self._numbers[name] = len(self.names)
            self.names.append(name)
        return number

    def add_all(self, devices: Sequence[str]) -> Int64Array:
        """Return the number of each device, adding those that are new. A name may occur several times."""
        numbers = self.find_all(devices)
        if int(numbers.min(initial=0)) >= 0:
            return numbers
        new, first = list(dict.fromkeys(filterfalse(self._numbers.__contains__, devices))), len(self.names)
        self._numbers.update(zip(new, count(first)))
        self.names += new
        return self.find_all(devices)

    def _starting_with(self, prefixes: tuple[str, ...], begin: int, end: int) -> list[Int64Array]:
        matching = map(str.startswith, self.names[begin:end], repeat(prefixes))
        return [np.fromiter(compress(count(begin), matching), np.int64)]


def sorted_union(lists: Iterable[Sequence[str]]) -> list[str]:
    """Return the distinct names of several lists in order, holding the interpreter lock only briefly at a time."""
    seen: set[str] = set()
    runs: list[str] = []
    for names in lists:
        for begin in range(0, len(names), NAMES_PER_STEP):
            interruption_point()
            new = sorted(filterfalse(seen.__contains__, names[begin : begin + NAMES_PER_STEP]))
            seen.update(new)
            runs += new
    runs.sort()  # merges the sorted runs
    return runs
