"""The rule that lets the data groups remove duplicates."""

from __future__ import annotations

from collections.abc import Mapping

from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Sql
from iotdb_cluster.table_sql.expressions.values import SqlValue
from iotdb_cluster.table_sql.plan.nodes import Aggregate, PlanNode, Select
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.table_sql.plan.scans import LatestValues
from iotdb_cluster.table_sql.plan.table_rows import table_rows, without_computed_columns
from iotdb_cluster.tables.catalog import Category


def push_distinct(plan: QueryPlan) -> None:
    """Read one row of each device for a DISTINCT of labels, and turn any other over a table into a GROUP BY.

    One row of each meter shows that its site has data:

        SELECT DISTINCT site FROM readings
    """
    for node in plan.top_down():
        if not isinstance(node, Select) or not node.is_distinct:
            continue
        source, computed = without_computed_columns(node.input)
        if (rows := table_rows(source)) is None:
            continue
        scan = rows.scan
        values = {
            value.sql: SqlValue(computed[value.name], value.type) if value.name in computed else value
            for value in node.outputs.values()
        }
        expressions = {value.sql for value in values.values()}
        identity = {name for name, column in scan.columns.items() if column.category in (Category.TAG, Category.TIME)}
        if rows.keeps_whole_devices and all(map(scan.is_per_device, expressions)):
            scan.form = LatestValues(scan.time, ends=("last",))
        elif identity <= {sql.name for sql in expressions}:  # all rows differ
            continue
        elif all(map(scan.is_local, expressions)) and all(key.sql in values for key in node.order):
            _group(plan, node, source, values)


def _group(plan: QueryPlan, node: Select, source: PlanNode, values: Mapping[Sql, SqlValue]) -> None:
    """Replace DISTINCT with a grouping of `source`. `values` has the expression over it for each output."""
    # A window in seconds is grouped by its timestamp, from which it is then computed.
    distinct = {key.sql: key for key in (plan.time_keys.epochs.get(value.sql, value) for value in values.values())}
    keys = {key.name if key.is_column else plan.names.new(): key for key in distinct.values()}
    names = {key.sql: ColumnRef(name) for name, key in keys.items() if not key.sql.is_fixed}
    grouped = {output: value.sql.replaced(names) for output, value in values.items()}
    node.input = Aggregate(source, keys, [keys.keys()])
    node.outputs = {
        name: SqlValue(grouped[value.sql], value.type, is_column=grouped[value.sql].name in keys)
        for name, value in node.outputs.items()
    }
    node.order = [key._replace(sql=grouped[key.sql]) for key in node.order]
    node.is_distinct = False
