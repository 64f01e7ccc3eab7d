"""The rule that computes the percentiles of many devices from the counts of their distinct values."""

from __future__ import annotations

from dataclasses import replace

from iotdb_cluster.table_sql.expressions.tree import joined
from iotdb_cluster.table_sql.optimize.reductions import push_rewritten
from iotdb_cluster.table_sql.plan.nodes import Aggregate, AggregateStep
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.table_sql.plan.table_rows import table_rows


def count_values(plan: QueryPlan) -> None:
    """Let the data groups count each value of a percentile whose groups are not divided by a tag or attribute.

    Sensors have a limited resolution, so a large group repeats its values. If it does not, the fragment is declined.
    """
    for node in plan.top_down():
        if not isinstance(node, Aggregate) or node.step is not AggregateStep.ALL:
            continue
        if not node.windows or (rows := table_rows(node.input)) is None:
            continue
        shared_keys = set(node.keys).intersection(*node.sets)
        if any(rows.scan.is_label(node.key_sql[name].name) for name in shared_keys):
            continue
        calls = [
            replace(each, function=replace(each.function, split=split), sql=joined((*each.call.sql, each.call.filter)))
            if (split := each.function.from_counts) and len(each.call.values) == 1 and not each.call.distinct
            else each
            for each in node.calls
        ]
        push_rewritten(plan, node, rows, node.key_sql, calls)
