"""The rule that drops the columns on which the result does not depend."""

from __future__ import annotations

from iotdb_cluster.table_sql.plan.nodes import Compute, PlanNode, Recursion, Select, SetOperation, SharedRead, Window
from iotdb_cluster.table_sql.plan.query import QueryPlan


def drop_unused_columns(plan: QueryPlan) -> None:
    """Drop the computed columns that nothing reads, so that the scans need not supply their operands.

    Neither `kw` nor `code` is read:

        SELECT meter FROM (SELECT meter, kw FROM readings UNION ALL SELECT meter, code FROM alarms) u
    """
    used = {name for value in plan.results for name in value.sql.columns}
    recursive = set()  # unions whose own right side reads their columns
    for node in plan.top_down():
        if isinstance(node, Recursion):
            recursive.add(node.input)
        if isinstance(node, Select) and not node.is_distinct:
            node.outputs = {name: value for name, value in node.outputs.items() if name in used}
        elif isinstance(node, Compute | SharedRead | Window) or (
            isinstance(node, SetOperation) and node.operator == "UNION ALL" and node not in recursive
        ):
            for name in node.columns.keys() - used:
                del node.columns[name]
        used.update(name for sql in node.expressions() for name in sql.columns)
        used.update(name for subquery in plan.subqueries.of(node) for name in subquery.results)
    plan.replace_nodes(_unless_empty)


def _unless_empty(node: PlanNode) -> PlanNode:
    return node.input if isinstance(node, Compute | Window) and not node.columns else node
