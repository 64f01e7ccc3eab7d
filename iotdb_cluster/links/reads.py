"""Reads slices of a linked table. TTLs are ignored, and the center reads only the devices of one site."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import replace

import numpy as np

from iotdb_cluster.common.columns import Array, Column, TextColumn
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.sparse_columns import join_columns
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.links.checksums import device_hashes
from iotdb_cluster.links.rows import (
    DEVICE_BYTES,
    ROW_BYTES,
    LinkRows,
    TableMapping,
    field_bytes,
    field_of,
)
from iotdb_cluster.links.slices import Extent, Slice
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.metadata.table_listing import TableListing
from iotdb_cluster.query.requests import ListTableDevices, Steps
from iotdb_cluster.storage.rows.grouping import NARROW_SERIES_MAX
from iotdb_cluster.storage.rows.packed_names import names_at
from iotdb_cluster.storage.statistics.states import run_starts
from iotdb_cluster.tables.arrays import from_arrow, to_int64
from iotdb_cluster.tables.layout import tag_node
from iotdb_cluster.tables.scans.devices import DevicePages, table_devices, view_devices
from iotdb_cluster.tables.scans.interface import AggregateScan, DeviceFilter, DeviceList, LatestScan, RowScan
from iotdb_cluster.tables.scans.row_scans import ScannedRows, TableRowFetcher, merge_series, source_keys
from iotdb_cluster.tables.scans.state_scans import AggregateCursor, LatestCursor
from iotdb_cluster.tables.scans.view_types import require_readable

PIECES_PER_LIMIT = 2  # the pieces of an extent leave room for rows that are distributed unevenly
COPIES = 2  # of the rows, while their pieces are joined


def local_range(mapping: TableMapping, low: int, high: int) -> tuple[int, int]:
    """Convert a range to the local precision. An open end stays open, so that times which overflow are reported."""
    factor = mapping.time_factor
    return low if low == INT64_MIN else -(-low // factor), high if high == INT64_MAX else high // factor


def _center_time(mapping: TableMapping, time: int) -> int:
    return max(INT64_MIN, min(INT64_MAX, time * mapping.time_factor))


def _label(devices: DeviceList, name: str) -> Column:
    return from_arrow(devices.labels[name], ClientType.STRING)


def _linked_tags(mapping: TableMapping, devices: DeviceList) -> dict[str, Column]:
    return {name: _label(devices, mapping.columns[name].name) for name in mapping.tag_positions}


def _of_site(mapping: TableMapping, devices: DeviceList) -> DeviceList:
    if mapping.site_tag is None:
        return devices
    sites = _label(devices, mapping.site_tag[0])
    if not isinstance(sites.values, TextColumn):
        raise TypeError("a tag must be a string")
    return devices.take(np.flatnonzero(sites.mask() & sites.values.equal_to(mapping.site_tag[1].encode())))


def _linked(mapping: TableMapping, devices: DeviceList, piece: Slice) -> DeviceList:
    """Return the devices that belong to the slice and the site, and have values only in the linked tags."""
    devices = _of_site(mapping, devices)
    is_kept = np.ones(len(devices), np.bool_)
    if mapping.table.view is None:
        is_kept = ~mapping.has_later_tags(devices.selection.devices)
    for position, tag in enumerate(mapping.table.tags):
        if position not in mapping.tag_positions.values() and tag.name not in (mapping.site_tag or ())[:1]:
            is_kept &= ~_label(devices, tag.name).mask()
    if piece.parts > 1:
        is_kept &= device_hashes(_linked_tags(mapping, devices), len(devices)) % np.uint64(piece.parts) == piece.part
    return devices if is_kept.all() else devices.take(np.flatnonzero(is_kept))


def _devices_with_rows(mapping: TableMapping, piece: Slice) -> Steps[DeviceList]:
    """List the devices that have rows in a slice, and possibly others of the site."""
    table = mapping.table
    if table.view is None:
        site = {} if mapping.site_tag is None else {mapping.site_tag[0]: [mapping.site_tag[1]]}
        wanted = DeviceFilter(site, [tag.name for tag in table.tags], *local_range(mapping, piece.low, piece.high))
        return _linked(mapping, (yield from table_devices(table, wanted, INT64_MIN)), piece)
    devices = yield from view_devices(table, table.view, {}, INT64_MIN, with_other_types=True)
    return _linked(mapping, devices.revealed(), piece)


def _first_request(mapping: TableMapping) -> ListTableDevices:
    table = mapping.table
    prefix = table.storage_path
    if mapping.site_tag is not None and table.tags[0].name == mapping.site_tag[0]:
        prefix += "." + tag_node(mapping.site_tag[1])
    return ListTableDevices(table.storage_path, (prefix,))


def _device_page(
    mapping: TableMapping, request: ListTableDevices, columns: Collection[str]
) -> Steps[tuple[DeviceList, ListTableDevices | None]]:
    page: TableListing = yield request
    pages = DevicePages(mapping.table, columns)
    pages.add(page)
    return pages.build(page.database_id, INT64_MIN), page.next_request


def has_devices(mapping: TableMapping) -> Steps[bool]:
    """Return whether a stored table has a device of the site, with or without rows."""
    request: ListTableDevices | None = _first_request(mapping)
    while request is not None:
        devices, request = yield from _device_page(mapping, request, (mapping.site_tag or ())[:1])
        if len(_of_site(mapping, devices)):
            return True
    return False


def used_tags(mapping: TableMapping) -> Steps[set[str]]:
    """Return the tags of the center's table in which any device of the site has a value."""
    tags = {tag.name for tag in mapping.table.tags}
    used: set[str] = set()
    request: ListTableDevices | None = _first_request(mapping)
    while request is not None and used != tags:
        devices, request = yield from _device_page(mapping, request, tags)
        devices = _of_site(mapping, devices)
        used |= {name for name in tags - used if _label(devices, name).mask().any()}
    return used


def former_site_tag(mapping: TableMapping, site_tag: str, site: str) -> Steps[str | None]:
    """Return a tag that has a site's name in a device without a value in `site_tag`, or None if there is none."""
    path = mapping.table.storage_path
    tags = [tag.name for tag in mapping.table.tags]
    prefix = f"{path}.{tag_node(None)}" if tags[:1] == [site_tag] else path
    request: ListTableDevices | None = ListTableDevices(path, (prefix,))
    while request is not None:
        devices, request = yield from _device_page(mapping, request, tags)
        if site_tag in tags:
            devices = devices.take(np.flatnonzero(~_label(devices, site_tag).mask()))
        for name in tags:
            if len(_of_site(replace(mapping, site_tag=(name, site)), devices)):
                return name
    return None


def first_row_time(mapping: TableMapping, low: int, high: int) -> Steps[int | None]:
    """Return the time of the first row in [low, high], or None. All three are in the center's precision."""
    first, last = local_range(mapping, low, high)
    if first > last:
        return None
    devices = yield from _devices_with_rows(mapping, Slice(low, high))
    cursor = LatestCursor(LatestScan(devices, (), first, last, ("first",), any_device=True))
    times = []
    while (batch := (yield from cursor.next())) is not None:
        times.append(int(to_int64(batch["first_time"]).min()))
    return _center_time(mapping, min(times)) if times else None


def last_row_time(mapping: TableMapping, low: int) -> Steps[int | None]:
    """Return the time of the center's last row, or None if there is none from `low` on."""
    devices = yield from _devices_with_rows(mapping, Slice(low, INT64_MAX))
    cursor = LatestCursor(LatestScan(devices, (), low, INT64_MAX, ("last",), any_device=True))
    times = []
    while (batch := (yield from cursor.next())) is not None:
        times.append(int(to_int64(batch["last_time"]).max()))
    return max(times, default=None)


class _CollectedRows:
    """The pieces of a slice that have been read so far, without their nulls."""

    def __init__(self, mapping: TableMapping) -> None:
        self._mapping = mapping
        self._keys = {name: source_keys(field) for name, field in mapping.fields.items()}
        self.wanted = {key for keys in self._keys.values() for key in keys}
        self._devices: list[Array] = []
        self._times: list[Array] = []
        self._parts: dict[str, list[tuple[int, Column]]] = {}
        self.rows = self.values = self.nbytes = 0

    def add(self, piece: ScannedRows) -> None:
        count = len(piece.times)
        for name, keys in self._keys.items():
            if stored := [piece.columns[key] for key in keys if key in piece.columns]:
                column = merge_series(stored, self._mapping.fields[name].type.stored_type)
                rows, cells = column.present()
                if len(cells):
                    column = field_of(column.type, count, rows, cells)
                    self._parts.setdefault(name, []).append((self.rows, column))
                    self.values += len(cells)
                    self.nbytes += field_bytes(column)
        self._devices.append(piece.devices)
        self._times.append(piece.times)
        self.rows += count
        self.nbytes += ROW_BYTES * count + DEVICE_BYTES * len(run_starts(piece.devices))

    def join(self, devices: DeviceList) -> LinkRows:
        mapping = self._mapping
        if not self.rows:
            return LinkRows()
        fields = {}
        while self._parts:
            name, parts = self._parts.popitem()
            fields[name] = mapping.center_values(name, join_columns(self.rows, parts))
        positions = np.concatenate(self._devices)
        times = mapping.center_times(np.concatenate(self._times))
        starts = run_starts(positions)  # the scan returns one device after another
        return LinkRows(_paths(mapping, devices, positions[starts]), np.diff(starts, append=self.rows), times, fields)


def _paths(mapping: TableMapping, devices: DeviceList, positions: Array) -> Sequence[str]:
    """Return the devices at these positions. Those of a view get the paths that a table would give them."""
    if mapping.table.view is None:
        return names_at(devices.selection.devices, positions)
    tags = {name: column[positions] for name, column in _linked_tags(mapping, devices).items()}
    return mapping.devices_of(tags, len(positions))


def read_slice(mapping: TableMapping, piece: Slice, bytes_max: int) -> Steps[LinkRows | Extent]:
    """Return the rows of a slice or, if they exceed `bytes_max`, its extent in pieces of half that size."""
    if piece.of_attributes:
        return (yield from _read_attributes(mapping, piece, bytes_max))
    low, high = local_range(mapping, piece.low, piece.high)
    if low > high:
        return LinkRows()
    devices = yield from _devices_with_rows(mapping, piece)
    require_readable(RowScan(devices, tuple(field.name for field in mapping.fields.values()), low, high))
    collected = _CollectedRows(mapping)
    is_wide = len(collected.wanted) > NARROW_SERIES_MAX
    fetcher = TableRowFetcher(RowScan(devices, (), low, high), collected.wanted, bytes_max if is_wide else 0)
    is_estimated = False
    with Reservation("the rows of a link") as reservation:
        while (scanned := (yield from fetcher.pull())) is not None:
            for rows in scanned:
                collected.add(rows)
            reservation.resize(COPIES * collected.nbytes)
            is_full = collected.nbytes > bytes_max
            # A stream has a cell for each null, so it would take long to reach the limit.
            if collected.rows > 1 and (is_full or (is_wide and fetcher.is_streaming and not is_estimated)):
                extent = yield from _extent(mapping, devices, (low, high), collected, bytes_max)
                if is_full or extent.pieces > PIECES_PER_LIMIT:
                    return extent
                is_estimated = True
        joined = collected.join(devices)
    if not piece.within:
        return joined
    lows, highs = np.array(piece.within).T
    nearest = lows.searchsorted(joined.times, "right") - 1
    return joined.take((nearest >= 0) & (joined.times <= highs[nearest]))


def _extent(
    mapping: TableMapping, devices: DeviceList, bounds: tuple[int, int], sample: _CollectedRows, bytes_max: int
) -> Steps[Extent]:
    starts, ends = (np.array([time]) for time in bounds)
    cursor = AggregateCursor(AggregateScan(devices, (), starts, ends, np.arange(len(devices))))
    rows = count = 0
    last, first = bounds
    lifetimes = 0.0
    while (batch := (yield from cursor.next())) is not None:
        firsts, lasts = to_int64(batch["first_time"]), to_int64(batch["last_time"])
        rows += int(to_int64(batch["rows"]).sum())
        count += len(batch)
        first = min(first, int(firsts.min()))
        last = max(last, int(lasts.max()))
        lifetimes += float((lasts.astype(np.float64) - firsts).sum())
    if mapping.table.view is not None:  # its points were counted
        rows = rows * sample.rows // max(1, sample.values)
    pieces = math.ceil(PIECES_PER_LIMIT * sample.nbytes * max(1, rows / sample.rows) / bytes_max)
    lifetime = mapping.time_factor * lifetimes / max(1, count)
    return Extent(pieces, rows, count, _center_time(mapping, first), _center_time(mapping, last), lifetime)


def _read_attributes(mapping: TableMapping, piece: Slice, bytes_max: int) -> Steps[LinkRows | Extent]:
    names: list[str] = []
    parts: dict[str, list[tuple[int, Column]]] = {name: [] for name in mapping.attributes}
    count = size = 0
    request = _first_request(mapping) if mapping.table.view is None and piece.low <= 0 <= piece.high else None
    while request is not None:
        devices, request = yield from _device_page(mapping, request, mapping.table.by_name)
        devices = _linked(mapping, devices, piece)
        columns = {name: _label(devices, column.name) for name, column in mapping.attributes.items()}
        size += (DEVICE_BYTES + ROW_BYTES) * len(devices) + sum(column.nbytes for column in columns.values())
        if len(devices) and (size <= bytes_max or count + len(devices) == 1):
            names += devices.selection.devices
            for name, column in columns.items():
                parts[name].append((count, column))
        count += len(devices)
    if count > len(names):
        return Extent(math.ceil(PIECES_PER_LIMIT * size / bytes_max), count, count, 0, 0, 0.0)
    joined = {name: join_columns(count, pieces) for name, pieces in parts.items() if pieces}
    fields = {name: mapping.center_values(name, column) for name, column in joined.items() if column.value_count}
    return LinkRows(names, np.ones(count, np.int64), np.zeros(count, np.int64), fields, of_attributes=True)
