"""Tallies: one row for each class of scanned rows that a fragment's keys and conditions cannot tell apart.

DuckDB then computes a function of a status once for each class, instead of once for each row.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa

from iotdb_cluster.common.columns import Array, Column, Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.statistics.states import run_starts
from iotdb_cluster.tables.arrays import integer_array, to_arrow, to_int64
from iotdb_cluster.tables.scans.tally_keys import FEW_ROWS, CodedKey, TimeGrid, code_type, coded_times, coded_values
from iotdb_cluster.tables.scans.terms import Term, UnsuitableRowsError, evaluate_term

ROWS = "class_rows"  # the column with the number of rows of each class
ROWS_PER_CLASS_MIN = 4  # with fewer, DuckDB is as fast on the rows themselves
VARIANCE_ROWS_PER_CLASS_MIN = 16  # DuckDB keeps a list of these classes
VARIANCE_VALUE_MAX = 1e100  # no sum of the squares of such values overflows
RUN_ROWS_MIN = tunable(12, tests=(1, 1_000))  # the average length from which runs of one class are added up first
COMPARED_CLASSES_MAX = tunable(12, tests=(0,))  # this many are counted faster by a comparison for each


class Tally(msgspec.Struct, frozen=True):
    """A query with the result of a grouped fragment, over one row for each class of its input.

    The rows of a class agree in their group of devices, their labels, the `keys` and their window of the `grid`. Its
    row has those columns, with any time of the window, and `ROWS`. For a measure `m`, it also has `m_count` and a
    column such as `m_sum` for each listed function, which is "sum", "min" or "max". Since cluster level 10, a
    float may also have "mean" and "variance", but only together with its extremes.
    """

    sql: str
    keys: dict[str, Term]
    grid: TimeGrid | None
    measures: dict[str, Term]
    functions: dict[str, list[str]]


def tally_rows(
    tally: Tally, devices: pa.RecordBatch, indexes: Int64Array, counts: Int64Array, columns: Mapping[str, Column]
) -> pa.RecordBatch | None:
    """Return the classes of some rows, or None if DuckDB should get the rows themselves.

    `devices` has the group and then the labels of each device. The next `counts[i]` rows belong to `indexes[i]`.
    """
    try:
        with np.errstate(all="ignore"):
            return _tally(tally, devices, indexes, counts, columns)
    except UnsuitableRowsError:
        return None


def _tally(
    tally: Tally, devices: pa.RecordBatch, indexes: Int64Array, counts: Int64Array, columns: Mapping[str, Column]
) -> pa.RecordBatch:
    keys = {name: coded_values(evaluate_term(term, columns)) for name, term in interruptible(tally.keys.items())}
    if tally.grid is not None:
        keys[tally.grid.column] = coded_times(np.asarray(columns[tally.grid.column].values), tally.grid)
    has_labels = devices.num_columns > 1
    owners = indexes if has_labels else to_int64(devices.column(0))[indexes]  # of the rows: devices, or their groups
    distinct = np.sort(owners)
    distinct = distinct[run_starts(distinct)]
    classes = _Classes(distinct.searchsorted(owners), counts, list(keys.values()), has_measures=bool(tally.measures))
    owner_codes, *codes = classes.codes
    owner = integer_array(distinct[owner_codes])
    arrays = dict(zip(devices.schema.names, devices.take(owner).columns if has_labels else [owner], strict=True))
    arrays |= {name: _array(key.values[own]) for (name, key), own in zip(keys.items(), codes, strict=True)}
    arrays[ROWS] = integer_array(classes.sizes)
    for name, term in interruptible(tally.measures.items()):
        for function, results in _measure(classes, evaluate_term(term, columns), tally.functions[name]):
            arrays[f"{name}_{function}"] = _array(results)
    return pa.RecordBatch.from_arrays(list(arrays.values()), names=list(arrays))


def _array(column: Column) -> pa.Array:
    return to_arrow(column, ClientType[column.type.name])


class _Classes:
    """The combinations of codes that occur in some rows: their `codes`, first the device's, and their `sizes`."""

    def __init__(
        self, device_codes: Int64Array, counts: Int64Array, keys: Sequence[CodedKey], *, has_measures: bool
    ) -> None:
        shape = int(device_codes.max()) + 1, *(len(key.values) for key in keys)
        self._slot_count = math.prod(shape)
        if self._slot_count > INT64_MAX:
            raise UnsuitableRowsError
        slot_type = code_type(self._slot_count)
        if shape[0] == 1 and keys:
            slots = keys[0].codes.astype(slot_type)
            keys = keys[1:]
        else:
            slots = device_codes.astype(slot_type).repeat(counts) if shape[0] > 1 else np.zeros(counts.sum(), slot_type)
        for key in keys:
            slots *= len(key.values)
            slots += key.codes.astype(slots.dtype, copy=False)
        rows = self._row_count = len(slots)
        classes_max = max(FEW_ROWS, rows // ROWS_PER_CLASS_MIN)
        are_runs_useful = has_measures or self._slot_count > COMPARED_CLASSES_MAX
        self._run_starts = _long_run_starts(slots) if are_runs_useful else None
        self._slots = slots if self._run_starts is None else slots[self._run_starts]
        combinations = None
        if self._slot_count > max(FEW_ROWS, rows):  # too many for an array of all, so those that occur are sorted
            if len(self._slots) > classes_max:
                raise UnsuitableRowsError
            combinations, self._slots = np.unique(self._slots, return_inverse=True)
            self._slot_count = len(combinations)
        sizes = self._slot_sizes(rows)
        self._used = np.flatnonzero(sizes)
        if len(self._used) > classes_max:
            raise UnsuitableRowsError
        self.sizes = sizes[self._used]
        self.codes = np.unravel_index(self._used if combinations is None else combinations, shape)

    def _slot_sizes(self, rows: int) -> Int64Array:
        if self._run_starts is not None:
            return self._by_slot(np.add, np.diff(self._run_starts, append=rows), 0)
        if self._slot_count <= COMPARED_CLASSES_MAX:
            sizes = [np.count_nonzero(self._slots == slot) for slot in range(1, self._slot_count)]
            return np.array([rows - sum(sizes), *sizes])
        self._slots = self._slots.astype(np.intp, copy=False)
        return np.bincount(self._slots)

    def _by_slot(self, function: np.ufunc, values: Array, neutral: float) -> Array:
        self._slots = self._slots.astype(np.intp, copy=False)
        results = np.full(self._slot_count, neutral, values.dtype)
        function.at(results, self._slots, values)
        return results

    def reduce(self, function: np.ufunc, values: Array, neutral: float) -> Array:
        """Combine the values of each class with a function, for which the `neutral` value changes no result."""
        values = values if self._run_starts is None else function.reduceat(values, self._run_starts)
        return self._by_slot(function, values, neutral)[self._used]

    def expand(self, by_class: Array) -> Array:
        """Return a new array in which each row has the value of its class."""
        by_slot = np.zeros(self._slot_count, by_class.dtype)
        by_slot[self._used] = by_class
        values: Array = by_slot[self._slots]
        return values if self._run_starts is None else values.repeat(np.diff(self._run_starts, append=self._row_count))


def _long_run_starts(slots: Array) -> Int64Array | None:
    """Return where each run of equal numbers starts, or None if the runs are short."""
    is_start = np.ones(len(slots), np.bool_)
    np.not_equal(slots[1:], slots[:-1], out=is_start[1:])
    return np.flatnonzero(is_start) if RUN_ROWS_MIN * np.count_nonzero(is_start) <= len(slots) else None


# Each function with its neutral value. NaN is greater than all numbers, as in DuckDB.
_FUNCTIONS: dict[DataType, dict[str, tuple[Any, float]]] = {
    DataType.INT64: {"sum": (np.add, 0), "min": (np.minimum, INT64_MAX), "max": (np.maximum, INT64_MIN)},
    DataType.DOUBLE: {"sum": (np.add, 0.0), "min": (np.fmin, math.nan), "max": (np.maximum, -math.inf)},
}


def _measure(classes: _Classes, column: Column, functions: Sequence[str]) -> Iterator[tuple[str, Column]]:
    """Yield the count of a column's values in each class, and then the result of each function."""
    counts = classes.sizes if column.valid is None else classes.reduce(np.add, column.valid.astype(np.int64), 0)
    yield "count", Column(DataType.INT64, counts)
    kind = DataType.DOUBLE if column.type in (DataType.FLOAT, DataType.DOUBLE) else DataType.INT64
    results = {}
    for name in filter(_FUNCTIONS[kind].__contains__, functions):
        function, neutral = _FUNCTIONS[kind][name]
        values = np.asarray(column.values, kind.dtype)
        values = values if column.valid is None else np.where(column.valid, values, neutral)
        if name == "sum" and kind is DataType.INT64 and _may_overflow(values):
            raise UnsuitableRowsError
        if name == "min" and kind is DataType.DOUBLE and "variance" not in functions:  # which refuses any NaN
            values = values * 1.0  # `fmin` need not skip a signaling NaN, which this makes quiet
        results[name] = classes.reduce(function, values, neutral)
    if "variance" in functions:
        results["mean"], results["variance"] = _moments(classes, column, counts, results["min"], results["max"])
    for name in functions:
        yield name, Column(kind, results[name], counts > 0)


def _moments(classes: _Classes, column: Column, counts: Int64Array, lows: Array, highs: Array) -> tuple[Array, Array]:
    """Return the mean and the population variance of each class, given its count and its extremes."""
    is_bounded = (counts == 0) | (np.maximum(-lows, highs) <= VARIANCE_VALUE_MAX)  # false for NaN
    if not is_bounded.all() or len(counts) > max(FEW_ROWS, len(column) // VARIANCE_ROWS_PER_CLASS_MIN):
        raise UnsuitableRowsError

    def means_of(numbers: Array) -> Array:
        present = numbers if column.valid is None else np.where(column.valid, numbers, 0.0)
        return classes.reduce(np.add, present, 0.0) / counts

    values = np.asarray(column.values, np.float64)
    centers = means_of(values).clip(lows, highs)
    deviations = classes.expand(centers)
    np.subtract(values, deviations, out=deviations)
    errors = means_of(deviations)  # what the first pass has lost by rounding
    squares = means_of(np.square(deviations, out=deviations))
    return centers + errors, np.maximum(squares - errors * errors, 0.0)


def _may_overflow(integers: Int64Array) -> bool:
    return max(-int(integers.min()), int(integers.max())) * len(integers) > INT64_MAX
