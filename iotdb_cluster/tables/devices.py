"""Lists the devices of tables and views, with their tags and attributes."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace

import numpy as np
import pyarrow as pa
from msgspec import structs

from iotdb_cluster.common.columns import ClientType, DataType
from iotdb_cluster.query.device_sets import Fleet, MeasurementSet
from iotdb_cluster.query.requests import ListTableDevices, MatchSets, Measurement, Steps
from iotdb_cluster.query.table_listing import TableListing
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.schema import split_path
from iotdb_cluster.tables.arrays import array_of, integers, to_arrow
from iotdb_cluster.tables.catalog import Category, Table, TreeSource
from iotdb_cluster.tables.layout import (
    DEVICE_CHARS_MAX,
    ROW_MARKER,
    SplitPaths,
    attribute_key,
    measurement_name,
    tag_node,
)
from iotdb_cluster.tables.scans import DeviceList
from iotdb_cluster.tables.views import device_patterns, node_value, source_types

PREFIXES_MAX = 1_000  # combinations of values of the first tags that narrow a listing of a table, ...
VIEW_PREFIXES_MAX = 32  # ... and of a view
_LABELS = (Category.TAG, Category.ATTRIBUTE)
_PLAIN_VALUE = re.compile(r"[\w\- ]+", re.ASCII)  # a node of the tree has this value only if it is spelled the same


def _prefixes(
    path: str, table: Table, tags: Mapping[str, Collection[str]], node_of: Callable[[str], str | None], limit: int
) -> tuple[list[str], int]:
    """Return the paths at or below which all wanted devices are, and the number of tags in them."""
    prefixes, depth = [path], 0
    for tag in table.tags:
        if tag.name not in tags or len(prefixes) * len(tags[tag.name]) > limit:
            break
        nodes = [node_of(value) for value in sorted(set(tags[tag.name]))]
        if None in nodes:
            break
        paths = (f"{prefix}.{node}" for prefix in prefixes for node in nodes)
        prefixes, depth = [path for path in paths if len(path) <= DEVICE_CHARS_MAX], depth + 1
    return prefixes, depth


def table_devices(table: Table, tags: Mapping[str, Collection[str]], visible_from: int) -> Steps[DeviceList]:
    """List a table's devices. They share one set: a series that a device lacks is read as nulls."""
    prefixes, _ = _prefixes(table.storage_path, table, tags, tag_node, PREFIXES_MAX)
    listing: TableListing = yield ListTableDevices(table.storage_path, tuple(prefixes))
    fields = [Measurement(measurement_name(field), field.type.kept, field.type.name) for field in table.fields]
    measurements = (Measurement(ROW_MARKER, DataType.BOOLEAN, "BOOLEAN"), *fields)
    members = MeasurementSet(measurements, (), table.storage_path, listing.database_id, visible_from)
    zeros = np.zeros(len(listing.devices), np.int64)
    return DeviceList(table, _labels(table, listing), Fleet(listing.devices, zeros, zeros, [members], frozenset()))


def _labels(table: Table, listing: TableListing) -> dict[str, pa.Array]:
    decoded, columns = listing.decoded, [column for column in table.columns if column.category in _LABELS]
    if not listing.devices:
        return {column.name: array_of([], ClientType.STRING) for column in columns}
    if any(tag.id not in decoded for tag in table.tags):
        paths = SplitPaths(listing.devices)
        for position, tag in enumerate(interruptible(table.tags)):
            decoded[tag.id] = to_arrow(paths.tag(position), ClientType.STRING)
    for attribute in interruptible(table.attributes):
        if attribute.id not in decoded:
            key = attribute_key(attribute)
            distinct = array_of([values.get(key) for values in listing.attributes], ClientType.STRING)
            decoded[attribute.id] = distinct.take(integers(listing.attribute_numbers))
    return {column.name: decoded[column.id] for column in columns}


def view_devices(
    view: Table, source: TreeSource, tags: Mapping[str, Collection[str]], visible_from: int
) -> Steps[DeviceList]:
    """List the devices that have a field of the view. Matching leaves out the series that the user may not read."""
    prefixes, depth = _prefixes(
        source.prefix, view, tags, lambda value: value if _PLAIN_VALUE.fullmatch(value) else None, VIEW_PREFIXES_MAX
    )
    patterns = device_patterns(prefixes, len(view.tags) - depth, source.restrict)
    fleet: Fleet = yield MatchSets((patterns,))
    wanted = {(field.source, kind.name) for field in view.fields for kind in source_types(field)}
    numbers: dict[MeasurementSet, int] = {}
    renumbered = np.full(len(fleet.sets), -1)
    for index, members in enumerate(interruptible(fleet.sets)):
        measurements = tuple(item for item in members.measurements if (item.name, item.declared_type) in wanted)
        if measurements:
            oldest = max(visible_from, members.visible_from)
            own = structs.replace(members, measurements=measurements, matches=(), visible_from=oldest)
            renumbered[index] = numbers.setdefault(own, len(numbers))
    fleet = replace(fleet, set_of=renumbered[fleet.set_of], sets=list(numbers))
    if (renumbered < 0).any():
        fleet = fleet.take(np.flatnonzero(fleet.set_of >= 0))
    first = len(split_path(source.prefix))
    levels = _levels(fleet.devices, range(first, first + len(view.tags)))
    return DeviceList(view, {tag.name: values for tag, values in zip(view.tags, levels, strict=True)}, fleet)


def _levels(devices: Sequence[str], levels: range) -> list[pa.Array]:
    if devices and '"' not in "".join(devices):
        paths = SplitPaths(devices)
        return [to_arrow(paths.nodes(level), ClientType.STRING) for level in interruptible(levels)]
    split = [split_path(device) for device in interruptible(devices)]
    return [
        array_of([node_value(nodes[level]) if level < len(nodes) else None for nodes in split], ClientType.STRING)
        for level in interruptible(levels)
    ]
