"""Merges the partial aggregates that an `AggregateCursor` with exact sums returns, as storage would merge them.

The batches here lack the columns `device` and `time`. A row of nulls stands for a device without rows.
"""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.common.columns import BoolArray, Column, Float64Array, Int64Array
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.storage.statistics.extremes import segment_maximums, segment_minimums
from iotdb_cluster.storage.statistics.states import run_starts
from iotdb_cluster.storage.statistics.sums import add_pairs, merged_sums
from iotdb_cluster.tables.arrays import ARROW_TYPES, column_of, to_arrow

_KINDS = {arrow: kind for kind, arrow in ARROW_TYPES.items()}


def indexes_or_null(positions: Int64Array) -> pa.Array:
    """Return an argument for `take` that selects these positions, and null for each negative one."""
    is_present = positions >= 0
    return to_arrow(Column(DataType.INT64, positions, None if is_present.all() else is_present), ClientType.INT64)


def merge_successive(earlier: pa.RecordBatch, later: pa.RecordBatch) -> pa.RecordBatch:
    """Merge the states of the same devices in two time ranges."""
    merged: dict[str, pa.Array] = {}
    for name in earlier.schema.names:
        old, new = earlier[name], later[name]
        part, _, number = name.partition("_")
        if part in ("rows", "count"):
            counts = pc.coalesce(pc.add(old, new), old, new)
            merged[name] = merged["rows"] if part == "count" and counts.equals(merged["rows"]) else counts  # shared
        elif part in ("first", "last"):
            merged[name] = pc.coalesce(old, new) if part == "first" else pc.coalesce(new, old)
        elif part in ("min", "max"):
            left, right = column_of(pc.coalesce(old, new)), column_of(pc.coalesce(new, old))
            pairs = np.column_stack([np.asarray(left.values), np.asarray(right.values)]).ravel()
            extremes = (segment_minimums if part == "min" else segment_maximums)(pairs, np.arange(0, len(pairs), 2))
            merged[name] = to_arrow(Column(left.type, extremes, left.valid), _KINDS[old.type])
        elif part == "sum":
            remainder = f"remainder_{number}"
            sums = _added(*(_addends(states[column]) for states in (earlier, later) for column in (name, remainder)))
            is_valid = column_of(old).mask() | column_of(new).mask()
            merged[name], merged[remainder] = (_doubles(values, is_valid) for values in sums)
    return pa.RecordBatch.from_arrays([merged[name] for name in earlier.schema.names], schema=earlier.schema)


def _addends(array: pa.Array) -> Float64Array:
    column = column_of(array)
    values = np.asarray(column.values)
    return values if column.valid is None else np.where(column.valid, values, 0)


def _doubles(values: Float64Array, is_valid: BoolArray | None = None) -> pa.Array:
    return to_arrow(Column(DataType.DOUBLE, values, is_valid), ClientType.DOUBLE)


def _added(
    left: Float64Array, left_remainder: Float64Array, right: Float64Array, right_remainder: Float64Array
) -> tuple[Float64Array, Float64Array]:
    with np.errstate(invalid="ignore", over="ignore"):
        total, remainder = add_pairs(left, left_remainder, right, right_remainder)
        is_finite = np.isfinite(remainder)
        return np.where(is_finite, total, left + right), np.where(is_finite, remainder, 0)


def merge_devices(states: pa.RecordBatch, groups: Int64Array) -> tuple[Int64Array, pa.RecordBatch]:
    """Merge states without first and last values by their `groups`. Return the distinct groups and their states."""
    order = groups.argsort(kind="stable")
    distinct, numbers = np.unique(groups, return_inverse=True)
    merged: dict[str, pa.Array] = {}
    for name in states.schema.names:
        part, _, number = name.partition("_")
        if part == "remainder":
            continue
        column = column_of(states[name])
        rows = order[column.mask()[order]]
        values, starts = np.asarray(column.values)[rows], run_starts(numbers[rows])
        positions = np.full(len(distinct), -1)
        positions[numbers[rows[starts]]] = np.arange(len(starts))
        indexes = indexes_or_null(positions)

        if part == "sum":
            remainder = f"remainder_{number}"
            sums = merged_sums(values, _addends(states[remainder])[rows], starts) if len(rows) else (values, values)
            merged[name], merged[remainder] = (_doubles(totals).take(indexes) for totals in sums)
            continue
        if part in ("rows", "count"):
            values = np.add.reduceat(values, starts)
        else:
            values = (segment_minimums if part in ("min", "first") else segment_maximums)(values, starts)
        merged[name] = to_arrow(Column(column.type, values), _KINDS[states[name].type]).take(indexes)
    return distinct, pa.RecordBatch.from_arrays([merged[name] for name in states.schema.names], schema=states.schema)
