"""`sum` and `avg`. Integers are added exactly, so that their sum does not depend on the plan.

Between nodes, a sum of integers is two doubles: its rounded value and the remainder.
"""

from __future__ import annotations

from iotdb_cluster.query.requests import Needs
from iotdb_cluster.tables.select.expressions.calls import (
    NUMBER,
    Partials,
    SqlCall,
    States,
    aggregate_function,
)
from iotdb_cluster.tables.select.expressions.types import DOUBLE, INT64, INTEGERS
from iotdb_cluster.tables.select.expressions.values import widen


def _sum(call: SqlCall) -> str:
    (value,) = call.values
    if value.type in INTEGERS:
        return f"CAST({call.apply('sum', value.sql)} AS DOUBLE)"
    return call.apply("sum", widen(value, DOUBLE).sql)


def _avg(call: SqlCall) -> str:
    (value,) = call.values
    if value.type in INTEGERS:  # DuckDB's own average would round differently from a merged one
        return f"({_sum(call)} / {call.apply('count', value.sql)})"
    return call.apply("avg", widen(value, DOUBLE).sql)


def _merged_integer_sum(rounded: str, remainder: str) -> str:
    return f"CAST(sum(CAST({rounded} AS HUGEINT) + CAST({remainder} AS HUGEINT)) AS DOUBLE)"


def _split_sum(call: SqlCall, partials: Partials) -> str:
    rounded = partials.aggregate(_sum(call), DOUBLE)
    if call.values[0].type not in INTEGERS:
        return f"sum({rounded})"
    remainder = f"CAST({call.apply('sum', *call.sql)} - CAST({_sum(call)} AS HUGEINT) AS DOUBLE)"
    return _merged_integer_sum(rounded, partials.aggregate(remainder, DOUBLE))


def _split_avg(call: SqlCall, partials: Partials) -> str:
    return f"{_split_sum(call, partials)} / sum({partials.aggregate(call.apply('count', *call.sql), INT64)})"


def _sum_from_states(call: SqlCall, states: States) -> str | None:
    (value,) = call.values
    if not states.is_number_field(value):
        return None
    rounded = states.column("sum", value, Needs.SUM)
    if states.are_merged and value.type in INTEGERS:
        return _merged_integer_sum(rounded, states.column("remainder", value, Needs.SUM))
    return states.merge("sum", rounded)


def _avg_from_states(call: SqlCall, states: States) -> str | None:
    total = _sum_from_states(call, states)
    count = total and states.count(call.values[0])
    return states.quotient(total, count) if total and count else None


# fmt: off
AVG = aggregate_function(
    "avg", (NUMBER,), DOUBLE, _avg, "Arithmetic mean.", "avg(n) -> 6.0", split=_split_avg, from_states=_avg_from_states)
SUMS = (
    aggregate_function(
        "sum", (NUMBER,), DOUBLE, _sum, "Sum.", "sum(n) -> 18.0", split=_split_sum, from_states=_sum_from_states),
    AVG,
)
# fmt: on
