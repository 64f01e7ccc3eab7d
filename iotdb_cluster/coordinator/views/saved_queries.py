"""Executes CREATE VIEW with a query, and follows changes to the sources of such views."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from msgspec import structs

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.common.warning_text import WarningText, present
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.table_queries.execution import TableQueries
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.coordinator.tables.statement_handlers import StatementHandlers
from iotdb_cluster.coordinator.views.nesting import check_nesting, check_readers
from iotdb_cluster.rpc.clients.replies import EXECUTED
from iotdb_cluster.rpc.handler import Completion
from iotdb_cluster.rpc.zones import canonical_zone, zone_info
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.tables import changes
from iotdb_cluster.tables import statements as st
from iotdb_cluster.tables.catalog import SavedQuery, Table
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.saved_queries import REPLACE_ADVICE, expand_view

if TYPE_CHECKING:
    from iotdb_cluster.table_sql.views.saved_queries import ViewPlan

QUERY_CHARS_MAX = 64 * KIB
_BROKEN_READER = WarningText(f"A view that depends on this cannot be read now: drop it, or {REPLACE_ADVICE}.")


def checked_zone(name: str) -> str:
    """Return the canonical name for the property `time_zone` of a view. Raises CallerError."""
    try:
        return canonical_zone(name)
    except ValueError as error:
        raise semantic_error(f"time_zone must be a name such as 'Europe/Berlin', or an offset: {error}") from None


def _redefined(view: Table, plan: ViewPlan, text: str, zone: str) -> Table:
    """Return a saved query as its readers would see it with a new definition. A column keeps its id with its name."""
    ids = {column.name: column.id for column in view.columns}
    columns = tuple(
        structs.replace(column, id=ids.get(column.name, view.next_column_id + position))
        for position, column in enumerate(plan.columns)
    )
    return structs.replace(view, columns=columns, query=SavedQuery(text, zone, view.owner, plan.sources))


@dataclass(eq=False, repr=False)
class SavedQueryStatements:
    """Creates and replaces saved queries."""

    _node: NodeContext
    _queries: TableQueries

    def add_handlers(self, handlers: StatementHandlers) -> None:
        handlers.add_with_context(st.CreateView, self._create)

    async def _create(self, call: StatementCall, statement: st.CreateView, context: ParseContext) -> Completion | None:
        node, session = self._node, call.session
        access = TableAccess(node, session)
        if len(statement.query) > QUERY_CHARS_MAX:
            raise semantic_error(f"the query of a view may have at most {QUERY_CHARS_MAX} characters")
        old = node.meta.state.tables.get(*statement.table)
        if old is not None and statement.if_not_exists:
            return None

        def lookup(database: str | None, name: str) -> Table:
            scope = ObjectName(database or session.database or statement.table.database, name)
            return access.readable_table(access.stored_scope(scope))

        def analyze() -> tuple[ViewPlan, str]:
            from iotdb_cluster.table_sql.views.quoted_names import check_quoted_names
            from iotdb_cluster.table_sql.views.saved_queries import plan_view

            zone = session.zone if statement.zone is None else checked_zone(statement.zone)
            names = [name for name, _ in statement.columns]
            times = replace(context, zone=zone_info(zone))
            check_quoted_names(statement.query, times, lookup)
            plan = plan_view(statement.query, names, times, lookup)
            check_nesting(node.meta.state, statement.query, times, lookup)
            if old is not None and old.query is not None and statement.replace:
                check_readers(node.meta.state, _redefined(old, plan, statement.query, zone), times)
            return plan, zone

        await self._queries.load()
        plan, zone = await node.world.workers.run(analyze, pool=Pool.LONG)
        session.require_open()
        owner = None if session.user == node.meta.state.auth.administrator else session.user
        query = SavedQuery(statement.query, zone, owner, plan.sources)
        comments = dict(statement.columns)
        columns = tuple(structs.replace(column, comment=comments.get(column.name)) for column in plan.columns)
        options = statement.comment, statement.if_not_exists, statement.replace
        database, name = statement.table
        deadline = node.write_deadline()
        await change_catalog(node, changes.DefineView(database, name, columns, query, *options), deadline)
        await node.meta.settle(deadline)
        warnings = plan.warnings + present(None if old is None else await self.review_readers(old))
        return Completion(EXECUTED, warnings=warnings) if warnings else None

    async def review_readers(self, changed: Table) -> WarningText | None:
        """Update the listed types of the views over a table that has changed. Return a warning if one now fails."""
        node = self._node
        if not node.meta.state.tables.saved_queries():
            return None
        readers = await node.world.workers.run(node.meta.state.tables.saved_queries_over, changed, pool=Pool.SHORT)
        if not readers:
            return None
        await self._queries.load()
        updates, has_failures = await node.world.workers.run(self._type_updates, readers, pool=Pool.LONG)
        for update in updates:
            await change_catalog(node, update, node.write_deadline())
        if updates:
            await node.meta.settle(node.write_deadline())
        return _BROKEN_READER if has_failures else None

    def _type_updates(self, views: Sequence[Table]) -> tuple[list[changes.SetViewTypes], bool]:
        """Return the changes for the views whose types are outdated, and whether any view cannot be planned."""
        from iotdb_cluster.table_sql.views.saved_queries import result_types

        state = self._node.meta.state
        updates = []
        has_failures = False
        for view in views:
            try:
                expanded = expand_view(view, state.tables.by_id, lambda *_: state.auth.administrator, zone_info)
                types = result_types(expanded, self._node.settings.timestamp_precision)
            except CallerError:  # a query of the view reports the reason
                has_failures = True
                continue
            if view.query is not None and types != tuple(column.type for column in view.columns):
                updates.append(changes.SetViewTypes(view.database, view.id, view.query.revision, types))
        return updates, has_failures
