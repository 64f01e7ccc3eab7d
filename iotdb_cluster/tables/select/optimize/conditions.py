"""Rules that move the conditions of filters and joins into scans."""

from __future__ import annotations

from collections.abc import Sequence

from iotdb_cluster.tables.catalog import Category
from iotdb_cluster.tables.select.operators import narrow_bounds
from iotdb_cluster.tables.select.plan.conditions import Condition
from iotdb_cluster.tables.select.plan.nodes import Filter, Join, PlanNode, SetOperation, TableRead
from iotdb_cluster.tables.select.plan.passages import passages, scanned_columns, source_column, tested_inputs
from iotdb_cluster.tables.select.plan.query import QueryPlan
from iotdb_cluster.tables.select.plan.scans import FRAGMENT_CHARS_MAX, DevicePredicate, ScanPlan
from iotdb_cluster.tables.select.plan.table_rows import table_rows
from iotdb_cluster.tables.select.values import names_in

BOUNDED_FIELDS_MAX = 16  # fields with pushed value bounds, per scan


def push_conditions(plan: QueryPlan) -> None:
    """Narrow each scan by the conditions that reach it, and drop those of filters that the scans apply exactly."""
    for node in plan.bottom_up():
        node.replace_inputs(_without_pushed_conditions)
        if isinstance(node, Join):
            for side, condition in tested_inputs(node):
                _push(side, condition)


def share_time_ranges(plan: QueryPlan) -> None:
    """Give a scan the time range of another whose times it must equal."""
    links = []
    for node in plan.top_down():
        for tested, condition in tested_inputs(node):
            equal = condition.facts.equal
            for target, source in (equal, equal[::-1]) if equal else ():
                sources = list(filter(None, (source_column(side, source) for side in node.inputs())))
                links += [
                    (scan, other)
                    for scan, name in scanned_columns(tested, target)
                    for other, other_name in sources
                    if scan.is_time(name) and other.is_time(other_name)
                ]
    while wider := [(scan, other) for scan, other in links if scan.low < other.low or scan.high > other.high]:
        for scan, other in wider:
            scan.narrow(other.low, other.high)


def _without_pushed_conditions(node: PlanNode) -> PlanNode:
    if not isinstance(node, Filter):
        return node
    node.conditions = [condition for condition in node.conditions if not _push(node.input, condition)]
    return node if node.conditions and not _push_together(node) else node.input


def _push_together(node: Filter) -> bool:
    """Push all conditions of a filter over a table into its fragment if possible, and return whether they were pushed.

    These conditions can fail, so they must stay together: one may exclude the rows on which another fails.
    """
    rows = table_rows(node) if isinstance(node.input, TableRead) else None
    if rows is None or rows.keeps_whole_devices or not all(rows.scan.is_local(test.sql) for test in node.conditions):
        return False
    return _add_filters(rows.scan, node.conditions)


def _push(node: PlanNode, condition: Condition) -> bool:
    """Narrow the scans below a node to the rows that can satisfy a condition. Return whether no others remain."""
    if isinstance(node, TableRead):
        return node.scan.is_stored and _apply(node.scan, condition)
    are_exact = [_push(passage.input, passage.carry(condition)) for passage in passages(node)]
    return all(are_exact) if isinstance(node, SetOperation) else any(are_exact)


def _apply(scan: ScanPlan, condition: Condition) -> bool:
    facts = condition.facts
    for name, (low, high) in facts.ranges.items():
        if scan.is_time(name):
            scan.narrow(low, high)
    for name, strings in facts.choices.items():
        if scan.is_label(name):
            scan.choose(scan.columns[name].name, strings)
    for name, pair in facts.bounds.items():
        if scan.category_of(name) is Category.FIELD and len(scan.bounds) < BOUNDED_FIELDS_MAX:
            narrow_bounds(scan.bounds, scan.columns[name].name, *pair)
    if facts.exact and all(map(scan.is_time, facts.ranges)) and all(map(scan.is_label, facts.choices)):
        return True
    if not (condition.is_movable and names_in(condition.sql) and scan.is_local(condition.sql)):
        return False
    if scan.is_per_device(condition.sql):
        labels = {name: scan.columns[name].name for name in names_in(condition.sql)}
        scan.device_tests.append(DevicePredicate(condition, labels))
        return True
    return _add_filters(scan, [condition])


def _add_filters(scan: ScanPlan, conditions: Sequence[Condition]) -> bool:
    if sum(len(condition.sql) for condition in (*scan.filters, *conditions)) > FRAGMENT_CHARS_MAX:
        return False
    scan.filters += conditions
    return True
