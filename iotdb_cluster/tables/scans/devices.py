"""Lists the devices of tables and views, with their tags and attributes.

A list has only the devices that are `granted`, which by default are those to which the table is restricted.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import cache
from itertools import chain

import numpy as np
import pyarrow as pa
from msgspec import structs

from iotdb_cluster.common.cache import Cache, grown
from iotdb_cluster.common.limits import INT64_MIN, KIB, MIB
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.devices.sets import DEVICE_BYTES, DeviceSelection, MatchedMeasurementSet, shared_zeros
from iotdb_cluster.query.metadata.table_listing import TableListing
from iotdb_cluster.query.requests import (
    EVERY_DEVICE,
    ListLiveDevices,
    ListTableDevices,
    MatchSets,
    MeasurementInfo,
    Steps,
)
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.schema import SchemaView, split_path
from iotdb_cluster.schema.measurement_sets import LabelSet
from iotdb_cluster.storage.rows.packed_names import PackedNames
from iotdb_cluster.tables.arrays import array_of, integer_array, to_arrow
from iotdb_cluster.tables.catalog import Category, Table, TableColumn, TreeSource
from iotdb_cluster.tables.granted_devices import ALL_DEVICES, GrantedDevices, RestrictedTable, granted_in
from iotdb_cluster.tables.layout import (
    DEVICE_CHARS_MAX,
    ROW_MARKER,
    SplitPaths,
    attribute_key,
    field_series,
    tag_node,
    tag_value,
)
from iotdb_cluster.tables.scans.granted_pages import granted_page, granted_positions
from iotdb_cluster.tables.scans.interface import DeviceFilter, DeviceList, ListForm
from iotdb_cluster.tables.scans.schema_reads import DEVICES_INLINE_MAX, PATHS_INLINE_MAX, attributes_in
from iotdb_cluster.tables.views import device_patterns, node_value, source_types

PREFIXES_MAX = tunable(1_000, tests=(2,))  # combinations of leading tag values that may narrow a table's device listing
VIEW_PREFIXES_MAX = 32  # the same for a view
# From this many devices on, a query requests only those that have rows.
SEARCHED_DEVICES_MIN = tunable(10_000, tests=(2,))
# Devices without rows that a query accepts in order to use the cached list.
IDLE_DEVICES_MAX = tunable(75_000, tests=(0,))
SEARCHED_VALUES_MAX = tunable(1_000, tests=(1,))  # of a tag, by which the schema slot selects devices
INLINE_GRANT_BYTES_MAX = 64 * KIB  # larger grants are applied on a worker thread
UNPACKED_DEVICES_MAX = tunable(300_000, tests=(2,))  # per GiB of the node; the names of a longer list are packed
NAMED_DEVICES_MAX = tunable(5_000, tests=(3,))  # devices whose attributes are requested at once
UNSHARED_DEVICE_BYTES = 32  # query memory for a device whose name is in the node's cache
MEASUREMENTS_BYTES_MAX = 8 * MIB
_MEASUREMENT_BYTES = 400
# An entry keeps its table, so that the id cannot be reused.
_table_measurements: Cache[int, tuple[Table, tuple[MeasurementInfo, ...]]] = Cache(
    "table_measurements", bytes_max=MEASUREMENTS_BYTES_MAX
)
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
        nodes = [node_of(value) for value in set(tags[tag.name])]
        if None in nodes:
            break
        paths = (f"{prefix}.{node}" for prefix in prefixes for node in nodes)
        prefixes, depth = [path for path in paths if len(path) <= DEVICE_CHARS_MAX], depth + 1
    # A full listing is sorted by path, in which `a-1.x` precedes `a.x`.
    separator = "." if depth < len(table.tags) else ""
    return sorted(prefixes, key=lambda prefix: prefix + separator), depth


def _listing(table: Table, tags: Mapping[str, Collection[str]]) -> ListTableDevices:
    """Return a request for the devices with these tag values, which may also list others."""
    prefixes, depth = _prefixes(table.storage_path, table, tags, tag_node, PREFIXES_MAX)
    searched = [
        (position, tuple(sorted(map(tag_node, tags[tag.name]))))
        for position, tag in enumerate(table.tags[depth:], depth)
        if tag.name in tags and len(tags[tag.name]) <= SEARCHED_VALUES_MAX
    ]
    return ListTableDevices(table.storage_path, tuple(prefixes), tags=tuple(searched))


def find_devices(
    tree: SchemaView,
    table: Table,
    tags: Mapping[str, Collection[str]],
    columns: Sequence[TableColumn],
    devices_max: int,
    granted: GrantedDevices | None = None,
) -> dict[str, list[str | None]] | None:
    """Return the paths of the devices with these tag values, each with its values of some tags and attributes.

    `find_devices` is synchronous, and reads `tree`, a local replica of the schema of a table that is not a view. It
    must run on the event loop. The order is that of `table_devices`, and the result holds while `tree.version` does.

    Returns None if more than `devices_max` devices match, or if the search would hold the loop. That is so in a large
    table until its index of tags is ready, which each call brings a step closer.
    """
    granted = granted_in(table) if granted is None else granted
    if granted is not ALL_DEVICES:
        if granted.size_bytes > INLINE_GRANT_BYTES_MAX:
            return None
        tags = granted.narrow(table, tags)
    if any(len(values) > SEARCHED_VALUES_MAX for values in tags.values()):
        return None
    request = _listing(table, tags)
    nodes = dict(request.tags)
    if len(request.prefixes) > PATHS_INLINE_MAX or tree.prepare_search(request.prefixes, nodes) > DEVICES_INLINE_MAX:
        return None
    matches: list[tuple[str, LabelSet]] = []
    for _, page in tree.search_devices(request.prefixes, nodes):
        devices = zip(page.paths, page.labels, strict=True)
        matches += devices if granted is ALL_DEVICES else [device for device in devices if granted.has(device[0])]
        if len(matches) > devices_max:
            return None
    keys = [table.tags.index(each) if each.category is Category.TAG else attribute_key(each) for each in columns]
    return {
        path: [tag_value(path, key) if isinstance(key, int) else dict(attributes_in(labels)).get(key) for key in keys]
        for path, labels in matches
    }


def table_devices(
    table: Table, wanted: DeviceFilter, visible_from: int, granted: GrantedDevices | None = None
) -> Steps[DeviceList]:
    """List the devices of a table for a scan, and charge the list to the query until it ends."""
    pages = DevicePages(table, wanted.columns, granted)
    if pages.granted is not ALL_DEVICES:
        may_sample = wanted.short_form is ListForm.SAMPLE and len(pages.granted.alternatives) == 1
        short_form = ListForm.SAMPLE if may_sample else ListForm.COMPLETE
        wanted = replace(wanted, tags=pages.granted.narrow(table, wanted.tags), short_form=short_form)
    listing = _listing(table, wanted.tags)
    prefixes = listing.prefixes
    page: TableListing
    if listing.tags:  # the devices with these tags are usually fewer than those with rows
        page = yield listing
        if page.next_request is None and len(page.devices) <= IDLE_DEVICES_MAX:
            pages.add(page)
            return pages.build(page.database_id, visible_from)
    # The query searches the list itself for so many values, which costs less than finding the devices with rows.
    has_long_choice = any(len(values) > SEARCHED_VALUES_MAX for values in wanted.tags.values())
    prefers_cached = has_long_choice or wanted.prefers_cached
    counted_from = 0 if wanted.needs_idle else SEARCHED_DEVICES_MIN
    page = yield replace(listing, counted_from=counted_from, prefers_cached=prefers_cached)
    if page.unlisted_count and not listing.tags and not has_long_choice and wanted.short_form is not ListForm.COMPLETE:
        if wanted.short_form is ListForm.SAMPLE:
            pages.add((yield ListTableDevices(table.storage_path, prefixes, is_sample=True)))
        else:
            pages.add(TableListing.of_paths(page.database_id, [EVERY_DEVICE]))
        return replace(pages.build(page.database_id, visible_from), form=wanted.short_form)
    pages.add(page)
    request = page.next_request
    if count := page.unlisted_count:
        enough = count - max(count // 10, min(count * 3 // 4, IDLE_DEVICES_MAX))
        live = ListLiveDevices(page.database_id, prefixes, max(wanted.low, visible_from), wanted.high, "", enough)
        if not (yield from pages.add_live(live)):
            request = replace(listing, is_long=count > grown(UNPACKED_DEVICES_MAX))
    while request is not None:
        pages.add(page := (yield request))
        request = page.next_request
    return pages.build(page.database_id, visible_from)


def device_page(
    table: Table, tags: Mapping[str, Collection[str]], request: ListTableDevices | None
) -> Steps[tuple[DeviceList, ListTableDevices | None]]:
    """Return a page of devices, with or without rows, and the request for the next. None requests the first.

    Devices with other values than `tags` may be left out.
    """
    if table.view is not None:
        return (yield from view_devices(table, table.view, tags, INT64_MIN)), None
    pages = DevicePages(table, table.by_name)
    page: TableListing = yield request or _listing(table, pages.granted.narrow(table, tags))
    pages.add(page)
    return pages.build(page.database_id, INT64_MIN), page.next_request


def named_devices(table: Table, paths: Sequence[str]) -> Steps[DeviceList]:
    """Return a list of devices without labels, which need not exist. `paths` are sorted, and at least one."""
    page: TableListing = yield ListTableDevices(table.storage_path, tuple(paths[:1]), named=True)
    pages = DevicePages(table, ())
    pages.add(TableListing.of_paths(page.database_id, list(paths)))
    return pages.build(page.database_id, INT64_MIN)


def device_count(table: Table) -> Steps[int]:
    """Count all devices of a table that is neither a view nor restricted."""
    page: TableListing = yield ListTableDevices(table.storage_path, (table.storage_path,), counted_from=1)
    return page.unlisted_count or len(page.devices)


class DevicePages:
    """Collects pages of a table's devices, with selected tags and attributes, within the query's memory budget."""

    def __init__(self, table: Table, columns: Collection[str], granted: GrantedDevices | None = None) -> None:
        self._table = table
        self.granted = granted_in(table) if granted is None else granted
        self._labels: dict[TableColumn, list[pa.Array]] = {
            column: [] for column in table.columns if column.category in _LABELS and column.name in columns
        }
        self._pages: list[Sequence[str]] = []
        self._count = 0
        self._reservation = Reservation("the devices of a table")
        self._shared_bytes = 0

    def add(self, page: TableListing) -> None:
        if self.granted is not ALL_DEVICES and page.devices:
            page = granted_page(self._table, self.granted, page)
        if not page.devices:
            return
        self._count += len(page.devices)
        held = page.packed() if self._count > grown(UNPACKED_DEVICES_MAX) else page
        self._reservation.add(held.size)
        self._pages.append(held.devices)
        if held.is_shared:
            self._shared_bytes += max(0, held.size - UNSHARED_DEVICE_BYTES * len(held.devices))
        paths = cache(lambda: SplitPaths(page.devices))
        for column, arrays in interruptible(self._labels.items()):
            if column.id not in page.decoded and column.category is Category.TAG:
                page.decoded[column.id] = to_arrow(paths().tag(self._table.tags.index(column)), ClientType.STRING)
            elif column.id not in page.decoded:
                key = attribute_key(column)
                distinct = array_of([values.get(key) for values in page.attributes], ClientType.STRING)
                page.decoded[column.id] = distinct.take(integer_array(page.attribute_numbers))
            arrays.append(page.decoded[column.id])
            self._reservation.add(arrays[-1].get_total_buffer_size())

    def add_live(self, request: ListLiveDevices) -> Steps[bool]:
        """Add the devices that have rows. Return False, with nothing added, if there are `request.enough` of them."""
        while (response := (yield request)) is not None:
            devices, more = response
            if any(column.category is Category.ATTRIBUTE for column in self._labels):
                yield from self._add_with_attributes(devices)
            else:
                self.add(TableListing.of_paths(request.database_id, devices))
            if not more:
                return True
            request = replace(request, after=devices[-1], enough=None)
        return False

    def _add_with_attributes(self, devices: list[str]) -> Steps[None]:
        start = 0
        while names := tuple(devices[start : start + NAMED_DEVICES_MAX]):
            self.add(page := (yield ListTableDevices(self._table.storage_path, names, named=True)))
            start += len(page.devices)

    def build(self, database_id: int, visible_from: int) -> DeviceList:
        """Return the collected devices. They share one measurement set, and a missing series is read as nulls."""
        table, labels = self._table, {}
        for column, arrays in self._labels.items():
            labels[column.name] = (
                arrays[0] if len(arrays) == 1 else pa.concat_arrays(arrays or [array_of([], ClientType.STRING)])
            )
            arrays.clear()
        self._reservation.add(-self._shared_bytes)  # otherwise concurrent queries would each pay for the same names
        members = MatchedMeasurementSet(_measurements(table), (), table.storage_path, database_id, visible_from)
        zeros = shared_zeros(self._count)
        return DeviceList(table, labels, DeviceSelection(self._names(), zeros, zeros, [members], frozenset()))

    def _names(self) -> Sequence[str]:
        pages, self._pages = self._pages, []
        if any(isinstance(names, PackedNames) for names in pages):
            return PackedNames.of(*pages)
        return pages[0] if len(pages) == 1 else list(chain.from_iterable(pages))


def _measurements(table: Table) -> tuple[MeasurementInfo, ...]:
    """Return the series that each device of a table may have."""
    if (cached := _table_measurements.get(id(table))) is None:
        fields = [
            MeasurementInfo(name, kind.stored_type, kind.name) for name, kind in field_series(*table.fields).items()
        ]
        cached = table, (MeasurementInfo(ROW_MARKER, DataType.BOOLEAN, "BOOLEAN"), *fields)
        _table_measurements.put(id(table), cached, _MEASUREMENT_BYTES * len(table.columns))
    return cached[1]


def view_devices(
    view: Table,
    source: TreeSource,
    tags: Mapping[str, Collection[str]],
    visible_from: int,
    granted: GrantedDevices | None = None,
    *,
    with_other_types: bool = False,
) -> Steps[DeviceList]:
    """List the devices that have a field of the view. Matching leaves out the series that the user may not read.

    `with_other_types` keeps the series that no field can read for their type; see `view_types.require_readable`.
    """
    granted = granted_in(view) if granted is None else granted
    tags = granted.narrow(view, tags)
    prefixes, depth = _prefixes(
        source.prefix, view, tags, lambda value: value if _PLAIN_VALUE.fullmatch(value) else None, VIEW_PREFIXES_MAX
    )
    patterns = device_patterns(prefixes, len(view.tags) - depth, source.restrict)
    selection: DeviceSelection = yield MatchSets((patterns,), view.reader if isinstance(view, RestrictedTable) else "")
    Reservation("the devices of a view", DEVICE_BYTES * len(selection) + 2 * sum(map(len, selection.devices)))
    wanted = {(field.source, kind.name) for field in view.fields for kind in source_types(field)}
    sources = {field.source for field in view.fields} if with_other_types else set()
    numbers: dict[MatchedMeasurementSet, int] = {}
    renumbered = np.full(len(selection.sets), -1)
    for index, members in enumerate(interruptible(selection.sets)):
        measurements = tuple(
            item for item in members.measurements if item.name in sources or (item.name, item.declared_type) in wanted
        )
        if measurements:
            oldest = max(visible_from, members.visible_from)
            view_set = structs.replace(members, measurements=measurements, matches=(), visible_from=oldest)
            renumbered[index] = numbers.setdefault(view_set, len(numbers))
    selection = replace(selection, set_of=renumbered[selection.set_of], sets=list(numbers))
    if (renumbered < 0).any():
        selection = selection.take(np.flatnonzero(selection.set_of >= 0))
    first = len(split_path(source.prefix))
    levels = _levels(selection.devices, range(first, first + len(view.tags)))
    devices = DeviceList(view, {tag.name: values for tag, values in zip(view.tags, levels, strict=True)}, selection)
    if granted is ALL_DEVICES:
        return devices
    return devices.take(granted_positions(view, granted, len(devices), lambda tag: devices.labels[tag.name]))


def _levels(devices: Sequence[str], levels: range) -> list[pa.Array]:
    if devices and '"' not in "".join(devices):
        paths = SplitPaths(devices)
        return [to_arrow(paths.nodes(level), ClientType.STRING) for level in interruptible(levels)]
    split = [split_path(device) for device in interruptible(devices)]
    return [
        array_of([node_value(nodes[level]) if level < len(nodes) else None for nodes in split], ClientType.STRING)
        for level in interruptible(levels)
    ]
