"""The numbered devices of a memtable or chunk file. The numbers are private to it; logs and requests carry names."""

from __future__ import annotations

import sys
from bisect import bisect_left
from collections.abc import Hashable, Iterable, Sequence
from functools import cache
from itertools import chain, compress, count, filterfalse, repeat
from operator import getitem
from typing import NamedTuple

import lz4.block
import numpy as np

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import Array, BoolArray, Int64Array
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import interruptible, interruption_point
from iotdb_cluster.storage.rows.name_lists import NAMES_PER_STEP as NAMES_PER_STEP
from iotdb_cluster.storage.rows.name_lists import NameList
from iotdb_cluster.storage.rows.packed_names import names_at
from iotdb_cluster.storage.tombstones import Tombstone

SAMPLES_PER_STEP = tunable(32, tiny_pages=2)
MATCHES_BYTES_MAX = 16 * MIB  # of each cache of tombstone matches
MATCHES_OVERHEAD_BYTES = 300
SEARCHED_DEVICES_MAX = tunable(16, tiny_pages=1)  # up to this many names are found one by one, by binary search
SHARED_NUMBERS = 1 << 19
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

    @classmethod
    def of(cls, numbers: Int64Array, checked: int) -> NameMatches:
        """Collect the matches from a number for each name, which is negative if the name was not found."""
        (positions,) = (numbers >= 0).nonzero()
        return cls(positions, numbers if len(positions) == len(numbers) else numbers[positions], checked)


_lookups: Cache[tuple[object, object], NameMatches | range | bytes] = Cache(
    "device_numbers", bytes_max=LOOKUPS_BYTES_MAX, grows=True, scanned=True
)
# By list and pattern: the candidates. By list, pattern and measurement: a state for each candidate.
_candidates: Cache[Hashable, _Candidates] = Cache(
    "deleted_devices", bytes_max=MATCHES_BYTES_MAX, grows=True, scanned=True
)
_tested: Cache[Hashable, Array] = Cache("deleted_devices", bytes_max=MATCHES_BYTES_MAX, grows=True, scanned=True)


@cache
def _shared_numbers() -> Int64Array:
    numbers: Int64Array = np.arange(SHARED_NUMBERS)
    numbers.flags.writeable = False
    return numbers


def number_range(begin: int, end: int) -> Int64Array:
    """Return `np.arange(begin, end)`, which must not be modified, usually without allocating it."""
    return _shared_numbers()[begin:end] if end <= SHARED_NUMBERS else np.arange(begin, end)


class DeviceNames:
    """Maps device names to numbers: device i is `names[i]`. Thread-safe.

    The list is sorted and immutable, except in `GrowingNames`. Lists with the same `cache_key` are equal, and share
    their cached lookups. Unlike the names, the key may stay in a cache after its file is gone.
    """

    def __init__(self, names: Sequence[str]) -> None:
        self._names = names
        self.cache_key: Hashable = object()

    @property
    def names(self) -> Sequence[str]:
        return self._names

    def __len__(self) -> int:
        return len(self.names)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, DeviceNames) and self.cache_key == other.cache_key

    def __hash__(self) -> int:
        return hash(self.cache_key)

    def find(self, name: str) -> int:
        """Return the number of a device, or -1."""
        number = self.count_below(name)
        return number if number < len(self.names) and self.names[number] == name else -1

    def count_below(self, name: str) -> int:
        """Return the number of names that are less than this one. The names must be those of a file."""
        return bisect_left(self.names, name)

    def hashes(self, marks: BoolArray) -> Int64Array:
        """Return the hashes of the marked names."""
        steps = interruptible(np.array_split(np.flatnonzero(marks), 1 + len(marks) // NAMES_PER_STEP))
        return np.concatenate([np.fromiter(map(hash, names_at(self.names, step)), np.int64) for step in steps])

    def find_all(self, devices: Sequence[str]) -> Int64Array:
        """Return the number of each of these distinct devices, or -1."""
        if len(devices) <= SEARCHED_DEVICES_MAX:
            return np.fromiter(map(self.find, devices), np.int64, len(devices))
        return self._find_many(NameList.of(devices))

    def _find_many(self, devices: NameList) -> Int64Array:
        numbers = np.full(len(devices), -1)
        positions, found = devices.find_among(self.names)
        numbers[positions] = found
        return numbers

    def matches(self, devices: NameList) -> NameMatches:
        """Return which of these devices are listed, and their numbers.

        The result is cached compactly, because a query of an untidy fleet has a different one for each file.
        """
        if len(devices) <= SEARCHED_DEVICES_MAX:
            return NameMatches.of(self.find_all(devices), len(self))
        key = devices.cache_key or devices.digest(), self.cache_key
        positions = number_range(0, len(devices))
        cached = _lookups.get(key)
        if isinstance(cached, range):
            return NameMatches(positions[: len(cached)], number_range(cached.start, cached.stop), len(self))
        if isinstance(cached, bytes):
            shifts = np.frombuffer(lz4.block.decompress(cached), np.int32)
            return NameMatches.of(positions + shifts, len(self))
        numbers = self.find_all(devices)
        matches = NameMatches.of(numbers, len(self))
        shifts = (numbers - positions).astype(np.int32)  # constant where both lists have the same names in a row
        shifts[numbers < 0] = -len(devices)
        if shifts.min() == shifts.max():
            first = max(0, numbers.item(0))
            _lookups.put(key, range(first, first + len(matches.numbers)), MATCHES_OVERHEAD_BYTES)
        else:
            packed = lz4.block.compress(shifts.tobytes())
            _lookups.put(key, packed, len(packed) + MATCHES_OVERHEAD_BYTES)
        return matches

    def indexes_in(self, devices: Sequence[str], numbers: Int64Array) -> Int64Array:
        """Return for each device number the index of its name in a non-empty list of distinct names, or -1."""
        positions, listed, _ = self.matches(NameList.of(devices))
        if not len(listed):
            return np.full(len(numbers), -1)
        order = np.argsort(listed)
        indexes = order.take(listed[order].searchsorted(numbers), mode="clip")
        return np.where(listed[indexes] == numbers, positions[indexes], -1)

    def covered(self, tombstone: Tombstone, numbers: Int64Array, measurements: Sequence[str]) -> list[Int64Array]:
        """Return for each measurement the indexes in `numbers` of the devices whose series a tombstone covers."""
        if tombstone.pattern is None:
            return [np.arange(len(numbers))] * len(measurements)
        if tombstone.rows is not None:
            listed = np.flatnonzero(self.indexes_in(tombstone.rows.devices, numbers) >= 0)
            return [listed if tombstone.covers(f".{measurement}") else NO_DEVICES for measurement in measurements]

        # Matching a pattern is expensive, so the devices are first narrowed down by its literal prefixes.
        candidates = self._candidates_of(tombstone.pattern, tombstone)
        candidate_indexes = candidates.searchsorted(numbers)
        indexes = (
            np.flatnonzero(candidates.take(candidate_indexes, mode="clip") == numbers)
            if len(candidates)
            else NO_DEVICES
        )
        if not len(indexes):
            return [NO_DEVICES] * len(measurements)

        if tombstone.devices:
            return [indexes] * len(measurements)
        candidate_indexes, result = candidate_indexes[indexes], []
        for measurement in measurements:
            if not tombstone.may_cover(measurement):
                result.append(NO_DEVICES)
                continue

            # A memtable only appends names, and thus candidates, so the cached results stay valid for the earlier ones.
            key = self.cache_key, tombstone.pattern, measurement
            states = _tested.get(key)
            if states is None or len(states) < len(candidates):
                known = NO_DEVICES if states is None else states
                states = np.zeros(len(candidates), np.int8)
                states[: len(known)] = known
                _tested.put(key, states, states.nbytes + MATCHES_OVERHEAD_BYTES)

            # A result is stored only once it is known. If this read is interrupted, the next one tests the rest.
            untested = candidate_indexes[states[candidate_indexes] == _UNTESTED]
            for begin in range(0, len(untested), NAMES_PER_STEP):
                interruption_point()
                step = untested[begin : begin + NAMES_PER_STEP]
                matching = tombstone.covers_each(names_at(self.names, candidates[step]), measurement)
                states[step] = np.where(matching, _COVERED, _NOT_COVERED)
            result.append(indexes[states[candidate_indexes] == _COVERED])
        return result

    def _candidates_of(self, pattern: str, tombstone: Tombstone) -> Int64Array:
        """Return the numbers of the devices that may match. If the tombstone lists its devices, all of them do."""
        cached = _candidates.get((self.cache_key, pattern)) or _Candidates(0, NO_DEVICES)
        total = len(self)
        if cached.checked < total:
            prefixes = () if (listed := tombstone.devices) else tombstone.prefixes
            # A prefix may reach into the measurement: then the device is one of its leading parts.
            leading = {prefix[:end] for prefix in prefixes for end, char in enumerate(prefix) if char == "."}
            parts = [np.fromiter(map(self.find, listed or leading), np.int64)]
            parts += self._starting_with(prefixes, cached.checked, total) if prefixes else ()
            added = np.sort(np.concatenate(parts))
            added = added[(added >= cached.checked) & (added < total) & (np.diff(added, prepend=-1) > 0)]
            cached = _Candidates(total, np.concatenate((cached.numbers, added)))
            _candidates.put((self.cache_key, pattern), cached, cached.numbers.nbytes + MATCHES_OVERHEAD_BYTES)
        return cached.numbers

    def _starting_with(self, prefixes: tuple[str, ...], begin: int, end: int) -> list[Int64Array]:
        def matching(prefix: str) -> Int64Array:
            stem = prefix.rstrip(chr(sys.maxunicode))
            stop = self.count_below(stem[:-1] + chr(ord(stem[-1]) + 1)) if stem else end
            return np.arange(max(begin, self.count_below(prefix)), stop)

        return list(map(matching, prefixes))


class GrowingNames(DeviceNames):
    """A memtable's device names, numbered in order of first write. One thread adds names while others read.

    A name is numbered before it is listed, so `find` finds every listed name but may return a number beyond the list.
    """

    _names: list[str]

    def __init__(self) -> None:
        super().__init__([])
        self._numbers: dict[str, int] = {}

    @property
    def names(self) -> list[str]:
        return self._names

    def find(self, name: str) -> int:
        return self._numbers.get(name, -1)

    def find_all(self, devices: Sequence[str]) -> Int64Array:
        numbers = np.empty(len(devices), np.int64)
        for begin in range(0, len(devices), NAMES_PER_STEP):  # other threads run between two steps
            step = devices[begin : begin + NAMES_PER_STEP]
            numbers[begin : begin + len(step)] = np.fromiter(map(self._numbers.get, step, repeat(-1)), np.int64)
        return numbers

    def matches(self, devices: NameList) -> NameMatches:
        """Return which of these devices are listed, and their numbers. The result is cached if requests share them."""
        if devices.cache_key is None:
            return self._match(devices, None)
        key = devices.cache_key, self.cache_key
        matches = cached if isinstance(cached := _lookups.get(key), NameMatches) else None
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
        return NameMatches.of(numbers, count)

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
        self._names += new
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
