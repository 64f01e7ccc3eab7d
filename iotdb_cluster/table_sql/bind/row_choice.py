"""Binds DISTINCT ON and WITH TIES, which keep the rows of the lowest ranks."""

from __future__ import annotations

from collections.abc import Sequence

from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.expressions.group_windows import GroupWindow
from iotdb_cluster.table_sql.expressions.nodes import Compare, Integer
from iotdb_cluster.table_sql.expressions.ordering import OrderTerm, order_by
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Sql
from iotdb_cluster.table_sql.expressions.values import ConditionFacts, SqlValue, comparison_key
from iotdb_cluster.table_sql.functions.registry import WINDOWS
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.nodes import Compute, Filter, PlanNode, Window, WindowColumn


def with_volatile_columns(
    workspace: Workspace, node: PlanNode, values: Sequence[SqlValue]
) -> tuple[PlanNode, dict[Sql, SqlValue]]:
    """Compute the volatile ones among some values as columns, because DuckDB does not allow them in OVER.

    Return the new node, and the column of each such value by its SQL.
    """
    columns = {value.sql: workspace.new_column(value.type) for value in values if value.sql.is_volatile}
    for sql, column in columns.items():
        workspace.device_keys[column.name] = workspace.device_of(sql)
    return Compute(node, {column.name: sql for sql, column in columns.items()}) if columns else node, columns


def first_of_each(workspace: Workspace, node: PlanNode, keys: Sequence[SqlValue], order: Sequence[OrderTerm]) -> Filter:
    """Keep the first row with each value of `keys`."""
    partition = {key.sql for key in keys}
    return _lowest_ranks(workspace, node, "row_number", keys, [key for key in order if key.sql not in partition], 1)


def first_with_ties(workspace: Workspace, node: PlanNode, order: Sequence[OrderTerm], rows: int) -> Filter:
    """Keep the first `rows` rows, and those that sort like the last of them."""
    return _lowest_ranks(workspace, node, "rank", (), order, rows)


def _lowest_ranks(
    workspace: Workspace,
    node: PlanNode,
    function: str,
    partition: Sequence[SqlValue],
    order: Sequence[OrderTerm],
    highest: int,
) -> Filter:
    rank = workspace.names.new()
    sql = GroupWindow(Sql("{}()", function), order_by(order)).sql(
        [comparison_key(key.sql, key.type) for key in partition]
    )
    ranked = Window(node, {rank: WindowColumn(sql, partition, WINDOWS[function].ranks, order)})
    # DuckDB finds the rows with `row_number() = 1` without sorting.
    test = Compare(ColumnRef(rank), "=" if highest == 1 else "<=", Integer(highest))
    return Filter(ranked, [Condition(test, ConditionFacts({rank: (1, highest)}))])
