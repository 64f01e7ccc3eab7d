"""Columns that store only their values, and the operations that keep their cost independent of the nulls.

A `SparseColumn` is a `Column`, so any code can read it. Its `values` and `valid` are built on each access, which is
correct but takes time for every row. Code that handles many columns at once uses the functions of this module instead.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from iotdb_cluster.common.columns import (
    Array,
    BoolArray,
    Column,
    Values,
    concat_columns,
    concat_values,
    native,
    spread,
)
from iotdb_cluster.common.value_types import DataType

ROWS_PER_VALUE_MIN = 8  # a fuller column is handled faster with a cell for every row
SPARSE_ROWS_MIN = 32  # a shorter one is, too
SPARSE_VALUE_CELLS = 2  # the memory of a value with its row number, in cells of eight bytes


def is_sparse(values: int, rows: int) -> bool:
    """Return whether a column with this many values and rows should store only its values."""
    return rows >= SPARSE_ROWS_MIN and values * ROWS_PER_VALUE_MIN <= rows


class SparseColumn(Column):
    """An immutable column of `count` rows that has the values `cells` at the strictly ascending `rows`."""

    __slots__ = ("cells", "count", "rows")

    def __init__(self, kind: DataType, count: int, rows: Array, cells: Values) -> None:
        self.type = kind
        self.count = count
        self.rows = rows
        self.cells = cells

    @property
    def values(self) -> Values:  # type: ignore[override]
        return spread(self.cells, self.rows, self.count)

    @property
    def valid(self) -> BoolArray:  # type: ignore[override]
        valid = np.zeros(self.count, np.bool_)
        valid[self.rows] = True
        return valid

    @property
    def nbytes(self) -> int:
        return self.rows.nbytes + self.cells.nbytes

    @property
    def value_count(self) -> int:
        return len(self.rows)

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, index: slice | Array) -> SparseColumn:
        if not isinstance(index, slice):
            cell_of = np.full(self.count, -1, np.int32)
            cell_of[self.rows] = np.arange(len(self.rows))
            selected = cell_of[index]
            (rows,) = (selected >= 0).nonzero()
            return SparseColumn(self.type, len(selected), rows, self.cells[selected[rows]])
        start, stop, step = index.indices(self.count)
        if step == 1:
            first, last = self.rows.searchsorted((start, stop)).tolist()
            return SparseColumn(self.type, max(0, stop - start), self.rows[first:last] - start, self.cells[first:last])
        if (start, stop, step) == (self.count - 1, -1, -1):
            return SparseColumn(self.type, self.count, start - self.rows[::-1], self.cells[::-1])
        return self[np.arange(start, stop, step)]

    def mask(self) -> BoolArray:
        return self.valid

    def present(self) -> tuple[Array, Values]:
        return self.rows, self.cells

    def masked(self, keep: BoolArray) -> SparseColumn:
        (kept,) = keep[self.rows].nonzero()
        return SparseColumn(self.type, self.count, self.rows[kept], self.cells[kept])

    def dense(self) -> Column:
        return Column(self.type, self.values, self.valid)


def column_of_values(kind: DataType, count: int, rows: Array, cells: Values) -> Column:
    """Return a column of `count` rows with values at the strictly ascending `rows`, in the form that suits it."""
    if len(rows) == count:
        return Column(kind, cells)
    column = SparseColumn(kind, count, rows, cells)
    return column if is_sparse(len(rows), count) else column.dense()


def compact(column: Column) -> Column:
    """Return a column that stores only its values if it is mostly null, and otherwise the column itself."""
    if isinstance(column, SparseColumn) or column.valid is None or not is_sparse(column.value_count, len(column)):
        return column
    (rows,) = column.valid.nonzero()
    return SparseColumn(column.type, len(column), rows, column.values[rows])


def take_rows_of(columns: Sequence[Column | None], index: slice | Array) -> list[Column | None]:
    """Return the same rows of columns of equal length. `index` is a slice, a mask or distinct row numbers."""
    counts = () if isinstance(index, slice) else [c.count for c in columns if isinstance(c, SparseColumn)]
    if isinstance(index, slice) or len(counts) < 2:
        return [None if column is None else column[index] for column in columns]
    rows = np.flatnonzero(index) if index.dtype == np.bool_ else index
    targets = np.full(counts[0], -1)  # of each row in the result
    targets[rows] = np.arange(len(rows))
    span = np.array((rows.min(), rows.max() + 1) if len(rows) else (0, 0))
    is_ascending = bool((rows[1:] > rows[:-1]).all())

    def take(column: SparseColumn) -> SparseColumn:
        first, last = column.rows.searchsorted(span).tolist()
        moved = targets.take(column.rows[first:last])
        (kept,) = (moved >= 0).nonzero()
        if not is_ascending:
            kept = kept[moved[kept].argsort(kind="stable")]
        return SparseColumn(column.type, len(rows), moved[kept], column.cells[first:last][kept])

    return [take(c) if isinstance(c, SparseColumn) else None if c is None else c[index] for c in columns]


def join_columns(count: int, parts: Sequence[tuple[int, Column]]) -> Column:
    """Copy columns into one of `count` rows, in native byte order. Each is given with its first row; they ascend.

    Rows that no part covers are null.
    """
    kind = parts[0][1].type
    held = sum([len(part.rows) if isinstance(part, SparseColumn) else len(part) for _, part in parts])
    if is_sparse(held, count):
        present = [(first, len(part), *part.present()) for first, part in parts]
        rows = [np.arange(length) if rows is None else rows for _, length, rows, _ in present]
        shifts = np.repeat([first for first, _ in parts], list(map(len, rows)))
        cells = native(concat_values([cells for *_, cells in present]))
        return SparseColumn(kind, count, np.concatenate(rows) + shifts, cells)
    pieces = []
    end = 0
    for first, part in parts:
        if first > end:
            pieces.append(Column.nulls(kind, first - end))
        pieces.append(part.dense())
        end = first + len(part)
    if end < count:
        pieces.append(Column.nulls(kind, count - end))
    joined = concat_columns(pieces)
    return Column(kind, native(joined.values), joined.valid)


def concat_optional(parts: Sequence[tuple[int, Column | None]]) -> Column | None:
    """Concatenate (row count, column) pairs, filling in nulls for None. Return None if all columns are None."""
    placed = []
    count = 0
    for length, column in parts:
        if column is not None:
            placed.append((count, column))
        count += length
    return join_columns(count, placed) if placed else None
