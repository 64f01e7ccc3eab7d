"""Devices grouped by the measurements that a statement matches in them.

A statement is compiled once for each `MatchedMeasurementSet`. Its devices are only names in a list and numbers in
arrays.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, pairwise, repeat

import msgspec
import numpy as np
from msgspec import structs

from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.columns import Array, Int64Array
from iotdb_cluster.common.limits import INT64_MIN, MIB
from iotdb_cluster.query.requests import MeasurementInfo, SeriesInfo
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.schema import Glob, SchemaView, Series, SeriesDeclaration, SeriesFilter
from iotdb_cluster.schema.series import HIDDEN_TYPE
from iotdb_cluster.schema.series_filter import NO_FILTER
from iotdb_cluster.schema.series_scan import SelectedSet
from iotdb_cluster.storage.rows.device_names import NAMES_PER_STEP, sorted_union
from iotdb_cluster.storage.rows.packed_names import names_at, subset_of

DEVICE_BYTES = 120  # the name of one device and its numbers
MEASUREMENTS_CACHED_MAX = 4_096
CHUNK_GROWTH_MAX = 8  # a request with a small response may have this many times the usual number of devices ...
GROWN_CHUNK_CHARS = 4 * MIB  # ... if their names have about this many characters at most
SAMPLED_NAMES = 256


class MatchedMeasurementSet(msgspec.Struct, frozen=True, array_like=True):
    """The matched measurements of some devices of one database, sorted by name.

    `matches` has (group of patterns, positions in `measurements`) for each group that matches any.
    """

    measurements: tuple[MeasurementInfo, ...]
    matches: tuple[tuple[int, tuple[int, ...]], ...]
    database: str = ""
    database_id: int = 0
    visible_from: int = INT64_MIN

    def series(self, device: str, position: int) -> SeriesInfo:
        return series_of(device, self.measurements[position], self.database, self.database_id, self.visible_from)


def series_of(
    device: str, measurement: MeasurementInfo, database: str, database_id: int, visible_from: int
) -> SeriesInfo:
    name, kind, declared = measurement.name, measurement.type, measurement.declared_type
    return SeriesInfo(
        f"{device}.{name}",
        name,
        kind,
        database,
        database_id,
        alias=measurement.alias,
        decimals=measurement.decimals,
        visible_from=visible_from,
        hidden=() if declared == kind.name else ((HIDDEN_TYPE, declared),),
    )


def measurement_of(series: SeriesInfo) -> MeasurementInfo:
    return MeasurementInfo(series.measurement, series.type, series.declared_type, series.alias, series.decimals)


def shared_zeros(count: int) -> Int64Array:
    """Return a read-only array of zeros that takes no memory."""
    return np.ndarray(count, np.int64, bytes(8), 0, (0,))


def _numbers_at(numbers: Int64Array, positions: Array) -> Int64Array:
    is_shared = numbers.strides == (0,) and len(positions) <= len(numbers)
    return numbers[: len(positions)] if is_shared else numbers[positions]


@dataclass(frozen=True, slots=True)
class DeviceSelection:
    """The devices that a statement matches. `set_of` has the index in `sets` of each device's measurement set.

    `origins` is the position, within its group, of the first pattern that matches each device. `matched` are the
    patterns that match any series.
    """

    devices: Sequence[str]
    set_of: Int64Array
    origins: Int64Array
    sets: list[MatchedMeasurementSet]
    matched: frozenset[str]

    def __len__(self) -> int:
        return len(self.devices)

    def take(self, positions: Array) -> DeviceSelection:
        """Return a selection with only the devices at `positions`, in that order."""
        devices = subset_of(self.devices, positions)
        set_of = _numbers_at(self.set_of, positions)
        return DeviceSelection(devices, set_of, _numbers_at(self.origins, positions), self.sets, self.matched)

    def by_set(self, low: int = 0, high: int | None = None) -> Iterator[tuple[int, Int64Array]]:
        """Yield (set index, ascending device positions) for the devices in [low, high), ordered by first device."""
        numbers = self.set_of[low:high]
        if not len(numbers):
            return
        if len(self.sets) == 1:
            yield 0, np.arange(low, low + len(numbers))
            return
        order = np.argsort(numbers.astype(np.min_scalar_type(len(self.sets))), kind="stable")
        begin = np.flatnonzero(np.diff(numbers[order], prepend=-1))
        bounds, positions = [*begin.tolist(), len(order)], order + low
        for run in np.argsort(order[begin]).tolist():
            yield int(numbers[order[bounds[run]]]), positions[bounds[run] : bounds[run + 1]]

    def grown_chunk(self, size: int) -> int:
        """Return how many devices a request with a small response may have, given the usual limit."""
        if len(self) <= size:
            return size
        sample = self.devices[:: max(1, len(self) // SAMPLED_NAMES)]
        return max(size, min(CHUNK_GROWTH_MAX * size, GROWN_CHUNK_CHARS * len(sample) // sum(map(len, sample))))

    def names(self, positions: Int64Array) -> list[str]:
        """Return the devices at these ascending positions, of which there is at least one."""
        first, last = int(positions[0]), int(positions[-1])
        if last - first + 1 == len(positions) and isinstance(self.devices, list):
            return self.devices[first : last + 1]
        return names_at(self.devices, positions)


# --- at the schema's data group ---------------------------------------------------------------------------------------


class SelectedSets(msgspec.Struct, frozen=True, array_like=True):
    """The sorted devices that a statement matches in one database, with their measurement sets.

    This is one database's share of a `DeviceSelection`. An empty `set_of` or `origins` means all zeros.
    """

    devices: list[str]
    set_of: list[int]
    origins: list[int]
    sets: list[MatchedMeasurementSet]
    matched: list[str]


def select_sets(tree: SchemaView, groups: Sequence[Sequence[str]], choice: SeriesFilter, decimals: int) -> SelectedSets:
    """Match groups of patterns against a database's schema, and group the devices by their matched measurements.

    `decimals` is the precision of rounded series that declare none.
    """
    matches: list[tuple[list[str], int, tuple[MeasurementInfo, ...]]] = []
    origins: list[tuple[int, list[str]]] = []
    matched = []
    for group, patterns in enumerate(groups):
        for origin, pattern in enumerate(interruptible(patterns)):
            selected = _match_pattern(tree, pattern, choice)
            matched += [pattern] if selected else []
            for devices, series in interruptible(selected):
                matches.append((devices, group, tuple(_measurement(name, facts, decimals) for name, facts in series)))
                origins.append((origin, devices))
    if matches and all(not origin and devices == matches[0][0] for origin, devices in interruptible(origins)):
        pairs = [(group, measurement) for _, group, measurements in matches for measurement in measurements]
        return SelectedSets(matches[0][0], [], [], [_set_of(pairs)], matched)
    signatures = DeviceSignatures()
    for devices, group, measurements in matches:
        for chunk in _chunks(devices):
            signatures.add(chunk, group, measurements)
    devices, set_of, sets = signatures.result()
    first_origin: dict[str, int] = {}
    if any(origin for origin, _ in origins):
        for origin, names in sorted(origins, key=lambda pair: -pair[0]):
            for chunk in _chunks(names):
                first_origin.update(zip(chunk, repeat(origin)))
    return SelectedSets(devices, set_of, _look_up(first_origin, devices) if first_origin else [], sets, matched)


def _chunks(devices: list[str]) -> Iterator[list[str]]:
    """Split device names into chunks, so that no call holds the interpreter lock for long."""
    return interruptible(devices[begin : begin + NAMES_PER_STEP] for begin in range(0, len(devices), NAMES_PER_STEP))


def _look_up(numbers: dict[str, int], devices: list[str]) -> list[int]:
    return list(chain.from_iterable(map(numbers.__getitem__, chunk) for chunk in _chunks(devices)))


def are_plain_paths(patterns: Sequence[str]) -> bool:
    """Return whether the patterns have no wildcards or quotes, so that each names at most one series."""
    text = "".join(patterns)
    return "*" not in text and '"' not in text


def is_empty_subtree(tree: SchemaView, pattern: str) -> bool:
    """Return whether the pattern is `path.**` or `path.**.name` for a plain path with nothing to match below it.

    Prefixes that match deeper paths add such a pattern for each named device or series.
    """
    path, stars, name = pattern.partition(".**")
    if not stars or name[:1] not in ("", ".") or name.count(".") > 1 or not are_plain_paths((path,)):
        return False
    return not tree.has_devices_below(path) and bool(name or not tree.measurements(path).items)


def _match_pattern(tree: SchemaView, pattern: str, choice: SeriesFilter) -> list[SelectedSet]:
    """Return the devices and measurements that one pattern matches, with a fast path for plain paths."""
    if is_empty_subtree(tree, pattern):
        return []
    if choice != NO_FILTER or not are_plain_paths((pattern,)):
        return tree.select_sets(Glob.parse(pattern), choice)
    device, _, name = pattern.rpartition(".")
    measurements = tree.measurements(device)
    real_name = measurements.real_name(name)
    return [] if real_name is None else [([device], ((real_name, measurements.items[real_name]),))]


@cached("measurement_patterns", MEASUREMENTS_CACHED_MAX)
def _measurement(name: str, facts: SeriesDeclaration, decimals: int) -> MeasurementInfo:
    series = Series(name, facts.type, facts.encoding, properties=dict(facts.properties))
    return MeasurementInfo(name, facts.type, series.declared_type, facts.alias, series.decimals(decimals))


class DeviceSignatures:
    """Groups devices by their signature, the list of all matches in them, without a Python loop over devices."""

    def __init__(self) -> None:
        self._of_device: dict[str, int] = {}
        self._numbers: dict[tuple[int, int, tuple[MeasurementInfo, ...]], int] = {}  # (earlier signature, group, match)

    def add(self, devices: list[str], group: int, measurements: tuple[MeasurementInfo, ...]) -> None:
        """Record that a group of patterns matched these measurements in each of the devices."""
        old_signatures = list(map(self._of_device.get, devices, repeat(0)))
        numbers = self._numbers
        new_signatures = {
            old: numbers.setdefault((old, group, measurements), len(numbers) + 1) for old in set(old_signatures)
        }
        self._of_device.update(zip(devices, map(new_signatures.__getitem__, old_signatures), strict=True))

    def result(self) -> tuple[list[str], list[int], list[MatchedMeasurementSet]]:
        """Return (sorted devices, the set of each or [] if there is only one, the sets)."""
        steps = list(self._numbers)
        sets: dict[MatchedMeasurementSet, int] = {}
        set_of: dict[int, int] = {}
        for signature in interruptible(sorted(set(self._of_device.values()))):
            matches, step = [], signature
            while step:
                step, group, measurements = steps[step - 1]
                matches += [(group, measurement) for measurement in measurements]
            set_of[signature] = sets.setdefault(_set_of(matches), len(sets))
        devices = sorted_union([list(self._of_device)])
        numbers = list(map(set_of.__getitem__, _look_up(self._of_device, devices))) if len(sets) > 1 else []
        return devices, numbers, list(sets)


def _set_of(matches: Sequence[tuple[int, MeasurementInfo]]) -> MatchedMeasurementSet:
    """Build a measurement set from (group of patterns, measurement) pairs."""
    measurements = sorted({measurement for _, measurement in matches}, key=lambda measurement: measurement.name)
    position = {measurement: index for index, measurement in enumerate(measurements)}
    by_group: dict[int, set[int]] = {}
    for group, measurement in matches:
        by_group.setdefault(group, set()).add(position[measurement])
    return MatchedMeasurementSet(
        tuple(measurements), tuple((group, tuple(sorted(by_group[group]))) for group in sorted(by_group))
    )


# --- at the coordinator -----------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class DatabaseSets:
    """The devices and measurement sets that were matched in one database, with its TTL rules.

    `oldest` returns the lowest visible time of a device, which changes only at the paths of `ttl_rules`.
    """

    path: str
    id: int
    selected: SelectedSets
    oldest: Callable[[str], int]
    ttl_rules: Sequence[str]

    def ttl_ranges(self) -> Iterator[tuple[int, int, int]]:
        """Yield (first device, end, lowest visible time) for ranges that cover the sorted devices."""
        devices = self.selected.devices
        paths = [rule.removesuffix(".**") for rule in self.ttl_rules if rule.startswith(self.path)]
        paths += [self.path] if self.ttl_rules else []
        # A path is followed by its children at "." and by other names at "/".
        cuts = {bisect_left(devices, path + suffix) for path in paths for suffix in ("", "\0", ".", "/")}
        for low, high in pairwise(sorted({0, len(devices), *cuts})):
            yield low, high, self.oldest(devices[low])


def selection_of(databases: Sequence[DatabaseSets]) -> DeviceSelection:
    """Join the matches of several databases, sorted by path, and split sets whose devices have different TTLs."""
    databases = [database for database in databases if database.selected.devices]
    sets: dict[MatchedMeasurementSet, int] = {}
    set_of, origins = [np.zeros(0, np.int64)], [np.zeros(0, np.int64)]
    for database in interruptible(databases):
        selected = database.selected
        numbers = _array_or_zeros(selected.set_of, len(selected.devices))
        origins.append(_array_or_zeros(selected.origins, len(selected.devices)))
        for low, high, visible_from in database.ttl_ranges():
            renumbered = np.zeros(len(selected.sets), np.int64)
            for number in np.flatnonzero(np.bincount(numbers[low:high])).tolist():
                measurement_set = structs.replace(
                    selected.sets[number], database=database.path, database_id=database.id, visible_from=visible_from
                )
                renumbered[number] = sets.setdefault(measurement_set, len(sets))
            set_of.append(renumbered[numbers[low:high]])
    lists = [database.selected.devices for database in databases]
    devices = lists[0] if len(lists) == 1 else list(chain.from_iterable(lists))
    matched = frozenset(pattern for database in databases for pattern in database.selected.matched)
    selection = DeviceSelection(devices, np.concatenate(set_of), np.concatenate(origins), list(sets), matched)
    if all(before[-1] < after[0] for before, after in pairwise(lists)):
        return selection
    return selection.take(np.array(sorted(range(len(devices)), key=devices.__getitem__)))


def _array_or_zeros(numbers: list[int], count: int) -> Int64Array:
    """Convert a list of `SelectedSets` to an array; an empty list means `count` zeros."""
    return np.fromiter(numbers, np.int64, count) if numbers else np.zeros(count, np.int64)


def selection_of_series(matches: Iterable[tuple[int, SeriesInfo]]) -> DeviceSelection:
    """Build a selection from (index of a group of patterns, matched series) pairs."""
    by_device: dict[str, list[tuple[int, SeriesInfo]]] = {}
    for group, series in matches:
        by_device.setdefault(series.device, []).append((group, series))
    devices = sorted(by_device)
    sets: dict[MatchedMeasurementSet, int] = {}
    set_of = []
    for device in interruptible(devices):
        first = by_device[device][0][1]
        measurement_set = structs.replace(
            _set_of([(group, measurement_of(series)) for group, series in by_device[device]]),
            database=first.database,
            database_id=first.database_id,
            visible_from=first.visible_from,
        )
        set_of.append(sets.setdefault(measurement_set, len(sets)))
    return DeviceSelection(
        devices, np.array(set_of, np.int64), np.zeros(len(devices), np.int64), list(sets), frozenset()
    )
