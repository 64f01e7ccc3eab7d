"""The aggregations of the tree dialect: which types they take and give."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from iotdb_cluster.query.expressions.values import DOUBLE, EXECUTE_ERROR, INT64, NUMBERS, Kind, Leaf, Value, refuse

_NUMERIC = ("AVG", "SUM", "EXTREME", "STDDEV", "STDDEV_POP", "STDDEV_SAMP", "VARIANCE", "VAR_POP", "VAR_SAMP")
_ORDERED = (*NUMBERS, "STRING", "DATE", "TIMESTAMP")
VARIANCES = frozenset(("stddev", "stddev_pop", "stddev_samp", "variance", "var_pop", "var_samp"))
BEST_BY = frozenset(("max_by", "min_by"))
_OF_TIME = frozenset(("count", "min_time", "max_time", "time_duration", "count_if", "count_time"))
_OF_VALUE = frozenset(("min_value", "max_value", "extreme", "first_value", "last_value", "mode"))
AGGREGATIONS = frozenset(("sum", "avg")) | VARIANCES | BEST_BY | _OF_TIME | _OF_VALUE


@dataclass(frozen=True, slots=True)
class AggregateCall:
    """An aggregation of compiled arguments; equal to another of the same names and leaves.

    `merged`: the arguments of several calls, whose points count together (GROUP BY LEVEL and TAGS). `keep`: of
    COUNT_IF, the relation and number that the length of a run must satisfy. `ignore_null`: of COUNT_IF.
    """

    function: str
    names: tuple[str, ...]
    leaves: tuple[Leaf, ...]
    keep: tuple[str, int] | None = None
    ignore_null: bool = True
    merged: bool = False
    arguments: tuple[Value, ...] = field(compare=False, default=())
    kind: Kind = field(compare=False, default=INT64)


def aggregate_call(
    function: str,
    arguments: Sequence[Value],
    kind: Kind,
    *,
    keep: tuple[str, int] | None = None,
    ignore_null: bool = True,
    merged: bool = False,
) -> AggregateCall:
    leaves = tuple(dict.fromkeys(leaf for one in arguments for leaf in one.leaves))
    names = tuple(one.name for one in arguments)
    return AggregateCall(function, names, leaves, keep, ignore_null, merged, tuple(arguments), kind)


def kind_of(function: str, arguments: Sequence[Value], name: str) -> Kind:
    """The result's kind; raises CallerError where the aggregation does not take the arguments."""
    expected = 2 if function in BEST_BY else 1
    if len(arguments) != expected:
        raise refuse(
            f"Error size of input expressions. expression: {name}, actual size: {len(arguments)}, "
            f"expected size: [{expected}]."
        )
    kind = arguments[0].kind
    if function.upper() in _NUMERIC and not kind.is_number:
        raise refuse(
            f"Aggregate functions [{', '.join(_NUMERIC)}] only support numeric data types [{', '.join(NUMBERS)}]"
        )
    if function in ("min_value", "max_value") and kind.name not in _ORDERED:
        raise refuse(f"Aggregate functions [MIN_VALUE, MAX_VALUE] only support data types [{', '.join(_ORDERED)}]")
    if function == "count_if" and kind.name != "BOOLEAN":
        raise refuse("Input series of Aggregation function [count_if] only supports data type [BOOLEAN]")
    if function in BEST_BY and arguments[1].kind.name not in _ORDERED:
        raise refuse(f"Unsupported data type in MaxBy/MinBy: {arguments[1].kind.name}", EXECUTE_ERROR)
    if function in _OF_TIME:
        return INT64
    return kind if function in _OF_VALUE | BEST_BY else DOUBLE
