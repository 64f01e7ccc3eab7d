"""Checks that the window functions of a materialized view stay within its time windows."""

from __future__ import annotations

from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.plan.nodes import Aggregate, Window
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.tables.errors import semantic_error


def separable_keys(plan: QueryPlan, window: Sql) -> set[Sql]:
    """Return the group keys, over the input rows, that all window functions have in PARTITION BY.

    Raises CallerError if one of them lacks the key `window`.
    """
    nodes = plan.bottom_up()
    keys = {name: key.sql for node in nodes if isinstance(node, Aggregate) for name, key in node.keys.items()}
    shared = set(keys.values())
    for node in nodes:
        for function in node.columns.values() if isinstance(node, Window) and node.operation == "window" else ():
            shared &= {keys.get(value.name) for value in function.partition}
    if window not in shared:
        raise semantic_error(
            "a window function of a materialized view can only compare rows of the same time window: repeat that "
            "window in its PARTITION BY, as in OVER (PARTITION BY date_bin(1h, time), site). To compare different "
            "times, as with lag, use the function in queries of the view"
        )
    return shared
