"""Translates selections from paths and series to tags and columns. Importing this module loads Arrow."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple
from urllib.parse import unquote

import msgspec
import numpy as np
from msgspec import structs

from iotdb_cluster.common.columns import Array, Column, Int64Array, factorize, pick
from iotdb_cluster.common.cutoffs import TagPath
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, MIB
from iotdb_cluster.common.time_ranges import Intervals, intersect
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.coordinator.links.connection import SliceTooLarge
from iotdb_cluster.data.changed_ranges import merge_ranges, occupied_cells
from iotdb_cluster.data.link_selections import CellSelection
from iotdb_cluster.links.checksums import UInt64Array, device_hashes
from iotdb_cluster.links.differences import CellMask, has_partner
from iotdb_cluster.links.messages import Scope, SelectedRange, SelectedRows
from iotdb_cluster.links.pages import RowEncoder
from iotdb_cluster.links.reads import local_range
from iotdb_cluster.links.rows import LinkRows, TableMapping, collect_rows
from iotdb_cluster.links.slices import PARTS_MAX, Extent, Slice, divide
from iotdb_cluster.schema import PathPattern, split_path
from iotdb_cluster.tables.catalog import TreeSource
from iotdb_cluster.tables.layout import NULL_NODE, STORAGE_NODES, attribute_key, device_of_tags, field_series
from iotdb_cluster.tables.views import node_value

DEVICE_SLICES_MAX = tunable(8, tests=(0,))  # deleted devices that are compared one by one, without the others
CELLS_PER_SELECTION = 1_024
SCOPE_ROWS_BYTES_MAX = 2 * MIB  # in memory; a slice with more selected rows is divided

type Columns = tuple[str, ...] | None  # by their names at the center; None for whole rows


class _Condition(NamedTuple):
    """The devices and columns that a pattern selects, as in `SelectedRange`."""

    columns: Columns
    tags: dict[str, str | None]
    prefixes: tuple[tuple[str, str], ...] = ()


def _common_columns(left: Columns, right: Columns) -> Columns:
    if left is None or right is None:
        return right if left is None else left
    return tuple(name for name in left if name in right)


def _occupied_times(selection: CellSelection) -> Intervals:
    """Return ranges that have all listed rows, without the long times between scattered ones."""
    span = selection.low, selection.high
    width = (selection.high - selection.low) // CELLS_PER_SELECTION + 1
    return intersect([occupied_cells(selection.rows()[1], *span, width), (span,)])


class SelectedCells:
    """Some selections of one table, in the center's names and precision. Create and use it on a worker.

    `ranges` are those that were given as patterns. Selections of series that the link does not send are left out.
    """

    def __init__(self, mapping: TableMapping, selections: Sequence[CellSelection]) -> None:
        self.mapping = mapping
        self._tags = sorted(mapping.tag_positions, key=mapping.tag_positions.__getitem__)
        self._by_series = {attribute_key(column): [name] for name, column in mapping.attributes.items()}
        for name, field in mapping.fields.items():
            for series in field_series(field):
                self._by_series.setdefault(series, []).append(name)
        self.ranges = self._ranges(selections)
        self._lists = [item for item in selections if item.devices and self._columns(item.series) != ()]
        listed = (self._scaled(*bounds) for item in self._lists for bounds in _occupied_times(item))
        self.times = merge_ranges(tuple((item.low, item.high) for item in self.ranges), tuple(listed))
        listed_devices = {device for item in self._lists for device in item.devices}
        self.named_devices = len(listed_devices) + len({tags for item in self.ranges for tags in item.values})

    def _scaled(self, low: int, high: int) -> tuple[int, int]:
        low, high = (max(INT64_MIN, min(INT64_MAX, time * self.mapping.time_factor)) for time in (low, high))
        return low, high

    def _columns(self, series: Iterable[str] | None) -> Columns:
        if series is None:
            return None
        return tuple(sorted({name for item in series for name in self._by_series.get(item, ())}))

    # --- patterns -----------------------------------------------------------------------------------------------------

    def _ranges(self, selections: Sequence[CellSelection]) -> list[SelectedRange]:
        view = self.mapping.table.view
        grouped: dict[SelectedRange, dict[TagPath, None]] = {}
        for selection in selections:
            for pattern in selection.patterns:
                conditions = self._table_conditions(pattern) if view is None else self._tree_conditions(view, pattern)
                for matched, tags, prefixes in conditions:
                    if (columns := _common_columns(matched, self._columns(selection.series))) != ():
                        key = SelectedRange(
                            *self._scaled(selection.low, selection.high), columns, tuple(tags), (), prefixes
                        )
                        grouped.setdefault(key, {})[tuple(tags.values())] = None
        return [structs.replace(key, values=tuple(values)) for key, values in grouped.items()]

    def _table_conditions(self, pattern: PathPattern) -> Iterator[_Condition]:
        """Yield the condition of a pattern. A wildcard includes null, for which a statement has further patterns."""
        *nodes, series = pattern.nodes[STORAGE_NODES:]
        if not pattern.below:
            nodes += [NULL_NODE] * (len(self._tags) - len(nodes))
        if all(node in ("*", NULL_NODE) for node in nodes[len(self._tags) :]):
            named = ((name, node) for name, node in zip(self._tags, nodes, strict=False) if node != "*")
            tags = {name: None if node == NULL_NODE else unquote(node[1:]) for name, node in named}
            yield _Condition(self._columns(None if series == "*" else [series]), tags)

    def _depths(self, view: TreeSource) -> range:
        return range(len(self._tags) if view.restrict else 0, len(self._tags) + 1)

    def _tree_conditions(self, view: TreeSource, pattern: PathPattern) -> Iterator[_Condition]:
        """Yield a condition for each depth at which the pattern can match series of the view's devices."""
        root = split_path(view.prefix)
        nodes = pattern.nodes[len(root) :]
        if not pattern.touches(root):
            return
        if pattern.below and nodes in ((), ("*",)):
            yield _Condition(None, {})
            return
        for depth in self._depths(view):
            missing = depth + 1 - len(nodes)
            if missing < 0 or (missing and not pattern.below):
                continue
            *device, last = nodes + ("*",) * missing
            named = list(zip(self._tags, device, strict=False))
            tags = {name: node_value(node) for name, node in named if not pattern.is_wildcard(node)}
            prefixes = tuple((name, node[:-1]) for name, node in named if pattern.is_wildcard(node))
            matcher = PathPattern((last,), False, pattern.prefix_stars)
            series = (name for name in self._by_series if matcher.matches([name])) if last.endswith("*") else [last]
            columns = self._columns(None if last == "*" else series)
            yield _Condition(columns, {**tags, **dict.fromkeys(self._tags[depth:])}, prefixes)

    # --- lists of rows ------------------------------------------------------------------------------------------------

    def _device(self, path: str) -> str:
        """Return the name that a device has in `LinkRows`, or an empty string if it does not belong to the table."""
        table = self.mapping.table
        if table.view is None:
            return path if path.count(".") < STORAGE_NODES + len(self._tags) else ""
        root = split_path(table.view.prefix)
        nodes = split_path(path)
        if nodes[: len(root)] != root or len(nodes) - len(root) not in self._depths(table.view):
            return ""
        return device_of_tags(table.storage_path, [node_value(node).encode() for node in nodes[len(root) :]])

    def rows(self, piece: Slice) -> dict[Columns, LinkRows]:
        """Return the listed rows in the times of a slice, without values, by their selected columns."""
        grouped: dict[Columns, list[CellSelection]] = {}
        for selection in self._lists:
            low, high = self._scaled(selection.low, selection.high)
            if low <= piece.high and piece.low <= high and selection.of_attributes == piece.of_attributes:
                grouped.setdefault(self._columns(selection.series), []).append(selection)
        return {columns: rows for columns, lists in grouped.items() if len(rows := self._joined(lists, piece))}

    def _joined(self, selections: Sequence[CellSelection], piece: Slice) -> LinkRows:
        factor = self.mapping.time_factor
        low, high = local_range(self.mapping, piece.low, piece.high)
        # Rows whose times overflow in the center's precision were never sent.
        low, high = max(low, -(INT64_MIN // -factor)), min(high, INT64_MAX // factor)
        paths: list[str] = []
        parts: list[tuple[Int64Array, Int64Array]] = []
        for selection in selections:
            devices, times = selection.rows()
            names = list(map(self._device, selection.devices))
            is_kept = (times >= low) & (times <= high) & np.array(list(map(bool, names)))[devices]
            parts.append((devices[is_kept] + len(paths), times[is_kept] * factor))
            paths += names
        devices, times = map(np.concatenate, zip(*parts, strict=True))
        if not len(times):
            return LinkRows()
        names, numbers = factorize(paths)
        rows = collect_rows(names, numbers[devices], times, {}, np.arange(len(times)))
        return replace(rows, of_attributes=piece.of_attributes)


def hashes_of_rows(mapping: TableMapping, rows: LinkRows) -> UInt64Array:
    """Return for each device of some rows the hash by which slices select it."""
    return device_hashes(mapping.tags_of(rows.names), rows.device_count)


def hashes_of_range(selected: SelectedRange) -> UInt64Array:
    """Return for each device of a range that names all tags the hash by which slices select it."""
    tags = {}
    for name, values in zip(selected.tags, zip(*selected.values, strict=True), strict=True):
        tags[name] = Column.of(DataType.TEXT, [None if value is None else value.encode() for value in values])
    return device_hashes(tags, len(selected.values))


def device_slices(cells: SelectedCells, low: int, high: int) -> list[Slice] | None:
    """Return a slice of [low, high] for each selected device, or None unless they are few and have all tags named."""
    mapping = cells.mapping
    if cells.named_devices > DEVICE_SLICES_MAX or not mapping.tag_positions:
        return None
    if any(len(selected.tags) < len(mapping.tag_positions) for selected in cells.ranges):
        return None
    hashes = [
        *map(hashes_of_range, cells.ranges),
        *(hashes_of_rows(mapping, rows) for rows in cells.rows(Slice(low, high)).values()),
    ]
    parts = {device % PARTS_MAX for devices in hashes for device in devices.tolist()}
    return [Slice(low, high, part, PARTS_MAX) for part in sorted(parts)]


def _require_smaller(piece: Slice, pieces: int, hashes: Sequence[Array], times: Sequence[Array]) -> None:
    """Raise SliceTooLarge if a slice has more than one piece of selected devices and times, and can be divided."""
    if pieces > 1 and times:
        joined = np.concatenate(times)
        first, last = int(joined.min()), int(joined.max())
        extent = Extent(pieces, len(joined), len(np.unique(np.concatenate(hashes))), first, last, float(last - first))
        if divide(piece, extent):
            raise SliceTooLarge(extent)


class SelectionSet:
    """The selections for a comparison, during which the table can be altered. Call its methods on a worker.

    Any cell in the `unspecified` times may have been selected too.
    """

    def __init__(self, selections: Sequence[CellSelection] = (), unspecified: Intervals = ()) -> None:
        self._selections = selections
        self.unspecified = unspecified
        self._cells: SelectedCells | None = None

    def cells(self, mapping: TableMapping) -> SelectedCells:
        if self._cells is None or self._cells.mapping is not mapping:
            self._cells = SelectedCells(mapping, self._selections)
        return self._cells

    def scope(self, mapping: TableMapping, piece: Slice, bytes_max: int) -> Scope:
        """Return the selections that concern a slice. Raises SliceTooLarge if dividing it helps to meet `bytes_max`."""
        cells = self.cells(mapping)
        hashes = []
        times = []

        # Listed rows are limited to the slice's devices. Their size in memory is checked before they are encoded,
        # because a page has a maximum size.
        lists = {}
        for columns, rows in cells.rows(piece).items():
            devices = hashes_of_rows(mapping, rows)
            if (is_own := devices % np.uint64(piece.parts) == piece.part).any():
                lists[columns] = rows.take(is_own.repeat(rows.counts))
                hashes.append(devices[is_own])
                times.append(lists[columns].times)
        _require_smaller(piece, 1 + sum(rows.nbytes for rows in lists.values()) // SCOPE_ROWS_BYTES_MAX, hashes, times)

        # Only a range that names all tags has device hashes. Any other may match devices in every slice.
        by_device = []
        others = []
        for selected in (item for item in cells.ranges if item.low <= piece.high and piece.low <= item.high):
            if len(selected.tags) < len(mapping.tag_positions):
                others.append(selected)
                continue
            devices = hashes_of_range(selected)
            if len(own := np.flatnonzero(devices % np.uint64(piece.parts) == piece.part)):
                by_device.append(structs.replace(selected, values=tuple(pick(selected.values, own))))
                hashes.append(devices[own])
                times.append(np.full(len(own), max(selected.low, piece.low)))

        # The center decodes each page by itself, so each has its own encoder. `others` do not count toward the size,
        # because dividing the slice by device would not shrink them.
        pages = tuple(SelectedRows(columns, RowEncoder().encode(mapping, rows)) for columns, rows in lists.items())
        _require_smaller(piece, 1 + len(msgspec.msgpack.encode([by_device, pages])) // bytes_max, hashes, times)

        ranges = (*by_device, *others)
        # A row of a view over the tree exists only while it has a value, so deleting some series may remove it.
        drops_empty_rows = mapping.table.view is not None and any(item.columns for item in ranges)
        return Scope(ranges, pages, intersect([self.unspecified, ((piece.low, piece.high),)]), drops_empty_rows)

    def narrow(self, mapping: TableMapping, piece: Slice, rows: LinkRows) -> LinkRows:
        """Return only the listed values of a slice's rows."""
        mask = CellMask(rows)
        for columns, keys in self.cells(mapping).rows(piece).items():
            mask.add(columns, np.flatnonzero(has_partner(rows, keys)))
        return mask.values()
