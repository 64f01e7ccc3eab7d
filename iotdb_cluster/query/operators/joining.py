"""Joins the time-ordered rows of several sources into rows that have the columns of all of them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Column, Int64Array, RowBatch, TextColumn, Values, concat_values
from iotdb_cluster.common.errors import InvariantViolation
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.budget import scale_to_budget

JOINED_CELLS_MAX = 1_000_000  # per joined batch; if the sources share no times, most cells are null


def drop_empty_rows(batch: RowBatch) -> RowBatch:
    """Drop the rows that are null in every column."""
    if not batch.columns or any(column.valid is None for column in batch.columns):
        return batch
    has_value: BoolArray = np.logical_or.reduce([column.mask() for column in batch.columns])
    return batch if has_value.all() else batch[has_value]


def row_sizes(rows: RowBatch) -> Int64Array:
    """Return the approximate bytes of each row."""
    sizes = np.full(len(rows), 8 * (1 + len(rows.columns)), np.int64)
    for column in rows.columns:
        if isinstance(column.values, TextColumn):
            sizes += column.values.lengths
    return sizes


@dataclass(slots=True)
class JoinSource:
    """One input of a join: the output columns that it supplies, its buffered rows, and whether it has ended."""

    columns: tuple[int, ...]
    rows: RowBatch | None = None
    done: bool = False

    def take(self, count: int) -> RowBatch:
        """Remove and return the first `count` buffered rows."""
        rows, self.rows = self.rows, None
        if rows is None:
            raise InvariantViolation("rows are taken from an empty source")
        if count == len(rows):
            return rows
        self.rows = rows[count:]
        return rows[:count]


def _count_until(times: Int64Array, horizon: int | None, ascending: bool) -> int:
    """Count the leading rows up to and including the time `horizon`, in the scan's direction (None: all rows)."""
    if horizon is None:
        return len(times)
    if ascending:
        return int(times.searchsorted(horizon, "right"))
    return len(times) - int(np.searchsorted(times[::-1], horizon, "left"))


def scatter(kind: DataType, count: int, cells: list[tuple[Int64Array, Column]]) -> Column:
    """Build a column of `count` rows from (positions, values) pairs. All other rows are null."""
    valid = np.zeros(count, np.bool_)
    if kind is DataType.TEXT:
        parts: list[Values] = [TextColumn.full(1, b"")]
        source, base = np.zeros(count, np.int64), 1
        for positions, column in cells:
            present = np.flatnonzero(column.mask())
            source[positions[present]] = present + base
            valid[positions[present]] = True
            parts.append(column.values)
            base += len(column)
        return Column(kind, concat_values(parts)[source], None if valid.all() else valid)
    values = np.zeros(count, kind.dtype)
    for positions, column in cells:
        cell_values = np.asarray(column.values)
        if column.valid is not None:
            positions, cell_values = positions[column.valid], cell_values[column.valid]
        values[positions] = cell_values
        valid[positions] = True
    return Column(kind, values, None if valid.all() else valid)


def _join_rows(
    parts: Sequence[tuple[tuple[int, ...], RowBatch]], times: Int64Array, types: Sequence[DataType], ascending: bool
) -> RowBatch:
    """Join the rows of several sources on `times`, the union of their times. Missing cells are null."""
    cells: list[list[tuple[Int64Array, Column]]] = [[] for _ in types]
    for columns, rows in parts:
        if len(rows) == len(times):
            positions = np.arange(len(times))
        elif ascending:
            positions = times.searchsorted(rows.times)
        else:
            positions = len(times) - 1 - np.searchsorted(times[::-1], rows.times)
        for column_index, column in zip(columns, rows.columns, strict=True):
            cells[column_index].append((positions, column))
    joined = []
    for kind, pieces in zip(types, cells, strict=True):
        if len(pieces) == 1 and len(pieces[0][0]) == len(times):
            joined.append(pieces[0][1])
        elif pieces:
            joined.append(scatter(kind, len(times), pieces))
        else:
            joined.append(Column.nulls(kind, len(times)))
    return RowBatch(times, joined)


def next_rows(sources: Sequence[JoinSource], types: Sequence[DataType], ascending: bool) -> RowBatch | None:
    """Join and remove the next rows of the sources, or return None if none has any left.

    Every source that has not ended must have buffered rows. The batch extends to the *horizon*, the nearest of the last
    buffered times of those sources. It ends earlier if it would exceed `JOINED_CELLS_MAX`.
    """
    if len(sources) == 1 and sources[0].columns == tuple(range(len(types))):  # nothing to join
        rows, sources[0].rows = sources[0].rows, None
        return rows
    last_times = [int(source.rows.times[-1]) for source in sources if source.rows is not None and not source.done]
    horizon = (min(last_times) if ascending else max(last_times)) if last_times else None
    ready = [
        (source, _count_until(source.rows.times, horizon, ascending)) for source in sources if source.rows is not None
    ]
    ready = [(source, count) for source, count in ready if count]
    if not ready:
        return None
    if len(ready) == 1 and ready[0][0].columns == tuple(range(len(types))):
        return ready[0][0].take(ready[0][1])
    rows_max = max(1, scale_to_budget(JOINED_CELLS_MAX) // len(types))
    heads = [source.rows.times[: min(count, rows_max)] for source, count in ready if source.rows is not None]
    times = _union_of_times(heads, ascending)
    if len(times) >= rows_max:
        times = times[:rows_max]
        ready = [
            (source, _count_until(head, int(times[-1]), ascending))
            for (source, _), head in zip(ready, heads, strict=True)
        ]
    parts = [(source.columns, source.take(count)) for source, count in ready if count]
    return _join_rows(parts, times, types, ascending)


def _union_of_times(times: Sequence[Int64Array], ascending: bool) -> Int64Array:
    if len(times) == 1:
        return times[0]
    union = np.unique(np.concatenate(times))
    return union if ascending else np.ascontiguousarray(union[::-1])
