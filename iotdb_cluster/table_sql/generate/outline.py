"""Describes the tree of a plan for EXPLAIN."""

from __future__ import annotations

from collections.abc import Iterator

from iotdb_cluster.table_sql.plan.nodes import (
    Aggregate,
    Compute,
    Filter,
    Recursion,
    Select,
    SharedRead,
    SingleRow,
    TableRead,
    Values,
    With,
)
from iotdb_cluster.table_sql.plan.query import QueryPlan

_PLAIN_NODES: dict[type, str] = {
    Aggregate: "finish aggregates",
    Compute: "compute",
    Filter: "filter",
    Select: "project",
    SingleRow: "single row",
    Values: "values",
}


def outline(plan: QueryPlan) -> Iterator[str]:
    """Yield a line for each node, with its inputs and subqueries indented below it."""
    numbers = {scan.name: number for number, scan in enumerate(plan.scans(), 1)}
    shared: dict[str, int] = {}
    listed = set()
    pending = [(plan.root, 1, "")]
    while pending:
        node, depth, role = pending.pop()
        if isinstance(node, TableRead):
            text = f"scan {numbers[node.scan.name]} of {node.scan.table.full_name}"
        elif isinstance(node, With | Recursion | SharedRead):
            verb = "read" if isinstance(node, SharedRead) else "define" if isinstance(node, With) else "repeat"
            text = f"{verb} CTE {shared.setdefault(node.name, len(shared) + 1)}"
        else:
            text = ", ".join(node.operations()) or _PLAIN_NODES[type(node)]
        if node in plan.stages:
            labels = next(iter(plan.stages[node].divisions[0].values()))
            text += f" (in batches by {', '.join(dict.fromkeys(labels))})"
        yield f"{'  ' * depth}{role}{text}"
        roots = list(dict.fromkeys(each.root for each in plan.subqueries.of(node) if each.root not in listed))
        listed.update(roots)
        pending += [(root, depth + 1, "subquery: ") for root in reversed(roots)]
        pending += [(source, depth + 1, "") for source in reversed(node.inputs())]
