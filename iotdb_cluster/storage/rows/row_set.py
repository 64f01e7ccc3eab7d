"""Time-ordered rows with nullable columns, and the functions that concatenate and merge them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Column, Int64Array, TextColumn, native, offsets_of
from iotdb_cluster.common.sparse_columns import SparseColumn, concat_optional, take_rows_of
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage.rows.device_set import sort_rows


@dataclass(slots=True)
class RowSet:
    """Rows in columnar form, with strictly ascending times per device. A column that is None is entirely null."""

    times: Int64Array
    columns: list[Column | None]

    def __len__(self) -> int:
        return len(self.times)

    @property
    def nbytes(self) -> int:
        """The approximate size of the times and values in bytes."""
        return self.times.nbytes + sum(column.nbytes for column in self.columns if column is not None)

    def __getitem__(self, index: slice | BoolArray) -> RowSet:
        return RowSet(self.times[index], without_empty_columns(take_rows_of(self.columns, index)))


def without_empty_columns(columns: Iterable[Column | None]) -> list[Column | None]:
    """Replace the sparse columns that have no values by None, which later steps pass over."""
    return [None if isinstance(column, SparseColumn) and not len(column.rows) else column for column in columns]


def live_rows(row_set: RowSet) -> BoolArray | None:
    """Return a mask of the rows that have a value in any column, or None if all rows do."""
    columns = [column for column in row_set.columns if column is not None]
    if any(not isinstance(column, SparseColumn) and column.valid is None for column in reversed(columns)):
        return None
    live = np.zeros(len(row_set), np.bool_)
    for column in columns:
        if isinstance(column, SparseColumn):
            live[column.rows] = True
        else:
            live |= column.mask()
    return None if columns and live.all() else live


def without_empty_rows(row_sets: Iterable[RowSet]) -> Iterator[RowSet]:
    """Yield the rows that have a value in any column."""
    for rows in row_sets:
        live = live_rows(rows)
        if live is None:
            yield rows
        elif live.any():
            yield rows[live]


def collapse_duplicates(times: Int64Array, columns: list[Column | None], changes: BoolArray | None = None) -> RowSet:
    """Merge neighbouring rows of equal time, which are in write order: the last value of each cell wins.

    `changes[i]` is true if rows i and i + 1 must stay separate. By default, that depends only on their times.
    """
    if changes is None:
        changes = times[1:] != times[:-1]
    if changes.all():
        return RowSet(times, columns)
    starts = np.flatnonzero(np.concatenate(([True], changes)))
    lasts = np.append(starts[1:], len(times)) - 1
    merged: list[Column | None] = []
    row_after_merge = offsets_of(changes) if any(isinstance(column, SparseColumn) for column in columns) else starts
    for column in columns:
        if isinstance(column, SparseColumn):
            rows = row_after_merge[column.rows]
            cells = column.cells
            if np.count_nonzero(is_overwritten := rows[:-1] == rows[1:]):
                (kept,) = np.append(~is_overwritten, True).nonzero()
                rows, cells = rows[kept], cells[kept]
            merged.append(SparseColumn(column.type, len(starts), rows, cells))
            continue
        if column is None or column.valid is None:
            merged.append(None if column is None else column[lasts])
            continue
        source = np.maximum.reduceat(np.where(column.valid, np.arange(len(times)), -1), starts)
        valid = source >= 0
        source = np.where(valid, source, lasts)  # a null keeps its own cell: any other may be a long string
        merged.append(Column(column.type, column.values[source], None if valid.all() else valid))
    return RowSet(times[starts], merged)


def concat_row_sets(row_sets: Sequence[RowSet]) -> RowSet:
    """Concatenate one or more row sets that have the same columns."""
    if len(row_sets) == 1:
        return row_sets[0]
    return RowSet(
        np.concatenate([row_set.times for row_set in row_sets]),
        [
            concat_optional([(len(row_set), row_set.columns[index]) for row_set in row_sets])
            for index in range(len(row_sets[0].columns))
        ],
    )


def merge_rows(
    row_sets: Sequence[RowSet], ranks: Sequence[int | Int64Array], owners: Int64Array | None = None
) -> tuple[RowSet, Int64Array | None]:
    """Merge rows by device and time; return them and their devices. Every read and compaction merges with this.

    Of several values for one cell, the one with the highest rank wins, and then the later one. `ranks` has a number for
    each row set, or for each of its rows. Deleted cells must already be null. `owners` has the device of every row, or
    is None for a single device.
    """

    def row_ranks() -> Int64Array:
        return np.concatenate(
            [np.broadcast_to(rank, len(row_set)) for row_set, rank in zip(row_sets, ranks, strict=True)]
        )

    rows = concat_row_sets(row_sets)
    order, owners, times, changes = sort_rows(owners, rows.times, row_ranks)
    columns = rows.columns if order is None else take_rows_of(rows.columns, order)
    if changes is None:
        return RowSet(times, columns), owners
    return collapse_duplicates(times, columns, changes), None if owners is None else owners[np.append(True, changes)]


def reverse(row_set: RowSet) -> RowSet:
    """Reverse rows and invert each time t to ~t. They then ascend again, so one merge serves both directions."""
    backwards = slice(None, None, -1)
    return RowSet(
        ~row_set.times[backwards], [None if column is None else column[backwards] for column in row_set.columns]
    )


def output_column(kind: DataType, column: Column | None, count: int) -> Column:
    """Return a column in the form that readers get: native and contiguous, and all nulls in place of None."""
    if column is None:
        return Column.nulls(kind, count)
    if isinstance(column, SparseColumn) and len(column.rows) < column.count:
        return Column(column.type, native(column.values), column.valid)
    column = column.dense()
    values = column.values if isinstance(column.values, TextColumn) else native(column.values)
    valid = column.valid
    if valid is not None:
        valid = None if valid.all() else np.ascontiguousarray(valid)
    return Column(column.type, values, valid)
