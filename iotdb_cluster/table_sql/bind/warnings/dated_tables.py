"""Warns about joins that take the stored rows of a dated reference table for the facts that apply at a time."""

from __future__ import annotations

from collections.abc import Iterator

from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.bind.warnings.lineage import Lineage
from iotdb_cluster.table_sql.expressions.tree import joined
from iotdb_cluster.table_sql.plan.nodes import AsofJoin, Compute, Filter, Join, PlanNode, Select, TableRead, subtree
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.table_sql.plan.scans import ScanPlan

_REPEATED_ROWS = WarningText(
    "A join with a dated reference table repeats each row for every version of its key. For the version that applies "
    "at a row's time, write readings r ASOF LEFT JOIN terms t ON r.key = t.key AND r.time >= t.since."
)
_UNFILLED_ROWS = WarningText(
    "A subquery or view returns the stored rows of a dated reference table, in which a field that did not change can "
    "be null. To get its earlier value, put the table itself on the right side of ASOF JOIN."
)


def check_dated_joins(workspace: Workspace, plan: QueryPlan) -> None:
    """Add the warnings about the joins of a bound plan."""
    if not any(scan.table.is_dated for scan in workspace.scans):
        return
    nodes = list(plan.top_down())
    lineage = Lineage(nodes)
    tests = (sql for node in nodes if isinstance(node, Filter | Join | AsofJoin) for sql in node.expressions())
    compared = lineage.origins(joined(tests))
    for node in nodes:
        if isinstance(node, Join):
            for side, other in (node.left, node.right), (node.right, node.left):
                if _has_history(other) and any(scan.time not in compared for scan in _dated_scans(side)):
                    workspace.warnings.add(_REPEATED_ROWS)
        elif isinstance(node, AsofJoin) and isinstance(node.right, Select):
            own_tests = (sql for each in subtree(node.right) if isinstance(each, Filter) for sql in each.expressions())
            untested = lineage.origins(joined(node.right.outputs.values())) - lineage.origins(joined(own_tests))
            if any(not untested.isdisjoint(scan.fields) for scan in _dated_scans(node.right)):
                workspace.warnings.add(_UNFILLED_ROWS)


def _has_history(root: PlanNode) -> bool:
    return any(isinstance(node, TableRead) and not node.scan.table.is_undated for node in subtree(root))


def _dated_scans(node: PlanNode) -> Iterator[ScanPlan]:
    """Yield the scans of dated tables whose stored rows reach a node without being grouped or ranked."""
    if isinstance(node, TableRead) and node.scan.has_versions:
        yield node.scan
    elif isinstance(node, AsofJoin):
        yield from _dated_scans(node.left)
    elif isinstance(node, Compute | Filter | Join) or (
        isinstance(node, Select) and not (node.is_distinct or node.skips_rows)
    ):
        for source in node.inputs():
            yield from _dated_scans(source)
