"""Looks up and creates the series of many devices at once, at the schema slot. Work is done per measurement set."""

from __future__ import annotations

from collections.abc import Sequence

from iotdb_cluster.common.cache import Memo
from iotdb_cluster.data.entries import EnsureSets
from iotdb_cluster.data.schema_outcomes import (
    SetLookup,
    SetSchema,
)
from iotdb_cluster.data.state import DatabaseState
from iotdb_cluster.schema import MeasurementSet, SchemaTree, devices_reached, split_device, split_path

type SetRequest = tuple[Sequence[str], Sequence[str]]  # measurements or aliases, and the devices to look them up


_NO_SERIES = SetSchema()


def look_up_sets(state: DatabaseState, requests: Sequence[SetRequest]) -> SetLookup:
    """Look up the types of the requested series that exist. Raises Retiring if one of them is being deleted."""
    check_sets_not_retiring(state, requests, existing_only=True)
    devices = dict.fromkeys(device for _, devices in requests for device in devices)
    parents = Memo(state.tree.measurements)
    series_paths = [
        device
        for device, (parent, name) in zip(devices, map(split_device, devices), strict=True)
        if parents[parent].items and parents[parent].real_name(name) is not None
    ]
    return SetLookup(state.epoch, *_describe_sets(state.tree, requests), series_paths)


def ensure_sets(state: DatabaseState, body: EnsureSets, index: int, is_duplicate: bool) -> SetLookup:
    """Create the missing series of many devices, unless the log entry is a duplicate.

    Return the series that existed beforehand.

    A duplicate must also wait for deletes, or it would report the old series under the new schema epoch.
    """
    requests = body.requests()
    check_sets_not_retiring(state, requests)
    lookup = SetLookup(state.epoch, *_describe_sets(state.tree, requests), created=not is_duplicate)
    if not is_duplicate:
        before = len(state.tree)
        for measurements, devices in body.creations():
            state.tree.ensure_set(measurements, devices)
        if len(state.tree) != before:
            state.changed = index
    return lookup


def _describe_sets(tree: SchemaTree, requests: Sequence[SetRequest]) -> tuple[list[SetSchema], list[list[int]]]:
    numbers: Memo[SetSchema, int] = Memo(lambda _: len(numbers))
    indexes = []
    for names, devices in requests:
        sets = list(map(tree.measurements, devices))
        requested = set(names)
        number_of = {shared: numbers[_schema_of(shared, requested)] for shared in dict.fromkeys(sets)}
        indexes.append(list(map(number_of.__getitem__, sets)))
    return list(numbers), indexes


def _schema_of(measurements: MeasurementSet, names: set[str]) -> SetSchema:
    items = measurements.items
    if not items:
        return _NO_SERIES
    aliases = [(alias, measurements.aliases[alias]) for alias in sorted(measurements.aliases.keys() & names)]
    types = [(name, int(items[name].client_type)) for name in items.keys() & names]
    types += [(alias, int(items[name].client_type)) for alias, name in aliases]
    return SetSchema(tuple(sorted(types)), tuple(aliases), measurements.aligned)


def check_sets_not_retiring(
    state: DatabaseState, requests: Sequence[SetRequest], *, existing_only: bool = False
) -> None:
    """Raise Retiring if an open DELETE TIMESERIES or cleanup concerns one of the requested series."""
    state.check_devices_unlocked(device for _, devices in requests for device in devices)
    if not state.retiring:
        return
    paths = sorted({device for _, devices in requests for device in devices})
    reached = {device for pattern, _ in state.retiring for device in devices_reached(pattern, paths)}
    for names, devices in requests:
        for device in filter(reached.__contains__, devices):
            measurements, nodes = state.tree.measurements(device), split_path(device)
            for name in names:
                real = measurements.real_name(name)
                if real is not None or not existing_only:
                    state.check_not_retiring((*nodes, real or name))
