"""Finds the fields of materialized views that have to be widened together with a field of their source."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.table_queries.execution import TableQueries
from iotdb_cluster.coordinator.tables.view_binding import with_query_names
from iotdb_cluster.meta.column_types import with_wider_fields
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.tables.catalog import Rollup, Table
from iotdb_cluster.tables.changes import ViewFieldType
from iotdb_cluster.tables.errors import semantic_error


async def view_field_types(node: NodeContext, queries: TableQueries, table: Table) -> tuple[ViewFieldType, ...]:
    """Return the new types in all views that are computed from a table, given its next definition.

    Raises CallerError if a view could not be refreshed with that definition.
    """
    views = node.meta.state.tables.materialized_views()
    if not any(view.rollup and view.rollup.source_id == table.id for view in views):
        return ()
    await queries.load()
    types = _changed_types(table, views, node.settings.timestamp_precision)
    return await node.world.workers.run(lambda: tuple(types), pool=Pool.LONG)


def _changed_types(source: Table, views: Sequence[Table], precision: str) -> Iterator[ViewFieldType]:
    column_ids = {column.id for column in source.columns}
    for view in views:
        if (rollup := view.rollup) is None or rollup.source_id != source.id:
            continue
        if not column_ids.issuperset(number for _, number in rollup.source_columns):  # it is already stopped
            continue
        if changed := list(_view_types(view, rollup, source, precision)):
            yield from changed
            widened = with_wider_fields(view, {field.column_id: field.type for field in changed})
            yield from _changed_types(widened, views, precision)


def _view_types(view: Table, rollup: Rollup, source: Table, precision: str) -> Iterator[ViewFieldType]:
    from iotdb_cluster.table_sql.views.analysis import plan_rollup

    bound = with_query_names(source, rollup)
    try:
        plan = plan_rollup(rollup.query, ParseContext(zone_info(rollup.zone), precision=precision), lambda *_: bound)
    except CallerError as error:
        raise _refusal(view, error.message) from None
    for column, result in zip(view.columns, plan.columns, strict=False):
        if column.widens_to(result.type):
            yield ViewFieldType(view.database, view.id, column.id, result.type)
        elif column.type is not result.type:
            raise _refusal(view, f"'{column.name}' would change from {column.type.name} to {result.type.name}")


def _refusal(view: Table, reason: str) -> CallerError:
    return semantic_error(
        f"the type was not changed, because the materialized view '{view.full_name}' would fail ({reason}): add a CAST "
        "to its query with CREATE OR REPLACE MATERIALIZED VIEW, or drop the view"
    )
