"""Series functions that compare neighboring points or select points."""

from __future__ import annotations

import heapq
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import Array, Column, Int64Array, RowBatch, TextColumn
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.expressions.values import DOUBLE, INT64, NUMBERS, CompiledValue, Leaf, ValueKind, invalid_query
from iotdb_cluster.query.functions.definitions import (
    ANY,
    NUMBER,
    SAME_TYPE,
    FunctionInput,
    FunctionOption,
    Options,
    SeriesFunction,
    Transform,
    parse_int64,
)
from iotdb_cluster.sql.times import integer_of

K_MAX = 1000


@dataclass(frozen=True, slots=True)
class SeriesCall:
    """A type-checked call of a series function, which produces its own rows. Calls with the same name are equal."""

    name: str
    leaves: tuple[Leaf, ...]
    argument: CompiledValue = field(compare=False)
    function: SeriesFunction = field(compare=False)
    kind: ValueKind = field(compare=False)
    options: Options = field(compare=False)


def _deltas(compute: Callable[[Array, Int64Array], Array], *, of_values: bool = True) -> Callable[..., Transform]:
    """Return a factory of transforms that apply `compute(value change, elapsed time)` to consecutive points."""

    def transform(rows: RowBatch, _last: bool, *, reverse: bool) -> tuple[RowBatch, RowBatch | None]:
        earlier, later = (slice(1, None), slice(-1)) if reverse else (slice(-1), slice(1, None))
        values = np.asarray(rows.columns[0].values) if of_values else rows.times
        cells = compute(values[later] - values[earlier], rows.times[later] - rows.times[earlier])
        return RowBatch(rows.times[later], [Column(_TYPES[cells.dtype], cells)]), rows[-1:]

    return lambda reverse=False: partial(transform, reverse=reverse)


_TYPES = {DataType[name].dtype: DataType[name] for name in NUMBERS}


def _rate(change: Array, elapsed: Int64Array) -> Array:
    return change.astype(np.float64) / elapsed.astype(np.float64)


def _parse_k(text: str) -> int:
    k = integer_of(text.strip()) or 0
    if not 0 < k <= K_MAX:
        raise invalid_query(f"k has to be greater than 0 and less than or equal to {K_MAX}.")
    return k


def _top_k(k: int, *, greatest: bool, reverse: bool = False) -> Transform:
    """Return a transform that keeps the k greatest or least values.

    Ties go to the first row, or with `reverse` to the last. NaN is the greatest value.
    """

    def transform(rows: RowBatch, last: bool) -> tuple[RowBatch, RowBatch | None]:
        if len(rows) > k:
            positions = np.arange(len(rows))[:: -1 if reverse else 1]
            values = rows.columns[0].values[positions] if reverse else rows.columns[0].values
            order: Any
            if isinstance(values, TextColumn):
                pick = heapq.nlargest if greatest else heapq.nsmallest
                order = pick(k, range(len(rows)), key=values.tolist().__getitem__)
            elif greatest:  # reversed twice, so that the first of equal values stays first
                order = (len(rows) - 1 - np.argsort(values[::-1], kind="stable"))[::-1]
            else:
                order = np.argsort(values, kind="stable")
            rows = rows[np.sort(positions[order[:k]])]
        return (rows, None) if last else (rows[:0], rows)

    return transform


class _ChangePoints:
    """A transform that keeps the first point, and each point whose value differs from the previous one."""

    def __init__(self) -> None:
        self._started = False

    def __call__(self, rows: RowBatch, _last: bool) -> tuple[RowBatch, RowBatch | None]:
        values = rows.columns[0].values
        cells = np.array(values.tolist(), object) if isinstance(values, TextColumn) else values
        # After the first batch, the first row is the last one of the previous batch.
        changes = np.concatenate(([not self._started], cells[1:] != cells[:-1]))
        self._started = True
        return rows[changes], rows[-1:]


class _Runs:
    """A transform that emits the length or duration of each run of zeros (or non-zeros), at the run's first time."""

    def __init__(self, minimum: int | None, maximum: int | None, *, zero: bool, count: bool) -> None:
        self._zero, self._count = zero, count
        self._minimum, self._maximum = minimum or 0, INT64_MAX if maximum is None else maximum
        self._omitted = 0  # rows between the first and the last one of the open run

    def __call__(self, rows: RowBatch, last: bool) -> tuple[RowBatch, RowBatch | None]:
        is_zero = np.asarray(rows.columns[0].values) == 0
        begin = np.flatnonzero(np.concatenate(([True], is_zero[1:] != is_zero[:-1])))
        end = np.append(begin[1:], len(rows))
        lengths = end - begin
        lengths[0] += self._omitted
        edges = np.unique([begin[-1], end[-1] - 1])
        self._omitted = int(lengths[-1]) - len(edges)
        selected = is_zero[begin] == self._zero
        selected[-1] &= last
        values = lengths if self._count else np.abs(rows.times[end - 1] - rows.times[begin])
        selected &= (values >= self._minimum) & (values <= self._maximum)
        return RowBatch(rows.times[begin], [Column(DataType.INT64, values)])[selected], rows[edges]


def _run_function(name: str, description: str, result: str, *, zero: bool, count: bool) -> SeriesFunction:
    return SeriesFunction(
        name,
        (FunctionInput("x", (*NUMBERS, "BOOLEAN")),),
        INT64,
        f"{description}, at its first point, if that is between `min` and `max`.",
        f"{name}(v) -> {result}",
        partial(_Runs, zero=zero, count=count),
        attributes=(FunctionOption("min", parse_int64, None), FunctionOption("max", parse_int64, None)),
        conflict=lambda minimum, maximum: (
            "max must not be less than min" if maximum is not None and maximum < (minimum or 0) else None
        ),
    )


_SORTABLE = FunctionInput("x", (*NUMBERS, "TEXT", "STRING", "DATE", "TIMESTAMP"))

# fmt: off
FUNCTIONS: tuple[SeriesFunction, ...] = (
    SeriesFunction(
        "DIFFERENCE", (NUMBER,), SAME_TYPE, "Change since the previous point.",
        "DIFFERENCE(v) -> 2: -5, 4: 0, 5: 9, 7: -7, 8: 4", _deltas(lambda change, _: change), legacy=True,
        java_class="UDTFCommonValueDifference"),
    SeriesFunction(
        "NON_NEGATIVE_DIFFERENCE", (NUMBER,), SAME_TYPE, "Absolute change since the previous point.",
        "NON_NEGATIVE_DIFFERENCE(v) -> 2: 5, 4: 0, 5: 9, 7: 7, 8: 4", _deltas(lambda change, _: np.abs(change)),
        legacy=True, java_class="UDTFNonNegativeValueDifference"),
    SeriesFunction(
        "TIME_DIFFERENCE", (ANY,), INT64, "Time since the previous point.",
        "TIME_DIFFERENCE(v) -> 2: 1, 4: 2, 5: 1, 7: 2, 8: 1", _deltas(lambda _, elapsed: elapsed, of_values=False),
        legacy=True),
    SeriesFunction(
        "DERIVATIVE", (NUMBER,), DOUBLE, "Change per timestamp unit since the previous point.",
        "DERIVATIVE(v) -> 2: -5, 4: 0, 5: 9, 7: -3.5, 8: 4", _deltas(_rate), legacy=True,
        java_class="UDTFCommonDerivative"),
    SeriesFunction(
        "NON_NEGATIVE_DERIVATIVE", (NUMBER,), DOUBLE, "Absolute value of the derivative.",
        "NON_NEGATIVE_DERIVATIVE(v) -> 2: 5, 4: 0, 5: 9, 7: 3.5, 8: 4",
        _deltas(lambda change, elapsed: np.abs(_rate(change, elapsed))), legacy=True),
    SeriesFunction(
        "TOP_K", (_SORTABLE,), SAME_TYPE, f"The k greatest points; k is at most {K_MAX}.",
        "TOP_K(v, 'k'='2') -> 5: 9, 8: 6",
        partial(_top_k, greatest=True), attributes=(FunctionOption("k", _parse_k),), legacy=True),
    SeriesFunction(
        "BOTTOM_K", (_SORTABLE,), SAME_TYPE, f"The k least points; k is at most {K_MAX}.",
        "BOTTOM_K(v, 'k'='1') -> 2: 0",
        partial(_top_k, greatest=False), attributes=(FunctionOption("k", _parse_k),), legacy=True),
    SeriesFunction(
        "CHANGE_POINTS", (ANY,), SAME_TYPE, "The points whose value differs from the previous one.",
        "CHANGE_POINTS(v) -> 1: 5, 2: 0, 5: 9, 7: 2, 8: 6", _ChangePoints),
    _run_function("ZERO_COUNT", "Number of points in each run of zeros (or false)", "2: 2", zero=True, count=True),
    _run_function("NON_ZERO_COUNT", "Number of points in each run without a zero", "1: 1, 5: 3", zero=False,
        count=True),
    _run_function("ZERO_DURATION", "Duration of each run of zeros (or false)", "2: 2", zero=True, count=False),
    _run_function("NON_ZERO_DURATION", "Duration of each run without a zero", "1: 0, 5: 3", zero=False, count=False),
)
# fmt: on
LEGACY_VARIANTS = [replace(function, chronological=True) for function in FUNCTIONS if function.legacy]
