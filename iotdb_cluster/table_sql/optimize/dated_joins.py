"""The rule for an ASOF JOIN with a dated reference table."""

from __future__ import annotations

from iotdb_cluster.table_sql.expressions.types import TIMESTAMP
from iotdb_cluster.table_sql.plan.nodes import AsofJoin
from iotdb_cluster.table_sql.plan.query import QueryPlan


def hash_versions(plan: QueryPlan) -> None:
    """Join each row with those versions of its key whose period contains its time, so that no row is sorted.

    Each row is then compared with all versions of its key. If a key has many, the table's scan is declined.

    The readings are streamed:

        SELECT sum(kw * price) FROM readings r ASOF JOIN prices p ON r.meter = p.meter AND r.time >= p.time
    """
    for node in plan.top_down():
        if not isinstance(node, AsofJoin) or (scan := node.versions) is None or scan.name in plan.fallbacks.unreduced:
            continue
        (nearest,) = (each for each in node.comparisons if each.symbol != "=")
        keys = {each.right.name for each in node.comparisons if each is not nearest}
        is_backward = nearest.symbol[0] == ">" and scan.is_time(nearest.right.name) and nearest.left.type is TIMESTAMP
        if is_backward and keys == set(scan.tags):
            scan.expects_few_versions = True
