"""Creates the series that a client declares, in one database: by measurement set where possible, else one by one."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.errors import CallerError, OutcomeUnknown, Status
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.coordinator.schema.set_requests import (
    SERIES_PER_ENTRY,
    SET_SERIES_PER_ENTRY,
    SetCreation,
    split_into_entries,
)
from iotdb_cluster.data.entries import CreateSeriesEntry
from iotdb_cluster.data.schema_outcomes import SetLookup
from iotdb_cluster.schema import SeriesDeclaration, SeriesSpec, check_spec, declaration_of, split_device

SPECS_PER_STEP = 2_000  # series that are grouped into sets without yielding the event loop
SPEC_CHARS_PER_ENTRY = 128 * KIB  # characters of paths and attributes, which can be long when tables are restored


async def create_declared(
    catalog: SchemaCatalog, database: DatabaseRef, specs: Sequence[SeriesSpec], deadline: Deadline
) -> list[CallerError | None]:
    """Create series with legal paths in this database, in order; return the error or None for each."""
    outcomes: list[CallerError | None] = []
    for start in range(0, len(specs), SPECS_PER_STEP):
        step = specs[start : start + SPECS_PER_STEP]
        creations = _as_sets(step) if len(step) > 1 else None
        if creations is None:
            outcomes += await _create_each(catalog, database, step, deadline)
        else:
            errors = await _create_sets(catalog, database, creations, deadline)
            outcomes += [errors.get(spec.path) for spec in step]
    return outcomes


def _as_sets(specs: Sequence[SeriesSpec]) -> list[SetCreation] | None:
    """Group series by device and measurement set.

    Returns None if a series is invalid, occurs twice, or has an alias, tags or attributes.
    """
    by_device: dict[str, dict[str, SeriesDeclaration]] = {}
    for spec in specs:
        device, name = split_device(spec.path)
        measurements = by_device.setdefault(device, {})
        if spec.alias is not None or spec.tags or spec.attributes or name in measurements:
            return None
        measurements[name] = declaration_of(spec)
    by_set: dict[tuple[tuple[str, SeriesDeclaration], ...], list[str]] = {}
    for device, measurements in by_device.items():
        by_set.setdefault(tuple(measurements.items()), []).append(device)
    try:
        for facts in {facts for items in by_set for _, facts in items}:
            check_spec(facts.to_series(""))
    except CallerError:
        return None  # each series then gets its own error
    return [(dict(items), devices) for items, devices in by_set.items()]


async def _create_sets(
    catalog: SchemaCatalog, database: DatabaseRef, creations: Sequence[SetCreation], deadline: Deadline
) -> dict[str, CallerError]:
    """Create series by measurement set, and return the errors by path."""
    errors: dict[str, CallerError] = {}
    for entry in split_into_entries(creations, SET_SERIES_PER_ENTRY):
        try:
            errors |= _errors_of(await catalog.ensure_entry(database, entry, deadline), entry)
        except CallerError as error:
            errors |= {f"{device}.{name}": error for names, devices in entry for device in devices for name in names}
    return errors


def _errors_of(lookup: SetLookup, entry: Sequence[SetCreation]) -> Mapping[str, CallerError]:
    """Return, by path, the errors of the series that an entry did not create.

    The original outcome of a retried entry is not stored, so a retry reports success for every series that exists.
    """
    errors: dict[str, CallerError] = {}
    for (names, devices), indexes in zip(entry, lookup.indexes, strict=True):
        for device, index in zip(devices, indexes, strict=True):
            existing = dict(lookup.sets[index].types)
            if lookup.created:
                for path in [f"{device}.{name}" for name in existing]:
                    errors[path] = CallerError(Status.PATH_ALREADY_EXIST, f"Path [{path}] already exist")
            else:
                for path in [f"{device}.{name}" for name in names if name not in existing]:
                    errors[path] = OutcomeUnknown(f"{path} was not created, or has been deleted since")
    return errors


def _spec_entries(specs: Sequence[SeriesSpec]) -> Iterator[tuple[SeriesSpec, ...]]:
    start = chars = 0
    for end, spec in enumerate(specs, 1):
        chars += len(spec.path) + sum(map(len, spec.attributes.values()))
        if end - start == SERIES_PER_ENTRY or chars >= SPEC_CHARS_PER_ENTRY or end == len(specs):
            yield tuple(specs[start:end])
            start, chars = end, 0


async def _create_each(
    catalog: SchemaCatalog, database: DatabaseRef, specs: Sequence[SeriesSpec], deadline: Deadline
) -> list[CallerError | None]:
    outcomes: list[CallerError | None] = []
    for entry in _spec_entries(specs):
        body = CreateSeriesEntry(database.path, entry)
        try:
            failures = (await catalog.propose_at_schema_slot(database, body, deadline)).series
            outcomes += [
                None if failure is None else CallerError(Status(failure[0]), failure[1]) for failure in failures
            ]
        except CallerError as error:
            outcomes += [error] * len(body.series)
    return outcomes
