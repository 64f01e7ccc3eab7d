"""Executes CREATE and REFRESH MATERIALIZED VIEW."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec import structs

from iotdb_cluster.auth.table_privileges import GrantScope, TablePrivilege
from iotdb_cluster.cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.cluster.coordinator.tables.rollups.binding import (
    frozen_before,
    hidden_before,
)
from iotdb_cluster.cluster.coordinator.tables.rollups.listing import failure_text
from iotdb_cluster.cluster.coordinator.tables.rollups.services import RefreshServices
from iotdb_cluster.cluster.coordinator.tables.rollups.source_changes import short_ttl_warning
from iotdb_cluster.cluster.coordinator.tables.rollups.waiting import refresh_order, wait_until_current
from iotdb_cluster.cluster.maintenance import SourceTtls
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import KIB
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
        old = node.meta.state.tables.get(*statement.table)
        if old is not None and old.rollup is not None and old.rollup.source_id != plan.source.id:
            # The old source's TTL no longer protects the stored rows, and the new one's expiry was not recorded.
            cutoff = max(frozen_before(node, old), hidden_before(node, plan.source))
            rollup = structs.replace(rollup, expired_before=cutoff)
        options = statement.ttl_ms, statement.comment, statement.if_not_exists, statement.replace
        (database, name), deadline = statement.table, self._deadline()
        await change_catalog(node, changes.DefineRollup(database, name, plan.columns, rollup, *options), deadline)
        await node.meta.settle(deadline)
        ttls_ms = plan.source.ttl_ms, *SourceTtls.of(node.meta.state, plan.source).by_path.values()
        warning = short_ttl_warning(rollup, ttls_ms, node.settings.timestamp_precision)
        return Completion(warning) if warning else None

    async def refresh(self, call: StatementCall, statement: st.RefreshMaterializedView) -> None:
        """Wait until a view reflects all earlier changes, including those of the views that it is computed from."""
        access = TableAccess(self._node, call.session)
        target = access.table(statement.table, None)
        st.check_kind(target, st.RelationKind.MATERIALIZED_VIEW)
        for view in refresh_order(self._node, target):
            failure = await wait_until_current(self._node, self._services.executor, call, view)
            if view.rollup is not None and failure is not None:
                text = f"cannot refresh '{view.full_name}': {failure_text(access, view.rollup, failure)}"
                raise semantic_error(text) if failure.is_lasting else CallerError(Status.TIME_OUT, text)
