"""Columns that store only their values, and the operations that keep their cost independent of the nulls.

A `SparseColumn` is a `Column`, so any code can read it. Its `values` and `valid` are built on each access, which is
correct but takes time for every row. Code that handles many columns at once uses the functions of this module instead.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import (
    Array,
    BoolArray,
    Column,
    Int64Array,
    Values,
    concat_columns,
    concat_values,
    native,
    offsets_of,
    spread,
)
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType

ROWS_PER_VALUE_MIN = tunable(8, sparse=1.25)  # a fuller column is handled faster with a cell for every row
SPARSE_ROWS_MIN = tunable(32, tests=(4,), sparse=2)  # a shorter one is, too
SPARSE_VALUE_CELLS = 2  # the memory of a value with its row number, in cells of eight bytes
# A larger stack would save no more calls, and not fit in the CPU's cache.
STACK_VALUES_MAX = tunable(1 << 15, sparse=16)
# Passing over fewer values costs less than cutting a column to the wanted rows.
SLICED_VALUES_MIN = tunable(256, sparse=2)
SEARCHED_SHARE_MAX = tunable(1 / 32, tests=(0, 1))  # fewer rows of a column are looked up by binary search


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
            if len(self.rows) and len(index) < SEARCHED_SHARE_MAX * self.count:
                nearest = self.rows.searchsorted(index)
                (rows,) = (self.rows.take(nearest, mode="clip") == index).nonzero()
                return SparseColumn(self.type, len(index), rows, self.cells[nearest[rows]])
            cell_of = np.full(self.count, -1, np.int32)
            cell_of[self.rows] = np.arange(len(self.rows))
            selected = cell_of[index]
            (rows,) = (selected >= 0).nonzero()
            return SparseColumn(self.type, len(selected), rows, self.cells[selected[rows]])
        start, stop, step = index.indices(self.count)
        if step == 1:
            if stop - start == self.count:
                return self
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


class ColumnStack(NamedTuple):
    """The values of sparse columns of one type, one column after another, so that one call of numpy handles them all.

    Column i is known to the caller as `numbers[i]`, and has `counts[i]` values.
    """

    type: DataType
    numbers: Sequence[int]
    counts: Int64Array
    rows: Array
    cells: Values

    @classmethod
    def of(cls, members: Sequence[tuple[int, SparseColumn]]) -> ColumnStack:
        numbers, columns = zip(*members, strict=True)
        rows = [column.rows for column in columns]
        counts = np.array(list(map(len, rows)))
        if len(columns) == 1:
            return cls(columns[0].type, numbers, counts, rows[0], columns[0].cells)
        cells = concat_values([column.cells for column in columns])
        return cls(columns[0].type, numbers, counts, np.concatenate(rows), cells)

    def offsets(self, step: int) -> Int64Array:
        """Return i * `step` for each value of column i."""
        return (np.arange(len(self.counts)) * step).repeat(self.counts)


def stacks_of(columns: Iterable[tuple[int, SparseColumn]]) -> Iterator[ColumnStack]:
    """Combine numbered columns into stacks. A column of strings, or with many values, has its own."""
    pending: dict[DataType, list[tuple[int, SparseColumn]]] = {}
    sizes: dict[DataType, int] = {}
    for member in columns:
        kind = member[1].type
        size = len(member[1].rows)
        if kind is DataType.TEXT or 2 * size > STACK_VALUES_MAX:
            yield ColumnStack.of([member])
            continue
        pending.setdefault(kind, []).append(member)
        sizes[kind] = size = sizes.get(kind, 0) + size
        if size >= STACK_VALUES_MAX:
            del sizes[kind]
            yield ColumnStack.of(pending.pop(kind))
    yield from map(ColumnStack.of, pending.values())


def take_rows_of(columns: Sequence[Column | None], index: slice | Array) -> list[Column | None]:
    """Return the same rows of columns of equal length. `index` is a slice, a mask or distinct row numbers."""
    sparse = () if isinstance(index, slice) else [(n, c) for n, c in enumerate(columns) if isinstance(c, SparseColumn)]
    if isinstance(index, slice) or len(sparse) < 2:
        return [None if column is None else column[index] for column in columns]
    taken = [None if column is None or isinstance(column, SparseColumn) else column[index] for column in columns]
    rows = np.flatnonzero(index) if index.dtype == np.bool_ else index
    count = len(rows)
    low, high = (int(rows.min()), int(rows.max()) + 1) if count else (0, 0)
    values = sum([len(column.rows) for _, column in sparse])
    if 2 * (high - low) < sparse[0][1].count and values > SLICED_VALUES_MIN * len(sparse):
        sparse = [(number, column[low:high]) for number, column in sparse]
        rows = rows - low
    targets = np.full(sparse[0][1].count, -1)  # of each row in the result
    targets[rows] = np.arange(count)
    is_ascending = bool((rows[1:] > rows[:-1]).all())
    for stack in stacks_of(sparse):
        moved = targets.take(stack.rows)
        (kept,) = (moved >= 0).nonzero()
        bounds = kept.searchsorted(offsets_of(stack.counts)).tolist()
        if not is_ascending:  # sorting numbers that end with their index is several times faster than an argsort
            bits = len(moved).bit_length()
            kept = np.sort((moved + stack.offsets(count))[kept] << bits | kept) & (1 << bits) - 1
        moved = moved[kept]
        cells = stack.cells[kept]
        for number, (first, end) in zip(stack.numbers, pairwise(bounds), strict=True):
            taken[number] = SparseColumn(stack.type, count, moved[first:end], cells[first:end])
    return taken


def join_columns(count: int, parts: Sequence[tuple[int, Column]]) -> Column:
    """Copy columns into one of `count` rows, in native byte order. Each is given with its first row; they ascend.

    Rows that no part covers are null.
    """
    kind = parts[0][1].type
    whole = [part.values for _, part in parts if type(part) is Column and part.valid is None]
    if len(whole) == len(parts) and sum(map(len, whole)) == count:
        return Column(kind, native(concat_values(whole)))
    held = [len(part.rows) if isinstance(part, SparseColumn) else len(part) for _, part in parts]
    if is_sparse(sum(held), count):
        sparse = [part if isinstance(part, SparseColumn) else _as_sparse(part) for _, part in parts]
        part_rows = [part.rows for part in sparse]
        rows = np.concatenate(part_rows, dtype=np.int64)
        rows += np.array([first for first, _ in parts]).repeat(list(map(len, part_rows)))
        return SparseColumn(kind, count, rows, native(concat_values([part.cells for part in sparse])))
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


def _as_sparse(column: Column) -> SparseColumn:
    rows, cells = column.present()
    return SparseColumn(column.type, len(column), np.arange(len(column)) if rows is None else rows, cells)


def concat_optional(parts: Sequence[tuple[int, Column | None]]) -> Column | None:
    """Concatenate (row count, column) pairs, filling in nulls for None. Return None if all columns are None."""
    placed = []
    count = 0
    for length, column in parts:
        if column is not None:
            placed.append((count, column))
        count += length
    return join_columns(count, placed) if placed else None
