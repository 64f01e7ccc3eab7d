"""The rows that a link sends, and the mapping between a local table and its copy at the center."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import repeat

import numpy as np

from iotdb_cluster.common.blocks import Devices, Tablet
from iotdb_cluster.common.columns import Array, BoolArray, Column, Int64Array, TextColumn, Values, offsets_of, pick
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.sparse_columns import SparseColumn, column_of_values, take_rows_of
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.query.devices.pages import device_time_order
from iotdb_cluster.storage.statistics.states import run_starts
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.layout import STORAGE_NODES, SplitPaths, devices_of_tags
from iotdb_cluster.tables.rows import stored_shape

ROW_BYTES = 16  # its time and its device
VALUE_BYTES = 8  # without the characters of a string; twice that in a column with nulls
DEVICE_BYTES = 100  # without the characters of its tags
_RADIX_SORTED_MAX = 1 << 16


@dataclass(frozen=True)
class TableMapping:
    """A local table, materialized view or view over the tree, as one end of a link sees it.

    * `columns` are its linked tags, fields and attributes, by their names at the center.
    * `types` has the center's type of each field, which is equal to the local one or wider.
    * `time_factor` is the number of the center's time units in a local one.
    * `site_tag` is the column and value that mark a site's rows at the center. Tags that are neither that column nor
      in `columns` are null in those rows.
    """

    table: Table
    columns: Mapping[str, TableColumn]
    types: Mapping[str, ClientType]
    time_factor: int = 1
    site_tag: tuple[str, str] | None = None

    @cached_property
    def tag_positions(self) -> dict[str, int]:
        """The position of each linked tag among the table's tags."""
        positions = {tag.id: position for position, tag in enumerate(self.table.tags)}
        return {name: positions[column.id] for name, column in self._columns_of(Category.TAG).items()}

    @cached_property
    def fields(self) -> dict[str, TableColumn]:
        return self._columns_of(Category.FIELD)

    @cached_property
    def attributes(self) -> dict[str, TableColumn]:
        return self._columns_of(Category.ATTRIBUTE)

    def _columns_of(self, category: Category) -> dict[str, TableColumn]:
        return {name: column for name, column in self.columns.items() if column.category is category}

    def type_of(self, name: str) -> ClientType:
        """Return the center's type of a column."""
        return self.types[name] if name in self.fields else ClientType.STRING

    @cached_property
    def converted_fields(self) -> set[str]:
        """The fields whose values differ between this table and the center's."""
        scaled = ClientType.TIMESTAMP if self.time_factor > 1 else None
        return {
            name for name, field in self.fields.items() if field.type is not self.types[name] or field.type is scaled
        }

    def tags_of(self, devices: Sequence[str]) -> dict[str, Column]:
        """Return the linked tags of one or more local devices."""
        paths = SplitPaths(devices)
        return {name: paths.tag(position) for name, position in self.tag_positions.items()}

    def devices_of(self, tags: Mapping[str, Column], count: int) -> Sequence[str]:
        """Return the local device for each of `count` combinations of linked tags. Raises CallerError if too long."""
        columns = {self.columns[name].name: column for name, column in tags.items()}
        if self.site_tag is not None:
            columns[self.site_tag[0]] = Column(DataType.TEXT, TextColumn.full(count, self.site_tag[1].encode()))
        ordered = [columns.get(tag.name) for tag in self.table.tags]
        return devices_of_tags(self.table.storage_path, ordered, count).of_rows(count)

    def has_later_tags(self, devices: Sequence[str]) -> BoolArray:
        """Return a mask of the devices that have a value in a tag that was added after this version of the table."""
        separators = np.fromiter(map(str.count, devices, repeat(".")), np.int64, len(devices))
        return separators >= STORAGE_NODES + len(self.table.tags)

    def center_times(self, times: Int64Array) -> Int64Array:
        """Convert local times to the center's precision. Raises CallerError if one does not fit."""
        factor = self.time_factor
        if factor == 1:
            return times
        if len(outside := times[(times > INT64_MAX // factor) | (times < -(INT64_MIN // -factor))]):
            raise semantic_error(
                f"the time {outside[0]} in '{self.table.full_name}' is out of range in the center's finer precision: "
                "delete or correct its row"
            )
        return times * factor

    def center_values(self, name: str, column: Column) -> Column:
        """Convert a field to the center's type, in the form of `field_of`. Raises CallerError if a value changes."""
        kind = self.type_of(name)
        rows, cells = column.present()
        if not isinstance(cells, TextColumn):
            if kind is ClientType.TIMESTAMP:
                cells = self.center_times(cells)
            elif column.type is not kind.stored_type:
                cells = self._widen(name, cells, kind.stored_type)
        return field_of(kind.stored_type, len(column), rows, cells)

    def _widen(self, name: str, cells: Array, kind: DataType) -> Array:
        with np.errstate(invalid="ignore"):
            widened = cells.astype(kind.dtype)
            if cells.dtype == np.int64 and len(lost := cells[(widened.astype(np.int64) != cells) | (widened >= 2**63)]):
                raise semantic_error(
                    f"the value {lost[0]} of '{name}' in '{self.table.full_name}' does not fit the center's type "
                    f"{kind.name}: correct it, or widen the column at this site too"
                )
        return widened


def field_of(kind: DataType, count: int, rows: Array | None, cells: Values) -> Column:
    """Return a column of `count` rows with values at the ascending `rows`, or in all for None. Nulls take no space."""
    return Column(kind, cells) if rows is None or len(rows) == count else SparseColumn(kind, count, rows, cells)


def as_field(column: Column) -> Column:
    """Return a column in the form of `field_of`."""
    if isinstance(column, SparseColumn) and len(column.rows) < column.count:
        return column
    return field_of(column.type, len(column), *column.present())


def values_of(column: Column) -> tuple[Array, Values]:
    """Return the rows of a column that are not null, and their values."""
    rows, cells = column.present()
    return np.arange(len(cells)) if rows is None else rows, cells


@dataclass(frozen=True, eq=False)
class LinkRows:
    """Rows of a table with the center's column names, types and precision, grouped by device and ascending in time.

    `names` are distinct local device paths, and `counts` their numbers of rows, which are not 0. `fields` has only
    columns with values, in the form of `field_of`. Rows `of_attributes` have the time 0, and attributes as fields.
    """

    names: Sequence[str] = ()
    counts: Int64Array = field(default_factory=lambda: np.zeros(0, np.int64))
    times: Int64Array = field(default_factory=lambda: np.zeros(0, np.int64))
    fields: Mapping[str, Column] = field(default_factory=dict)
    of_attributes: bool = False

    def __len__(self) -> int:
        return len(self.times)

    @property
    def device_count(self) -> int:
        return len(self.names)

    @property
    def devices(self) -> Int64Array:
        """The position in `names` of each row's device."""
        return np.arange(len(self.names)).repeat(self.counts)

    @cached_property
    def nbytes(self) -> int:
        """The approximate memory of the rows."""
        devices = DEVICE_BYTES * len(self.names) + sum(map(len, self.names))
        return devices + ROW_BYTES * len(self) + sum(map(field_bytes, self.fields.values()))

    def take(self, rows: BoolArray) -> LinkRows:
        """Return the rows that a mask selects."""
        if rows.all():
            return self
        return _select(self, self.names, self.devices[rows], np.flatnonzero(rows))

    def in_device_order(self, order: Int64Array) -> LinkRows:
        """Return the same rows, with the devices at these positions one after another."""
        counts = self.counts[order]
        shifts = offsets_of(self.counts)[order] - offsets_of(counts)[:-1]
        return _select(self, self.names, order.repeat(counts), shifts.repeat(counts) + np.arange(len(self)))

    def tablet(self, mapping: TableMapping) -> Tablet:
        """Return the rows as a write to the center's table. There must be at least one."""
        count = len(self)
        names = [name for name in mapping.fields if name in self.fields]
        columns = [
            column_of_values(column.type, count, column.rows, column.cells)
            if isinstance(column, SparseColumn)
            else column
            for column in map(self.fields.__getitem__, names)
        ]
        columns.append(Column(DataType.BOOLEAN, np.ones(count, np.bool_)))
        index = None if len(self.names) in (1, count) else self.devices.astype(np.int32)
        shape = stored_shape([mapping.fields[name] for name in names])
        return Tablet(Devices(self.names, index), shape, self.times, columns)


def field_bytes(column: Column) -> int:
    """Return the share of one of its fields in `LinkRows.nbytes`."""
    rows, cells = column.present()
    size = cells.nbytes if isinstance(cells, TextColumn) else VALUE_BYTES * len(cells)
    return size if rows is None else size + VALUE_BYTES * len(rows)


def _select(source: LinkRows, names: Sequence[str], devices: Array, rows: Int64Array) -> LinkRows:
    """Return these distinct rows, which are grouped by their `devices`. Only the times and fields are read."""
    taken = zip(source.fields, take_rows_of(list(source.fields.values()), rows), strict=True)
    fields = {name: as_field(column) for name, column in taken if column is not None and column.value_count}
    starts = run_starts(devices) if len(rows) else rows
    counts = np.diff(starts, append=len(rows))
    return LinkRows(pick(names, devices[starts]), counts, source.times[rows], fields, source.of_attributes)


def row_order(devices: Array, times: Int64Array) -> Int64Array:
    """Return the stable order of one or more rows by device and time."""
    if devices.max() < _RADIX_SORTED_MAX:  # the rows of each device usually ascend already
        order = np.argsort(devices.astype(np.uint16), kind="stable")
        sorted_devices = devices[order]
        sorted_times = times[order]
        if ((sorted_times[1:] >= sorted_times[:-1]) | (sorted_devices[1:] != sorted_devices[:-1])).all():
            return order
    return device_time_order(devices, times)


def collect_rows(
    names: Sequence[str], devices: Array, times: Int64Array, fields: Mapping[str, Column], arrivals: Int64Array
) -> LinkRows:
    """Sort the rows at the positions `arrivals`. Of those with equal devices and times, each field's last value wins.

    Row i belongs to `names[devices[i]]`. The names are distinct, and the fields are in the form of `field_of`.
    """
    order = arrivals[row_order(devices[arrivals], times[arrivals])]
    devices = devices[order]
    sorted_times = times[order]
    is_first = np.append(True, (sorted_times[1:] != sorted_times[:-1]) | (devices[1:] != devices[:-1]))
    if is_first.all():
        return _select(LinkRows(times=times, fields=fields), names, devices, order)
    merged = _select(LinkRows(times=times), names, devices[is_first], order[is_first])
    targets = is_first.cumsum() - 1
    latest = {}
    for name, column in zip(fields, take_rows_of(list(fields.values()), order), strict=True):
        if column is not None and column.value_count:
            rows, cells = values_of(column)
            (last,) = np.diff(targets[rows], append=len(merged)).nonzero()
            latest[name] = field_of(column.type, len(merged), targets[rows[last]], cells[last])
    return replace(merged, fields=latest)
