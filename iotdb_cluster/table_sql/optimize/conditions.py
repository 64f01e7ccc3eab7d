"""Rules that move the conditions of filters and joins into scans."""

from __future__ import annotations

from collections.abc import Sequence
from operator import contains, itemgetter

from iotdb_cluster.common.time_ranges import Intervals
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.table_sql.expressions.operators import narrow_bounds, narrow_patterns
from iotdb_cluster.table_sql.expressions.range_tests import carried, satisfying_times
from iotdb_cluster.table_sql.expressions.tree import ColumnRef
from iotdb_cluster.table_sql.expressions.types import STRING_TYPES
from iotdb_cluster.table_sql.expressions.variables import assume, derive
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.held_spans import HeldSpans
from iotdb_cluster.table_sql.plan.nodes import (
    Filter,
    Join,
    JoinKind,
    PlanNode,
    SetOperation,
    TableRead,
    defined_columns,
)
from iotdb_cluster.table_sql.plan.passages import (
    passages,
    reached_nodes,
    scanned_columns,
    source_column,
    tested_inputs,
)
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.table_sql.plan.scans import FRAGMENT_CHARS_MAX, ScanPlan
from iotdb_cluster.table_sql.plan.table_rows import table_rows
from iotdb_cluster.tables.catalog import Category

BOUNDED_FIELDS_MAX = tunable(16, tests=(1,))  # fields with pushed value bounds, and with text patterns, per scan

# By whether they keep the unmatched rows of the left and the right side.
_JOIN_KINDS = {(kind.keeps_left, kind.keeps_right): kind for kind in JoinKind if kind is not JoinKind.CROSS}


def push_conditions(plan: QueryPlan) -> None:
    """Narrow each scan by the conditions that reach it, and drop those of filters that the scans apply exactly.

    Only one meter is read of each table:

        SELECT * FROM (SELECT meter, kw FROM readings UNION ALL SELECT meter, code FROM alarms) u WHERE meter = 'm1'
    """
    for node in plan.bottom_up():
        node.replace_inputs(_without_pushed_conditions)
        if isinstance(node, Join):
            for side, condition in tested_inputs(node):
                _push(side, condition)
    for scan in (scan for scan in plan.scans() if scan.range_tests):
        spans = satisfying_times(scan.range_tests, scan.late("low"), scan.late("high"), plan.calendar.per_second)
        scan.spans = spans
        scan.narrow(derive(_first_time, spans), derive(_last_time, spans))


def _first_time(spans: Intervals) -> int:
    return spans[0][0] if spans else 1


def _last_time(spans: Intervals) -> int:
    return spans[-1][1] if spans else 0


def simplify_outer_joins(plan: QueryPlan) -> None:
    """Stop an outer join from returning unmatched rows that a later condition discards, so that conditions pass it.

    This join becomes an inner one, and only one site is read:

        SELECT code, kw FROM alarms a LEFT JOIN readings r ON r.time > a.time WHERE r.site = 's1'
    """
    nodes = list(plan.top_down())
    if not any(isinstance(node, Join) and (node.kind.keeps_left or node.kind.keeps_right) for node in nodes):
        return
    for node in nodes:
        for tested, condition in tested_inputs(node):
            for below, arrived in reached_nodes(tested, condition):
                if isinstance(below, Join) and (below.kind.keeps_left or below.kind.keeps_right):
                    present = arrived.present_columns
                    keeps_left = below.kind.keeps_left and present.isdisjoint(defined_columns(below.right))
                    keeps_right = below.kind.keeps_right and present.isdisjoint(defined_columns(below.left))
                    below.kind = _JOIN_KINDS[keeps_left, keeps_right]


def preselect_devices(plan: QueryPlan) -> None:
    """Try the conditions on tags and attributes that can fail on the device list too, before any rows are read.

    If this cast succeeds for all meters, only the matching ones are read:

        SELECT kw FROM readings WHERE CAST(substr(meter, 2) AS INTEGER) < 2
    """
    for node in plan.top_down():
        tests = [(node, each) for each in node.scan.filters] if isinstance(node, TableRead) else tested_inputs(node)
        for tested, condition in tests:
            for below, arrived in reached_nodes(tested, condition):
                if not (
                    isinstance(below, TableRead) and below.scan.is_stored and arrived.is_whole and arrived.can_fail
                ):
                    continue
                if arrived.sql.columns and below.scan.is_per_device(arrived.sql):
                    below.scan.test_devices(arrived, is_optional=True)


def share_join_keys(plan: QueryPlan) -> None:
    """Give a scan the time range or the tag values of another, if their columns must be equal.

    The condition on the alarms also selects the readings:

        SELECT code, kw FROM alarms a JOIN readings r ON r.meter = a.meter WHERE a.meter = 'm1'
    """
    links = []
    for node in plan.top_down():
        for tested, condition in tested_inputs(node):
            for each in condition.facts.comparisons:
                if each.symbol == "=" and each.other.is_column and each.converted.is_column and not each.rows:
                    sources = list(filter(None, (source_column(side, each.other.name) for side in node.inputs())))
                    links += [
                        (*target, *source) for target in scanned_columns(tested, each.column) for source in sources
                    ]
    has_changed = True
    while has_changed:
        has_changed = sum(_share(*link) for link in links) > 0


def _share(scan: ScanPlan, name: str, source: ScanPlan, source_name: str) -> bool:
    """Restrict a scan's column to the values that another's can have. Return whether that excludes anything new."""
    before = {field: scan.late(field) for field in ("low", "high", "choices")}
    label = source.columns[source_name].name
    if scan.is_time(name) and source.is_time(source_name):
        scan.narrow(source.late("low"), source.late("high"))
    elif scan.is_label(name) and assume(contains, source.late("choices"), label):
        scan.choose(scan.columns[name].name, derive(itemgetter(label), source.late("choices")))
    return any(scan.late(field) != value for field, value in before.items())


def _without_pushed_conditions(node: PlanNode) -> PlanNode:
    if not isinstance(node, Filter):
        return node
    node.conditions = [condition for condition in node.conditions if not _push(node.input, condition)]
    return node if node.conditions and not push_together(node) else node.input


def push_together(node: Filter) -> bool:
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
        if isinstance(node.scan.form, HeldSpans):
            return _select_devices(node.scan, condition)
        return node.scan.is_stored and _apply(node.scan, condition)
    are_exact = [_push(passage.input, passage.carry(condition)) for passage in passages(node)]
    return all(are_exact) if isinstance(node, SetOperation) else any(are_exact)


def _select_devices(scan: ScanPlan, condition: Condition) -> bool:
    """Apply only what a condition says about devices. Without some of its rows, the others would last longer."""
    if condition.is_whole and condition.sql.columns and scan.is_per_device(condition.sql):
        return _apply(scan, condition)
    for name, strings in condition.facts.choices.items():
        if scan.is_label(name):
            scan.choose(scan.columns[name].name, strings)
    return False


def _apply(scan: ScanPlan, condition: Condition) -> bool:
    facts = condition.facts
    for name, span in facts.ranges.items():
        if scan.is_time(name):
            scan.narrow(derive(itemgetter(0), span), derive(itemgetter(1), span))
    for name, strings in facts.choices.items():
        if scan.is_label(name):
            scan.choose(scan.columns[name].name, strings)
    for name, pair in facts.bounds.items():
        # Storage applies bounds to one series, but the value of a widened field can be in any of several.
        is_one_series = scan.category_of(name) is Category.FIELD and not scan.columns[name].earlier_types
        if is_one_series and len(scan.bounds) < BOUNDED_FIELDS_MAX:
            narrow_bounds(scan.bounds, scan.columns[name].name, pair)
    for name in dict.fromkeys((*facts.choices, *facts.patterns)):
        is_text = scan.category_of(name) is Category.FIELD and scan.columns[name].type in STRING_TYPES
        if is_text and not scan.columns[name].earlier_types and len(scan.patterns) < BOUNDED_FIELDS_MAX:
            narrow_patterns(scan.patterns, scan.columns[name].name, facts.patterns_of(name))
    if facts.exact and all(map(scan.is_time, facts.ranges)) and all(map(scan.is_label, facts.choices)):
        return True
    scan.range_tests += carried(facts.range_tests, lambda name: ColumnRef(name) if scan.is_time(name) else None)
    if condition.can_fail or not (condition.is_whole and condition.sql.columns and scan.is_local(condition.sql)):
        return False
    if scan.is_per_device(condition.sql):
        scan.test_devices(condition)
        return True
    return _add_filters(scan, [condition])


def _add_filters(scan: ScanPlan, conditions: Sequence[Condition]) -> bool:
    if sum(condition.sql.size for condition in (*scan.filters, *conditions)) > FRAGMENT_CHARS_MAX:
        return False
    scan.filters += conditions
    return True
