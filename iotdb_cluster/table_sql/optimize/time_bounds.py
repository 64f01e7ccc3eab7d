"""The rule that treats a time bound from a subquery like a constant one."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.table_sql.expressions.types import TIMESTAMP
from iotdb_cluster.table_sql.expressions.values import SqlValue
from iotdb_cluster.table_sql.optimize.conditions import push_together
from iotdb_cluster.table_sql.optimize.probe_sources import is_repeatable, scans_of, standalone
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.nodes import Aggregate, Filter, Join, JoinKind, PlanNode, Select, SingleRow, With
from iotdb_cluster.table_sql.plan.passages import passages, source_column
from iotdb_cluster.table_sql.plan.query import PROBED, Probe, QueryPlan
from iotdb_cluster.table_sql.plan.subqueries import subqueries_in

EXACT_BOUNDS_MAX = tunable(8, tests=(1,))  # in one query; each runs a small query


def resolve_time_bounds(plan: QueryPlan) -> None:
    """Replace a comparison of a table's time with a single value by an exact probe, so that no condition remains.

    The subquery runs first, and stored summaries can then give the mean of its time range:

        SELECT avg(kw) FROM readings WHERE time > (SELECT max(time) FROM alarms)
    """
    if not plan.fallbacks.resolves_bounds:
        return
    changed = set()
    for node in list(plan.top_down()):
        if isinstance(node, Filter) or (isinstance(node, Join) and node.kind is JoinKind.INNER):
            kept = [condition for condition in node.conditions if not _resolve(plan, node, condition)]
            if len(kept) < len(node.conditions):
                node.conditions = kept
                changed.add(node)

    def unless_pushed(node: PlanNode) -> PlanNode:
        if isinstance(node, Filter) and node in changed and (not node.conditions or push_together(node)):
            return node.input
        return node

    if changed:
        plan.replace_nodes(unless_pushed)


def _resolve(plan: QueryPlan, node: PlanNode, condition: Condition) -> bool:
    """Add the probes that apply a condition, if possible. Return whether they were added."""
    for column in dict.fromkeys(each.column for each in condition.facts.comparisons):
        bounds = condition.facts.equivalent_comparisons(column)
        if not bounds or len(plan.probes) >= EXACT_BOUNDS_MAX or (source := source_column(node, column)) is None:
            continue
        scan, name = source
        # Several stored times can equal one time in microseconds.
        is_exact = plan.calendar.precision != "ns" or all(each.other.type is TIMESTAMP for each in bounds)
        if not scan.is_time(name) or not is_exact:
            continue
        selects = list(filter(None, (_query_for(plan, node, each.other) for each in bounds)))
        queries = list(filter(None, (standalone(plan, select) for select in selects)))
        if len(queries) < len(bounds) or any(scan.name in scans_of(plan, query) for query in queries):
            continue
        for each, select, query in zip(bounds, selects, queries, strict=True):
            compared = scan.name, scan.columns[name].name, each.symbol, each.other.type
            plan.probes[Probe(*compared, scans_of(plan, query), is_awaited=True, is_exact=True)] = query
            if isinstance(select.input, SingleRow):  # as a CTE that nothing reads, the other rules still reach it
                plan.root = With(select, plan.root, f"{plan.names.new()}_bound", is_materialized=False)
        return True
    return False


def _query_for(plan: QueryPlan, node: PlanNode, value: SqlValue) -> Select | None:
    """Return a query for a value that is the same for all rows of a node, or None if it may not be."""
    columns = value.sql.columns
    subqueries = subqueries_in(value.sql)
    source = next(_single_rows(node, columns), None) if columns else SingleRow()
    if source is None or value.sql.is_random or bool(columns) == bool(subqueries):
        return None
    query = Select(source, {PROBED: value})
    # A relation stays in the query and so runs twice, whereas only the probe runs a subquery.
    return query if subqueries or all(map(is_repeatable, plan.subqueries.walk(query))) else None


def _single_rows(node: PlanNode, columns: Collection[str]) -> Iterator[PlanNode]:
    """Yield the parts of a join that have these columns and at most one row, which all joined rows share."""
    if isinstance(node, Filter | Join):
        for passage in passages(node):
            yield from _single_rows(passage.input, columns)
    elif isinstance(node, Select) and node.outputs.keys() >= set(columns) and _has_single_row(node):
        yield node


def _has_single_row(node: PlanNode) -> bool:
    if isinstance(node, Aggregate):
        return not node.keys and not node.has_subtotals
    if isinstance(node, Select):
        return node.limit == 1 or _has_single_row(node.input)
    return isinstance(node, SingleRow)
