"""Executes CREATE MATERIALIZED VIEW."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from msgspec import UNSET, structs

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.cluster.maintenance import SourceTtls
from iotdb_cluster.common.cutoffs import shifted_cutoff
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.sql_names import sql_name
from iotdb_cluster.common.warning_text import WarningText, present
from iotdb_cluster.coordinator.access.shared_views import definition_warnings
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.coordinator.tables.inherited_tags import tags_of_view
from iotdb_cluster.coordinator.tables.statement_handlers import StatementHandlers
from iotdb_cluster.coordinator.tables.view_binding import frozen_before, hidden_cutoffs, source_cutoff
from iotdb_cluster.coordinator.tables.view_listing import view_label
from iotdb_cluster.coordinator.views.copied_tags import with_copied_tags
from iotdb_cluster.coordinator.views.counter_probe import impossible_reading_warnings
from iotdb_cluster.coordinator.views.health import current_time, time_text
from iotdb_cluster.coordinator.views.nesting import check_nesting
from iotdb_cluster.coordinator.views.saved_queries import QUERY_CHARS_MAX, SavedQueryStatements, checked_zone
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.coordinator.views.ttl_limits import check_own_ttl, check_source_ttls
from iotdb_cluster.meta.derived_tables import inherits_readings
from iotdb_cluster.rpc.clients.replies import EXECUTED
from iotdb_cluster.rpc.handler import Completion
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.tables import changes
from iotdb_cluster.tables import statements as st
from iotdb_cluster.tables.catalog import Category, Derivation, Table
from iotdb_cluster.tables.errors import semantic_error

if TYPE_CHECKING:
    from iotdb_cluster.table_sql.views.analysis import RollupPlan


_ALIGNED_TO_UTC = WarningText(
    "The windows are aligned to UTC, although time_zone is set. For local windows, use date_trunc, or pass the zone "
    "to time_bucket."
)


def _needs_fill(old: Table | None, derivation: Derivation) -> bool:
    """Return whether a definition makes a view's rows incomplete, or outdated by another query, until a refresh."""
    if old is None or old.derivation is None or old.derivation.is_filling:
        return True
    return (old.derivation.query, old.derivation.zone) != (derivation.query, derivation.zone)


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
            if is_effective:
                check_nesting(node.meta.state, statement.query, times, lookup)
            return plan, zone

        is_effective = not (statement.if_not_exists and node.meta.state.tables.get(*statement.table))
        await self._services.queries.load()
        plan, zone = await node.world.workers.run(analyze, pool=Pool.LONG)
        query_call = replace(call, text=statement.query, zone=zone_info(zone))
        warnings = plan.warnings + await impossible_reading_warnings(self._services, query_call, plan)
        windows = await node.world.workers.run(plan.windows.signature, pool=Pool.SHORT)
        ignores_zone = partial(plan.windows.ignores_zone, zone_info(zone))
        if statement.zone is not None and await node.world.workers.run(ignores_zone, pool=Pool.SHORT):
            warnings += (_ALIGNED_TO_UTC,)
        session.require_open()
        owner = None if session.user == node.meta.state.auth.administrator else session.user
        source = plan.source.database, plan.source.id, plan.source_columns
        derivation = Derivation(
            statement.query, zone, windows, owner, *source, stale_since_ms=context.now_ms, suspect=()
        )
        derivation = self._with_dependencies(derivation, plan, statement.table.database)
        old = node.meta.state.tables.get(*statement.table)
        if old is not None and statement.replace and not statement.if_not_exists:
            self._check_replacement(old, plan, derivation)
        if is_effective:
            self._check_ttls(access, statement, old, plan, derivation)
            warnings += present(self._short_ttl_warning(plan))
        if node.meta.state.features.first_fills and _needs_fill(old, derivation):
            derivation = structs.replace(derivation, is_filling=True)
        if old is not None:
            derivation = self._with_earlier_expiry(old, derivation, context)
        if old is not None and statement.replace and not statement.if_not_exists:
            derivation, orphans = await self._with_orphans_frozen(call, old, plan, derivation)
            warnings += present(orphans, self._lost_reading_warning(old, plan, derivation))
        options = statement.ttl_ms, statement.comment, statement.if_not_exists, statement.replace
        (database, name), deadline = statement.table, self._node.write_deadline()
        change = changes.DefineDerivedTable(database, name, plan.columns, derivation, *options, may_add_fields=True)
        copies = {plan.source.tags[tag].name: plan.columns[index].name for tag, index in plan.tag_columns.items()}
        joined = [item.table for item in plan.joined]
        state = node.meta.state
        inherited = await tags_of_view(state, statement.table, plan.source, copies, joined) if is_effective else ()
        earlier_views = node.meta.state.tables.derived_tables()
        await change_catalog(node, structs.replace(change, granted_tags=inherited or UNSET), deadline)
        await node.meta.settle(deadline)
        if is_effective:
            warnings += await definition_warnings(node.meta.state, statement.table, earlier_views)
        if old is not None:
            warnings += present(await self._saved_queries.review_readers(old))
        elif (view := node.meta.state.tables.get(database, name)) is not None:
            warnings += present(self._erasure_warning(view, derivation))
        return Completion(EXECUTED, warnings=warnings) if warnings else None

    def _with_dependencies(self, derivation: Derivation, plan: RollupPlan, database: str) -> Derivation:
        """Add what a definition records about joins, neighbors and HOLD. Raises CallerError during an upgrade."""
        features = self._node.meta.state.features
        if plan.joined or plan.has_window_function:
            if not features.joined_views:
                raise semantic_error(
                    "a join or a window function in a materialized view needs this release on all nodes: "
                    "finish the upgrade first"
                )
            derivation = structs.replace(derivation, joined=tuple(item.source for item in plan.joined) or UNSET)
        if features.joined_views:
            derivation = with_copied_tags(derivation, plan, database)
        if plan.hold is not None:
            derivation = structs.replace(derivation, max_age=plan.hold.max_age)
        return derivation

    def _with_earlier_expiry(self, old: Table, derivation: Derivation, context: ParseContext) -> Derivation:
        """If the sources change, store the cutoffs. The old TTLs no longer apply, and the new are not recorded."""
        node = self._node
        if old.derivation is None or old.source_ids == derivation.source_ids:
            return derivation
        frozen = shifted_cutoff(frozen_before(node, old), -derivation.lookback)
        cutoff = max(frozen, hidden_cutoffs(node, derivation).latest)
        trusted_ms = node.clock.without_steps(node.meta.state.grace, context.now_ms)
        latest = max(old.derivation.expired.latest, from_ms(trusted_ms, context.precision))  # despite a wrong clock
        return structs.replace(derivation, expired_before=min(cutoff, latest))

    def _check_ttls(
        self,
        access: TableAccess,
        statement: st.CreateMaterializedView,
        old: Table | None,
        plan: RollupPlan,
        new: Derivation,
    ) -> None:
        """Refuse a TTL of the source or of the view that is too short for it, or for a view that reads it."""
        state, precision = self._node.meta.state, self._node.settings.timestamp_precision
        for source in plan.source, *(item.table for item in plan.joined):
            ttl_ms = SourceTtls.of(state, source).shortest_ms(source.ttl_ms)
            check_source_ttls("this view", new, source.id, [ttl_ms], precision)
        if statement.ttl_ms == changes.DEFAULT_TTL:
            return
        check_own_ttl(new, statement.ttl_ms, precision)
        for view in state.tables.derived_tables() if old else ():
            if old and view.derivation and old.id in view.source_ids and not view.alert:
                check_source_ttls(view_label(access, view), view.derivation, old.id, [statement.ttl_ms], precision)

    def _short_ttl_warning(self, plan: RollupPlan) -> WarningText | None:
        """Return a warning if a joined table freezes the view's windows before its first table would."""
        own_ms = math.inf if plan.source.ttl_ms is None else plan.source.ttl_ms
        for table in (item.table for item in plan.joined):
            if table.ttl_ms is not None and table.ttl_ms < own_ms:
                return WarningText(
                    f"The joined table {table.full_name} has a shorter TTL than the first one. The view leaves out "
                    "the windows for which its rows have expired, and later rows no longer change such windows."
                )
        return None

    async def _with_orphans_frozen(
        self, call: StatementCall, old: Table, plan: RollupPlan, derivation: Derivation
    ) -> tuple[Derivation, WarningText | None]:
        """Freeze the windows that a new source would empty, if the old one is gone. Also return any warning."""
        from iotdb_cluster.coordinator.views.orphaned_windows import OrphanSearch

        node = self._node
        if (
            old.derivation is None
            or old.derivation.windows != derivation.windows
            or node.meta.state.tables.has_all_sources(old)
        ):
            return derivation, None
        current, last = plan.windows.bounds(current_time(node))
        first = plan.windows.first_start_from(shifted_cutoff(derivation.expired_before, derivation.lookback))
        sources = (plan.source, *(item.table for item in plan.joined))
        replaced = (source for source in sources if source.id not in old.source_ids and not source.is_reference)
        ends = [await OrphanSearch(self._services, call, old, plan, source).newest(first, last) for source in replaced]
        if (end := max((end for end in ends if end is not None), default=None)) is None:
            return derivation, None
        before = min(end + 1, current)
        current_loss = " The current window cannot be frozen, and loses the rows that the source lacks."
        warning = WarningText(
            "The view has rows in windows for which the new source has none. To keep them, the windows before "
            f"{time_text(before, node.settings.timestamp_precision)} are now frozen, and ignore the source. To "
            f"recompute those whose source rows are complete, run REFRESH MATERIALIZED VIEW {old.sql_name} WHERE "
            f"{sql_name(old.time.name)} >= START AND {sql_name(old.time.name)} < END."
            + (current_loss if end >= current else "")
        )
        return structs.replace(
            derivation, expired_before=max(derivation.expired_before, before - derivation.lookback)
        ), warning

    def _lost_reading_warning(self, old: Table, plan: RollupPlan, derivation: Derivation) -> WarningText | None:
        """Return a warning if the counters of a new query cannot use the readings that the view has kept."""
        if (
            old.derivation is None
            or plan.counters is None
            or inherits_readings(old.derivation, derivation, plan.source)
        ):
            return None
        if self._node.meta.state.tables.internal_table_of(old) is None or frozen_before(self._node, old) == INT64_MIN:
            return None
        return WarningText(
            "The view forgets the last readings that it has kept, because the source's columns or the owner differ. "
            "A device's first reading in the source has no step, unless you insert the reading before it."
        )

    def _erasure_warning(self, view: Table, derivation: Derivation) -> WarningText | None:
        """Return a warning if a new view leaves out windows in which its source can show rows."""
        if source_cutoff(self._node, view) <= hidden_cutoffs(self._node, derivation).latest:
            return None
        cutoff = frozen_before(self._node, view)
        return WarningText(
            f"The view leaves out the windows before {time_text(cutoff, self._node.settings.timestamp_precision)}, "
            "because an earlier TTL has erased source rows there. If they are back, run "
            f"REFRESH MATERIALIZED VIEW {view.sql_name} WHERE {sql_name(view.time.name)} >= START."
        )

    def _check_replacement(self, old: Table, plan: RollupPlan, derivation: Derivation) -> None:
        """Explain the refusals of CREATE OR REPLACE whose cause is not in the text of the query."""
        if old.derivation is None:
            return
        names = [column.name for column in plan.columns if column.category is Category.TAG]
        renamed = plan.source.labels_by_earlier_name
        kept = [tag.name for tag, name in zip(old.tags, names, strict=False) if tag.name in renamed.keys() - {name}]
        if kept:
            columns = ", ".join(f"{sql_name(renamed[name].name)} AS {sql_name(name)}" for name in kept)
            raise semantic_error(
                f"the new query of '{old.full_name}' must have the same columns as the old one, which has kept the "
                f"names of renamed tags: select {columns}, or first rename the view's tags"
            )
        if old.derivation.windows != derivation.windows and old.derivation.zone != derivation.zone:
            raise semantic_error(
                f"the new query of '{old.full_name}' must have the same windows as the old one. The view uses the time "
                f"zone {old.derivation.zone}, and this statement {derivation.zone}: "
                f"add WITH (time_zone='{old.derivation.zone}')"
            )
