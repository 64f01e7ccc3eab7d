"""Recognizes the queries of materialized views for which release 0.6.0 could store the values of other rows."""

from __future__ import annotations

from sqlglot import exp

from iotdb_cluster.table_sql.bind.expressions import calls_in
from iotdb_cluster.table_sql.bind.table_dialect import TABLE_DIALECT
from iotdb_cluster.table_sql.expressions.calls import SqlAggregateFunction
from iotdb_cluster.table_sql.parse.parser import parse

JOINED_VALUES_MIN = 5  # DuckDB makes a join of such a list, which reorders rows


def depended_on_row_order(query: str) -> bool:
    """Return whether a query tests a long list after it has aggregated, or before it compares successive readings."""
    tree = parse(TABLE_DIALECT.split(query))
    clauses = list(tree.iter_expressions())
    has_readings = any(function.is_per_device for clause in clauses for function, _ in calls_in(clause, TABLE_DIALECT))
    return any(map(_is_long_list, tree.walk(prune=None if has_readings else _reads_source_rows)))


def _is_long_list(node: exp.Expr) -> bool:
    if isinstance(node, exp.In):
        return len(node.expressions) >= JOINED_VALUES_MIN
    return isinstance(node, exp.Any | exp.All)  # an array can be written as one string


def _reads_source_rows(node: exp.Expr) -> bool:
    return isinstance(node, exp.Where) or isinstance(TABLE_DIALECT.function_of(node), SqlAggregateFunction)
