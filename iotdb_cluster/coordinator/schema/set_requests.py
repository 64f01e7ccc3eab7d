"""Builds the requests that look up and create series by measurement set, and reads their responses."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice

from iotdb_cluster.common.cache import Memo
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.schema.resolved_series import WRITE_FAILED, SchemaLookup
from iotdb_cluster.data.schema_outcomes import SetLookup, SetSchema
from iotdb_cluster.data.set_lookups import SetRequest
from iotdb_cluster.schema import SeriesDeclaration, path_does_not_exist

# Limits of one entry, so that validating and applying it takes a few milliseconds.
DEVICES_PER_ENTRY = 1_000
MEASUREMENTS_PER_ENTRY = 1_000  # summed over its sets
SET_SERIES_PER_ENTRY = 20_000  # each costs time only if the devices have different sets already
SERIES_PER_ENTRY = 250  # for an entry that lists each series separately
CHARACTERS_PER_ENTRY = 250_000  # applies separately to device names and to measurement names

# measurements, and the devices that must have them
type SetCreation = tuple[Mapping[str, SeriesDeclaration], Sequence[str]]


def split_into_entries(creations: Iterable[SetCreation], series_max: int) -> Iterator[list[SetCreation]]:
    """Pack series creations into log entries of bounded size. The pieces of a split creation never share an entry."""
    limits = (DEVICES_PER_ENTRY, MEASUREMENTS_PER_ENTRY, series_max, 2 * CHARACTERS_PER_ENTRY)
    entry: list[SetCreation] = []
    used = [0] * len(limits)
    for creation in creations:
        for number, (names, devices) in enumerate(_pieces(*creation, series_max)):
            needed = (len(devices), len(names), len(devices) * len(names), sum(map(len, (*names, *devices))))
            used = [total + more for total, more in zip(used, needed, strict=True)]
            if entry and (number or any(total > limit for total, limit in zip(used, limits, strict=True))):
                yield entry
                entry, used = [], list(needed)
            entry.append((names, devices))
    if entry:
        yield entry


def _pieces(
    measurements: Mapping[str, SeriesDeclaration], devices: Sequence[str], series_max: int
) -> Iterator[SetCreation]:
    if not measurements or not devices:
        return
    width = min(MEASUREMENTS_PER_ENTRY, series_max, CHARACTERS_PER_ENTRY // max(map(len, measurements)))
    devices_max = min(DEVICES_PER_ENTRY, CHARACTERS_PER_ENTRY // max(map(len, devices)))
    if len(measurements) <= width and len(devices) <= min(devices_max, series_max // len(measurements)):
        yield measurements, devices
        return
    items = iter(measurements.items())
    while names := dict(islice(items, width)):
        step = min(devices_max, series_max // len(names))
        for start in range(0, len(devices), step):
            yield names, devices[start : start + step]


def _by_set(devices: Sequence[str], indexes: list[int]) -> Mapping[int, Sequence[str]]:
    if indexes and indexes.count(indexes[0]) == len(indexes):
        return {indexes[0]: devices}
    members: dict[int, list[str]] = {}
    for device, index in zip(devices, indexes, strict=True):
        members.setdefault(index, []).append(device)
    return members


def expand_lookup(lookup: SetLookup, requests: Sequence[SetRequest]) -> SchemaLookup:
    """Expand a lookup response by measurement set into the schema of each device. A device must occur only once."""
    types: dict[str, Mapping[str, int]] = {}
    names: dict[str, Mapping[str, str]] = {}
    aligned: dict[str, bool] = {}
    shared = [dict(schema.types) for schema in lookup.sets]
    for (_, devices), indexes in zip(requests, lookup.indexes, strict=True):
        for index, members in _by_set(devices, indexes).items():
            schema = lookup.sets[index]
            types |= dict.fromkeys(members, shared[index])
            if schema.aliases:
                aliases = dict(schema.aliases)
                names |= dict.fromkeys(members, aliases)
            if schema.aligned is not None:
                aligned |= dict.fromkeys(members, schema.aligned)
    return SchemaLookup(lookup.epoch, types, {}, names, aligned, series_paths=frozenset(lookup.series_paths))


def lookup_after_creation(lookup: SetLookup, entry: Sequence[SetCreation]) -> SchemaLookup:
    """Return the schema of an entry's devices after the entry was applied.

    A series is missing only if it was deleted before a retry of the entry.
    """
    sets: list[SetSchema] = []
    indexes: list[list[int]] = []
    errors: dict[str, dict[str, CallerError]] = {}
    type_codes: Memo[SeriesDeclaration, int] = Memo(lambda facts: int(facts.client_type))
    for (measurements, devices), before in zip(entry, lookup.indexes, strict=True):
        renumbered = {}
        for index, members in _by_set(devices, before).items():
            schema = lookup.sets[index]
            existing = dict(schema.types)
            missing = {name: facts for name, facts in measurements.items() if name not in existing}
            if lookup.created:
                created = zip(missing, map(type_codes.__getitem__, missing.values()), strict=True)
                aligned = schema.aligned or any(facts.aligned for facts in missing.values() if facts.properties)
                schema = SetSchema((*schema.types, *created), schema.aliases, aligned)
            elif missing:
                errors |= {device: {name: _deleted_error(device, name) for name in missing} for device in members}
            renumbered[index] = len(sets)
            sets.append(schema)
        indexes.append(list(map(renumbered.__getitem__, before)))
    expanded = expand_lookup(SetLookup(lookup.epoch, sets, indexes), [((), devices) for _, devices in entry])
    return SchemaLookup(expanded.epoch, expanded.types, errors, expanded.aliases, expanded.aligned)


def _deleted_error(device: str, name: str) -> CallerError:
    error = path_does_not_exist(f"{device}.{name}")
    return CallerError(error.code, error.message, detailed_code=WRITE_FAILED)
