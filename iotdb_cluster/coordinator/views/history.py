"""Executes REFRESH, FREEZE and ACCEPT GAPS, the statements that bring a view's history up to date or protect it."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from msgspec import UNSET

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.cluster.transport import DERIVED_TABLE_STATUS, RefreshFailure
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.time_ranges import ALL_TIME, Intervals
from iotdb_cluster.common.warning_text import WarningText, present
from iotdb_cluster.coordinator.jobs.scheduler import is_permanent
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.coordinator.tables.statement_handlers import StatementHandlers
from iotdb_cluster.coordinator.tables.view_binding import (
    RefreshStopped,
    bind_derived_table,
    current_derived_table,
    frozen_before,
)
from iotdb_cluster.coordinator.tables.view_listing import failure_text, view_label
from iotdb_cluster.coordinator.tables.view_waiting import REFRESH_TIMEOUT_MS, refresh_order, wait_until_current
from iotdb_cluster.coordinator.views import health
from iotdb_cluster.coordinator.views.gaps import update_stalled
from iotdb_cluster.coordinator.views.services import RefreshServices, RefreshSuperseded
from iotdb_cluster.coordinator.views.suspects import clear_suspects
from iotdb_cluster.meta import META_GROUP
from iotdb_cluster.rpc.clients.replies import EXECUTED
from iotdb_cluster.rpc.handler import Completion
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.tables import changes
from iotdb_cluster.tables import statements as st
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.writes.deletes import selected_times

if TYPE_CHECKING:
    from iotdb_cluster.coordinator.views.recomputation import RangeRecomputer, RecomputedRange


class HistoryStatements:
    """Executes REFRESH, FREEZE and ACCEPT GAPS."""

    def __init__(self, services: RefreshServices) -> None:
        self._services = services
        self._node = services.node
        self._precision = services.node.settings.timestamp_precision

    def add_handlers(self, handlers: StatementHandlers) -> None:
        handlers.add(st.RefreshMaterializedView, self._refresh)
        handlers.add_with_context(st.RecomputeMaterializedView, self._recompute_selected)
        handlers.add(st.FreezeWindows, self._freeze)
        handlers.add(st.AcceptGaps, self._accept_gaps)

    def _view(self, call: StatementCall, scope: ObjectName, privilege: TablePrivilege | None) -> Table:
        return TableAccess(self._node, call.session).relation(scope, privilege, st.RelationKind.MATERIALIZED_VIEW)

    def _error(self, call: StatementCall, view: Table, failure: RefreshFailure) -> CallerError:
        _, derivation = current_derived_table(self._node.meta.state, view.database, view.id)
        access = TableAccess(self._node, call.session)
        if access.sees(view):
            text = f"cannot refresh '{view.full_name}': {failure_text(access, derivation, failure)}"
        else:
            text = f"cannot refresh a source of this view, which is {view_label(access, view)}: ask the administrator"
        return semantic_error(text) if failure.is_lasting else CallerError(Status.TIME_OUT, text)

    async def _wait(self, call: StatementCall, views: list[Table]) -> None:
        for view in views:
            if failure := await wait_until_current(self._node, self._services.executor, call, view):
                raise self._error(call, view, failure)

    async def _defect_warning(self, view: Table) -> WarningText | None:
        """Return a warning if a view is stuck or has gaps."""
        for status in await self._node.send_to_leader(
            META_GROUP, DERIVED_TABLE_STATUS, None, self._node.write_deadline()
        ):
            if status.table == view.id and status.failure and status.state in (health.STUCK, health.INCOMPLETE):
                return WarningText(f"'{view.full_name}' is {status.state}: {status.failure.message}.")
        return None

    async def _refresh(self, call: StatementCall, statement: st.RefreshMaterializedView) -> Completion | None:
        """Wait until a view reflects all earlier changes, including those of the views that it is computed from."""
        view = TableAccess(self._node, call.session).relation(statement.table, None, statement.kind)
        chain = refresh_order(self._node, view)
        await self._wait(call, chain)
        warning = await self._defect_warning(view)
        if warning and any(health.is_stuck(self._node, member, None) for member in chain):
            raise semantic_error(warning.removesuffix("."))
        return Completion(EXECUTED, warnings=(warning,)) if warning else None

    async def _recomputer(self, view: Table) -> RangeRecomputer:
        await self._services.queries.load()
        await self._node.meta.barrier(self._node.write_deadline())
        binding = bind_derived_table(self._node.meta.state, view)

        def create() -> RangeRecomputer:
            from iotdb_cluster.coordinator.views.recomputation import RangeRecomputer

            return RangeRecomputer(self._services, binding)

        return await self._node.world.workers.run(create, pool=Pool.LONG)

    async def _recompute_selected(
        self, call: StatementCall, statement: st.RecomputeMaterializedView, context: ParseContext
    ) -> Completion:
        """Recompute the windows that a condition selects, and report which of them kept their rows."""
        node, view = self._node, self._view(call, statement.table, statement.privilege)
        arguments = statement.condition, context, view.time.name, "REFRESH recomputes whole windows"
        starts = await node.world.workers.run(selected_times, *arguments, pool=Pool.SHORT)
        *sources, _ = refresh_order(node, view)
        await self._wait(call, sources)
        # This records the gaps that the leader has not seen yet. A failure in another window is no obstacle.
        await wait_until_current(node, self._services.executor, call, view)
        unlimited = replace(call, timeout_ms=call.timeout_ms or REFRESH_TIMEOUT_MS)
        outcome = await self._services.executor.compute(unlimited, lambda _: self._recompute(call, view, starts))
        await wait_until_current(node, self._services.executor, call, view)
        await node.meta.barrier(self._node.write_deadline())
        message = " ".join(filter(None, self._describe(view, outcome)))
        return Completion(message, warnings=present(await self._defect_warning(view)))

    async def _recompute(self, call: StatementCall, view: Table, starts: Intervals) -> RecomputedRange:
        try:
            return await (await self._recomputer(view)).recompute(starts)
        except RefreshSuperseded:
            text = f"'{view.full_name}', its source or the cluster's mode changed during the statement: run it again"
            raise CallerError(Status.STORAGE_GROUP_NOT_READY, text) from None
        except CallerError as error:
            if not is_permanent(error):
                raise
            failure = RefreshFailure(error.message, True, not isinstance(error, RefreshStopped))
            raise self._error(call, view, failure) from None

    def _describe(self, view: Table, outcome: RecomputedRange) -> list[str]:
        sentences = [f"Rows added or changed: {outcome.written_rows}."]
        if outcome.newest_kept is not None:
            sentences.append(
                f"Frozen rows kept because the query no longer returns their values: {outcome.kept_rows}, the newest "
                f"at {health.time_text(outcome.newest_kept, self._precision)}. To unfreeze their windows, delete them "
                "from the view and repeat the statement."
            )
        if outcome.incomplete:
            sentences.append(
                f"Skipped {health.ranges_text(outcome.incomplete, self._precision)}, where the source has lost the "
                "first rows of a window. To compute such a window from the rest, select only that window."
            )
        return [*sentences, self._frozen_text(view)]

    def _frozen_text(self, view: Table) -> str:
        view, _ = current_derived_table(self._node.meta.state, view.database, view.id)
        cutoff = frozen_before(self._node, view)
        return f"Windows before {health.time_text(cutoff, self._precision)} are frozen." if cutoff > INT64_MIN else ""

    def _altered_view(self, call: StatementCall, statement: st.FreezeWindows | st.AcceptGaps) -> Table | None:
        """Return the view of an ALTER, or None if it is missing and the statement has IF EXISTS."""
        if statement.if_exists and self._node.meta.state.tables.get(*statement.table) is None:
            return None
        return self._view(call, statement.table, statement.privilege)

    async def _accept_gaps(self, call: StatementCall, statement: st.AcceptGaps) -> None:
        if (view := self._altered_view(call, statement)) is None:
            return
        await wait_until_current(self._node, self._services.executor, call, view)  # it may find more gaps
        # Windows that still fail and are not frozen are recorded again by the next refresh.
        await change_catalog(
            self._node, changes.RecordMissed(view.database, view.id, (), ALL_TIME), self._node.write_deadline()
        )
        await self._node.meta.barrier(self._node.write_deadline())
        await clear_suspects(self._node, view, ALL_TIME)
        await update_stalled(self._node, view, (), ALL_TIME)
        _, derivation = current_derived_table(self._node.meta.state, view.database, view.id)
        if derivation.is_filling:  # its first fill fails, or that of its source
            change = changes.RecordRefresh(view.database, view.id, derivation.stale_since_ms, derivation.revision)
            await change_catalog(self._node, change, self._node.write_deadline())
            await self._node.meta.settle(self._node.write_deadline())

    async def _freeze(self, call: StatementCall, statement: st.FreezeWindows) -> Completion | None:
        """Refresh a view, and freeze its windows that start before a time."""
        if (view := self._altered_view(call, statement)) is None:
            return None
        node, warning = self._node, None
        limit = health.current_time(node)
        try:
            limit = (await self._recomputer(view)).windows.bounds(limit)[0]
        except RefreshStopped:
            warning = WarningText(f"'{view.full_name}' is stopped, so its frozen windows may lack recent changes.")
        limit -= view.derivation.lookback if view.derivation else 0
        if statement.before > limit:
            raise semantic_error(
                f"new rows would not reach '{view.full_name}': freeze it before a time of at most "
                f"{health.time_text(limit, self._precision)}"
            )
        if not warning:
            await self._wait(call, refresh_order(node, view))
        deadline = self._node.write_deadline()
        cutoffs, keeps_rows = (((), statement.before),), node.meta.state.features.exact_undo or UNSET
        await change_catalog(node, changes.RecordExpiry(view.database, view.id, cutoffs, keeps_rows), deadline)
        await node.meta.settle(deadline)
        return Completion(self._frozen_text(view), warnings=present(warning))
