"""Names the devices of an alert by their tags, and finds them in lists. Importing this module loads Arrow.

A name is a path like those of `tables.layout`, so it is the same in the source and in the alert, and after a new tag.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cached_property
from itertools import zip_longest

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.alerts.spans import Spans
from iotdb_cluster.common.columns import Array, BoolArray, Column, Int64Array
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.tables.arrays import array_of, column_of, integer_array, to_arrow
from iotdb_cluster.tables.catalog import DeviceTests, Table
from iotdb_cluster.tables.layout import SplitPaths, devices_of_tags, moved_paths
from iotdb_cluster.tables.scans.interface import DeviceFilter, DeviceList

_ROOT = "root.alert"
NAMED_DEVICES_MAX = 16  # a larger group is found in the list of all devices, which is cached


def names_of(tags: Sequence[Column], count: int) -> Array:
    """Return the name of the device of each of `count` rows with these tags."""
    if not count:
        return np.empty(0, object)
    devices = devices_of_tags(_ROOT, tags, count)
    names = np.array(devices.names, object)
    return np.broadcast_to(names, count) if devices.index is None else names[devices.index]


def listed_names(devices: DeviceList, positions: Int64Array) -> Array:
    """Return the names of some entries of a list that has all tags."""
    indexes = integer_array(positions)
    return names_of([column_of(devices.labels[tag.name].take(indexes)) for tag in devices.table.tags], len(positions))


def names_of_paths(paths: Iterable[str], table: Table) -> list[str]:
    return moved_paths(paths, table.storage_path, _ROOT)


def all_names(devices: DeviceList) -> set[str]:
    return set(listed_names(devices, np.arange(len(devices))))


def tags_of(names: Sequence[str] | Array, tag_count: int) -> list[Column]:
    if not len(names):
        return [Column.of(DataType.TEXT, [])] * tag_count
    paths = SplitPaths(list(names))
    return [paths.tag(position) for position in range(tag_count)]


class DeviceGroup:
    """Distinct devices that are evaluated together. Arrays about them use their positions in `names`."""

    def __init__(self, names: Iterable[str], tag_count: int) -> None:
        self.names = np.array(list(names), object)
        self._tag_count = tag_count
        self._positions = {name: position for position, name in enumerate(self.names)}
        self._searched_labels: Sequence[pa.Array] = ()  # of the list in which the entries were last `_found`
        self._found = np.empty(0, np.int64), np.empty(0, np.int64)

    def __len__(self) -> int:
        return len(self.names)

    @cached_property
    def tags(self) -> list[pa.Array]:
        return [to_arrow(column, ClientType.STRING) for column in tags_of(self.names, self._tag_count)]

    @cached_property
    def _values(self) -> list[set[str | None]]:
        return [set(values.unique().to_pylist()) for values in self.tags]

    def paths_in(self, table: Table) -> list[str]:
        return moved_paths(self.names, _ROOT, table.storage_path)

    def positions_of(self, names: Array) -> Int64Array:
        """Return the position of each device, or -1 if it is not in the group."""
        return np.fromiter((self._positions.get(name, -1) for name in names), np.int64, len(names))

    def own(self, spans: Spans) -> Spans:
        """Return a copy of the spans of this group's devices, with their positions."""
        positions = self.positions_of(spans["device"])
        selected = spans[positions >= 0]
        selected["position"] = positions[positions >= 0]
        return selected

    def matching(self, tests: DeviceTests) -> BoolArray | None:
        """Return which devices pass some tests of their tags, or None if none does."""
        if any(tag >= self._tag_count or self._values[tag].isdisjoint(values) for tag, values in tests):
            return None
        passes = np.ones(len(self), np.bool_)
        for tag, values in tests:
            passes &= _is_in(self.tags[tag], array_of(values, ClientType.STRING))
        return passes if passes.any() else None

    def filter(self, tag_names: Sequence[str], columns: Iterable[str]) -> DeviceFilter:
        """Return a filter for a list that has at least this group, with all tags and these further labels."""
        narrowed = {
            name: [value for value in values if value is not None]
            for name, values in zip(tag_names, self._values, strict=True)
            if len(self) <= NAMED_DEVICES_MAX and None not in values
        }
        return DeviceFilter(narrowed, {*tag_names, *columns})

    def find_in(self, devices: DeviceList, is_wanted: BoolArray) -> tuple[DeviceList, Int64Array]:
        """Return the entries of a list that are wanted devices of this group, and their positions in the group."""
        labels = [devices.labels[tag.name] for tag in devices.table.tags]
        if not labels or not all(new is old for new, old in zip_longest(labels, self._searched_labels)):
            self._searched_labels = labels
            self._found = self._search(devices, labels)
        entries, positions = self._found
        return devices.take(entries[is_wanted[positions]]), positions[is_wanted[positions]]

    def _search(self, devices: DeviceList, labels: Sequence[pa.Array]) -> tuple[Int64Array, Int64Array]:
        entries = np.arange(len(devices))
        for listed, own in reversed(list(zip(labels, self.tags, strict=True))):  # the last tag selects best
            entries = entries[
                _is_in(listed if len(entries) == len(devices) else listed.take(integer_array(entries)), own)
            ]
        positions = self.positions_of(listed_names(devices, entries))
        return entries[positions >= 0], positions[positions >= 0]


def _is_in(labels: pa.Array, values: pa.Array) -> BoolArray:
    return np.asarray(column_of(pc.is_in(labels, value_set=values)).values)
