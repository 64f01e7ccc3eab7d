"""Computes the columns that depend on neighboring rows, over rows that are already in time order.

A *run* is a stretch of consecutive rows of one device. `starts` has the first row of each run, and then the row count.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pyarrow as pa

from iotdb_cluster.common.columns import Array, BoolArray, Column, Int64Array, offsets_of
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.tables.arrays import from_arrow, integer_array, to_arrow
from iotdb_cluster.tables.scans.fragments import NeighborColumn, Neighbors

# Each operation with the value that does not change its result. NaN is the greatest number.
_OPERATIONS: dict[str, tuple[np.ufunc, float]] = {
    "sum": (np.add, 0.0),
    "min": (np.fmin, np.nan),
    "max": (np.maximum, -np.inf),
}


def with_nan_as_null(rows: pa.RecordBatch, neighbors: Neighbors) -> pa.RecordBatch:
    """Add the operands that `without_nan` lists."""
    for name, source in neighbors.without_nan.items():
        kind = neighbors.operands[name]
        column = from_arrow(rows[source], kind)
        is_nan = np.isnan(np.asarray(column.values))
        rows = rows.append_column(name, to_arrow(column.masked(~is_nan), kind) if is_nan.any() else rows[source])
    return rows


def with_neighbors(rows: pa.RecordBatch, neighbors: Neighbors, starts: Int64Array | None = None) -> pa.RecordBatch:
    """Add the neighbor columns to rows that have their operands. Without `starts`, all rows form one run."""
    starts = np.array([0, len(rows)]) if starts is None else starts
    for among, columns in neighbors.by_rows().items():
        present = _present_rows(rows, among)
        if present is None:
            arrays = [_compute(column, rows[column.operand], starts) for column in columns]
        else:
            selection = integer_array(present)
            ranks = np.full(len(rows), -1)
            ranks[present] = np.arange(len(present))
            origins = _indexes(ranks, ranks >= 0)
            arrays = [
                _compute(column, rows[column.operand].take(selection), present.searchsorted(starts)).take(origins)
                for column in columns
            ]
        for column, array in zip(columns, arrays, strict=True):
            rows = rows.append_column(column.name, array)
    return rows


def find_edges(rows: pa.RecordBatch, neighbors: Neighbors, starts: Int64Array) -> tuple[BoolArray, BoolArray]:
    """Return which rows may have a neighbor in another run, and which are needed to compute such rows of any run."""
    is_pending = np.zeros(len(rows), np.bool_)
    subsets = [(_present_rows(rows, among), *reach(columns)) for among, columns in neighbors.by_rows().items()]
    for present, before, after in subsets:
        _mark_around(is_pending, present, starts, after, before)
    is_edge = is_pending.copy()
    pending = np.flatnonzero(is_pending)
    for present, before, after in subsets:
        _mark_around(is_edge, present, starts, before, after)
        _mark_around(is_edge, present, pending, before, after + 1)
    return is_pending, is_edge


def reach(columns: Sequence[NeighborColumn]) -> tuple[int, int]:
    """Return how many rows before and after the current one some columns read."""
    return max(0, *(-column.first for column in columns)), max(0, *(column.last for column in columns))


def _present_rows(rows: pa.RecordBatch, name: str) -> Int64Array | None:
    """Return the rows in which a column is not null, or None for all rows."""
    return np.flatnonzero(_validity(rows[name])) if name and rows[name].null_count else None


def _validity(values: pa.Array) -> BoolArray:
    return np.asarray(from_arrow(values.is_valid(), ClientType.BOOLEAN).values)


def _indexes(positions: Int64Array, valid: BoolArray) -> pa.Array:
    return to_arrow(Column(DataType.INT64, positions, valid), ClientType.INT64)


def _mark_around(marks: BoolArray, present: Int64Array | None, anchors: Int64Array, before: int, after: int) -> None:
    """Mark the last `before` present rows below each of the ascending anchors, and the first `after` from it on."""
    anchors = anchors if present is None else present.searchsorted(anchors)
    ends = np.minimum(anchors + after, len(marks if present is None else present))
    begins = np.maximum(anchors - before, np.append(0, ends)[:-1])
    offsets = offsets_of(ends - begins)
    marked = np.arange(offsets[-1]) + (begins - offsets[:-1]).repeat(ends - begins)
    marks[marked if present is None else present[marked]] = True


def _compute(column: NeighborColumn, values: pa.Array, starts: Int64Array) -> pa.Array:
    if column.function == "shift":
        return _shifted(values, column.first, starts)
    valid = _validity(values)
    if column.function == "count":
        return integer_array(_moving(np.add, 0, valid.astype(np.int16), column, starts))
    operation, identity = _OPERATIONS[column.function]
    numbers = np.asarray(from_arrow(values, ClientType.DOUBLE).values)
    numbers = np.where(valid, numbers, identity) if values.null_count else numbers
    with np.errstate(all="ignore"):
        results = _moving(operation, identity, numbers, column, starts)
    has_value = _moving(np.logical_or, False, valid, column, starts)
    return to_arrow(Column(DataType.DOUBLE, results, has_value), ClientType.DOUBLE)


def _shifted(values: pa.Array, offset: int, starts: Int64Array) -> pa.Array:
    """Return for each row the value that is `offset` rows later in its run."""
    if len(starts) > 2 or abs(offset) >= len(values):
        sources = np.arange(len(values)) + offset
        counts = np.diff(starts)
        is_inside = (sources >= starts[:-1].repeat(counts)) & (sources < starts[1:].repeat(counts))
        return values.take(_indexes(sources, is_inside))
    nulls = pa.nulls(abs(offset), values.type)
    return pa.concat_arrays([nulls, values[:offset]] if offset < 0 else [values[offset:], nulls])


def _moving(operation: np.ufunc, identity: float, values: Array, column: NeighborColumn, starts: Int64Array) -> Array:
    """Combine the values in each row's frame.

    Frames are built from blocks whose widths double. Unlike a difference of running sums, this keeps a large value
    from affecting the frames that do not contain it.
    """
    gap = max(reach([column]))
    rows: slice | Int64Array = slice(0, len(values))
    if len(starts) > 2:
        rows = np.arange(len(values)) + (gap * np.arange(len(starts) - 1)).repeat(np.diff(starts))
    length = len(values) + gap * (len(starts) - 2)
    padded = np.full(length + 2 * gap, identity, values.dtype)
    padded[gap:][rows] = values
    blocks = padded[gap + column.first :]
    frames: Array = blocks[:length]
    missing = column.last - column.first
    blocks = blocks[1:]
    width = 1
    while missing:
        if missing & width:
            frames = operation(frames, blocks[:length])
            blocks = blocks[width:]
            missing -= width
        if missing:
            blocks = operation(blocks[:-width], blocks[width:])
            width *= 2
    return frames[rows]
