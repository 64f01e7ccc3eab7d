"""Prepares materialized views for changes to the definitions and TTLs of their sources."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import UTC

from iotdb_cluster.cluster.maintenance import SourceTtls
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.coordinator.read.queries import QueryExecutor, StatementCall
from iotdb_cluster.coordinator.table_queries.execution import TableQueries
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.view_binding import with_query_names
from iotdb_cluster.coordinator.tables.view_listing import view_label
from iotdb_cluster.coordinator.views.waiting import lacks_disk_space, refresh_order, wait_until_current
from iotdb_cluster.meta.column_types import with_wider_fields
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.schema import PathPattern
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.sql.ast.statements import SetTtl, UnsetTtl
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import Rollup, Table
from iotdb_cluster.tables.changes import ViewFieldType
from iotdb_cluster.tables.errors import semantic_error

_STOPPED_VIEWS = "Materialized views depended on this. They keep their rows, but are no longer refreshed."
_STOPPED_ALERTS = "Alerts depended on this. They and any materialized views keep their rows, but no longer run."


class _ViewWouldFail(Exception):
    """A view could not be refreshed with the next definition of its source. The reason may quote its query."""

    def __init__(self, view: Table, reason: str) -> None:
        super().__init__(reason)
        self.view = view


async def view_field_types(
    node: NodeContext, queries: TableQueries, access: TableAccess, table: Table
) -> tuple[ViewFieldType, ...]:
    """Return the new types in all views that are computed from a table, given its next definition.

    Raises CallerError if a view could not be refreshed with that definition.
    """
    views = node.meta.state.tables.materialized_views()
    if not any(view.rollup and view.rollup.source_id == table.id for view in views):
        return ()
    await queries.load()
    types = _changed_types(table, views, node.settings.timestamp_precision)
    try:
        return await node.world.workers.run(lambda: tuple(types), pool=Pool.LONG)
    except _ViewWouldFail as failure:
        reason = f" ({failure})" if access.sees(failure.view) else ""
        raise semantic_error(
            f"the type was not changed, because {view_label(access, failure.view)} would fail{reason}: add a CAST to "
            "its query with CREATE OR REPLACE MATERIALIZED VIEW, or drop the view"
        ) from None


def _changed_types(source: Table, views: Sequence[Table], precision: str) -> Iterator[ViewFieldType]:
    column_ids = {column.id for column in source.columns}
    for view in views:
        if (rollup := view.rollup) is None or rollup.source_id != source.id or view.alert:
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
        raise _ViewWouldFail(view, error.message) from None
    for column, result in zip(view.columns, plan.columns, strict=False):
        if column.widens_to(result.type):
            yield ViewFieldType(view.database, view.id, column.id, result.type)
        elif column.type is not result.type:
            raise _ViewWouldFail(view, f"'{column.name}' would change from {column.type.name} to {result.type.name}")


def short_ttl_warning(label: str, rollup: Rollup, ttls_ms: Iterable[int | None], precision: str) -> str:
    """Return a warning if one of the source's TTLs is too short for a view's windows, or an empty string."""
    first, last, *_ = rollup.windows
    ttl_ms = min((ttl for ttl in ttls_ms if ttl is not None), default=None)
    if ttl_ms is None or from_ms(ttl_ms, precision) > last - first + 1 + 2 * rollup.lookback:
        return ""
    if rollup.lookback:
        return (
            f"The source's TTL of {ttl_ms} ms is not longer than a window of {label} plus twice its "
            "MAX_AGE, so windows can freeze before they are complete. Raise the TTL, or lower MAX_AGE."
        )
    return (
        f"The source's TTL of {ttl_ms} ms is not longer than the windows of {label}, so each window "
        "freezes before it is complete. Raise the TTL, or compute the view from one with shorter windows."
    )


class SourceChangeGuard:
    """Prepares materialized views for a change to their source. Each method returns a warning, or an empty string."""

    def __init__(self, node: NodeContext, executor: QueryExecutor, next_query_id: Callable[[], int]) -> None:
        self._node, self._executor, self._next_query_id = node, executor, next_query_id
        self._precision = node.settings.timestamp_precision

    async def before_table_change(self, call: StatementCall, table: Table, change: changes.AnyChange) -> str:
        """Refresh the views of a table if its TTL becomes shorter, and warn of a change that stops them."""
        catalog, warning = self._node.meta.state.tables, ""
        ttl_ms = catalog.ttl_for(table, change.ttl_ms) if isinstance(change, changes.SetTableTtl) else None
        for view in catalog.materialized_views():
            if view.rollup is None or view.rollup.source_id != table.id:
                continue
            if ttl_ms is not None and (table.ttl_ms is None or ttl_ms < table.ttl_ms):
                warning = await self._before_shorter_ttl(call, view, view.rollup, ttl_ms) or warning
            elif _stops_view(change, table, view.rollup):
                warning = _STOPPED_ALERTS if view.alert else warning or _STOPPED_VIEWS
        return warning

    async def before_tree_ttl(self, session: Session, statement: SetTtl | UnsetTtl) -> str:
        """Refresh the views over the tree in which a statement shortens the TTL of any device."""
        node, warning = self._node, ""
        ttl_ms = statement.ttl if isinstance(statement, SetTtl) else None
        if isinstance(statement, SetTtl) and ttl_ms is None:
            return ""
        await node.meta.barrier(node.write_deadline())
        state, paths = node.meta.state, [statement.path]
        for view in state.tables.materialized_views():
            if view.rollup is None or (source := state.tables.source_of(view)) is None or source.view is None:
                continue
            if not statement.any_path:
                paths = [database.path for database in state.databases(PathPattern.parse(statement.path))]
            if await node.world.workers.run(SourceTtls.of(state, source).is_shortened_by, paths, ttl_ms):
                text = f"refresh before a change of the TTL of {statement.path}"
                call = StatementCall(session, text, UTC, 0, 0, self._next_query_id())
                warning = await self._before_shorter_ttl(call, view, view.rollup, ttl_ms) or warning
        return warning

    async def _before_shorter_ttl(self, call: StatementCall, view: Table, rollup: Rollup, ttl_ms: int | None) -> str:
        if view.alert:  # it is seconds behind, and must not keep a TTL from freeing space
            return ""
        label = view_label(TableAccess(self._node, call.session), view)
        return await self._refresh(call, view) or short_ttl_warning(label, rollup, [ttl_ms], self._precision)

    async def _refresh(self, call: StatementCall, view: Table) -> str:
        """Refresh a view before its source rows expire.

        Raises CallerError if that fails, unless the view is stopped or the disk is full.
        """
        warning = ""
        for member in refresh_order(self._node, view):
            if (failure := await wait_until_current(self._node, self._executor, call, member)) is None:
                continue
            access = TableAccess(self._node, call.session)
            label = view_label(access, member)
            if lacks_disk_space(failure):  # the TTL may be the only way to free space
                name = f"'{member.full_name}'" if access.sees(member) else label
                warning = (
                    f"The disk is too full to refresh {name}: it will lack the latest changes to rows that now expire."
                )
                continue
            text = f"the TTL was not changed, because {label} has not read all rows"
            if not failure.is_lasting:
                raise CallerError(Status.TIME_OUT, f"{text}: try again")
            if not failure.is_stopped:
                raise semantic_error(f"{text}: fix its error (see SHOW MATERIALIZED VIEWS), or drop it")
            warning = "A materialized view of this data is stopped, and will lack the rows that now expire."
        return warning


def _stops_view(change: changes.AnyChange, source: Table, rollup: Rollup) -> bool:
    if isinstance(change, changes.DropColumn):
        column = source.by_name.get(change.column)
        return column is not None and column.id in dict(rollup.source_columns).values()
    return isinstance(change, changes.DropTable) or (isinstance(change, changes.CreateTable) and change.replace)
