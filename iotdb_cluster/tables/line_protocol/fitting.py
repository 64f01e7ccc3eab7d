"""Matches parsed lines with the columns of their table, and arranges them as rows."""

from __future__ import annotations

from collections import ChainMap, Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import pairwise
from typing import NamedTuple

import numpy as np
from msgspec import structs

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.common.blocks import client_shape
from iotdb_cluster.common.columns import (
    Array,
    Column,
    Int64Array,
    Values,
    factorize,
    offsets_of,
    positions_by_key,
)
from iotdb_cluster.common.errors import CallerError, CreationDenied, Status
from iotdb_cluster.common.limits import INT64_MIN, TABLE_COLUMNS_MAX, TABLE_NAME_CHARS_MAX, TABLE_TAGS_MAX
from iotdb_cluster.common.sparse_columns import column_of_values, is_sparse
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.dialects.write_outcomes import limit_exceeded
from iotdb_cluster.tables.catalog import Category, TableColumn
from iotdb_cluster.tables.column_quota import ColumnQuota
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.line_protocol.field_types import (
    accepts,
    fitting_values,
    has_type,
    may_widen,
    narrows,
    type_conflict,
    unsigned_overflow,
)
from iotdb_cluster.tables.line_protocol.lines import UNSIGNED_SUFFIX, LineKey, Lines, Rejections
from iotdb_cluster.tables.line_protocol.targets import LineTarget, add_suffix, first_name, numbered_names
from iotdb_cluster.tables.rows import TableRows

CELLS_MAX = 1 << 20  # cells per `TableRows`, including nulls
_TOO_WIDE = f"a table may have at most {TABLE_COLUMNS_MAX} columns, {TABLE_TAGS_MAX} of them tags"


class ColumnMapping(NamedTuple):
    """The column for each tag and field of the accepted lines, and the columns to declare or widen first."""

    columns: Mapping[LineKey, TableColumn]
    declared: tuple[TableColumn, ...] = ()


def fit(
    lines: Lines,
    target: LineTarget,
    rejections: Rejections,
    cannot_add: CallerError | None = None,
    doubles: Collection[str] = (),
) -> ColumnMapping:
    """Reject the lines that the table cannot store, and choose the columns for the others.

    The first accepted line with a new key decides the name and type of its column. `cannot_add` rejects the lines that
    need new columns. Integer fields named in `doubles` get DOUBLE columns.
    """
    if target.oldest > INT64_MIN and len(expired := np.flatnonzero(lines.times < target.oldest)):
        text = f"the timestamp is out of TTL: {target.scope} keeps no rows before {target.oldest}"
        lines.reject(expired, CallerError(Status.OUT_OF_TTL, text), rejections)
    columns = {}
    for key in lines.keys:
        column = target.columns.get(key.name.lower())
        if column is None or (column.spelling, column.category, column.type) != key:
            return _Fitter(lines, target, cannot_add, doubles).fit(rejections)
        columns[key] = column
    return ColumnMapping(columns)


def match_tags(lines: Lines, target: LineTarget, rejections: Rejections) -> dict[LineKey, str]:
    """Return the name of the column that `fit` would choose for each tag, unless it would add one with a suffix.

    Rejects the lines with two values for a renamed tag, whose device is unknown.
    """
    fitter = _Fitter(lines, target, None, ())
    if target.renamed_labels:
        fitter.reject_tags_named_twice(rejections)
    return fitter.tag_columns()


def choose_columns(keys: Sequence[LineKey], target: LineTarget) -> dict[LineKey, TableColumn]:
    """Return the column, which may be new, that `fit` would choose for each of these tags and fields.

    A field whose type would be rejected gets the column that has its other values, if there is one.
    """
    none, indexes = np.zeros(0, np.int64), np.zeros(0, np.int32)
    lines = Lines(target.source.measurement, none, none, none, none != 0, list(keys), indexes, indexes, none, b"")
    return _Fitter(lines, target, None, ()).columns_of_keys()


def _layouts(lines: Lines) -> Iterator[tuple[list[int], Array]]:
    """Group the accepted lines by their keys. Yield the key indexes and rows, in the order of the first lines."""
    order = np.argsort(lines.rows, kind="stable")
    bounds = lines.rows[order].searchsorted(np.arange(len(lines.numbers) + 1))
    by_line = lines.columns[order]
    key_hashes = np.array([hash(key) for key in lines.keys], np.int64).view(np.uint64)
    key_hashes = (key_hashes ^ (key_hashes >> np.uint64(29))) * np.uint64(0x9E3779B97F4A7C15)
    candidates = np.flatnonzero(lines.accepted)
    layouts = np.add.reduceat(key_hashes[by_line], bounds[:-1])[candidates]
    _, first, layout_of_line = np.unique(layouts, return_index=True, return_inverse=True)
    for _, positions in positions_by_key(first[layout_of_line]):
        rows = candidates[positions]
        yield by_line[bounds[rows[0]] : bounds[rows[0] + 1]].tolist(), rows


def _cells_of(keys: Array, wanted: Sequence[int], key_count: int) -> Int64Array:
    """Return the cells that have one of the wanted keys, given the key of each cell."""
    is_wanted = np.zeros(key_count, np.bool_)
    is_wanted[wanted] = True
    return np.flatnonzero(is_wanted.take(keys))


def column_denial(name: str, kind: ClientType, category: Category, cause: CallerError) -> CallerError:
    """Return the error for a line with a new column that its sender may not add."""
    return CreationDenied(f"the {kind.name} {category.name} '{name}' cannot be added: {cause.message}")


class _Fitter:
    """Assigns columns to keys. A field has several columns, its variants, if the table has one for each type."""

    def __init__(
        self, lines: Lines, target: LineTarget, cannot_add: CallerError | None, doubles: Collection[str]
    ) -> None:
        self._lines, self._target, self._cannot_add, self._doubles = lines, target, cannot_add, doubles
        self._columns = dict(target.columns)
        self._by_spelling: dict[str | None, list[TableColumn]] = {}
        for column in self._columns.values():
            self._by_spelling.setdefault(column.spelling, []).append(column)
        self._tag_names = {key.name for key in lines.keys if key.category is Category.TAG}
        self._chosen: dict[LineKey, TableColumn] = {}
        self._declared: list[TableColumn] = []
        self._account = target.sender.limited_account
        self._cases = Counter(map(str.lower, {key.name for key in lines.keys}))

    @cached_property
    def _quota(self) -> ColumnQuota:
        return ColumnQuota(self._account, self._target.columns.values(), is_new_table=not self._target.table_id)

    def tag_columns(self) -> dict[LineKey, str]:
        names = {}
        for key in self._lines.keys:
            if key.category is not Category.TAG:
                continue
            if (column := self._existing(key) or self._unused(key)) is not None:
                names[key] = column.name
            elif key.name.lower() not in self._columns:
                names[key] = key.name.lower()
        return names

    def columns_of_keys(self) -> dict[LineKey, TableColumn]:
        rejected = {}
        for key in self._lines.keys:
            try:
                self._assign([key])
            except CallerError:
                rejected[key] = next(iter(self._variants(key)), None) or self._unused(key)
        return self._chosen | {key: column for key, column in rejected.items() if column is not None}

    def fit(self, rejections: Rejections) -> ColumnMapping:
        lines = self._lines
        if self._target.renamed_labels:
            self.reject_tags_named_twice(rejections)
        if (columns := self._existing_columns()) is not None:
            return self._final_mapping(columns, rejections)
        expected = {
            key: column
            for key in lines.keys
            if (column := self._existing(key) or self._prepared(key) or self._unused(key))
        }
        self._reject_misfits(expected, rejections)  # before such a line can add columns
        for indexes, rows in _layouts(lines):
            try:
                if lines.accepted[rows].any():
                    self._assign([lines.keys[index] for index in indexes])
            except CallerError as error:
                lines.reject(rows, error.with_traceback(None), rejections)
        return self._final_mapping(self._chosen, rejections)

    def _final_mapping(self, columns: Mapping[LineKey, TableColumn], rejections: Rejections) -> ColumnMapping:
        """Reject the numbers that do not fit, and widen the columns for those of the remaining lines."""
        fractions = self._reject_misfits(columns, rejections)
        widened = {
            column.name: structs.replace(column, type=ClientType.DOUBLE)
            for column, rows in fractions
            if self._lines.accepted[rows].any()
        }
        if not widened:
            return ColumnMapping(columns, tuple(self._declared))
        declared = {column.name: column for column in self._declared} | widened
        return ColumnMapping(
            {key: widened.get(column.name, column) for key, column in columns.items()}, tuple(declared.values())
        )

    def _reject_misfits(
        self, columns: Mapping[LineKey, TableColumn], rejections: Rejections
    ) -> list[tuple[TableColumn, Array]]:
        """Reject the lines with a number that its column cannot hold, unless that can be widened.

        Return each column that can, with the rows that need it.
        """
        lines = self._lines
        narrowed: dict[tuple[ClientType, ClientType], list[int]] = {}
        for index, key in enumerate(lines.keys):
            if (column := columns.get(key)) is None or not narrows(column, key):
                continue
            if column.type is not ClientType.DOUBLE or key.name not in self._doubles:
                narrowed.setdefault((key.type, column.type), []).append(index)
        misfits = [np.zeros(0, np.int64)]
        for types, indexes in narrowed.items():
            cells = _cells_of(lines.columns, indexes, len(lines.keys))
            misfits.append(cells[~fitting_values(lines.values[cells], *types)])
        cells = np.concatenate(misfits)
        fractions = []
        for index, positions in positions_by_key(lines.columns[cells]) if len(cells) else ():
            key, rows = lines.keys[index], lines.rows[cells[positions]]
            if self._can_widen(columns[key], key):
                fractions.append((columns[key], rows))
            else:
                lines.reject(rows, type_conflict(self._target, columns[key], key), rejections)
        return fractions

    def _can_widen(self, column: TableColumn, key: LineKey) -> bool:
        is_new = column.name not in self._target.columns
        return (is_new or may_widen(self._target, column)) and key.name not in self._long_integers

    @cached_property
    def _long_integers(self) -> set[str]:
        """The fields with an integer that DOUBLE would round."""
        lines = self._lines
        integers = [index for index, key in enumerate(lines.keys) if key.type is ClientType.INT64]
        cells = _cells_of(lines.columns, integers, len(lines.keys))
        cells = cells[~fitting_values(lines.values[cells], ClientType.INT64, ClientType.DOUBLE)]
        return {lines.keys[index].name for index in np.unique(lines.columns[cells]).tolist()}

    def _prepared(self, key: LineKey) -> TableColumn | None:
        """Return the unused column that a user has created for this type of a field, such as `v__string`."""
        first = next(iter(self._variants(key)), None) or self._unused(key)
        if first is None or Category.FIELD is not first.category or Category.FIELD is not key.category:
            return None
        plain = key.name.lower()
        base = plain if first.name == add_suffix(plain, first.type.name) else first.name
        for column in map(self._columns.get, (base, add_suffix(base, key.type.name))):
            if column and column.spelling is None and column.category is Category.FIELD and has_type(column, key):
                return column
        return None

    def _unused(self, key: LineKey) -> TableColumn | None:
        """Return the column with the name of a new key, if line protocol has not written to it yet."""
        column = self._columns.get(key.name.lower())
        return column if column is not None and column.spelling is None and not self._variants(key) else None

    def _existing_columns(self) -> dict[LineKey, TableColumn] | None:
        """Return the columns if all lines fit the table as it is."""
        columns = {}
        for key in self._lines.keys:
            if (column := self._existing(key)) is None:
                return None
            columns[key] = column
        return columns

    def _has_role(self, column: TableColumn, key: LineKey) -> bool:
        if column.category is Category.ATTRIBUTE:
            return key.category is Category.TAG or key.name not in self._tag_names
        return column.category is key.category

    def _variants(self, key: LineKey) -> list[TableColumn]:
        spelled = [column for column in self._by_spelling.get(key.name, ()) if self._has_role(column, key)]
        return spelled or self._renamed(key) or self._in_any_case(key)

    def _renamed(self, key: LineKey) -> list[TableColumn]:
        """Return the label that a key wrote before its rename. Adding a tag again would split each device."""
        renamed = self._target.renamed_labels
        column = renamed.get(key.name) or renamed.get(key.name.lower())
        if column is None or not self._has_role(column, key):
            return []
        if key.category is Category.FIELD and (key.name.lower() in self._columns or not accepts(column, key)):
            return []
        return [self._columns[column.name]]

    def reject_tags_named_twice(self, rejections: Rejections) -> None:
        """Reject the lines that give a tag or attribute different values under two of its names."""
        lines = self._lines
        existing = {key: self._existing(key) or self._unused(key) for key in lines.keys}
        attributes = {
            key: column.name
            for key, column in existing.items()
            if column is not None and column.category is Category.ATTRIBUTE and accepts(column, key)
        }
        keys_by_column: dict[str, list[int]] = {}
        for key, name in (self.tag_columns() | attributes).items():
            keys_by_column.setdefault(name, []).append(lines.keys.index(key))
        for name, indexes in keys_by_column.items():
            if len(indexes) < 2 or not any(self._renamed(lines.keys[index]) for index in indexes):
                continue
            cells = _cells_of(lines.columns, indexes, len(lines.keys))
            distinct, numbers = factorize(lines.strings(lines.values[cells]).tolist())
            pairs = np.unique(lines.rows[cells].astype(np.int64) * len(distinct) + numbers)
            spelled = " and ".join(f"'{lines.keys[index].name}'" for index in indexes)
            error = semantic_error(f"{spelled} stand for the renamed tag '{name}': send only one, or add the other")
            lines.reject(np.flatnonzero(np.bincount(pairs // len(distinct)) > 1), error, rejections)

    def _in_any_case(self, key: LineKey) -> list[TableColumn]:
        """Return the column with a key's name in another case, where one sender's spelling must not bind the others."""
        name = key.name.lower()
        column = self._columns.get(name)
        if column is None or not (self._account or self._target.shares_claim):
            return []
        if self._cases[name] > 1 or not self._has_role(column, key):  # the sender tells the spellings apart
            return []
        if column.spelling is None:  # a recorded spelling enables the fast path, so it is left out only if it binds
            return [] if key.name == name or self._target.shares_claim else [column]
        if column.category is Category.TAG:
            return [column]

        # `V` may be another quantity than `v`, so it gets a column of its own where that rejects no line.
        is_apart = add_suffix(name, 2) in self._columns or (key.name != name and self._cannot_add is None)
        return [column] if column.typed_weeks == () and not is_apart else []

    def _existing(self, key: LineKey) -> TableColumn | None:
        variants = self._variants(key)
        if (column := next((column for column in variants if has_type(column, key)), None)) is not None:
            return column
        column = next((column for column in variants if narrows(column, key)), None)
        return None if column is None or self._prepared(key) else column

    def _assign(self, keys: Sequence[LineKey]) -> None:
        """Choose or declare a table column for each tag and field of one line. Raises CallerError."""
        chosen, added = {}, 0
        declared: dict[str, TableColumn] = {}
        columns = ChainMap(declared, self._columns)
        for key in keys:
            if (column := self._chosen.get(key) or self._existing(key)) is None:
                column = self._declare(key, columns)
                declared[column.name] = column
                added += column.name not in self._columns
                if added and self._cannot_add is not None:
                    if self._target.table_id and isinstance(self._cannot_add, CreationDenied):
                        raise column_denial(column.name, column.type, column.category, self._cannot_add)
                    raise self._cannot_add
                if len(self._columns) + added > TABLE_COLUMNS_MAX:
                    raise limit_exceeded(_TOO_WIDE)
            chosen[key] = column
        has_new_tags = any(column.category is Category.TAG for column in declared.values())
        if has_new_tags and sum(column.category is Category.TAG for column in columns.values()) > TABLE_TAGS_MAX:
            raise limit_exceeded(_TOO_WIDE)
        new_columns = [column for name, column in declared.items() if name not in self._columns]
        if self._account and (error := self._quota.take(new_columns)) is not None:
            raise error
        self._chosen |= chosen
        self._columns |= declared
        self._declared += declared.values()
        for column in declared.values():
            self._by_spelling.setdefault(column.spelling, []).append(column)

    def _declare(self, key: LineKey, columns: Mapping[str, TableColumn]) -> TableColumn:
        """Return a new column for a key, or one that line protocol has not used yet."""

        def is_free(name: str) -> bool:
            if (column := columns.get(name)) is None:
                return name not in self._target.renamed_labels
            return column.spelling is None and self._has_role(column, key)

        kind = ClientType.DOUBLE if key.type is ClientType.INT64 and key.name in self._doubles else key.type
        name = key.name.lower()[:TABLE_NAME_CHARS_MAX]
        if (prepared := self._prepared(key)) is not None and is_free(prepared.name):
            name = prepared.name
        elif variants := self._variants(key):
            raise type_conflict(self._target, variants[0], key)
        elif key.name.endswith(UNSIGNED_SUFFIX) and key.category is Category.FIELD and key.type is ClientType.STRING:
            raise unsigned_overflow(self._target, key)
        elif not self._has_role(columns[name], key) if name in columns else name in self._target.renamed_labels:
            name = add_suffix(name, key.category.name)  # a renamed label still has a claim to its earlier name
        name = first_name(filter(is_free, numbered_names(name)), key.name)
        if (unused := columns.get(name)) is None:
            return TableColumn(name, kind, key.category, spelling=key.name)
        if not accepts(unused, key):
            raise type_conflict(self._target, unused, key)
        return structs.replace(unused, spelling=key.name, typed_weeks=())


def table_rows(
    lines: Lines, table: ObjectName, columns: Mapping[LineKey, TableColumn], *, sparse: bool = True
) -> Iterator[tuple[Array, TableRows]]:
    """Yield the accepted lines as rows, with their indexes in `lines`. `columns` are those of `fit`.

    Unless the caller keeps `sparse` columns as they are, the nulls count towards the size of each item.
    """
    accepted = np.flatnonzero(lines.accepted)
    step = max(CELLS_MAX // min(len(lines.keys), TABLE_COLUMNS_MAX), 1)
    if sparse and is_sparse(len(lines.values), len(lines.numbers) * len(lines.keys)):
        step = len(lines.numbers)
    for start in range(0, len(accepted), step):
        indexes = accepted[start : start + step]
        yield indexes, _pivot(lines, indexes, table, columns)


def _pivot(lines: Lines, indexes: Int64Array, table: ObjectName, columns: Mapping[LineKey, TableColumn]) -> TableRows:
    """Pivot the values of the selected lines into table columns."""
    rows, keys, values = lines.rows, lines.columns, lines.values
    if len(indexes) < len(lines.numbers):
        position = np.full(len(lines.numbers), -1, np.int32)
        position[indexes] = np.arange(len(indexes))
        kept = np.flatnonzero(position.take(rows) >= 0)
        rows, keys, values = position.take(rows[kept]), keys[kept], values[kept]
    positions: dict[TableColumn, int] = {}
    position_of = np.zeros(len(lines.keys), np.int16)
    to_floats, to_integers = [], []
    for index in np.flatnonzero(np.bincount(keys)).tolist():
        key = lines.keys[index]
        column = columns[key]
        position_of[index] = positions.setdefault(column, len(positions))
        if key.type is column.type:
            continue
        if key.type is ClientType.INT64 and column.type in (ClientType.DOUBLE, ClientType.FLOAT):
            to_floats.append(index)
        elif key.type is ClientType.DOUBLE and column.type in (ClientType.INT32, ClientType.INT64):
            to_integers.append(index)
    if to_floats or to_integers:
        values = values.copy()
        cells = _cells_of(keys, to_floats, len(lines.keys))
        values.view(np.float64)[cells] = values[cells]
        cells = _cells_of(keys, to_integers, len(lines.keys))
        values[cells] = values[cells].view(np.float64)
    used = list(positions)
    labels = [column.name for key, column in columns.items() if key.category is Category.TAG]
    if len(set(labels)) < len(labels):  # a line can have a renamed tag under both names
        first = np.sort(np.unique(rows.astype(np.int64) * len(used) + position_of.take(keys), return_index=True)[1])
        rows, keys, values = rows[first], keys[first], values[first]
    types = tuple([ClientType.STRING if column.type is ClientType.BLOB else column.type for column in used])
    arrange = _sparse_columns if is_sparse(len(values), len(used) * len(indexes)) else _dense_columns
    arranged = arrange(lines, types, _Cells(position_of.take(keys), rows, values, len(indexes)))
    categories = tuple([column.category for column in used])
    names = tuple([column.name for column in used])
    return TableRows(table, client_shape(names, types), categories, lines.times[indexes], arranged)


class _Cells(NamedTuple):
    """The column, row and value of each cell in a table of `row_count` rows. Of two for one cell, the later wins."""

    columns: Array
    rows: Array
    values: Int64Array
    row_count: int


def _dense_columns(lines: Lines, types: Sequence[ClientType], cells: _Cells) -> list[Column]:
    values = np.zeros((len(types), cells.row_count), np.int64)
    valid = np.zeros(values.shape, np.bool_)
    targets = cells.columns * np.int64(cells.row_count) + cells.rows
    values.ravel()[targets] = cells.values
    valid.ravel()[targets] = True
    return [
        Column(kind.stored_type, _typed(lines, kind, values[index]), None if is_full else valid[index])
        for index, (kind, is_full) in enumerate(zip(types, np.asarray(valid.all(axis=1)).tolist(), strict=True))
    ]


def _sparse_columns(lines: Lines, types: Sequence[ClientType], cells: _Cells) -> list[Column]:
    order = cells.columns.argsort(kind="stable")
    targets = (cells.columns * np.int64(cells.row_count) + cells.rows).take(order)
    if (targets[1:] <= targets[:-1]).any():  # irregular lines come last, and a line may have two keys for one column
        by_cell = targets.argsort(kind="stable")
        order = order[by_cell][np.diff(targets[by_cell], append=-1) != 0]
    rows = cells.rows.take(order)
    values = cells.values.take(order)
    bounds = offsets_of(np.bincount(cells.columns.take(order))).tolist()
    views = {ClientType.INT64: values, ClientType.DOUBLE: values.view(np.float64)}  # these need no conversion
    return [
        column_of_values(
            kind.stored_type,
            cells.row_count,
            rows[first:end],
            views[kind][first:end] if kind in views else _typed(lines, kind, values[first:end]),
        )
        for kind, (first, end) in zip(types, pairwise(bounds), strict=True)
    ]


def _typed(lines: Lines, kind: ClientType, cells: Int64Array) -> Values:
    """Convert values from the form of `Lines.values` to the type of their column."""
    if not kind.stored_type.width:
        return lines.strings(cells)
    values = cells.view(np.float64) if kind in (ClientType.DOUBLE, ClientType.FLOAT) else cells
    return values.astype(kind.stored_type.dtype, copy=False)
