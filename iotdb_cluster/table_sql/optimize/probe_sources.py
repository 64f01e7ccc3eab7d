"""Finds the parts of a plan that a probe can run on their own."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence

from iotdb_cluster.table_sql.expressions.calls import Ranks
from iotdb_cluster.table_sql.expressions.tree import Sql, joined
from iotdb_cluster.table_sql.expressions.types import INT64
from iotdb_cluster.table_sql.expressions.values import SqlValue
from iotdb_cluster.table_sql.plan.nodes import (
    Aggregate,
    AsofJoin,
    Compute,
    Filter,
    Join,
    PlanNode,
    Recursion,
    Select,
    SharedRead,
    SingleRow,
    TableRead,
    Window,
    WindowColumn,
    With,
    defined_columns,
    subtree,
)
from iotdb_cluster.table_sql.plan.passages import passages
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.table_sql.plan.subqueries import subqueries_in
from iotdb_cluster.tables.catalog import Category

SUBSTITUTED_CHARS_MAX = 16_384  # size of a probe's values in terms of the columns of a nested query


def scans_of(plan: QueryPlan, root: PlanNode) -> frozenset[str]:
    return frozenset(node.scan.name for node in plan.subqueries.walk(root) if isinstance(node, TableRead))


def standalone(plan: QueryPlan, query: PlanNode) -> PlanNode | None:
    """Return a query together with the shared CTEs that it reads, or None if it cannot run on its own."""
    missing = _undefined_ctes(plan, query)
    for node in plan.bottom_up() if missing else ():
        if isinstance(node, With) and node.name in missing:
            if not all(map(is_repeatable, plan.subqueries.walk(node.left))):
                return None
            query = With(node.left, query, node.name, node.is_materialized)
            missing = _undefined_ctes(plan, query)
    return None if missing or plan.is_correlated(query) else query


def _undefined_ctes(plan: QueryPlan, query: PlanNode) -> set[str]:
    nodes = list(plan.subqueries.walk(query))
    defined = {node.name for node in nodes if isinstance(node, With)}
    return {node.name for node in nodes if isinstance(node, SharedRead)} - defined


def queries_for(values: Mapping[str, SqlValue], relations: Sequence[PlanNode]) -> Iterator[Select]:
    """Yield queries that return at least all the `values` of one of the relations. Later ones may return more."""
    expressions = joined(values.values())
    columns = expressions.columns
    if not columns:
        yield Select(SingleRow(), dict(values))
        return
    for node in (each for each in relations if defined_columns(each).issuperset(columns)):
        if not _multiplies_tables(node):
            yield Select(node, dict(values))
        if isinstance(node, AsofJoin | Filter | Join) or (
            isinstance(node, Compute | Window) and node.columns.keys().isdisjoint(columns)
        ):
            yield from queries_for(values, [passage.input for passage in passages(node)])
        elif isinstance(node, Select) and node.guards_rows and not all(value.name for value in values.values()):
            return
        elif isinstance(node, Select) and not subqueries_in(expressions) and expressions.size < SUBSTITUTED_CHARS_MAX:
            outputs = {name: value.sql for name, value in node.outputs.items()}
            inner = {name: SqlValue(value.sql.with_columns(outputs), value.type) for name, value in values.items()}
            yield from queries_for(inner, [node.input])


def row_source(node: PlanNode) -> TableRead | None:
    """Return the stored table whose rows a node only filters and extends, if there is one."""
    while isinstance(node, Compute | Filter):
        node = node.input
    return node if isinstance(node, TableRead) and node.scan.is_stored else None


def _multiplies_tables(node: PlanNode) -> bool:
    """Return whether a relation pairs all rows of two tables. The query may join them by a condition further up."""
    if isinstance(node, Filter):
        return False
    is_product = isinstance(node, Join) and all(sql.is_fixed for sql in node.expressions())
    if is_product and all(any(isinstance(below, TableRead) for below in subtree(side)) for side in node.inputs()):
        return True
    return any(map(_multiplies_tables, node.inputs()))


def is_repeatable(node: PlanNode) -> bool:
    """Return whether a node returns the same rows whenever it gets the same input."""
    if isinstance(node, Recursion):
        return False
    if isinstance(node, Window) and not all(_is_unique_rank(node.input, column) for column in node.columns.values()):
        return False
    if isinstance(node, Select) and node.skips_rows:
        keys = {key.sql for key in node.order}
        if not keys.issuperset(value.sql for value in node.outputs.values()) and not _identifies_rows(node.input, keys):
            return False
    if isinstance(node, AsofJoin) and not node.returns_ties:  # it may choose another of the rows with the same time
        return False
    # Sums of floats, and lists, depend on the order of the rows.
    calls = node.calls if isinstance(node, Aggregate) else ()
    is_exact = all(call.function.ignores_repeats or call.pick or call.column.type is INT64 for call in calls)
    return is_exact and not any(sql.is_random for sql in node.expressions())


def _is_unique_rank(rows: PlanNode, column: WindowColumn) -> bool:
    if column.ranks is Ranks.DISTINCT:
        return _identifies_rows(rows, {key.sql for key in column.partition} | {key.sql for key in column.order})
    return column.ranks is Ranks.EQUAL


def _identifies_rows(rows: PlanNode, keys: Collection[Sql]) -> bool:
    """Return whether no two rows have the same keys, because those include a table's tags and its time."""
    names = {key.name for key in keys}
    read = row_source(rows)
    return read is not None and all(
        name in names for name, column in read.scan.columns.items() if column.category in (Category.TAG, Category.TIME)
    )
