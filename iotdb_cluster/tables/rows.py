"""Rows to write to a table, whichever interface they come from, and their translation to storage."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.common.blocks import Devices, Shape, Tablet, client_shape, device_numbers
from iotdb_cluster.common.columns import Column, Int64Array, TextColumn, concat_columns
from iotdb_cluster.common.errors import CallerError, InvariantViolation
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.schema import accepts_type
from iotdb_cluster.schema.text_conversion import becomes_text, converted_column
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.errors import TableStatus, semantic_error, table_error
from iotdb_cluster.tables.histories.carried import CarriedAttributes
from iotdb_cluster.tables.layout import REMAINDER, ROW_MARKER, attribute_key, devices_of_tags, measurement_name
from iotdb_cluster.tables.spellings import stored_name

_STRINGS = (ClientType.STRING, ClientType.TEXT)
# Values of these types have only one text. A tag '12' that arrives as the DOUBLE 12.0 would become another device.
_TAG_VALUE_TYPES = (*_STRINGS, ClientType.INT32, ClientType.INT64, ClientType.BOOLEAN, ClientType.DATE)


@dataclass(frozen=True, slots=True)
class TableRows:
    """Rows to write to a table, in any order. For equal tags and time, each field's last non-null value wins.

    `shape` (see `common.blocks.client_shape`) has the names and types of `columns`, without the time. For the names
    of columns, see `declared_columns`; `table` must be a stored name. `tables.arrays.from_arrow` converts Arrow arrays.
    With `remainders`, the nanoseconds cut off `times`, a row fails if it would overwrite a value of another timestamp.
    """

    table: ObjectName
    shape: Shape
    categories: tuple[Category, ...]
    times: Int64Array
    columns: list[Column]
    remainders: Int64Array | None = None
    formats_text: bool = False  # TEXT and STRING fields take the text of values of any type
    known_devices: tuple[Table, Devices] | None = None  # what the tags denote in one version of the table

    def devices_in(self, table: Table) -> Devices:
        """Return the devices of rows whose columns have exactly the names of the table's. Raises CallerError."""
        if self.known_devices is not None and self.known_devices[0] is table:
            return self.known_devices[1]
        columns = dict(zip(self.shape.measurements, self.columns, strict=True))
        return devices_of_tags(table.storage_path, [columns.get(tag.name) for tag in table.tags], len(self.times))

    def take(self, rows: Int64Array) -> TableRows:
        columns = [column[rows] for column in self.columns]
        remainders = None if self.remainders is None else self.remainders[rows]
        return TableRows(
            self.table, self.shape, self.categories, self.times[rows], columns, remainders, self.formats_text
        )


def stored_shape(fields: Sequence[TableColumn]) -> Shape:
    """Return the names and types of the series that store these fields, and of the one that marks each row."""
    names, types = map(measurement_name, fields), (field.type for field in fields)
    return client_shape((*names, ROW_MARKER), (*types, ClientType.BOOLEAN))


def compared_shape(stored: Shape) -> Shape:
    """Extend a tablet's shape with the series that stores the nanoseconds truncated from its timestamps."""
    return client_shape((*stored.measurements, REMAINDER), (*stored.client_types, ClientType.INT32))


def with_remainders(tablet: Tablet, remainders: Int64Array) -> Tablet:
    columns = [*tablet.columns, Column(DataType.INT32, remainders.astype(np.int32))]
    return Tablet(tablet.devices, compared_shape(tablet.shape), tablet.times, columns)


def declared_columns(shape: Shape, categories: tuple[Category, ...], table: Table | None = None) -> list[TableColumn]:
    """Return the columns as a write would create them, under the names that they have in a `table`.

    An earlier name of a tag or attribute stands for that label, whatever its category in the write, so a label can
    occur more than once. Raises CallerError if the columns are invalid.
    """
    if len(categories) != len(shape):
        raise semantic_error(f"the rows have {len(shape)} columns and {len(categories)} categories")
    by_spelling = {} if table is None else table.by_spelling
    columns = []
    for name, kind, category in zip(shape.measurements, shape.client_types, categories, strict=True):
        if category is Category.TIME:
            raise table_error(TableStatus.CATEGORY_MISMATCH, f"column '{name}': the time is not one of the values")
        if category is not Category.FIELD and kind not in _STRINGS:
            text = f"the {category.name} column '{name}' must have the type STRING, not {kind.name}"
            raise table_error(TableStatus.TYPE_MISMATCH, text)
        stored = stored_name(name, (column for column in by_spelling.get(name, ()) if column.category is category))
        columns.append(TableColumn(stored, kind if category is Category.FIELD else ClientType.STRING, category))
    if len({column.name for column in columns}) < len(columns):
        raise semantic_error("a column is named twice in the rows; names that differ only in case are the same")
    return columns if table is None else [_renamed_label(table, column) for column in columns]


def _renamed_label(table: Table, sent: TableColumn) -> TableColumn:
    """Return the label that had the name of a sent column, or else that column."""
    label = table.by_written_name.get(sent.name)
    if label is None or label.name == sent.name:
        return sent
    if label.category is Category.TAG and sent.type not in _TAG_VALUE_TYPES:
        text = f"'{sent.name}' stands for the renamed tag '{label.name}', which takes no {sent.type.name} values"
        raise table_error(TableStatus.TYPE_MISMATCH, f"{text}: send them as STRING, or under another name")
    return label


def with_label_texts(rows: TableRows, declared: Sequence[TableColumn]) -> list[Column]:
    """Return the values of each of the `declared_columns`. A label gets the texts that were sent under all its names.

    Raises CallerError if a row has different values for one label.
    """
    labels: dict[str, Column] = {}
    for column, values, kind in zip(declared, rows.columns, rows.shape.client_types, strict=True):
        if column.category is not Category.FIELD:
            texts = converted_column(values.dense(), kind, ClientType.STRING)
            labels[column.name] = _joined(column, labels[column.name], texts) if column.name in labels else texts
    return [labels.get(column.name, values) for column, values in zip(declared, rows.columns, strict=True)]


def _joined(label: TableColumn, first: Column, second: Column) -> Column:
    shared = np.flatnonzero(first.mask() & second.mask())
    ours, theirs = first.values[shared], second.values[shared]
    if not isinstance(ours, TextColumn) or not isinstance(theirs, TextColumn):
        raise InvariantViolation(f"the values of the label {label.name} are not texts")
    if not np.array_equal(ours.lengths, theirs.lengths) or ours.packed() != theirs.packed():
        text = f"a row has different values for '{label.name}' under its present and earlier names"
        raise semantic_error(f"{text}: send only one of them, or add the other column with ALTER TABLE")
    return concat_columns([first, second])[np.arange(len(first)) + len(first) * ~first.mask()]


class WritePlan(NamedTuple):
    """Maps the columns of written rows to one version of a table. The integers are column positions in the rows."""

    table: Table
    declared: list[TableColumn]  # see `declared_columns`
    follows_rename: bool  # the rows have an earlier name, so they need `with_label_texts`
    missing: list[TableColumn]  # the table lacks these columns, so the plan cannot be used
    tags: list[int | None]  # in the table's order
    attributes: dict[str, int]  # by key
    fields: list[int]
    stored: Shape  # the fields' series, then the row marker
    error: CallerError | None  # about fields that are left out because of their type
    formatted_count: int  # of the fields whose values become text

    def tablet(self, rows: TableRows) -> Tablet:
        count, written = len(rows.times), rows.shape.client_types
        tags = [None if position is None else rows.columns[position] for position in self.tags]
        columns = [
            converted_column(rows.columns[position], written[position], kind)
            for position, kind in zip(self.fields, self.stored.client_types, strict=False)
        ]
        columns.append(Column(DataType.BOOLEAN, np.ones(count, np.bool_)))
        known = rows.known_devices
        if known is not None and known[0] is self.table:
            return Tablet(known[1], self.stored, rows.times, columns)
        return Tablet(devices_of_tags(self.table.storage_path, tags, count), self.stored, rows.times, columns)

    def carried(self, rows: TableRows, tablet: Tablet) -> CarriedAttributes:
        columns = {key: rows.columns[position] for key, position in self.attributes.items()}
        return CarriedAttributes(*device_numbers(tablet), rows.times, columns)


def write_plan(table: Table, shape: Shape, categories: tuple[Category, ...], formats_text: bool) -> WritePlan:
    """Match the columns of some rows with a table. Raises CallerError if none of the rows can be written."""
    declared = declared_columns(shape, categories, table)
    positions = {column.name: position for position, column in enumerate(declared)}
    fields: list[TableColumn] = []
    mismatches = []
    for column in declared:
        existing = table.by_name.get(column.name)
        if existing is not None and existing.category is not column.category:
            text = f"column '{column.name}' is a {existing.category.name} column, not {column.category.name}"
            raise table_error(TableStatus.CATEGORY_MISMATCH, text)
        if existing is None or existing.category is not Category.FIELD:
            continue
        if accepts_type(existing.type, column.type, CURRENT_DIALECT) or (
            formats_text and becomes_text(column.type, existing.type)
        ):
            fields.append(existing)
        else:
            mismatches.append(f"column '{column.name}' has the type {existing.type.name}, not {column.type.name}")
    error = table_error(TableStatus.TYPE_MISMATCH, "; ".join(mismatches)) if mismatches else None
    if error is not None and len(mismatches) == sum(column.category is Category.FIELD for column in declared):
        raise error  # rows that lost all their values would look like rows of nulls
    return WritePlan(
        table,
        declared,
        any(column is table.by_name.get(column.name) for column in declared),
        [column for column in declared if column.name not in table.by_name],
        [positions.get(tag.name) for tag in table.tags],
        {attribute_key(column): positions[column.name] for column in table.attributes if column.name in positions},
        [positions[field.name] for field in fields],
        stored_shape(fields),
        error,
        sum(becomes_text(declared[positions[field.name]].type, field.type) for field in fields),
    )
