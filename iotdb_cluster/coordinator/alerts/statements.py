"""Executes the statements that create, preview, mute and resume alerts."""

from __future__ import annotations

import logging
from dataclasses import replace
from datetime import tzinfo
from typing import TYPE_CHECKING

from msgspec import UNSET, structs

from iotdb_cluster.auth.table_privileges import TablePrivilege
from iotdb_cluster.cluster.maintenance import SourceTtls
from iotdb_cluster.cluster.transport import AWAIT_REFRESH, AwaitRefresh
from iotdb_cluster.common.errors import CallerError, UnhandledStatement
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.common.wording import count_of, duration_literal
from iotdb_cluster.coordinator.access.grant_reach import scope_of
from iotdb_cluster.coordinator.access.grant_warnings import completion_with
from iotdb_cluster.coordinator.access.shared_views import definition_warnings
from iotdb_cluster.coordinator.alerts.services import AlertServices
from iotdb_cluster.coordinator.alerts.ttl_limits import check_source_ttl
from iotdb_cluster.coordinator.histories.creation import define_history
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.dated_attributes import lacks_history
from iotdb_cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.coordinator.tables.inherited_tags import tags_of_view
from iotdb_cluster.coordinator.tables.statement_handlers import StatementHandlers
from iotdb_cluster.coordinator.tables.view_binding import RefreshStopped, frozen_before
from iotdb_cluster.coordinator.tables.view_waiting import REFRESH_TIMEOUT_MS
from iotdb_cluster.coordinator.views.health import time_text
from iotdb_cluster.coordinator.views.jobs import CURRENT_LAG_MS_MAX
from iotdb_cluster.coordinator.views.saved_queries import checked_zone
from iotdb_cluster.meta import META_GROUP
from iotdb_cluster.rpc.handler import Completion, ResultSet
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.tables import alert_statements as st
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import (
    AlertRule,
    Category,
    Delivery,
    Derivation,
    DeviceTests,
    Exemption,
    Table,
    TableColumn,
)
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.statements import RelationKind

if TYPE_CHECKING:
    from iotdb_cluster.alerts.plan import AlertPlan

logger = logging.getLogger(__name__)

FIRST_ROUND_MS = 8_000  # for which CREATE waits, so that the rows which follow it do not count as history


class AlertStatements:
    """Creates, previews, mutes and resumes alerts."""

    def __init__(self, services: AlertServices) -> None:
        self._services = services
        self._node = services.refreshing.node

    def add_handlers(self, handlers: StatementHandlers) -> None:
        handlers.add_with_context(st.CreateAlert, self._create)
        handlers.add_with_context(st.PreviewAlert, self._preview)
        handlers.add_with_context(st.AlterAlert, self._alter)

    async def _plan(
        self, definition: st.AlertDefinition, source: Table, context: ParseContext, zone: tzinfo
    ) -> AlertPlan:
        if source.query is not None or source.is_system:
            text = f"'{source.full_name}' stores no rows, so an alert cannot follow its changes"
            raise semantic_error(f"{text}: create the alert on a table or on a materialized view")
        if source.is_undated:
            raise semantic_error(f"'{source.full_name}' has no times: create the alert on a view that joins it")
        await self._services.load("refresher")
        from iotdb_cluster.alerts.plan import plan_alert

        return await self._node.world.workers.run(
            plan_alert, definition, source, replace(context, zone=zone), pool=Pool.LONG
        )

    async def _preview(self, call: StatementCall, statement: st.PreviewAlert, context: ParseContext) -> ResultSet:
        source = TableAccess(self._node, call.session).readable_table(statement.definition.source)
        call = call if statement.zone is None else replace(call, zone=zone_info(checked_zone(statement.zone)))
        plan = await self._plan(statement.definition, source, context, call.zone)
        if statement.wait_ms is not UNSET:
            _check_windows(plan)
        await self._services.load("preview")
        from iotdb_cluster.coordinator.alerts.preview import preview

        services = self._services.refreshing
        unlimited = replace(call, timeout_ms=call.timeout_ms or REFRESH_TIMEOUT_MS)
        return await services.executor.compute(unlimited, lambda _: preview(services, call, statement, plan))

    # --- CREATE -------------------------------------------------------------------------------------------------------

    async def _create(self, call: StatementCall, statement: st.CreateAlert, context: ParseContext) -> Completion | None:
        node, session, definition = self._node, call.session, statement.definition
        source = TableAccess(node, session).table(definition.source, TablePrivilege.SELECT)
        zone = session.zone if statement.zone is None else checked_zone(statement.zone)
        plan = await self._plan(definition, source, context, zone_info(zone))
        if plan.is_silence:
            await self._check_silence(replace(call, zone=zone_info(zone)), plan, definition.delay, context.now)
        session.require_open()
        state = node.meta.state
        old = state.tables.get(*statement.table)
        state.receivers.check_notifiable(state.auth, session.user, statement.receivers, old)
        if old is not None and statement.if_not_exists:
            return None
        old = old if statement.replace else None
        check_source_ttl(SourceTtls.of(state, source).shortest_ms(source.ttl_ms), definition.delay, context.precision)
        if statement.wait_ms is not UNSET:
            self._check_wait(plan)

        # Without any receiver, no episode was news, so the new definition's first round reports the open ones.
        has_told = old is not None and old.alert is not None and bool(old.alert.deliveries)
        lacks_open = has_told and state.features.delivery_by_recipient
        rule = AlertRule(
            source.name,
            definition.delay,
            definition.until,
            plan.is_silence,
            plan.fields[0].id if plan.fields else None,
            context.now,
            wait_ms=statement.wait_ms,
        ).with_deliveries([Delivery(name, lacks_open=lacks_open) for name in statement.receivers])
        owner = None if session.user == state.auth.administrator else session.user
        used = tuple((column.name, column.id) for column in dict.fromkeys((*plan.fields, *plan.used)))
        derivation = Derivation(
            definition.when, zone, (), owner, source.database, source.id, used, suspect=(), alert=rule
        )
        if old is not None and old.derivation is not None and old.derivation.source_id != source.id:
            # The old source's TTL no longer protects the stored episodes.
            derivation = structs.replace(derivation, expired_before=min(frozen_before(node, old), context.now))
        columns = _columns(plan) if old is None or not old.alert else _kept_columns(old, plan)
        options = statement.ttl_ms, statement.comment, statement.if_not_exists, statement.replace
        change = changes.DefineDerivedTable(
            statement.table.database, statement.table.table, columns, derivation, *options
        )
        own_tags = (column.name for column in columns if column.category is Category.TAG)
        copies = dict(zip((tag.name for tag in source.tags), own_tags, strict=False))
        inherited = await tags_of_view(state, statement.table, source, copies)
        is_history_new = lacks_history(state, source, plan.dated_attributes)
        deadline, earlier_views = node.write_deadline(), state.tables.derived_tables()
        await change_catalog(node, structs.replace(change, granted_tags=inherited or UNSET), deadline)
        await node.meta.settle(deadline)
        sharing = await definition_warnings(node.meta.state, statement.table, earlier_views)

        if is_history_new:
            await self._define_history(source, plan)
        first_round = await self._first_round(statement)
        silence = self._receiver_warning(statement.receivers, old)
        completion = completion_with(first_round, silence, *sharing, *plan.warnings)
        history = node.meta.state.tables.history_of(source)
        if not (is_history_new and history):
            return completion
        text = f"From now on, {history.sql_name} records changes of attributes, so that each reading keeps its limit."
        return replace(completion or Completion(text), message=text)

    async def _define_history(self, source: Table, plan: AlertPlan) -> None:
        try:
            await define_history(self._node, source, plan.dated_attributes)
        except CallerError as error:  # each round tries it too, and reports its failure
            logger.info("the history of %s is not defined yet: %s", source.full_name, error.message)

    async def _first_round(self, statement: st.CreateAlert) -> WarningText | None:
        """Wait briefly for the first evaluation of a new alert, and return a warning if it fails."""
        node = self._node
        deadline, ticket = node.deadline(FIRST_ROUND_MS), None
        while not deadline.passed and (alert := node.meta.state.tables.get(*statement.table)) is not None:
            try:
                request = AwaitRefresh(alert.database, alert.id, ticket)
                outcome = await node.send_to_leader(META_GROUP, AWAIT_REFRESH, request, node.write_deadline())
            except CallerError as error:
                return WarningText(f"the alert was created, but has not run yet: {error.message}.")
            if outcome.is_current:
                return None
            if outcome.failure is not None and outcome.failure.is_lasting:
                return WarningText(f"the alert was created, but fails: {outcome.failure.message}.")
            ticket = outcome.ticket
        return None

    async def _check_silence(self, call: StatementCall, plan: AlertPlan, delay: int, now: int) -> None:
        """Refuse a silence that every device of a view would have, or one that no time counts toward."""
        from iotdb_cluster.coordinator.alerts.clock import windows_of
        from iotdb_cluster.coordinator.alerts.queries import AlertQueries
        from iotdb_cluster.coordinator.alerts.schedule import Schedule

        node, source = self._node, plan.source
        if source.has_windows:
            windows = await node.world.workers.run(windows_of, node, source, pool=Pool.LONG)
            precision = node.settings.timestamp_precision
            if delay < (shortest := windows.length + from_ms(CURRENT_LAG_MS_MAX, precision)):
                raise semantic_error(
                    f"every device would seem silent, because a row of '{source.full_name}' has the time at which its "
                    f"window starts: write at least FOR {duration_literal(shortest, precision)}, or create the alert "
                    "on the view's source"
                )
        queries = AlertQueries(self._services.refreshing, call.session, call.zone, call.text, source)
        if len(await Schedule(queries, plan).with_pauses((), now)) == 1:
            raise semantic_error(
                "no time passes the test after SILENT: for a night, write hour(time) NOT BETWEEN 6 AND 21"
            )

    def _check_wait(self, plan: AlertPlan) -> None:
        _check_windows(plan)
        if not self._node.meta.state.features.window_waits:
            raise semantic_error("the property 'wait' needs this release on all nodes: finish the upgrade first")

    def _receiver_warning(self, names: tuple[str, ...], old: Table | None) -> WarningText | None:
        if old is not None and old.alert and old.alert.receivers and not names:
            return WarningText("the alert no longer sends messages, because the statement has no NOTIFY.")
        receivers = filter(None, map(self._node.meta.state.receivers.get, names))
        silent = [receiver.name for receiver in receivers if not receiver.is_active]
        if not silent:
            return None
        return WarningText(f"the receiver {silent[0]} is paused, and gets no messages: see SHOW RECEIVERS.")

    # --- ALTER --------------------------------------------------------------------------------------------------------

    async def _alter(self, call: StatementCall, statement: st.AlterAlert, context: ParseContext) -> Completion | None:
        node = self._node
        if statement.if_exists and node.meta.state.tables.get(*statement.table) is None:
            return None
        alert = TableAccess(node, call.session).relation(statement.table, statement.privilege, RelationKind.ALERT)
        tests = _device_tests(alert, node.meta.state.tables.source_of(alert), statement.tags)
        keeps_mutes = node.meta.state.features.past_mutes or UNSET
        if isinstance(statement, st.ResumeDevices):
            await self._change(changes.ResumeDevices(alert.database, alert.id, tests, context.now, keeps_mutes))
            before, after = alert.alert, node.meta.state.tables.current(alert).alert
            if before and after and (before.exemptions, before.is_paused) == (after.exemptions, after.is_paused):
                return Completion("Nothing was resumed: test the same tags as in the column muted of SHOW ALERTS.")
            return None

        devices = await self._described_devices(call, alert, tests, context.now)
        if isinstance(statement, st.MuteDevices):
            end = context.now + statement.duration
            mute = Exemption(tests, context.now, end, False)
            await self._change(changes.ExemptDevices(alert.database, alert.id, mute, keeps_mutes))
            until = time_text(end - end % from_ms(1_000, context.precision), context.precision)
            return Completion(f"Muted {devices} until {until}.")
        if isinstance(statement, st.RetireDevices):
            retirement = Exemption(tests, await self._judged_until(alert, context.now), INT64_MAX, True)
            await self._change(changes.ExemptDevices(alert.database, alert.id, retirement, keeps_mutes))
            return Completion(f"Retired {devices}.")
        raise UnhandledStatement(type(statement).__name__)

    async def _judged_until(self, alert: Table, now: int) -> int:
        """Return the time that an alert has reached if it is current. On a view, the later windows do not count yet."""
        source = self._node.meta.state.tables.source_of(alert)
        if source is None or alert.alert is None or (wait_ms := alert.alert.wait_ms_on(source)) is None:
            return now
        await self._services.load("clock")
        from iotdb_cluster.coordinator.alerts.clock import current_windows_end

        try:
            end = await current_windows_end(self._node, source, wait_ms, now)
        except RefreshStopped:  # the alert is stopped too, and reaches this time after the repair
            return now
        return now if end is None else end

    async def _change(self, change: changes.AlertStateChange) -> None:
        deadline = self._node.write_deadline()
        await change_catalog(self._node, change, deadline)
        await self._node.meta.settle(deadline)

    async def _described_devices(self, call: StatementCall, alert: Table, tests: DeviceTests, now: int) -> str:
        """Return the words for the devices that some tests select. Raises CallerError if there are none."""
        if not tests:
            return "all devices"
        source = self._node.meta.state.tables.source_of(alert)
        if source is None or source.view is not None or len(source.tags) != len(alert.tags):
            return "these devices"
        if not TableAccess(self._node, call.session).permits(TablePrivilege.SELECT, scope_of(source)):
            return "these devices"
        await self._services.load("exemptions")
        from iotdb_cluster.coordinator.alerts.exemptions import count_devices
        from iotdb_cluster.coordinator.alerts.queries import AlertQueries

        queries = AlertQueries(self._services.refreshing, call.session, call.zone, call.text, source)
        (count,) = await count_devices(queries, alert, source, [tests], now)
        if not count:
            raise semantic_error(
                f"no device has these tags, which are case-sensitive: see SHOW DEVICES FROM {source.sql_name}"
            )
        return count_of(count, "devices")


def _check_windows(plan: AlertPlan) -> None:
    if plan.is_silence or not plan.source.has_windows:
        raise semantic_error("the property 'wait' applies only to a materialized view, and not to SILENT: remove it")


def _columns(plan: AlertPlan) -> tuple[TableColumn, ...]:
    from iotdb_cluster.alerts.rows import episode_columns

    return episode_columns([tag.name for tag in plan.source.tags], plan.worst_type)


def _kept_columns(old: Table, plan: AlertPlan) -> tuple[TableColumn, ...]:
    """Return the columns of an alert that gets a new definition. Raises CallerError if they do not fit it."""
    advice = "drop the alert first, or create one with another name"
    if old.fields[1].type is not plan.worst_type:
        text = f"the worst values of '{old.full_name}' are of type {old.fields[1].type.name}, and would now be"
        raise semantic_error(f"{text} {plan.worst_type.name}: {advice}")
    names = [tag.name for tag in old.tags]
    is_same_source = old.derivation is not None and old.derivation.source_id == plan.source.id
    if not is_same_source and [tag.name for tag in plan.source.tags[: len(names)]] != names:
        text = f"the source of '{old.full_name}' must begin with the tags {', '.join(names)}"
        raise semantic_error(f"{text}: give renamed tags these names for this statement, or else {advice}")
    return old.columns


def _device_tests(alert: Table, source: Table | None, tags: st.TagValues) -> DeviceTests:
    """Resolve tags by their names in an alert or, after a rename, in its source."""
    tables = (alert,) if source is None else (source, alert)
    positions = {tag.name: position for table in tables for position, tag in enumerate(table.tags)}
    if unknown := sorted(tags.keys() - positions.keys()):
        known = ", ".join(tag.name for tag in alert.tags) or "none"
        raise semantic_error(f"'{unknown[0]}' is not a tag of '{alert.full_name}', whose tags are: {known}")
    return tuple(sorted({positions[name]: values for name, values in tags.items()}.items()))
