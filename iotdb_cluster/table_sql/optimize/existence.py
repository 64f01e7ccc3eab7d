"""The rule for conditions that only ask whether a table has a matching row."""

from __future__ import annotations

from operator import ge, le

from iotdb_cluster.table_sql.expressions.nodes import Exists, Not
from iotdb_cluster.table_sql.expressions.variables import assume
from iotdb_cluster.table_sql.optimize.states import read_end_row
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.nodes import Filter, Join, JoinKind, PlanNode, Select, TableRead
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.table_sql.plan.scans import AllRows, ScanPlan
from iotdb_cluster.table_sql.plan.subqueries import Subquery
from iotdb_cluster.table_sql.plan.table_rows import FilteredScan


def decide_existence_by_end_rows(plan: QueryPlan) -> None:
    """Read one row of each device for EXISTS, NOT EXISTS, and a left join of which only unmatched rows are kept.

    If the condition is that no later row of the same table exists, only each device's last row can satisfy it.

    The last row of a meter tells whether it has reported since an alarm:

        SELECT code FROM alarms a WHERE EXISTS (SELECT 1 FROM readings r WHERE r.meter = a.meter AND r.time > a.time)
    """
    for node in plan.top_down():
        if isinstance(node, Filter):
            for condition in node.conditions:
                _reduce_subquery(plan, node, condition)
                if isinstance(node.input, Join) and node.input.kind is JoinKind.LEFT:
                    _reduce_anti_join(plan, node.input, condition)


def _reduce_subquery(plan: QueryPlan, node: Filter, condition: Condition) -> None:
    test = condition.sql.operand if isinstance(condition.sql, Not) else condition.sql
    if not isinstance(test, Exists) or not isinstance(test.operand, Subquery) or test.operand.renamings:
        return
    root = test.operand.root  # only EXISTS reads this plan: an equal subquery whose rows matter has another
    if not isinstance(root, Select) or root.order or root.is_distinct or root.offset or root.limit == 0:
        return
    if isinstance(matches := root.input, Filter) and (inner := _unfiltered_scan(matches.input)) is not None:
        rows = FilteredScan(inner, matches.conditions)
        if (newest := _deciding_end(rows)) is not None:
            root.limit = None
            matches.input = _end_rows(plan, inner, newest)
            if isinstance(condition.sql, Not):
                node.input = _without_superseded_rows(plan, node.input, rows, newest)


def _reduce_anti_join(plan: QueryPlan, join: Join, condition: Condition) -> None:
    if (inner := _unfiltered_scan(join.right)) is None:
        return
    compared = {name for each in join.conditions for name in each.present_columns if name in inner.columns}
    if condition.null_test not in [(name, True) for name in (inner.time, *compared)]:
        return
    rows = FilteredScan(inner, join.conditions)
    if (newest := _deciding_end(rows)) is not None:
        join.right = _end_rows(plan, inner, newest)
        join.left = _without_superseded_rows(plan, join.left, rows, newest)


def _unfiltered_scan(node: PlanNode) -> ScanPlan | None:
    if isinstance(node, TableRead) and isinstance(node.scan.form, AllRows) and not node.scan.filters:
        return node.scan
    return None


def _deciding_end(rows: FilteredScan) -> bool | None:
    """Return True if a device's last row matches whenever any does, False if its first does, and otherwise None."""
    sides: set[str] = set()
    for condition in rows.remaining:
        if not rows.varies_within_devices(condition.sql):
            continue
        bounds = condition.facts.equivalent_comparisons(rows.scan.time)
        if not bounds or any(rows.varies_within_devices(each.other.sql) for each in bounds):
            return None
        sides.update(each.symbol[0] for each in bounds)
    return "<" not in sides if sides in (set(), {"<"}, {">"}) else None


def _end_rows(plan: QueryPlan, scan: ScanPlan, newest: bool) -> PlanNode:
    """Make a scan return only the last or first row of each device, and return the node that has these rows."""
    return read_end_row(plan, TableRead(scan), FilteredScan(scan, ()), newest=newest)


def _without_superseded_rows(plan: QueryPlan, node: PlanNode, matches: FilteredScan, newest: bool) -> PlanNode:
    """Reduce a table to its end rows, if every other row is matched by the end row of its own device."""
    inner = matches.scan
    outer = _unfiltered_scan(node)
    if outer is None or outer.table != inner.table or outer.name in plan.fallbacks.unreduced:
        return node
    compared = [_self_comparison(condition, inner, outer) for condition in matches.remaining]
    labels = [name for name, symbol in compared if symbol == "=" and inner.is_label(name)]
    others = [pair for pair in compared if pair[0] not in labels]
    if others != [(inner.time, ">" if newest else "<")] or not _covers(plan, inner, outer):
        return node
    outer.required_labels = [inner.columns[name].name for name in labels]  # a null does not equal itself
    return _end_rows(plan, outer, newest)


def _self_comparison(condition: Condition, inner: ScanPlan, outer: ScanPlan) -> tuple[str, str]:
    """Return the inner column and the symbol if a condition compares one column of two scans, or else empty strings."""
    for each in condition.facts.comparisons:
        column = inner.columns.get(each.converted.name)
        if each.is_whole and column is not None and column == outer.columns.get(each.other.name):
            return each.column, each.symbol
    return "", ""


def _covers(plan: QueryPlan, inner: ScanPlan, outer: ScanPlan) -> bool:
    """Return whether one scan of a table certainly includes the devices and the time range of another."""
    return (
        not (inner.device_tests or any(probe.target == inner.name for probe in plan.probes))
        and assume(lambda own, other: own.items() <= other.items(), inner.late("choices"), outer.late("choices"))
        and assume(le, inner.late("low"), outer.late("low"))
        and assume(ge, inner.late("high"), outer.late("high"))
    )
