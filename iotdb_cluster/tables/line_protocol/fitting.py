"""Matches parsed lines with the columns of their table, and arranges them as rows."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import numpy as np
from msgspec import structs

from iotdb_cluster.auth.table_privileges import Scope
from iotdb_cluster.common.columns import Array, ClientType, Column, Int64Array, client_shape
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import TABLE_COLUMNS_MAX, TABLE_TAGS_MAX
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.schema import takes
from iotdb_cluster.tables.catalog import TIME_COLUMN, Category, TableColumn
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.line_protocol.lines import Key, Lines, Rejections
from iotdb_cluster.tables.rows import TableRows

CELLS_MAX = 1 << 20  # of one `TableRows`, including nulls
NEW_TABLE = {TIME_COLUMN: TableColumn(TIME_COLUMN, ClientType.TIMESTAMP, Category.TIME)}


def fit(
    lines: Lines, existing: Mapping[str, TableColumn], cannot_add: CallerError | None, rejections: Rejections
) -> dict[str, TableColumn]:
    """Reject the lines that do not fit the columns, and return the columns with those that the other lines add.

    The first accepted line that has a new column decides its type, and the first that uses a column its spelling.
    `cannot_add` rejects the lines with new columns.
    """
    columns = dict(existing)
    if all((old := columns.get(key.name.lower())) and old.spelling and not _conflict(key, old) for key in lines.keys):
        return columns
    order = np.argsort(lines.rows, kind="stable")
    bounds = lines.rows[order].searchsorted(np.arange(len(lines.numbers) + 1))
    by_line = lines.columns[order]
    # Lines with the same keys have the same fate, so only the first of them is examined.
    key_hashes = np.array([hash(key) for key in lines.keys], np.int64).view(np.uint64)
    key_hashes = (key_hashes ^ (key_hashes >> np.uint64(29))) * np.uint64(0x9E3779B97F4A7C15)
    candidates = np.flatnonzero(lines.accepted)
    layouts = np.add.reduceat(key_hashes[by_line], bounds[:-1])[candidates]
    _, first, layout_of = np.unique(layouts, return_index=True, return_inverse=True)
    errors: dict[str, tuple[CallerError, list[int]]] = {}
    for layout in np.argsort(first).tolist():
        row = candidates[first[layout]]
        keys = [lines.keys[index] for index in by_line[bounds[row] : bounds[row + 1]].tolist()]
        if (error := _add_columns(columns, keys, cannot_add)) is not None:
            errors.setdefault(error.message, (error, []))[1].append(layout)
    for error, rejected in errors.values():
        lines.reject(candidates[np.isin(layout_of, rejected)], error, rejections)
    return columns


def case_conflict(name: str, spelling: str) -> str:
    return f"'{name}' differs only in case from '{spelling}', which was written first: rename it in the sender"


def _conflict(key: Key, column: TableColumn) -> str:
    if column.spelling not in (None, key.name):
        return case_conflict(key.name, column.spelling or "")
    if column.category is Category.TIME:
        return f"'{column.name}' is the time column and cannot be a tag or field"
    if column.category is Category.ATTRIBUTE:
        return "" if key.type is ClientType.STRING else f"field type conflict: '{column.name}' is a STRING attribute"
    if column.category is not key.category:
        return f"'{column.name}' is a {column.category.name} column, not a {key.category.name} column"
    if takes(column.type, key.type, CURRENT_DIALECT):
        return ""
    return f"field type conflict: '{column.name}' has the type {column.type.name}, not {key.type.name}"


def _add_columns(
    columns: dict[str, TableColumn], keys: list[Key], cannot_add: CallerError | None
) -> CallerError | None:
    """Add the new columns of one line, or return why it is rejected."""
    added, spelled = {}, {}
    for key in keys:
        name = key.name.lower()
        if name not in columns:
            added[name] = TableColumn(name, key.type, key.category, spelling=key.name)
        elif conflict := _conflict(key, columns[name]):
            return semantic_error(conflict)
        elif columns[name].spelling is None:
            spelled[name] = structs.replace(columns[name], spelling=key.name)
    if not added:
        columns |= spelled
        return None
    if cannot_add is not None:
        return cannot_add
    new_tags = sum(column.category is Category.TAG for column in added.values())
    tags = new_tags and new_tags + sum(column.category is Category.TAG for column in columns.values())
    if len(columns) + len(added) > TABLE_COLUMNS_MAX or tags > TABLE_TAGS_MAX:
        return semantic_error(f"a table may have at most {TABLE_COLUMNS_MAX} columns, {TABLE_TAGS_MAX} of them tags")
    columns |= spelled | added
    return None


def table_rows(lines: Lines, database: str, columns: Mapping[str, TableColumn]) -> Iterator[tuple[Array, TableRows]]:
    """Yield the accepted lines as rows, with their indexes in `lines`. `columns` is the result of `fit`."""
    accepted = np.flatnonzero(lines.accepted)
    step = max(CELLS_MAX // min(len(lines.keys), TABLE_COLUMNS_MAX), 1)
    for start in range(0, len(accepted), step):
        indexes = accepted[start : start + step]
        yield indexes, _arranged(lines, indexes, Scope(database, lines.table), columns)


def _arranged(lines: Lines, indexes: Int64Array, table: Scope, columns: Mapping[str, TableColumn]) -> TableRows:
    rows, keys, values = lines.rows, lines.columns, lines.values
    if len(indexes) < len(lines.numbers):
        position = np.full(len(lines.numbers), -1, np.int32)
        position[indexes] = np.arange(len(indexes))
        kept = np.flatnonzero(position.take(rows) >= 0)
        rows, keys, values = position.take(rows[kept]), keys[kept], values[kept]
    positions: dict[str, int] = {}
    offsets = np.zeros(len(lines.keys), np.int64)
    for index in np.flatnonzero(np.bincount(keys)).tolist():
        key = lines.keys[index]
        offsets[index] = positions.setdefault(key.name.lower(), len(positions)) * len(indexes)
        if key.type is ClientType.INT64 and columns[key.name.lower()].type is ClientType.DOUBLE:
            values = np.where(keys == index, values.astype(np.float64).view(np.int64), values)
    cells, valid = (
        np.zeros((len(positions), len(indexes)), np.int64),
        np.zeros((len(positions), len(indexes)), np.bool_),
    )
    targets = offsets.take(keys) + rows
    cells.ravel()[targets], valid.ravel()[targets] = values, True
    used = [columns[name] for name in positions]
    types = tuple([ClientType.STRING if column.type is ClientType.BLOB else column.type for column in used])
    arranged = [
        _column(lines, kind, cells[index], None if is_full else valid[index])
        for index, (kind, is_full) in enumerate(zip(types, np.asarray(valid.all(axis=1)).tolist(), strict=True))
    ]
    categories = tuple([column.category for column in used])
    return TableRows(table, client_shape(tuple(positions), types), categories, lines.times[indexes], arranged)


def _column(lines: Lines, kind: ClientType, cells: Int64Array, valid: Array | None) -> Column:
    if not kind.kept.width:
        return Column(kind.kept, lines.strings(cells), valid)
    values = cells.view(np.float64) if kind is ClientType.DOUBLE else cells
    return Column(kind.kept, values.astype(kind.kept.dtype, copy=False), valid)
