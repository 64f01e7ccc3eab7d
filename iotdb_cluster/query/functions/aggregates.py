"""Calls of aggregate functions, and the aggregations that data groups compute from their statistics."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from operator import attrgetter

import numpy as np

from iotdb_cluster.common.columns import Array, Column, Int64Array, Values
from iotdb_cluster.common.errors import check
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.aggregation import partials
from iotdb_cluster.query.expressions.values import DOUBLE, INT64, NUMBERS, CompiledValue, Leaf, ValueKind
from iotdb_cluster.query.functions.definitions import ANY, SAME_TYPE, AggregateFunction, Fold, FunctionInput, Options
from iotdb_cluster.query.functions.row_aggregates import NUMERIC, ORDERED, BestFold
from iotdb_cluster.query.requests import Needs
from iotdb_cluster.storage.statistics.states import Partials


@dataclass(frozen=True, slots=True)
class AggregateCall:
    """A type-checked call of an aggregate function. Calls with the same function, options and arguments are equal.

    `merged`: the arguments are those of several calls, whose points count together (GROUP BY LEVEL and TAGS).
    """

    function: AggregateFunction
    options: Options
    names: tuple[str, ...]
    leaves: tuple[Leaf, ...]
    merged: bool
    arguments: tuple[CompiledValue, ...] = field(compare=False)
    kind: ValueKind = field(compare=False)

    @classmethod
    def of(
        cls,
        function: AggregateFunction,
        arguments: Sequence[CompiledValue],
        kind: ValueKind,
        options: Options,
        merged: bool = False,
    ) -> AggregateCall:
        leaves = tuple(dict.fromkeys(leaf for argument in arguments for leaf in argument.leaves))
        return cls(
            function, options, tuple(argument.name for argument in arguments), leaves, merged, tuple(arguments), kind
        )

    @property
    def label(self) -> str:
        """The call as EXPLAIN shows it."""
        return f"{self.function.name.lower()}({', '.join(dict.fromkeys(self.names))})"

    @property
    def is_partial(self) -> bool:
        """True if the aggregation's state is a `Partials`, which data groups can compute."""
        function = self.function
        return function.is_partial and (function.fold is None or self.kind.type is not DataType.TEXT)

    @property
    def reads_nulls(self) -> bool:
        """True if rows in which the argument is null can change the result."""
        names = [option.name for option in (*self.function.constants, *self.function.attributes)]
        return ("ignoreNull", False) in zip(names, self.options, strict=True)

    def fold(self) -> Fold:
        fold = self.function.fold
        return PartialFold(self.function) if fold is None or self.is_partial else fold(*self.options)


class PartialFold:
    """The `Fold` that computes `Partials` states from rows, for aggregations that are not pushed down."""

    def __init__(self, function: AggregateFunction) -> None:
        self._function, self._needs = function, function.needs

    def aggregate(self, times: Int64Array, columns: Sequence[Column], starts: Int64Array, ends: Int64Array) -> Partials:
        return partials.merge([partials.of_points(times, column, starts, ends, self._needs) for column in columns])

    def reduce(
        self, pieces: Sequence[Partials], index: Int64Array | None, window_of: Int64Array, window_count: int
    ) -> Partials:
        return partials.reduce_pieces(pieces, index, window_of, window_count)

    def nbytes(self, state: Partials) -> int:
        return partials.state_bytes(self._needs) * len(state) + partials.text_bytes(state)

    def finish(self, state: Partials) -> Column:
        return self._function.finish(state)


def _null_if_empty(cells: Callable[[Partials], Values], kind: ValueKind | None = None) -> Callable[[Partials], Column]:
    """Return a function that turns states into a result column, with nulls for windows without points.

    The column has the type of the series unless `kind` is given.
    """

    def finish(state: Partials) -> Column:
        values, present = cells(state), state.count > 0
        check(values is not None, "the state lacks a part that the function needs")
        return Column(state.type if kind is None else kind.type, values, None if present.all() else present)

    return finish


def _mean(state: Partials) -> Array:
    with np.errstate(invalid="ignore"):
        means: Array = np.asarray(state.sum_hi) / np.maximum(state.count, 1)
        return means


def _extreme(state: Partials) -> Array:
    return greater_magnitude(np.asarray(state.low), np.asarray(state.high))


def greater_magnitude(low: Array, high: Array) -> Array:
    """Return, for each minimum and maximum, the one that is farther from zero; the maximum if they tie."""
    if low.dtype.kind == "i":
        # Negated, not absolute: the lowest integer has no positive counterpart.
        return np.where((low < 0) & ((high < 0) | (low < -high)), low, high)
    return np.where(np.abs(low) > np.abs(high), low, high)


_ORDERED = FunctionInput(
    "x", ORDERED, f"Aggregate functions [MIN_VALUE, MAX_VALUE] only support data types [{', '.join(ORDERED)}]"
)

# fmt: off
_SUM = AggregateFunction(
    "SUM", (NUMERIC,), DOUBLE, "Sum of the values.", "SUM(n) -> 18", legacy=True,
    finish=_null_if_empty(attrgetter("sum_hi"), DOUBLE), needs=Needs.SUM)
FUNCTIONS: tuple[AggregateFunction, ...] = (
    AggregateFunction(
        "COUNT", (ANY,), INT64, "Number of values.", "COUNT(n) -> 3", legacy=True,
        finish=lambda state: Column(DataType.INT64, state.count)),
    _SUM,
    AggregateFunction(
        "AVG", (NUMERIC,), DOUBLE, "Arithmetic mean.", "AVG(n) -> 6", legacy=True,
        finish=_null_if_empty(_mean, DOUBLE), needs=Needs.SUM),
    AggregateFunction(
        "MIN_VALUE", (_ORDERED,), SAME_TYPE, "The least value.", "MIN_VALUE(x) -> -0.5", legacy=True,
        finish=_null_if_empty(attrgetter("low")), needs=Needs.EXTREMES,
        fold=partial(BestFold, greatest=False, inputs=1)),
    AggregateFunction(
        "MAX_VALUE", (_ORDERED,), SAME_TYPE, "The greatest value.", "MAX_VALUE(n) -> 10", legacy=True,
        finish=_null_if_empty(attrgetter("high")), needs=Needs.EXTREMES,
        fold=partial(BestFold, greatest=True, inputs=1)),
    AggregateFunction(
        "EXTREME", (NUMERIC,), SAME_TYPE, "The value with the greatest magnitude; the positive one if there is a tie.",
        "EXTREME(x - 1) -> -1.5", legacy=True, finish=_null_if_empty(_extreme), needs=Needs.EXTREMES),
    AggregateFunction(
        "FIRST_VALUE", (ANY,), SAME_TYPE, "The earliest value.", "FIRST_VALUE(s) -> 'pump'", legacy=True,
        finish=_null_if_empty(attrgetter("first")), needs=Needs.ENDS, needs_times=True),
    AggregateFunction(
        "LAST_VALUE", (ANY,), SAME_TYPE, "The latest value.", "LAST_VALUE(n) -> 10", legacy=True,
        finish=_null_if_empty(attrgetter("last")), needs=Needs.ENDS, needs_times=True),
    AggregateFunction(
        "MIN_TIME", (ANY,), INT64, "The earliest timestamp.", "MIN_TIME(n) -> 1", legacy=True,
        finish=_null_if_empty(attrgetter("first_time"), INT64), needs_times=True),
    AggregateFunction(
        "MAX_TIME", (ANY,), INT64, "The latest timestamp.", "MAX_TIME(n) -> 4", legacy=True,
        finish=_null_if_empty(attrgetter("last_time"), INT64), needs_times=True),
    AggregateFunction(
        "TIME_DURATION", (ANY,), INT64, "The latest timestamp minus the earliest.", "TIME_DURATION(n) -> 3",
        finish=_null_if_empty(lambda state: state.last_time - state.first_time, INT64), needs_times=True,
        sliding=False),
)
# fmt: on


def _legacy_variant(function: AggregateFunction, types: tuple[str, ...] = NUMBERS) -> AggregateFunction:
    """Return the variant of an aggregation with the input types and the error message of older dialects."""
    return replace(
        function,
        inputs=(FunctionInput("x", types, f"Unsupported data type in aggregation {function.name} : {{actual}}"),),
    )


_SUM_WITH_BOOLEANS = _legacy_variant(_SUM, (*NUMBERS, "BOOLEAN"))  # also counts true values
LEGACY_VARIANTS = [
    *(_legacy_variant(function) for function in FUNCTIONS if function.inputs[0].types),
    _SUM_WITH_BOOLEANS,
]
SUM_OR_ZERO = replace(
    _SUM_WITH_BOOLEANS,
    finish=lambda state: Column(DOUBLE.type, np.where(state.count > 0, np.asarray(state.sum_hi), 0.0)),
)
