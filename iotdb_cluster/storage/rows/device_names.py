"""The numbered devices of a memtable or chunk file. The numbers are private to it; logs and requests carry names."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import chain, compress, count, filterfalse, repeat
from operator import getitem
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import Array, BoolArray, Int64Array
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import interruptible, interruption_point
from iotdb_cluster.storage.rows.name_lists import NAMES_PER_STEP as NAMES_PER_STEP
from iotdb_cluster.storage.rows.name_lists import NameIndex, NameList
from iotdb_cluster.storage.rows.packed_names import BLOCK_NAMES, PackedNames, names_at
from iotdb_cluster.storage.tombstones import Tombstone

SAMPLES_PER_STEP = tunable(32, tiny_pages=2)
MATCHES_BYTES_MAX = 8 * MIB  # size of the cache of tombstone matches, which is cleared when full
MATCHES_OVERHEAD_BYTES = 300
SEARCHED_DEVICES_MAX = tunable(16, tiny_pages=1)  # up to this many names are found one by one, by binary search
NAMES_PER_LOOKUP_MAX = 64  # a list is indexed only when at least one in this many of its names is looked up
ADDED_SHARE_MAX = 1 / 4  # a memtable's new names are looked up in a request's list if they are at most this share of it
LOOKUPS_BYTES_MAX = 24 * MIB
NO_DEVICES: Int64Array = np.empty(0, np.int64)
_UNTESTED, _NOT_COVERED, _COVERED = 0, 1, 2


class _Candidates(NamedTuple):
    """The devices, among the first `checked`, that match the literal prefix of a tombstone's pattern."""

    checked: int
    numbers: Int64Array


class NameMatches(NamedTuple):
    """The names of a list that a file or memtable has: the one at `positions[i]` (ascending) is device `numbers[i]`.

    `checked` is the number of devices that the file or memtable had at the time. Do not modify the arrays.
    """

    positions: Int64Array
    numbers: Int64Array
    checked: int


_lookups: Cache[tuple[object, object], NameMatches] = Cache("device_numbers", bytes_max=LOOKUPS_BYTES_MAX, grows=True)


class DeviceNames:
    """Maps device names to numbers: device i is `names[i]`. Thread-safe.

    The list is sorted and immutable, except in `GrowingNames`.
    """

    def __init__(self, names: Sequence[str]) -> None:
        self.names = names
        self._candidates: dict[str, _Candidates] = {}  # by pattern
        self._tested: dict[tuple[str, str], Array] = {}  # by pattern and measurement: a state for each candidate
        self._cached_bytes = 0
        self._index: NameIndex | None = None
        self._cache_key = object()  # unlike the names themselves, it may stay in a cache after its file is gone

    def __len__(self) -> int:
        return len(self.names)

    def find(self, name: str) -> int:
        """Return the number of a device, or -1."""
        number = self.count_below(name)
        return number if number < len(self.names) and self.names[number] == name else -1

    def count_below(self, name: str) -> int:
        """Return the number of names that are less than this one. The names must be those of a file."""
        return bisect_left(self.names, name)

    def hashes(self, marks: BoolArray) -> Int64Array:
        """Return the hashes of the marked names, in any order. The names must be those of a file."""
        index = self._name_index()
        return index.hashes[marks[index.positions]]

    def find_all(self, devices: Sequence[str]) -> Int64Array:
        """Return the number of each of these distinct devices, or -1."""
        names = self.names
        if not len(devices):
            return NO_DEVICES
        first = self.find(devices[0])
        if first >= 0 and names[first : first + len(devices)] == devices:
            return np.arange(first, first + len(devices))
        is_sparse = self._index is None and NAMES_PER_LOOKUP_MAX * len(devices) < len(names)
        numbers = np.full(len(devices), -1)
        if len(devices) <= SEARCHED_DEVICES_MAX or is_sparse:
            for begin in range(0, len(devices), NAMES_PER_STEP):
                interruption_point()
                numbers[begin : begin + NAMES_PER_STEP] = list(map(self.find, devices[begin : begin + NAMES_PER_STEP]))
        else:
            positions, found = NameList.of(devices).name_index().common(self._name_index())
            numbers[positions] = found
        return numbers

    def _name_index(self) -> NameIndex:
        if self._index is None:
            self._index = NameIndex.of(self.names)
        return self._index

    def matches(self, devices: NameList) -> NameMatches:
        """Return which of these devices are listed, and their numbers. The result is cached if requests share them."""
        if devices.cache_key is None:
            return self._match(devices, None)
        key = devices.cache_key, self._cache_key
        matches = _lookups.get(key)
        if matches is None or matches.checked < len(self.names):
            matches = self._match(devices, matches)
            _lookups.put(key, matches, 2 * matches.numbers.nbytes + 2 * MATCHES_OVERHEAD_BYTES)
        return matches

    def _match(self, devices: NameList, earlier: NameMatches | None) -> NameMatches:
        """Look up devices. Given an `earlier` result, only the names that were added since then need a lookup."""
        count = len(self.names)
        if earlier is None or count - earlier.checked > ADDED_SHARE_MAX * len(devices):
            numbers = self.find_all(devices)
        else:
            numbers = np.full(len(devices), -1)
            numbers[earlier.positions] = earlier.numbers
            added, offsets = devices.find_among(self.names[earlier.checked : count])
            numbers[added] = earlier.checked + offsets
        (positions,) = (numbers >= 0).nonzero()
        return NameMatches(positions, numbers if len(positions) == len(numbers) else numbers[positions], count)

    def indexes_in(self, devices: Sequence[str], numbers: Int64Array) -> Int64Array:
        """Return for each device number the index of its name in a non-empty list of distinct names, or -1."""
        listed = self.find_all(devices)
        order = np.argsort(listed)
        indexes = order.take(listed[order].searchsorted(numbers), mode="clip")
        return np.where(listed[indexes] == numbers, indexes, -1)

    def covered(self, tombstone: Tombstone, numbers: Int64Array, measurements: Sequence[str]) -> list[Int64Array]:
        """Return for each measurement the indexes in `numbers` of the devices whose series a tombstone covers."""
        if tombstone.pattern is None:
            return [np.arange(len(numbers))] * len(measurements)
        if tombstone.rows is not None:
            listed = np.flatnonzero(self.indexes_in(tombstone.rows.devices, numbers) >= 0)
            return [listed if tombstone.covers(f".{measurement}") else NO_DEVICES for measurement in measurements]
        candidates = self._candidates_of(tombstone.pattern, tombstone.prefixes)
        candidate_indexes = candidates.searchsorted(numbers)
        indexes = (
            np.flatnonzero(candidates.take(candidate_indexes, mode="clip") == numbers)
            if len(candidates)
            else NO_DEVICES
        )
        if not len(indexes):
            return [NO_DEVICES] * len(measurements)
        candidate_indexes, result = candidate_indexes[indexes], []
        for measurement in measurements:
            if not tombstone.may_cover(measurement):
                result.append(NO_DEVICES)
                continue
            states = self._tested.get((tombstone.pattern, measurement), NO_DEVICES)
            if len(states) < len(candidates):
                self._charge(len(candidates) - len(states))
                grown = np.zeros(len(candidates), np.int8)
                grown[: len(states)] = states
                states = self._tested[tombstone.pattern, measurement] = grown
            untested = candidate_indexes[states[candidate_indexes] == _UNTESTED]
            for begin in range(0, len(untested), NAMES_PER_STEP):
                interruption_point()
                step = untested[begin : begin + NAMES_PER_STEP]
                matching = tombstone.covers_each(names_at(self.names, candidates[step]), measurement)
                states[step] = np.where(matching, _COVERED, _NOT_COVERED)
            result.append(indexes[states[candidate_indexes] == _COVERED])
        return result

    def _candidates_of(self, pattern: str, prefixes: tuple[str, ...]) -> Int64Array:
        cached, total = self._candidates.get(pattern, _Candidates(0, NO_DEVICES)), len(self.names)
        if cached.checked < total:
            # A prefix may reach into the measurement: then the device is one of its leading parts.
            leading = {prefix[:end] for prefix in prefixes for end, char in enumerate(prefix) if char == "."}
            parts = [
                *self._starting_with(prefixes, cached.checked, total),
                np.fromiter(map(self.find, leading), np.int64),
            ]
            added = np.sort(np.concatenate(parts))
            added = added[(added >= cached.checked) & (added < total) & (np.diff(added, prepend=-1) > 0)]
            self._charge(added.nbytes)
            cached = self._candidates[pattern] = _Candidates(total, np.concatenate((cached.numbers, added)))
        return cached.numbers

    def _starting_with(self, prefixes: tuple[str, ...], begin: int, end: int) -> list[Int64Array]:
        def matching(prefix: str) -> Int64Array:
            low = bisect_left(self.names, prefix, begin, end)
            return np.arange(low, bisect_left(self.names, True, low, end, key=lambda name: not name.startswith(prefix)))

        return list(map(matching, prefixes))

    def _charge(self, size: int) -> None:
        self._cached_bytes += size + MATCHES_OVERHEAD_BYTES
        if self._cached_bytes > MATCHES_BYTES_MAX:
            self._candidates, self._tested, self._cached_bytes = {}, {}, size


class PackedDeviceNames(DeviceNames):
    """A file's device names that are kept packed. A lookup unpacks only those within the range of its own names."""

    names: PackedNames

    def count_below(self, name: str) -> int:
        return self.names.count_below(name)

    def hashes(self, marks: BoolArray) -> Int64Array:
        steps = interruptible(np.array_split(np.flatnonzero(marks), 1 + len(marks) // NAMES_PER_STEP))
        return np.concatenate([np.fromiter(map(hash, self.names.at(step)), np.int64) for step in steps])

    def find_all(self, devices: Sequence[str]) -> Int64Array:
        if not len(devices):
            return NO_DEVICES
        wanted = NameList.of(devices)
        begin, last = map(self.count_below, wanted.bounds())
        if len(wanted) * BLOCK_NAMES <= last - begin:
            return np.fromiter(map(self.find, interruptible(wanted)), np.int64)
        numbers = np.full(len(wanted), -1)
        if candidates := self.names[begin : last + 1]:
            positions, offsets = wanted.find_among(candidates)
            numbers[positions] = begin + offsets
        return numbers


class GrowingNames(DeviceNames):
    """A memtable's device names, numbered in order of first write. One thread adds names while others read.

    A name is numbered before it is listed, so `find` finds every listed name but may return a number beyond the list.
    """

    names: list[str]

    def __init__(self) -> None:
        super().__init__([])
        self._numbers: dict[str, int] = {}

    def find(self, name: str) -> int:
        return self._numbers.get(name, -1)

    def find_all(self, devices: Sequence[str]) -> Int64Array:
        numbers = np.empty(len(devices), np.int64)
        for begin in range(0, len(devices), NAMES_PER_STEP):  # other threads run between two steps
            step = devices[begin : begin + NAMES_PER_STEP]
            numbers[begin : begin + len(step)] = np.fromiter(map(self._numbers.get, step, repeat(-1)), np.int64)
        return numbers

    def add(self, name: str) -> int:
        """Return the number of a device, adding it if it is new."""
        number = self._numbers.get(name)
        if number is None:
            number = self._numbers[name] = len(self.names)
            self.names.append(name)
        return number

    def add_all(self, devices: Sequence[str]) -> Int64Array:
        """Return the number of each device, adding those that are new. A name may occur several times."""
        try:
            return np.fromiter(map(self._numbers.__getitem__, devices), np.int64, len(devices))
        except KeyError:
            new, first = list(dict.fromkeys(filterfalse(self._numbers.__contains__, devices))), len(self.names)
        self._numbers.update(zip(new, count(first)))
        self.names += new
        return np.arange(first, first + len(new)) if len(new) == len(devices) else self.find_all(devices)

    def _starting_with(self, prefixes: tuple[str, ...], begin: int, end: int) -> list[Int64Array]:
        matching = map(str.startswith, self.names[begin:end], repeat(prefixes))
        return [np.fromiter(compress(count(begin), matching), np.int64)]


def sorted_union(lists: Iterable[Sequence[str]]) -> list[str]:
    """Return the distinct names of several lists in order, holding the interpreter lock only briefly at a time."""
    seen: set[str] = set()
    runs: list[list[str]] = []
    for names in lists:
        for begin in range(0, len(names), NAMES_PER_STEP):
            interruption_point()
            runs.append(sorted(filterfalse(seen.__contains__, names[begin : begin + NAMES_PER_STEP])))
            seen.update(runs[-1])
    # The runs are merged range by range; evenly spaced samples of all runs give ranges of about one step.
    samples = sorted(name for run in runs for name in run[:: max(1, NAMES_PER_STEP // SAMPLES_PER_STEP)])
    merged: list[str] = []
    done = [0] * len(runs)
    for bound in [*samples[SAMPLES_PER_STEP::SAMPLES_PER_STEP], None]:
        interruption_point()
        stops = [len(run) if bound is None else bisect_left(run, bound) for run in runs]
        merged += sorted(chain.from_iterable(map(getitem, runs, map(slice, done, stops))))
        done = stops
    return merged
