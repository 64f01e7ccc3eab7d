"""Keeps a reader's conditions from being evaluated on the rows that a saved query leaves out.

A failure of such a condition could quote one of those rows, or show that it exists. Conditions that cannot fail
still reach the scans.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.expressions.tree import Sql, joined
from iotdb_cluster.table_sql.expressions.values import column_value
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.nodes import (
    Aggregate,
    AsofJoin,
    Compute,
    Expand,
    Filter,
    Join,
    PlanNode,
    Select,
    SetOperation,
    TableRead,
    With,
    defined_columns,
    subtree,
)
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.table_sql.plan.scans import AllRows, ScanPlan


def guard_hidden_rows(workspace: Workspace, plan: QueryPlan) -> None:
    """Put a barrier above each saved query that leaves out rows, if a condition on its columns can fail."""
    nodes = plan.bottom_up() if workspace.view_roots else ()
    for root in workspace.view_roots:
        own = set(plan.subqueries.walk(root))
        hides_rows = any(_hides_rows(node, has_rules=workspace.pushdown) for node in subtree(root))
        if hides_rows and _can_fail_on(root, own, nodes):
            _guard(workspace, plan, root)


def _hides_rows(node: PlanNode, *, has_rules: bool) -> bool:
    """Return whether a node drops rows that a scan has returned."""
    if isinstance(node, Filter):
        scan = node.input.scan if isinstance(node.input, TableRead) else None
        return not (has_rules and scan is not None and all(_narrows(scan, each) for each in node.conditions))
    return isinstance(node, Join | AsofJoin) or (isinstance(node, SetOperation) and node.operator != "UNION ALL")


def _narrows(scan: ScanPlan, condition: Condition) -> bool:
    """Return whether a condition only selects devices and times, so that a scan does not return the other rows."""
    facts = condition.facts
    is_exact = facts.exact and all(map(scan.is_time, facts.ranges)) and all(map(scan.is_label, facts.choices))
    return is_exact and scan.is_stored and isinstance(scan.form, AllRows)


def _can_fail_on(root: PlanNode, own: set[PlanNode], nodes: Sequence[PlanNode]) -> bool:
    """Return whether a condition outside a view's `own` nodes computes anything from one of its rows."""
    exposed = defined_columns(root)
    computed: set[str] = set()
    for node in nodes:
        if node not in own:
            if isinstance(node, AsofJoin) and not exposed.isdisjoint(joined(node.expressions()).columns):
                tested = (sql for sql in node.expressions() if not exposed.isdisjoint(sql.columns))
                if any(not sql.name or sql.name in computed for sql in tested):
                    return True
            for condition in node.conditions if isinstance(node, Filter | Join) else ():
                if not (exposed if condition.can_fail else computed).isdisjoint(condition.sql.columns):
                    return True
        for name, sql in _definitions(node):
            if not exposed.isdisjoint(sql.columns):
                exposed.add(name)
                if not sql.name or sql.name in computed:
                    computed.add(name)
    return False


def _definitions(node: PlanNode) -> Iterator[tuple[str, Sql]]:
    """Yield the columns of a node that an optimizer can replace by their expressions in a condition."""
    columns: Mapping[str, Sql] = {}
    match node:
        case Select():
            columns = {name: value.sql for name, value in node.outputs.items()}
        case Aggregate():
            columns = node.key_sql
        case Compute() | Expand():
            columns = node.columns
        case SetOperation():
            yield from ((name, side.sql) for name, sides in node.columns.items() for side in sides)
    yield from columns.items()


def _guard(workspace: Workspace, plan: QueryPlan, node: PlanNode) -> None:
    """Make the last nodes of a view's query barriers."""
    if isinstance(node, Select):
        node.guards_rows = True
    elif isinstance(node, SetOperation):
        names = {name: workspace.names.new() for name in node.columns}
        outputs = {name: column_value(names[name], left.type) for name, (left, _) in node.columns.items()}
        node.columns = {names[name]: sides for name, sides in node.columns.items()}
        barrier = Select(node, outputs, guards_rows=True)
        plan.replace_nodes(lambda each: barrier if each is node else each)
    else:
        _guard(workspace, plan, node.right if isinstance(node, With) else node.inputs()[0])
