"""Plans the columns that are computed before the expressions that read them."""

from __future__ import annotations

from collections.abc import Mapping

from iotdb_cluster.table_sql.bind.expressions import AddedColumn
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.plan.nodes import Compute, PlanNode, Window, WindowColumn


def with_added_columns(node: PlanNode, columns: Mapping[Sql, AddedColumn]) -> PlanNode:
    """Add columns, given by their SQL, to the rows of a node. Each may read those before it."""
    layer: Compute | Window | None = None
    for sql, (column, operation, partition, from_neighbors) in columns.items():
        if layer is None or layer.operation != operation or not layer.columns.keys().isdisjoint(sql.columns):
            node = layer = Window(node, {}, operation) if operation else Compute(node, {})
        if isinstance(layer, Window):
            layer.columns[column.name] = WindowColumn(sql, partition, from_neighbors=from_neighbors)
        else:
            layer.columns[column.name] = sql
    return node
