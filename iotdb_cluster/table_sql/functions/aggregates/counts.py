"""Aggregates that count rows or values, and `mode`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from iotdb_cluster.table_sql.expressions.calls import (
    TEST,
    Dialects,
    Parameter,
    Partials,
    SqlAggregateFunction,
    SqlCall,
    X,
)
from iotdb_cluster.table_sql.expressions.group_windows import GroupWindow
from iotdb_cluster.table_sql.expressions.result_sizes import no_size
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import FLOATS, INT64, NUMERIC
from iotdb_cluster.table_sql.expressions.values import comparison_key
from iotdb_cluster.table_sql.functions.moving import moving_aggregate


def _count_if(call: SqlCall) -> Sql:
    return call.apply("count", Sql("CASE WHEN {} THEN 1 END", call.sql[0]))


def _count(call: SqlCall) -> Sql:
    return call.apply("count", *call.sql)


def _split_count(build: Callable[[SqlCall], Sql], call: SqlCall, partials: Partials) -> Sql:
    return Sql("CAST(coalesce(sum({}), 0) AS BIGINT)", partials.aggregate(Sql("({})", build(call)), INT64))


def _count_distinct(call: SqlCall) -> Sql:
    return replace(call, distinct=True).apply("count", call.sql[0])


def _mode(call: SqlCall) -> Sql:
    if call.distinct or call.over:
        return call.apply("min" if call.distinct else "mode", *call.sql)
    (value,) = call.sql
    if call.values[0].type is NUMERIC:  # equal numbers may have different scales
        value = call.window(GroupWindow(Sql("min({})", value), partition=(comparison_key(value, NUMERIC),)))
    # DuckDB returns the first of several modes, so the order makes the result repeatable.
    return Sql("mode() WITHIN GROUP (ORDER BY {}{})", call.apply_filter(value), " DESC" * call.descending)


# fmt: off
COUNT = SqlAggregateFunction(
    "count", (X,), INT64, _count, "Number of values; `count(*)` counts rows.", "count(s) -> 2",
    split=partial(_split_count, _count), from_states=lambda call, states: states.count(call.values[0]),
    accepts=("*", "ROW"), result_size=no_size, from_neighbors=partial(moving_aggregate, "count"))
COUNTS = (
    COUNT,
    SqlAggregateFunction(
        "count_if", (TEST,), INT64, _count_if, "Number of rows where the condition is true.", "count_if(n = 4) -> 2",
        split=partial(_split_count, _count_if), dialects=Dialects.TABLE),
    SqlAggregateFunction(
        "approx_count_distinct", (X, Parameter("error", FLOATS, optional=True)), INT64, _count_distinct,
        "Same as `count(DISTINCT x)`; the result is exact.", "approx_count_distinct(n) -> 2", ignores_repeats=True,
        dialects=Dialects.TABLE, result_size=no_size),
    SqlAggregateFunction(
        "mode", (X,), None, _mode, "The most frequent value.", "mode(n) -> 4",
        accepts=("WITHIN GROUP",), compares_values=True),
)
# fmt: on
