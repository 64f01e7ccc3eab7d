"""Aggregates that build one string from many values."""

from __future__ import annotations

from sqlglot import exp

from iotdb_cluster.table_sql.expressions.calls import Coercion, Dialects, Parameter, SqlAggregateFunction, SqlCall
from iotdb_cluster.table_sql.expressions.casts import cast
from iotdb_cluster.table_sql.expressions.group_windows import GroupWindow
from iotdb_cluster.table_sql.expressions.result_sizes import STRING_GROWTH_BYTES_MAX
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import INTEGERS, STRING, client_type
from iotdb_cluster.table_sql.expressions.values import SqlValue, computed_value, failure
from iotdb_cluster.table_sql.functions.strings import string_parameter
from iotdb_cluster.tables.errors import semantic_error

FREQUENT_VALUES_MAX = 10_000


def _string_agg(call: SqlCall) -> Sql:
    separator = call.values[1]
    if not separator.sql.is_fixed:
        raise semantic_error("the separator of string_agg must be a constant")
    return call.collect("string_agg", Sql("coalesce({}, '')", separator))


def _most_frequent(call: SqlCall) -> Sql:
    if not all((size.constant or 0) > 0 for size in call.values[1:]) or call.values[1].constant > FREQUENT_VALUES_MAX:
        raise semantic_error(
            f"approx_most_frequent needs positive constants, and k may be at most {FREQUENT_VALUES_MAX}"
        )
    value = computed_value(call.apply_filter(call.sql[0]), client_type(call.values[0].type))
    count, number = (
        call.window(GroupWindow(sql, partition=(value.sql,))) for sql in (Sql("count({})", value), Sql("row_number()"))
    )
    rank = call.window(GroupWindow(Sql("dense_rank()"), Sql(" ORDER BY {} DESC, {}", count, value)))
    entry = Sql("to_json({}) || ':' || {}", cast(value, STRING, call.calendar), count)
    is_listed = Sql("{number} = 1 AND {count} > 0 AND {rank} <= {}", number, count, rank, call.sql[1])
    return Sql("'{{' || string_agg({}, ',' ORDER BY {}) FILTER (WHERE {}) || '}}'", entry, rank, is_listed)


def is_result_column(call: exp.Expr) -> bool:
    """Return whether a call's value goes straight to the client, so that nothing can copy it for many rows."""
    while isinstance(call.parent, exp.Alias | exp.Filter):
        call = call.parent
    select = call.parent
    return isinstance(select, exp.Select) and select.parent is None and not select.args.get("fill")


def limit_length(name: str, value: SqlValue) -> SqlValue:
    refusal = failure(f"{name} may return at most {STRING_GROWTH_BYTES_MAX} bytes, unless it is a column of the result")
    sql = Sql("CASE WHEN strlen({value}) > {} THEN {refusal} ELSE {value} END", value, STRING_GROWTH_BYTES_MAX, refusal)
    return computed_value(sql, value.type)


# fmt: off
STRING_AGGREGATES = (
    SqlAggregateFunction(
        "string_agg", (string_parameter("s"), string_parameter("glue")), STRING, _string_agg,
        "Joins the strings, in any order unless the call has `ORDER BY`.",
        "string_agg(s, '/' ORDER BY s) -> 'Fan/pump'", refuses=("OVER",),
        joins_strings=True, coercion=Coercion.TO_TEXT),
    SqlAggregateFunction(
        "approx_most_frequent",
        (Parameter("x"), Parameter("k", INTEGERS), Parameter("capacity", INTEGERS, optional=True)), STRING,
        _most_frequent, "The k most frequent values with their exact counts, as JSON. `capacity` has no effect.",
        "approx_most_frequent(n, 1) -> '{\"4\":2}'", refuses=("DISTINCT", "OVER"),
        dialects=Dialects.TABLE, joins_strings=True, coercion=Coercion.AS_RESULTS),
)
# fmt: on
