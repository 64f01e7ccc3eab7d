"""Numbers the values of a column that has few, so that rows can be grouped without hashing."""

from __future__ import annotations

from typing import Any, NamedTuple

import msgspec
import numpy as np

from iotdb_cluster.common.columns import Array, Column, DictionaryText, Int64Array, TextColumn, concat_columns
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.tables.arrays import column_of, to_arrow
from iotdb_cluster.tables.scans.terms import UnsuitableRowsError

FEW_ROWS = tunable(4_096, tests=(4,))  # so few are tallied even if all differ, which is cheaper than changing the query
UNMERGED_STRINGS_MAX = tunable(256, tests=(0,))  # so small a dictionary rarely has repeats, which only add classes
TIME_MAX = 1 << 61  # differences of smaller times and widths cannot overflow


class TimeGrid(msgspec.Struct, frozen=True):
    """Windows of one `width` for the time `column`, in periods between which a zone's clock changes.

    Each period has its first time, its last time, and a time at which one of its windows would start.
    """

    column: str
    width: int
    periods: list[tuple[int, int, int]]


class CodedKey(NamedTuple):
    """A column whose row i is `values[codes[i]]`. Values may be repeated, or occur in no row."""

    codes: Array
    values: Column


def code_type(count: int) -> np.dtype[Any]:
    """Return the smallest integer type that holds a count and can index an array."""
    return np.min_scalar_type(count) if count < 1 << 32 else np.dtype(np.int64)


def coded_values(column: Column) -> CodedKey:
    """Number the strings, booleans or integers of a column, and its nulls. Raises UnsuitableRowsError."""
    if isinstance(column.values, TextColumn):
        codes, values = _coded_strings(column.values)
    elif column.type is DataType.BOOLEAN:
        codes = column.values.astype(np.uint8)
        values = Column(column.type, np.array([False, True]))
    else:
        codes, values = _coded_integers(column.type, column.values)
    if column.valid is None:
        return CodedKey(codes, values)
    codes = codes.astype(code_type(len(values)))
    codes += 1
    codes *= column.valid
    return CodedKey(codes, concat_columns([Column.nulls(column.type, 1), values]))


def _coded_strings(strings: TextColumn) -> CodedKey:
    if isinstance(strings, DictionaryText):
        if len(strings.dictionary) <= UNMERGED_STRINGS_MAX:
            return CodedKey(strings.codes, Column(DataType.TEXT, strings.dictionary))
        codes, values = _hashed(strings.dictionary)  # the dictionaries of several pages may repeat a string
        return CodedKey(codes.astype(code_type(len(values))).take(strings.codes), values)
    if len(strings) > FEW_ROWS and 2 * len(_hashed(strings[:FEW_ROWS]).values) > FEW_ROWS:
        raise UnsuitableRowsError
    return _hashed(strings)


def _hashed(strings: TextColumn) -> CodedKey:
    encoded = to_arrow(Column(DataType.TEXT, strings), ClientType.STRING).dictionary_encode()
    return CodedKey(np.asarray(column_of(encoded.indices).values), column_of(encoded.dictionary))


def _coded_integers(kind: DataType, integers: Array) -> CodedKey:
    lowest = integers.min()
    count = int(integers.max()) - int(lowest) + 1
    if count > max(FEW_ROWS, len(integers)):
        raise UnsuitableRowsError
    return CodedKey(integers - lowest, Column(kind, np.arange(count, dtype=integers.dtype) + lowest))


def coded_times(times: Int64Array, grid: TimeGrid) -> CodedKey:
    """Number the windows of some times. Each is represented by a time in their range. Raises UnsuitableRowsError."""
    low = int(times.min())
    high = int(times.max())
    width = grid.width
    is_covered = grid.periods[0][0] <= low and high <= grid.periods[-1][1] and max(-low, high, width) < TIME_MAX
    if not is_covered or (high - low) // width > max(FEW_ROWS, len(times)):
        raise UnsuitableRowsError
    starts = []
    for first, last, origin in grid.periods:
        if (begin := max(first, low)) <= (end := min(last, high)):
            aligned = begin - (begin - origin) % width
            starts.append(np.maximum(aligned + width * np.arange((end - aligned) // width + 1), begin))
    values = np.concatenate(starts)
    if len(starts) > 1:
        return CodedKey(values[1:].searchsorted(times, "right"), Column(DataType.INT64, values))
    # Narrow numbers are divided several times faster.
    codes = np.empty(len(times), code_type(max(width, high - aligned)))
    np.subtract(times, aligned, out=codes, casting="unsafe")
    codes //= width
    return CodedKey(codes, Column(DataType.INT64, values))
