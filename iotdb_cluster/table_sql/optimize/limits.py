"""The rule that moves LIMIT into scans."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.table_sql.expressions.ordering import OrderTerm, order_by
from iotdb_cluster.table_sql.expressions.temporal.bins import Bins
from iotdb_cluster.table_sql.optimize.states import read_end_row
from iotdb_cluster.table_sql.optimize.unions import branches
from iotdb_cluster.table_sql.plan.nodes import Aggregate, Compute, Join, JoinKind, PlanNode, Select
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.table_sql.plan.scans import (
    FRAGMENT_CHARS_MAX,
    ROWS_EACH_MAX,
    AnyRows,
    EndRows,
    LabelOrder,
    LimitedRows,
    Reduction,
    TimeLimit,
    TopRows,
    WindowStates,
)
from iotdb_cluster.table_sql.plan.table_rows import FilteredScan, first_varying_key, table_rows
from iotdb_cluster.tables.scans.fragments import TIME

TOP_ROWS_MAX = tunable(10_000, tests=(3,))  # a larger LIMIT is not applied by fragments, which cannot spill


def push_limits(plan: QueryPlan) -> None:
    """Read only the rows or windows of a table that can be among those that a LIMIT returns.

    Reading starts at the newest row, and stops after two:

        SELECT kw FROM readings WHERE meter = 'm1' ORDER BY time DESC LIMIT 2
    """
    for node in plan.top_down():
        if not isinstance(node, Select) or node.limit is None or node.is_distinct:
            continue
        count = max(node.limit + node.offset, 1)
        sources = list(_sorted_sources(node.input, node.order))
        for source, order in sources:
            if (rows := table_rows(source)) is not None:
                _limit_rows(plan, node, order, rows, count)
                if len(sources) > 1 and isinstance(form := rows.scan.form, LimitedRows):
                    form.limit = replace(form.limit, union=next(iter(node.outputs), ""))
            elif isinstance(source, Aggregate) and order:
                _limit_groups(plan, source, order[0], count)


def _sorted_sources(node: PlanNode, order: Sequence[OrderTerm]) -> Iterator[tuple[PlanNode, Sequence[OrderTerm]]]:
    """Yield the nodes whose first rows in an order give the first rows of a node, each with that order in its terms."""
    for source, keys in branches(_repeated_rows(node), {str(index): key.sql for index, key in enumerate(order)}):
        terms = [key._replace(sql=sql) for key, sql in zip(order, keys.values(), strict=True)]
        yield from [(source, terms)] if _repeated_rows(source) is source else _sorted_sources(source, terms)


def _repeated_rows(node: PlanNode) -> PlanNode:
    """Return the lowest node of which each row gives at least one row of `node`."""
    while True:
        if isinstance(node, Compute):
            node = node.input
        elif isinstance(node, Join) and node.kind in (JoinKind.LEFT, JoinKind.RIGHT):
            node = node.left if node.kind.keeps_left else node.right
        else:
            return node


def _limit_rows(plan: QueryPlan, node: Select, order: Sequence[OrderTerm], rows: FilteredScan, count: int) -> None:
    scan = rows.scan
    key = first_varying_key(order, scan.is_per_device)
    if key is not None and not scan.is_time(key.name):
        is_portable = all(scan.is_local(term.sql) and not term.sql.is_volatile for term in order)
        terms = [term for term in order if not term.sql.is_fixed]  # a constant would be read as a position
        is_small = count <= TOP_ROWS_MAX and order_by(terms).size <= FRAGMENT_CHARS_MAX
        if is_portable and is_small and not rows.remaining:
            scan.form = TopRows(terms, count)
        return
    newest = key is not None and key.descending
    is_correlated = not all(scan.is_local(test.sql) for test in rows.remaining)
    limits_devices = count <= ROWS_EACH_MAX and rows.keeps_whole_devices
    if count == 1 and key is not None and is_correlated:  # as in LATERAL
        node.input = read_end_row(plan, node.input, rows, newest=newest)
    elif order and key is order[0] and not rows.remaining:
        scan.form = LimitedRows(TimeLimit(count, newest, plan.calendar.per_second), limits_devices)
    elif limits_devices and order and scan.is_label(order[0].name) and not rows.remaining:
        devices = LabelOrder(scan.columns[order[0].name].name, order[0].descending, order[0].nulls_first)
        scan.form = EndRows(count, newest, plan.calendar.per_second, devices)
    elif limits_devices:
        scan.form = EndRows(count, newest, plan.calendar.per_second) if order or rows.remaining else AnyRows(count)


def _limit_groups(plan: QueryPlan, node: Aggregate, order: OrderTerm, count: int) -> None:
    """Stop a scan that aggregates after `count` groups, if they are sorted by their window."""
    rows = table_rows(node.input)
    if rows is None or rows.remaining or node.has_subtotals or order.name not in node.keys:
        return
    scan, key = rows.scan, node.keys[order.name].sql
    bins = plan.time_keys.bins.get(key, Bins(plan.calendar, key, width=1))
    if not scan.is_time(bins.source.name):
        return
    labels = tuple(scan.columns[each.name].name for each in node.keys.values() if scan.is_label(each.name))
    limit = TimeLimit(count, order.descending, plan.calendar.per_second, bins, TIME, labels)
    match scan.form:
        case WindowStates() as states if states.key == key:
            states.limit = limit
        case Reduction() as reduction if bins.width:
            reduction.source = replace(limit, window=reduction.keys[key])
