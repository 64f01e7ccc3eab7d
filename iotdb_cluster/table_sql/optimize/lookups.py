"""The rule for subqueries that look up the row at, before or after a time."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from iotdb_cluster.table_sql.expressions.nodes import NullTest
from iotdb_cluster.table_sql.expressions.operators import MIRRORED
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Sql
from iotdb_cluster.table_sql.expressions.types import BOOLEAN
from iotdb_cluster.table_sql.expressions.values import constant
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.nodes import (
    AsofJoin,
    Comparison,
    Compute,
    Expand,
    Filter,
    Join,
    JoinKind,
    PlanNode,
    Recursion,
    Select,
    SingleRow,
    TableRead,
    Values,
    defined_columns,
    subtree,
)
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.table_sql.plan.scans import ScanPlan
from iotdb_cluster.table_sql.plan.table_rows import table_rows
from iotdb_cluster.tables.catalog import Category

_TRUE = constant(True, BOOLEAN).sql


class _Lookup(NamedTuple):
    """A subquery that returns the row of a scan with the nearest time among those that satisfy the `comparisons`."""

    select: Select
    scan: ScanPlan
    comparisons: list[Comparison]

    @property
    def is_found(self) -> Sql:
        return NullTest(ColumnRef(self.scan.time), is_null=False)

    @property
    def checks_values(self) -> bool:
        """Whether a comparison raises an error for invalid values, as a cast of text does."""
        return any(each.left.sql.is_volatile for each in self.comparisons)

    def joined_to(self, rows: PlanNode, kind: JoinKind) -> AsofJoin:
        keeps_order = _is_ordered(rows)
        return AsofJoin(rows, TableRead(self.scan), kind, self.comparisons, returns_ties=False, keeps_order=keeps_order)


def _is_ordered(node: PlanNode) -> bool:
    """Return whether the query sorts or lists these rows. An ASOF join would shuffle them, unlike a subquery."""
    if isinstance(node, AsofJoin):
        return node.keeps_order
    if isinstance(node, Values | Expand) or (isinstance(node, Select) and node.order):
        return True
    return isinstance(node, Compute | Filter | Select) and _is_ordered(node.input)


def join_lookups(plan: QueryPlan) -> None:
    """Turn `time <= outer_time ORDER BY time DESC LIMIT 1` into an ASOF join, in LATERAL and in any subquery.

    DuckDB would pair each outer row with all earlier rows before it takes the first.

    Each alarm is paired with one reading:

        SELECT code,
          (SELECT kw FROM readings r WHERE r.meter = a.meter AND r.time <= a.time ORDER BY r.time DESC LIMIT 1)
        FROM alarms a
    """
    nodes = list(plan.top_down())
    if any(isinstance(node, Recursion) for node in nodes):  # DuckDB has no ASOF join in a recursive CTE
        return
    if not any(isinstance(node, Select) and node.limit == 1 for node in nodes):
        return
    # A condition may exclude the rows on which a lookup would fail, but DuckDB may evaluate it after an ASOF join.
    guarded = {below for node in nodes if isinstance(node, Filter) for below in subtree(node)}
    plan.replace_nodes(lambda node: _without_lateral(plan, node, guarded) if isinstance(node, Join) else node)
    for root, holder in plan.subquery_holders().items():
        if not isinstance(holder, Compute | Filter | Select) or not (lookup := _lookup(plan, root, holder.input)):
            continue
        if holder not in guarded or not lookup.checks_values:
            holder.input = lookup.joined_to(holder.input, JoinKind.LEFT)
            # The subquery stays, and returns the joined row if there is one.
            lookup.select.input = Filter(SingleRow(), [Condition(lookup.is_found)])
            lookup.select.order = ()
            lookup.select.limit = None


def _without_lateral(plan: QueryPlan, join: Join, guarded: Collection[PlanNode]) -> PlanNode:
    if join.kind.keeps_right or any(condition.sql != _TRUE for condition in join.conditions):
        return join
    if (lookup := _lookup(plan, join.right, join.left)) is None or (join in guarded and lookup.checks_values):
        return join
    columns = {
        name: value.sql
        if value.name in lookup.scan.columns
        else Sql("(CASE WHEN {} THEN {} END)", lookup.is_found, value)
        for name, value in lookup.select.outputs.items()
    }
    joined = lookup.joined_to(join.left, JoinKind.LEFT if join.kind.keeps_left else JoinKind.INNER)
    return Compute(joined, columns) if columns else joined


def _lookup(plan: QueryPlan, node: PlanNode, outer: PlanNode) -> _Lookup | None:
    """Return a subquery as a lookup for each row of `outer`, or None if it is not one."""
    if not isinstance(node, Select) or node.limit != 1 or node.offset or node.is_distinct or not node.order:
        return None
    rows = table_rows(node.input)
    if rows is None or not rows.scan.is_time(node.order[0].name):
        return None
    scan, outer_columns = rows.scan, defined_columns(outer)
    comparisons = list(filter(None, (_comparison(test, scan, outer_columns) for test in rows.remaining)))
    nearest = [each for each in comparisons if each.symbol != "="]
    if len(comparisons) < len(rows.remaining) or len(nearest) != 1:
        return None
    if nearest[0].symbol[0] != (">" if node.order[0].descending else "<"):
        return None
    # Times are compared in microseconds on the PostgreSQL port, which makes different rows tie if they are finer.
    if nearest[0].right.name != scan.time and plan.calendar.precision == "ns":
        return None
    tags = {name for name, column in scan.columns.items() if column.category is Category.TAG}
    breaks_ties = len(node.order) > 1 and not tags <= {each.column for each in comparisons}
    return None if breaks_ties or plan.is_correlated(outer) else _Lookup(node, scan, comparisons)


def _comparison(condition: Condition, scan: ScanPlan, outer_columns: set[str]) -> Comparison | None:
    """Return a condition as a comparison of the outer row with the scan's time or a string, if it is nothing more."""
    for each in condition.facts.comparisons:
        other = each.other.sql
        is_usable = scan.is_time(each.column) or (each.symbol == "=" and each.column in scan.columns)
        if each.is_whole and is_usable and other.columns and other.reads_only(outer_columns):
            return Comparison(each.other, MIRRORED[each.symbol], each.converted, each.column)
    return None
