"""Prepares materialized views for changes to the definitions and TTLs of their sources."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from datetime import UTC

from iotdb_cluster.cluster.maintenance import SourceTtls
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.coordinator.read.queries import QueryExecutor, StatementCall
from iotdb_cluster.coordinator.table_queries.execution import TableQueries
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.view_binding import query_lookup
from iotdb_cluster.coordinator.tables.view_listing import view_label
from iotdb_cluster.coordinator.tables.view_waiting import lacks_disk_space, refresh_order, wait_until_current
from iotdb_cluster.coordinator.views.ttl_limits import check_own_ttl, check_source_ttls
from iotdb_cluster.meta.column_types import with_wider_fields
from iotdb_cluster.meta.ttls import SUBTREE_SUFFIX
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.schema import PathPattern
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.sql.ast.statements import SetStorageGroup, SetTtl, UnsetTtl
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import Category, Derivation, Table
from iotdb_cluster.tables.changes import ViewFieldType
from iotdb_cluster.tables.errors import semantic_error

_STOPPED_VIEWS = WarningText("Materialized views depended on this. They keep their rows, but are no longer refreshed.")
_STOPPED_ALERTS = WarningText(
    "Alerts depended on this. They and any materialized views keep their rows, but no longer run."
)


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
    views = node.meta.state.tables.derived_tables()
    if not any(table.id in view.source_ids for view in views):
        return ()
    await queries.load()
    tables = {source.id: source for view in views for _, source in node.meta.state.tables.sources_of(view)}
    types = _changed_types(table, views, tables, node.settings.timestamp_precision)
    try:
        return await node.world.workers.run(lambda: tuple(types), pool=Pool.LONG)
    except _ViewWouldFail as failure:
        reason = f" ({failure})" if access.sees(failure.view) else ""
        raise semantic_error(
            f"the type was not changed, because {view_label(access, failure.view)} would fail{reason}: add a CAST to "
            "its query with CREATE OR REPLACE MATERIALIZED VIEW, or drop the view"
        ) from None


def _changed_types(
    source: Table, views: Sequence[Table], tables: dict[int, Table], precision: str
) -> Iterator[ViewFieldType]:
    """Yield the new types that follow from a source's next definition, and keep the sources in `tables` up to date."""
    tables[source.id] = source
    for view in views:
        if (derivation := view.derivation) is None or source.id not in derivation.source_ids or view.alert:
            continue
        sources = [
            table
            for link in derivation.sources
            if (table := tables.get(link.table_id)) is not None and link.column_ids <= table.column_ids
        ]
        if len(sources) < len(derivation.sources):  # it is already stopped
            continue
        view = tables.get(view.id, view)  # another of its sources may have widened it
        if changed := list(_view_types(view, derivation, sources, precision)):
            yield from changed
            widened = with_wider_fields(view, {field.column_id: field.type for field in changed})
            yield from _changed_types(widened, views, tables, precision)


def _view_types(
    view: Table, derivation: Derivation, sources: Sequence[Table], precision: str
) -> Iterator[ViewFieldType]:
    from iotdb_cluster.table_sql.views.analysis import plan_rollup

    times = ParseContext(zone_info(derivation.zone), precision=precision)
    try:
        plan = plan_rollup(derivation.query, times, query_lookup(derivation, sources))
    except CallerError as error:
        raise _ViewWouldFail(view, error.message) from None
    for column, result in zip(view.columns, plan.columns, strict=False):
        if column.widens_to(result.type):
            yield ViewFieldType(view.database, view.id, column.id, result.type)
        elif column.type is not result.type:
            raise _ViewWouldFail(view, f"'{column.name}' would change from {column.type.name} to {result.type.name}")


class SourceChangeGuard:
    """Prepares materialized views for a change to their source. Each method returns a warning, or None.

    They raise CallerError for a TTL that is too short for a view, or before which a view cannot be refreshed.
    """

    def __init__(self, node: NodeContext, executor: QueryExecutor, next_query_id: Callable[[], int]) -> None:
        self._node, self._executor, self._next_query_id = node, executor, next_query_id
        self._precision = node.settings.timestamp_precision

    async def before_table_change(
        self, call: StatementCall, table: Table, change: changes.AnyChange
    ) -> WarningText | None:
        """Refresh the views of a table if its TTL becomes shorter, and warn of a change that stops them."""
        catalog, warning = self._node.meta.state.tables, None
        views = [view for view in catalog.derived_tables() if table.id in view.source_ids]
        ttl_ms = catalog.ttl_for(table, change.ttl_ms) if isinstance(change, changes.SetTableTtl) else None
        if ttl_ms is not None and not table.is_reference and (table.ttl_ms is None or ttl_ms < table.ttl_ms):
            if table.derivation is not None and not table.alert:
                check_own_ttl(table.derivation, ttl_ms, self._precision)
            return await self._before_shorter_ttls(call, [(view, table.id, [ttl_ms]) for view in views])
        for view in views:
            if view.derivation and _stops_view(change, table, view.derivation):
                warning = _STOPPED_ALERTS if view.alert else warning or _STOPPED_VIEWS
        return warning

    async def before_tree_ttl(
        self, session: Session, statement: SetTtl | UnsetTtl | SetStorageGroup
    ) -> WarningText | None:
        """Refresh the views over the tree in which a statement shortens the TTL of any device."""
        node = self._node
        ttl_ms = None if isinstance(statement, UnsetTtl) else statement.ttl
        if ttl_ms is None and not isinstance(statement, UnsetTtl):
            return None
        await node.meta.barrier(node.write_deadline())
        state, paths = node.meta.state, [statement.path]
        if isinstance(statement, SetStorageGroup):
            paths = [statement.path + SUBTREE_SUFFIX]
        elif not statement.any_path:
            paths = [database.path for database in state.databases(PathPattern.parse(statement.path))]
        shortened = []
        for view in state.tables.derived_tables():
            if (source := state.tables.source_of(view)) is not None and source.view is not None:
                ttls = SourceTtls.of(state, source)
                if ttls_ms := await node.world.workers.run(_shortened_ttls, ttls, paths, ttl_ms):
                    shortened.append((view, source.id, ttls_ms))
        text = f"refresh before a change of the TTL of {statement.path}"
        call = StatementCall(session, text, UTC, 0, 0, self._next_query_id())
        return await self._before_shorter_ttls(call, shortened, has_rows=not isinstance(statement, SetStorageGroup))

    async def _before_shorter_ttls(
        self,
        call: StatementCall,
        shortened: Sequence[tuple[Table, int, Sequence[int | None]]],
        *,
        has_rows: bool = True,
    ) -> WarningText | None:
        """Check views against the new TTLs of the source with some id, and refresh them if rows may now expire."""
        access, warning = TableAccess(self._node, call.session), None
        # An alert is seconds behind, and must not keep a TTL from freeing space.
        views = [item for item in shortened if item[0].has_windows]
        for view, source_id, ttls_ms in views:
            if view.derivation is not None:
                check_source_ttls(view_label(access, view), view.derivation, source_id, ttls_ms, self._precision)
        for view, _, _ in views if has_rows else ():
            warning = await self._refresh(call, view) or warning
        return warning

    async def _refresh(self, call: StatementCall, view: Table) -> WarningText | None:
        """Refresh a view before its source rows expire.

        Raises CallerError if that fails, unless the view is stopped or the disk is full.
        """
        warning = None
        for member in refresh_order(self._node, view):
            if (failure := await wait_until_current(self._node, self._executor, call, member)) is None:
                continue
            access = TableAccess(self._node, call.session)
            label = view_label(access, member)
            if lacks_disk_space(failure):  # the TTL may be the only way to free space
                name = f"'{member.full_name}'" if access.sees(member) else label
                warning = WarningText(
                    f"The disk is too full to refresh {name}: it will lack the latest changes to rows that now expire."
                )
                continue
            text = f"the TTL was not changed, because {label} has not read all rows"
            if not failure.is_lasting:
                raise CallerError(Status.TIME_OUT, f"{text}: try again")
            if not failure.is_stopped:
                raise semantic_error(f"{text}: fix its error (see SHOW MATERIALIZED VIEWS), or drop it")
            warning = WarningText(
                "A materialized view of this data is stopped, and will lack the rows that now expire."
            )
        return warning


def _shortened_ttls(ttls: SourceTtls, paths: Sequence[str], ttl_ms: int | None) -> list[int | None]:
    """Return the TTLs that SET or UNSET TTL would give to devices of a source, if it shortens that of any."""
    if not ttls.is_shortened_by(paths, ttl_ms):
        return []
    return [
        ttl for path, ttl in ttls.after(paths, ttl_ms).by_path.items() if (path, ttl) not in ttls.by_path.items()
    ] or [None]


def _stops_view(change: changes.AnyChange, source: Table, derivation: Derivation) -> bool:
    if isinstance(change, changes.DropColumn):
        column = source.by_name.get(change.column)
        return column is not None and derivation.reads_column(source.id, column.id)
    if isinstance(change, changes.AddColumns) and source.id != derivation.source_id:
        # A join must name all tags of a table with times, and the time if there is one.
        unsafe = Category.TIME if source.is_undated else Category.TAG
        return any(column.category is unsafe and column.name not in source.by_name for column in change.columns)
    return isinstance(change, changes.DropTable) or (isinstance(change, changes.CreateTable) and change.replace)
