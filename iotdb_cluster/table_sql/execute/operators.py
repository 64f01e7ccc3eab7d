"""Runs the physical operators of a `DirectPlan` on Arrow arrays."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.common.columns import Array, BoolArray, Int64Array
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.runtime.cancellation import interruptible, is_inline
from iotdb_cluster.table_sql.execute.engine import EngineNeededError
from iotdb_cluster.table_sql.execute.inputs import OpenInput, Read
from iotdb_cluster.table_sql.plan.operators import (
    ColumnSource,
    DirectPlan,
    EndValue,
    FilterRows,
    LimitRows,
    NumberRows,
    PhysicalOperator,
    ProjectRows,
    RepeatedConstant,
    RequireWholeGroups,
    SortColumn,
    SortRows,
    StateMean,
    WindowSeconds,
    WindowStart,
)
from iotdb_cluster.table_sql.plan.scans import StateColumns
from iotdb_cluster.tables.arrays import array_of, column_of, integer_array, to_int64
from iotdb_cluster.tables.scans.value_tests import passing_rows

CELLS_MAX = tunable(1 << 19, tests=(64,))  # rows times columns of a small input
# So few are a small input with any number of columns, each of which is costly for the engine to plan.
SMALL_ROWS = tunable(256, tests=(4,))
INLINE_SORTED_MAX = tunable(16_384, tests=(8,))  # rows times keys that are sorted on the event loop
# From this many, taking the rows of one batch is faster than those of each array.
BATCH_TAKEN_COLUMNS_MIN = tunable(8, tests=(1,))
MAGNITUDE_MAX = 1 << 61  # with larger times or widths a window's start may overflow, which the engine reports


class _Rows(NamedTuple):
    length: int
    columns: dict[str, pa.Array]

    @classmethod
    def of(cls, batch: pa.RecordBatch) -> _Rows:
        return cls(batch.num_rows, dict(zip(batch.schema.names, batch.columns, strict=True)))

    def take(self, positions: Int64Array) -> _Rows:
        indexes = integer_array(positions)
        distinct = {id(array): array for array in self.columns.values()}  # a column can have many names
        if len(distinct) < BATCH_TAKEN_COLUMNS_MIN:
            taken = {key: array.take(indexes) for key, array in distinct.items()}
        else:
            batch = pa.RecordBatch.from_arrays(list(distinct.values()), names=[""] * len(distinct))
            taken = dict(zip(distinct, batch.take(indexes).columns, strict=True))
        return _Rows(len(positions), {name: taken[id(array)] for name, array in self.columns.items()})


def direct_batches(plan: DirectPlan, opened: OpenInput | None, read: Read | None) -> Iterator[pa.RecordBatch] | None:
    """Return the batches of a query's result, or None if its input needs the engine."""
    operators = plan.operators
    if opened is None:
        return iter((_run(operators, plan.results, _Rows(1, {})),))
    if opened.devices <= 1:
        operators = tuple(each for each in operators if not (isinstance(each, SortRows) and each.is_device_order))
    if all(_streams(each, opened) for each in operators):
        return (_run(operators, plan.results, _Rows.of(batch)) for batch in opened.as_input(read).batches())
    width = len(opened.schema) + sum([len(each.columns) for each in operators if isinstance(each, ProjectRows)])
    if not opened.is_complete or opened.rows > max(CELLS_MAX // width, SMALL_ROWS):
        return None
    if not opened.ahead:  # an aggregation without keys has a row even then
        return None if RequireWholeGroups(()) in operators else iter(())
    reservation = Reservation("the rows of its result", 2 * opened.ahead_bytes)
    batch = opened.ahead[0] if len(opened.ahead) == 1 else pa.concat_batches(opened.ahead)
    try:
        return iter((_run(operators, plan.results, _Rows.of(batch)),))
    except EngineNeededError:
        reservation.release()
        return None


def _streams(operator: PhysicalOperator, opened: OpenInput) -> bool:
    """Return whether an operator can take any number of rows batch by batch, in about the memory that they have."""
    if not isinstance(operator, ProjectRows):
        return isinstance(operator, FilterRows)
    scan = opened.plan
    for source in operator.columns.values():
        if not isinstance(source, str) and (
            not isinstance(scan.form, StateColumns) or isinstance(source, RepeatedConstant)
        ):
            return False
        if isinstance(source, WindowStart) and _may_overflow(source, scan.low, scan.high):
            return False
    return True


def _may_overflow(window: WindowStart, low: int, high: int) -> bool:
    return max(-low, high, window.width, abs(window.origin)) > MAGNITUDE_MAX


def _run(operators: Sequence[PhysicalOperator], results: Sequence[str], rows: _Rows) -> pa.RecordBatch:
    for operator in interruptible(operators):
        rows = _apply(operator, rows)
    return pa.RecordBatch.from_arrays([rows.columns[name] for name in results], names=results)


def _apply(operator: PhysicalOperator, rows: _Rows) -> _Rows:
    """Return the output of an operator. Raises EngineNeededError."""
    match operator:
        case ProjectRows(sources, keeps_input):
            columns = {name: _column(source, rows) for name, source in sources.items()}
            return _Rows(rows.length, rows.columns | columns if keeps_input else columns)
        case FilterRows(alternatives):
            passing = passing_rows(alternatives, rows.columns)
            return rows if len(passing) == rows.length else rows.take(passing)
        case RequireWholeGroups(keys):
            if rows.length > 1 and not _partitions(rows, keys, ())[1].all():
                raise EngineNeededError
            return rows
        case NumberRows(column, partition, order):
            positions, is_first = _partitions(rows, partition, order)
            counted = np.arange(rows.length)
            numbers = np.empty(rows.length, np.int64)
            numbers[positions] = counted - np.maximum.accumulate(counted * is_first) + 1
            return _Rows(rows.length, rows.columns | {column: integer_array(numbers)})
        case SortRows(order):
            if rows.length <= 1:
                return rows
            positions = np.lexsort(_sort_keys(rows, order)[::-1])
            return rows if (positions[1:] > positions[:-1]).all() else rows.take(positions)
        case LimitRows(offset, limit):
            kept = range(rows.length)[offset:][:limit]
            return rows if len(kept) == rows.length else rows.take(np.arange(kept.start, kept.stop))


def _column(source: ColumnSource, rows: _Rows) -> pa.Array:
    columns = rows.columns
    match source:
        case str():
            return columns[source]
        case WindowStart(time, width, origin):
            times = to_int64(columns[time])
            if _may_overflow(source, int(times.min(initial=0)), int(times.max(initial=0))):
                raise EngineNeededError
            return integer_array(times - (times - origin) % width)
        case WindowSeconds(start, per_second):
            return integer_array(to_int64(columns[start]) // per_second)
        case StateMean(total, points):
            return pc.divide(columns[total], columns[points])
        case EndValue(left, right, value):
            is_kept = columns[left].is_valid() if left == right else pc.equal(columns[left], columns[right])
            if is_kept.true_count == rows.length:
                return columns[value]
            positions = integer_array(np.arange(rows.length))
            return columns[value].take(pc.if_else(is_kept, positions, pa.nulls(rows.length, pa.int64())))
        case RepeatedConstant(constant, kind):
            single = array_of([constant], kind)
            single = single if kind.stored_type.width else single.dictionary_encode()
            return single.take(integer_array(np.zeros(rows.length, np.int64)))


def _partitions(rows: _Rows, partition: Sequence[str], order: Sequence[SortColumn]) -> tuple[Int64Array, BoolArray]:
    """Return the positions of the rows sorted by partition and order, and for each whether it starts a partition."""
    grouping = _sort_keys(rows, list(map(SortColumn, partition)))
    keys = [*grouping, *_sort_keys(rows, order)]
    positions = np.lexsort(keys[::-1]) if keys else np.arange(rows.length)
    is_first = np.arange(rows.length) == 0
    for key in grouping:
        ordered = key[positions]
        is_first[1:] |= ordered[1:] != ordered[:-1]
    return positions, is_first


def _sort_keys(rows: _Rows, order: Sequence[SortColumn]) -> list[Array]:
    """Return integer arrays whose ascending order is this order, the most significant one first."""
    if rows.length * len(order) > INLINE_SORTED_MAX and is_inline():
        raise EngineNeededError
    keys: list[Array] = []
    for name, descending, nulls_first in interruptible(order):
        codes, valid = _codes(rows.columns[name])
        if valid is not None:
            keys.append(valid if nulls_first else ~valid)
            codes = codes * valid
        keys.append(~codes if descending else codes)
    return keys


def _codes(array: pa.Array) -> tuple[Int64Array, BoolArray | None]:
    """Return integers that compare as the engine compares the values, and the mask of those that are not null."""
    if isinstance(array, pa.DictionaryArray):
        array = integer_array(_codes(array.dictionary)[0]).take(array.indices)
    elif pa.types.is_large_string(array.type) or pa.types.is_large_binary(array.type):
        valid = np.asarray(column_of(array.is_valid()).values) if array.null_count else None
        return to_int64(pc.rank(array, tiebreaker="dense").view(pa.int64())), valid
    column = column_of(array)
    values = np.asarray(column.values)
    if values.dtype.kind != "f":
        return values.astype(np.int64, copy=False), column.valid
    # Without the sign, the bits of floats ascend with their magnitudes. Both zeros are equal, and NaN is the greatest.
    bits = values.view(f"i{values.itemsize}")
    magnitudes = (bits & np.iinfo(bits.dtype).max).astype(np.int64)
    return np.where(np.isnan(values), INT64_MAX, np.where(bits < 0, -magnitudes, magnitudes)), column.valid
