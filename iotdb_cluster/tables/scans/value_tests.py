"""Filters that compare columns with constants, and so can be applied without an engine."""

from __future__ import annotations

import operator
from collections.abc import Mapping, Sequence
from functools import reduce

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables.arrays import Cells, array_of, arrow_of, column_of, integer_array, valid_rows

IS_NULL = "IS NULL"
IS_NOT_NULL = "IS NOT NULL"
COMPARISONS = {
    "=": operator.eq,
    "<>": operator.ne,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}


class ValueTest(msgspec.Struct, frozen=True, array_like=True):
    """A test for null, or a comparison of a column with a finite number or, for equality, with a string.

    Numbers are compared as in IEEE 754, except that NaN passes if the test `admits_nan`.
    """

    column: str
    symbol: str
    constant: int | float | str = 0
    admits_nan: bool = False


type RowFilter = tuple[tuple[ValueTest, ...], ...]
"""Alternatives. A row passes if it passes all tests of one."""
ALL_ROWS: RowFilter = ((),)


def passing_rows(alternatives: RowFilter, columns: Mapping[str, Cells] | pa.RecordBatch) -> Int64Array:
    """Return the positions of the rows that pass a filter."""
    masks = (reduce(operator.and_, (_passes(test, columns[test.column]) for test in tests)) for tests in alternatives)
    return np.flatnonzero(reduce(operator.or_, masks))


def filter_batch(alternatives: RowFilter, batch: pa.RecordBatch, names: Sequence[str]) -> pa.RecordBatch:
    """Return some columns of the rows that pass a filter. `ALL_ROWS` copies nothing."""
    columns = batch.select(names)
    return columns if alternatives == ALL_ROWS else columns.take(integer_array(passing_rows(alternatives, batch)))


def _passes(test: ValueTest, cells: Cells) -> BoolArray:
    if test.symbol in (IS_NULL, IS_NOT_NULL):
        return ~valid_rows(cells) if test.symbol == IS_NULL else valid_rows(cells)
    if isinstance(test.constant, str):
        is_equal = _flags(pc.is_in(arrow_of(cells), value_set=array_of([test.constant], ClientType.STRING)))
        return is_equal if test.symbol == "=" else ~is_equal & valid_rows(cells)
    column = column_of(cells)
    values = np.asarray(column.values)
    # A Python float would be rounded to the precision of the column.
    constant = np.float64(test.constant) if isinstance(test.constant, float) else np.int64(test.constant)
    passes: BoolArray = COMPARISONS[test.symbol](values, constant)
    if test.admits_nan and values.dtype.kind == "f":
        passes |= np.isnan(values)
    return passes if column.valid is None else passes & column.valid


def _flags(booleans: pa.Array) -> BoolArray:
    return np.asarray(column_of(booleans).values)
