"""Executes CREATE MATERIALIZED VIEW."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from msgspec import UNSET, structs

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.cluster.maintenance import SourceTtls
from iotdb_cluster.common.cutoffs import shifted_cutoff
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.sql_names import sql_name
from iotdb_cluster.common.warning_text import unconverted
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.coordinator.tables.inherited_tags import tags_of_view
from iotdb_cluster.coordinator.tables.statement_handlers import StatementHandlers
from iotdb_cluster.coordinator.tables.view_binding import frozen_before, hidden_before, source_cutoff
from iotdb_cluster.coordinator.views.counter_probe import impossible_reading_warnings
from iotdb_cluster.coordinator.views.health import current_time, time_text
from iotdb_cluster.coordinator.views.nesting import crossed_window_warnings
from iotdb_cluster.coordinator.views.saved_queries import QUERY_CHARS_MAX, SavedQueryStatements, checked_zone
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.coordinator.views.source_changes import short_ttl_warning
from iotdb_cluster.meta.rollups import inherits_readings
from iotdb_cluster.rpc.clients.replies import EXECUTED
from iotdb_cluster.rpc.handler import Completion
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.tables import changes
from iotdb_cluster.tables import statements as st
from iotdb_cluster.tables.catalog import Rollup, Table
from iotdb_cluster.tables.errors import semantic_error

if TYPE_CHECKING:
    from iotdb_cluster.table_sql.views.analysis import RollupPlan


def _property_warnings(statement: st.CreateMaterializedView, plan: RollupPlan, zone: str, precision: str) -> list[str]:
    """Return a warning for each property that probably does not have the intended effect."""
    warnings = []
    if statement.zone is not None and plan.windows.ignores_zone(zone_info(zone)):
        warnings.append(
            "The windows are aligned to UTC, although time_zone is set. For local windows, use date_trunc, or pass "
            "the zone to time_bucket."
        )
    if statement.ttl_ms is not None and 0 <= from_ms(statement.ttl_ms, precision) < plan.windows.length:
        warnings.append(
            f"The view's TTL of {statement.ttl_ms} ms is shorter than its windows, so each row expires before it is "
            "complete. Raise the TTL, and give it a unit, as in TTL=30d."
        )
    return warnings


class RollupStatements:
    """Creates and replaces materialized views."""

    def __init__(self, services: RefreshServices, saved_queries: SavedQueryStatements) -> None:
        self._services, self._node = services, services.node
        self._saved_queries = saved_queries

    def add_handlers(self, handlers: StatementHandlers) -> None:
        handlers.add_with_context(st.CreateMaterializedView, self._create)

    async def _create(
        self, call: StatementCall, statement: st.CreateMaterializedView, context: ParseContext
    ) -> Completion | None:
        node, session, access = self._node, call.session, TableAccess(self._node, call.session)
        if len(statement.query) > QUERY_CHARS_MAX:
            raise semantic_error(f"the query of a materialized view may have at most {QUERY_CHARS_MAX} characters")

        def lookup(database: str | None, name: str) -> Table:
            scope = ObjectName(database or session.database or statement.table.database, name)
            source = access.table(access.stored_scope(scope), TablePrivilege.SELECT)
            if source.query is not None:
                text = f"the view '{source.full_name}' is a query and cannot be the source of a materialized view"
                raise semantic_error(f"{text}: select from its table, and define a view over the result if needed")
            return source

        def analyze() -> tuple[RollupPlan, str]:
            from iotdb_cluster.table_sql.views.analysis import plan_rollup
            from iotdb_cluster.table_sql.views.quoted_names import check_quoted_names

            zone = session.zone if statement.zone is None else checked_zone(statement.zone)
            times = replace(context, zone=zone_info(zone))
            check_quoted_names(statement.query, times, lookup)
            plan = plan_rollup(statement.query, times, lookup)
            crossed = crossed_window_warnings(node.meta.state, statement.query, times, lookup)
            return replace(plan, warnings=plan.warnings + crossed), zone

        await self._services.queries.load()
        plan, zone = await node.world.workers.run(analyze, pool=Pool.LONG)
        query_call = replace(call, text=statement.query, zone=zone_info(zone))
        warnings = plan.warnings + await impossible_reading_warnings(self._services, query_call, plan)
        windows = await node.world.workers.run(plan.windows.signature, pool=Pool.SHORT)
        mistakes = await node.world.workers.run(
            _property_warnings, statement, plan, zone, context.precision, pool=Pool.SHORT
        )
        session.require_open()
        owner = None if session.user == node.meta.state.auth.administrator else session.user
        source = plan.source.database, plan.source.id, plan.source_columns
        rollup = Rollup(statement.query, zone, windows, owner, *source, stale_since_ms=context.now_ms, suspect=())
        if plan.hold is not None:
            rollup = structs.replace(rollup, max_age=plan.hold.max_age)
        old = node.meta.state.tables.get(*statement.table)
        if old is not None and statement.replace and not statement.if_not_exists:
            self._check_replacement(old, rollup)
        if old is not None and old.rollup is not None and old.rollup.source_id != plan.source.id:
            # The old source's TTL no longer protects the stored rows, and the new one's expiry was not recorded.
            cutoff = max(shifted_cutoff(frozen_before(node, old), -rollup.lookback), hidden_before(node, plan.source))
            trusted_ms = node.clock.without_steps(node.meta.state.grace, context.now_ms)
            latest = max(old.rollup.expired.latest, from_ms(trusted_ms, context.precision))  # despite a wrong clock
            rollup = structs.replace(rollup, expired_before=min(cutoff, latest))
        orphans = ""
        if old is not None and statement.replace and not statement.if_not_exists:
            rollup, orphans = await self._with_orphans_frozen(call, old, plan, rollup)
            warnings += self._lost_reading_warnings(old, plan, rollup)
        options = statement.ttl_ms, statement.comment, statement.if_not_exists, statement.replace
        (database, name), deadline = statement.table, self._node.write_deadline()
        change = changes.DefineRollup(database, name, plan.columns, rollup, *options, may_add_fields=True)
        copies = {plan.source.tags[tag].name: plan.columns[index].name for tag, index in plan.tag_columns.items()}
        inherited = await tags_of_view(node.meta.state, statement.table, plan.source, copies)
        await change_catalog(node, structs.replace(change, granted_tags=inherited or UNSET), deadline)
        await node.meta.settle(deadline)
        ttls_ms = plan.source.ttl_ms, *SourceTtls.of(node.meta.state, plan.source).by_path.values()
        warning = short_ttl_warning("this view", rollup, ttls_ms, node.settings.timestamp_precision)
        if old is None and (view := node.meta.state.tables.get(database, name)) is not None:
            warning = warning or self._erasure_warning(view, plan.source)
        if old is not None:
            warning = f"{warning} {await self._saved_queries.review_readers(old)}".strip()
        warning = " ".join(filter(None, [orphans, warning, *mistakes]))
        return Completion(warning or EXECUTED, warnings=unconverted(warnings)) if warning or warnings else None

    async def _with_orphans_frozen(
        self, call: StatementCall, old: Table, plan: RollupPlan, rollup: Rollup
    ) -> tuple[Rollup, str]:
        """Freeze the windows that a new source would empty, if the old one is gone. Also return a warning, or ""."""
        from iotdb_cluster.coordinator.views.orphaned_windows import OrphanSearch

        node = self._node
        if old.rollup is None or old.rollup.windows != rollup.windows or node.meta.state.tables.source_of(old):
            return rollup, ""
        current, last = plan.windows.bounds(current_time(node))
        first = plan.windows.first_start_from(shifted_cutoff(rollup.expired_before, rollup.lookback))
        if (end := await OrphanSearch(self._services, call, old, plan).newest(first, last)) is None:
            return rollup, ""
        before = min(end + 1, current)
        warning = (
            "The view has rows in windows for which the new source has none. To keep them, the windows before "
            f"{time_text(before, node.settings.timestamp_precision)} are now frozen, and ignore the source. To "
            f"recompute those whose source rows are complete, run REFRESH MATERIALIZED VIEW {old.sql_name} WHERE "
            f"{sql_name(old.time.name)} >= START AND {sql_name(old.time.name)} < END."
        )
        if end >= current:
            warning += " The current window cannot be frozen, and loses the rows that the source lacks."
        return structs.replace(rollup, expired_before=max(rollup.expired_before, before - rollup.lookback)), warning

    def _lost_reading_warnings(self, old: Table, plan: RollupPlan, rollup: Rollup) -> tuple[str, ...]:
        """Return a warning if the counters of a new query cannot use the readings that the view has kept."""
        if old.rollup is None or plan.counters is None or inherits_readings(old.rollup, rollup, plan.source):
            return ()
        if self._node.meta.state.tables.readings_of(old) is None or frozen_before(self._node, old) == INT64_MIN:
            return ()
        return (
            "The view forgets the last readings that it has kept, because the source's columns or the owner differ. "
            "A device's first reading in the source has no step, unless you insert the reading before it.",
        )

    def _erasure_warning(self, view: Table, source: Table) -> str:
        """Return a warning if a new view leaves out windows in which its source can show rows, or an empty string."""
        if source_cutoff(self._node, view) <= hidden_before(self._node, source):
            return ""
        cutoff = frozen_before(self._node, view)
        return (
            f"The view leaves out the windows before {time_text(cutoff, self._node.settings.timestamp_precision)}, "
            "because an earlier TTL has erased source rows there. If they are back, run "
            f"REFRESH MATERIALIZED VIEW {view.sql_name} WHERE {sql_name(view.time.name)} >= START."
        )

    def _check_replacement(self, old: Table, rollup: Rollup) -> None:
        """Explain the refusals of CREATE OR REPLACE whose cause is not in the text of the query."""
        if old.rollup is None:
            return
        if old.rollup.windows != rollup.windows and old.rollup.zone != rollup.zone:
            raise semantic_error(
                f"the new query of '{old.full_name}' must have the same windows as the old one. The view uses the time "
                f"zone {old.rollup.zone}, and this statement {rollup.zone}: add WITH (time_zone='{old.rollup.zone}')"
            )
