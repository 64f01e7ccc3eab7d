"""Queries of the tree dialect (clients from release 0.13 on): `prepare_query(query, context)` gives the plan."""

from iotdb_cluster.query.plan import Plan, QueryContext
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.query.tree.by_time import prepare_by_time
from iotdb_cluster.query.tree.devices import prepare_by_device
from iotdb_cluster.query.tree.into import prepare_into
from iotdb_cluster.query.tree.last import prepare_last
from iotdb_cluster.query.tree.planner import check_query
from iotdb_cluster.query.tree.tags import prepare_by_tags
from iotdb_cluster.sql.ast.queries import Query

__all__ = ["prepare_query"]


def prepare_query(query: Query, context: QueryContext) -> Steps[Plan]:
    """Raises CallerError with the codes and texts that clients of 1.0 and later expect."""
    check_query(query)
    if query.into:
        return (yield from prepare_into(query, context, prepare_query))
    if query.last:
        return (yield from prepare_last(query, context))
    if query.by_device:
        return (yield from prepare_by_device(query, context))
    if query.tags:
        return (yield from prepare_by_tags(query, context))
    return (yield from prepare_by_time(query, context))
