"""Lets the results of a query be null in the rows for which computing them fails."""

from __future__ import annotations

from iotdb_cluster.table_sql.bind.queries import BoundQuery
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.expressions.nodes import And, Not, Or
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.values import Failure, SqlValue
from iotdb_cluster.table_sql.plan.nodes import Select, subtree

# DuckDB refuses its function error() within TRY, but not a cast that fails.
_CAUGHT_FAILURE = Sql("(CASE WHEN CAST('failure' AS BOOLEAN) THEN NULL END)")


def _tried(sql: Sql) -> Sql:
    """Catch the errors of each operand of AND, OR and NOT separately, so that the others can still decide."""
    if isinstance(inner := sql.unwrapped(), And | Or | Not):
        return inner.rewritten(lambda node: None if node is inner else _tried(node))
    return Sql("(TRY({}))", sql.rewritten(lambda node: _CAUGHT_FAILURE if isinstance(node, Failure) else None))


def null_on_error(_workspace: Workspace, query: BoundQuery) -> BoundQuery:
    """Change a query that only computes expressions of single rows. This is a `PlanExtension`."""
    for node in subtree(query.plan.root):
        if isinstance(node, Select):
            node.outputs = {name: SqlValue(_tried(value.sql), value.type) for name, value in node.outputs.items()}
    return query
