"""`sum` and `avg`. Integers are added exactly, so that their sum does not depend on the plan.

Between nodes, a sum of integers is two doubles: its rounded value and the remainder.
"""

from __future__ import annotations

from functools import partial

from iotdb_cluster.query.requests import Needs
from iotdb_cluster.table_sql.expressions.calls import NUMBER, REAL, Partials, SqlAggregateFunction, SqlCall, States
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import DOUBLE, INT64, INTEGERS
from iotdb_cluster.table_sql.expressions.values import widen
from iotdb_cluster.table_sql.functions.moving import moving_aggregate, moving_average


def _sum(call: SqlCall) -> Sql:
    (value,) = call.values
    if value.type in INTEGERS:
        return Sql("CAST({} AS DOUBLE)", call.apply("sum", value.sql))
    return call.apply("sum", widen(value, DOUBLE).sql)


def _avg(call: SqlCall) -> Sql:
    (value,) = call.values
    if value.type in INTEGERS:  # DuckDB's own average would round differently from a merged one
        return Sql("({} / {})", _sum(call), call.apply("count", value.sql))
    return call.apply("avg", widen(value, DOUBLE).sql)


def _merged_integer_sum(rounded: Sql, remainder: Sql) -> Sql:
    return Sql("CAST(sum(CAST({} AS HUGEINT) + CAST({} AS HUGEINT)) AS DOUBLE)", rounded, remainder)


def _split_sum(call: SqlCall, partials: Partials) -> Sql:
    rounded = partials.aggregate(_sum(call), DOUBLE)
    if call.values[0].type not in INTEGERS:
        return Sql("sum({})", rounded)
    remainder = Sql("CAST({} - CAST({} AS HUGEINT) AS DOUBLE)", call.apply("sum", *call.sql), _sum(call))
    return _merged_integer_sum(rounded, partials.aggregate(remainder, DOUBLE))


def _split_avg(call: SqlCall, partials: Partials) -> Sql:
    return Sql("{} / sum({})", _split_sum(call, partials), partials.aggregate(call.apply("count", *call.sql), INT64))


def _sum_from_states(call: SqlCall, states: States) -> Sql | None:
    (value,) = call.values
    if not states.is_number_field(value):
        return None
    rounded = states.column("sum", value, Needs.SUM)
    if states.are_merged and value.type in INTEGERS:
        return _merged_integer_sum(rounded, states.column("remainder", value, Needs.SUM))
    return states.merge("sum", rounded)


def _avg_from_states(call: SqlCall, states: States) -> Sql | None:
    total = _sum_from_states(call, states)
    count = total and states.count(call.values[0])
    return states.quotient(total, count) if total and count else None


def _weighted_mean(call: SqlCall) -> Sql:
    value, weight = call.sql
    known = Sql("CASE WHEN {} IS NOT NULL THEN {} END", value, weight)
    return Sql("({} / {})", call.apply("sum", Sql("{} * {}", value, weight)), call.apply("sum", known))


WEIGHTED_MEAN = SqlAggregateFunction("avg", (REAL,), DOUBLE, _weighted_mean, variadic=True, is_weighted_mean=True)

# fmt: off
AVG = SqlAggregateFunction(
    "avg", (NUMBER,), DOUBLE, _avg, "Arithmetic mean.", "avg(n) -> 6.0", split=_split_avg, from_states=_avg_from_states,
    from_neighbors=moving_average)
SUMS = (
    SqlAggregateFunction(
        "sum", (NUMBER,), DOUBLE, _sum, "Sum.", "sum(n) -> 18.0", split=_split_sum, from_states=_sum_from_states,
        from_neighbors=partial(moving_aggregate, "sum")),
    AVG,
)
# fmt: on
