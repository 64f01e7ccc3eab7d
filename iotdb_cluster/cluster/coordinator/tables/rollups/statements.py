"""Executes CREATE and REFRESH MATERIALIZED VIEW, and the checks that other definitions need because of such views."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from iotdb_cluster.auth.table_privileges import GrantScope, TablePrivilege
from iotdb_cluster.cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.cluster.coordinator.tables.rollups.binding import current_view, source_ttl
from iotdb_cluster.cluster.coordinator.tables.rollups.listing import failure_text
from iotdb_cluster.cluster.coordinator.tables.rollups.services import RefreshServices
from iotdb_cluster.cluster.transport import AWAIT_REFRESH, AwaitRefresh, Deadline, RefreshFailure
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.meta import META_GROUP
from iotdb_cluster.rpc.handler import Completion
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.tables import changes
from iotdb_cluster.tables import statements as st
from iotdb_cluster.tables.catalog import Rollup, Table
from iotdb_cluster.tables.errors import semantic_error

if TYPE_CHECKING:
    from iotdb_cluster.tables.rollups.analysis import RollupPlan

QUERY_CHARS_MAX = 64 * KIB
REFRESH_TIMEOUT_MS = 24 * 3_600_000  # unless the client sets one; a first fill can take much longer than any query


class RollupStatements:
    """Executes the statements about materialized views. The caller must first bring the meta replica up to date."""

    def __init__(self, services: RefreshServices) -> None:
        self._services, self._node = services, services.node

    def _deadline(self) -> Deadline:
        return self._node.deadline(self._node.settings.write_timeout_ms)

    async def create(
        self, call: StatementCall, statement: st.CreateMaterializedView, context: ParseContext
    ) -> Completion | None:
        node, session, access = self._node, call.session, TableAccess(self._node, call.session)
        access.require(TablePrivilege.CREATE, statement.table)
        if statement.replace:
            access.require(TablePrivilege.DROP, statement.table)
        if not node.meta.state.features.materialized_views:
            raise semantic_error("materialized views are available once all nodes are upgraded")
        if len(statement.query) > QUERY_CHARS_MAX:
            raise semantic_error(f"the query of a materialized view may have at most {QUERY_CHARS_MAX} characters")

        def lookup(database: str | None, name: str) -> Table:
            scope = GrantScope(database or session.database or statement.table.database, name)
            return access.table(scope, TablePrivilege.SELECT)

        def analyze() -> RollupPlan:
            from iotdb_cluster.tables.rollups.analysis import plan_rollup

            return plan_rollup(statement.query, context, lookup)

        await self._services.queries.load()
        plan = await node.world.workers.run(analyze, pool=Pool.LONG)
        windows = await node.world.workers.run(plan.windows.signature, pool=Pool.SHORT)
        session.require_open()
        owner = None if session.user == node.meta.state.auth.administrator else session.user
        source = plan.source.database, plan.source.id, plan.source_columns
        rollup = Rollup(statement.query, session.zone, windows, owner, *source, stale_since_ms=context.now_ms)
        options = statement.ttl_ms, statement.comment, statement.if_not_exists, statement.replace
        (database, name), deadline = statement.table, self._deadline()
        await change_catalog(node, changes.DefineRollup(database, name, plan.columns, rollup, *options), deadline)
        await node.meta.settle(deadline)
        warning = self._short_ttl_warning(rollup, source_ttl(node.meta.state, plan.source))
        return Completion(warning) if warning else None

    def _short_ttl_warning(self, rollup: Rollup, ttl_ms: int | None) -> str:
        first, last, *_ = rollup.windows
        if ttl_ms is None or from_ms(ttl_ms, self._node.settings.timestamp_precision) > last - first + 1:
            return ""
        return (
            f"The source's TTL of {ttl_ms} ms is not longer than the windows of a materialized view, so each window "
            "freezes before it is complete. Raise the TTL, or compute the view from one with shorter windows."
        )

    async def refresh(self, call: StatementCall, statement: st.RefreshMaterializedView) -> None:
        """Wait until a view reflects all earlier changes, including those of the views that it is computed from."""
        access = TableAccess(self._node, call.session)
        chain = [access.table(statement.table, None)]
        st.check_kind(chain[0], st.RelationKind.MATERIALIZED_VIEW)
        while (source := self._node.meta.state.tables.source_of(chain[-1])) is not None and source.rollup is not None:
            chain.append(source)
        for view in reversed(chain):
            if view.rollup is not None and (failure := await self._wait_until_current(call, view)) is not None:
                text = f"cannot refresh '{view.full_name}': {failure_text(access, view.rollup, failure)}"
                raise semantic_error(text) if failure.is_lasting else CallerError(Status.TIME_OUT, text)

    async def _wait_until_current(self, call: StatementCall, view: Table) -> RefreshFailure | None:
        """Wait for a complete refresh, as a query that can be killed. Return the failure that prevents it, if any."""

        async def wait(_runner: object) -> RefreshFailure | None:
            ticket, patience = None, self._deadline()
            while True:
                request = AwaitRefresh(view.database, view.id, ticket)
                outcome = await self._node.send_to_leader(META_GROUP, AWAIT_REFRESH, request, self._deadline())
                ticket = outcome.ticket
                if outcome.is_current:
                    return None
                if outcome.failure is None:
                    patience = self._deadline()
                elif outcome.failure.is_lasting or patience.passed:
                    return outcome.failure

        return await self._services.executor.compute(
            replace(call, timeout_ms=call.timeout_ms or REFRESH_TIMEOUT_MS), wait
        )

    async def prepare_change(self, call: StatementCall, table: Table, change: changes.AnyChange) -> str:
        """Protect the materialized views of a table from a change to it. Return a warning, which is usually empty."""
        catalog, warning = self._node.meta.state.tables, ""
        for view in catalog.materialized_views():
            if view.rollup is None or view.rollup.source_id != table.id:
                continue
            if isinstance(change, changes.SetTableTtl):
                warning = await self._prepare_ttl(call, table, view, change.ttl_ms) or warning
            elif _stops_view(change, table, view.rollup):
                warning = "Materialized views depended on this. They keep their rows, but are no longer refreshed."
        return warning

    async def _prepare_ttl(self, call: StatementCall, table: Table, view: Table, ttl_ms: int | None) -> str:
        """Refresh a view before a shorter TTL of its source expires rows that it has not read yet."""
        view, rollup = current_view(self._node.meta.state, view.database, view.id)
        ttl_ms = self._node.meta.state.tables.ttl_for(table, ttl_ms)
        if ttl_ms is None or (table.ttl_ms is not None and ttl_ms >= table.ttl_ms):
            return ""
        if (failure := await self._wait_until_current(call, view)) is None:
            return self._short_ttl_warning(rollup, ttl_ms)
        if failure.is_stopped:
            return "A materialized view of this table is stopped, and will lack the rows that now expire."
        text = f"the TTL was not changed, because the materialized view '{view.full_name}' has not read all rows yet"
        if failure.is_lasting:
            raise semantic_error(f"{text}: fix its error (see SHOW MATERIALIZED VIEWS), or drop it")
        raise CallerError(Status.TIME_OUT, f"{text}: try again")


def _stops_view(change: changes.AnyChange, source: Table, rollup: Rollup) -> bool:
    if isinstance(change, changes.DropColumn):
        column = source.by_name.get(change.column)
        return column is not None and column.id in dict(rollup.source_columns).values()
    return isinstance(change, changes.DropTable) or (isinstance(change, changes.CreateTable) and change.replace)
