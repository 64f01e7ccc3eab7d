"""Describes materialized views and alerts to users, as rows of information_schema."""

from __future__ import annotations

import msgspec

from iotdb_cluster.auth.table_privileges import TablePrivilege
from iotdb_cluster.auth.tag_conditions import TagTest
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import DerivedTableStatus, RefreshFailure, UnjudgedDevices
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.common.wording import count_of, format_utc
from iotdb_cluster.coordinator.access.grant_reach import scope_of
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.view_binding import frozen_before
from iotdb_cluster.meta.records import NO_OWNER
from iotdb_cluster.query.requests import ListDerivedTables, Steps
from iotdb_cluster.tables.alert_statements import condition_text
from iotdb_cluster.tables.catalog import AlertRule, Derivation, Table
from iotdb_cluster.tables.information_schema import Row


def view_label(access: TableAccess, view: Table) -> str:
    """Return the words for a materialized view in a message, with its name only if the user may see it."""
    if access.sees(view):
        return f"the {view.noun} '{view.full_name}'"
    return "a materialized view on which you have no privilege"


def failure_text(access: TableAccess, derivation: Derivation, failure: RefreshFailure) -> str:
    """Return the message of a failure, unless it could show source rows to a user who may not read them."""
    if failure.may_quote_rows and not access.sees_source_rows(derivation):
        return "a refresh failed: the view's owner and the administrator can see the reason"
    return failure.message


def _with_statuses(
    access: TableAccess, *, are_alerts: bool
) -> Steps[list[tuple[Table, Derivation, DerivedTableStatus]]]:
    """Return the materialized views, or the alerts, on which the user has some privilege."""
    tables = (table for database in access.databases() for table in access.tables(database.name))
    views = [(table, table.derivation) for table in tables if table.derivation and bool(table.alert) is are_alerts]
    statuses: list[DerivedTableStatus] = (yield ListDerivedTables()) if views else []
    by_id = {status.table: status for status in statuses}
    return [
        (view, derivation, by_id[view.id]) for view, derivation in views if view.id in by_id
    ]  # others were just dropped


def _owner(node: NodeContext, derivation: Derivation) -> str | None:
    return None if derivation.owner == NO_OWNER else derivation.owner or node.meta.state.auth.administrator


def _exemptions_text(node: NodeContext, alert: Table, rule: AlertRule) -> str | None:
    """Describe the mutes and retirements that are in force."""
    per_ms = PER_MS[node.settings.timestamp_precision]
    texts = ["all devices, until the restored alert is resumed"] * rule.is_paused
    for exemption in rule.exemptions:
        if exemption.end // per_ms > node.world.clock.wall_ms():
            tests = (
                TagTest(alert.tags[tag].name, values) for tag, values in exemption.devices if tag < len(alert.tags)
            )
            devices = " AND ".join(map(str, tests)) or "all devices"
            until = "retired" if exemption.is_retirement else f"until {format_utc(exemption.end // per_ms)}"
            texts.append(f"{devices} ({until})")
    return "; ".join(texts) or None


def _mutes_json(node: NodeContext, rule: AlertRule) -> str:
    """List the mutes that are in force, each with the values of its tags by position, and its end in Unix ms."""
    per_ms, now_ms = PER_MS[node.settings.timestamp_precision], node.world.clock.wall_ms()
    mutes = (item for item in rule.exemptions if not item.is_retirement and item.end // per_ms > now_ms)
    return msgspec.json.encode([{"tags": item.devices, "until": item.end // per_ms} for item in mutes]).decode()


def _unjudged_text(access: TableAccess, alert: Table, derivation: Derivation, unjudged: UnjudgedDevices) -> str | None:
    """Return why an alert cannot judge some devices, unless that could show rows to a user who may not read them."""
    if access.sees_source_rows(derivation):
        return unjudged.reason
    return "the alert's owner and the administrator can see the reason" if access.sees_all_devices(alert) else None


def alert_rows(node: NodeContext, access: TableAccess) -> Steps[list[Row]]:
    """Return a row for each alert on which the user has some privilege. Mutes can name any customer's devices."""
    rows = list[Row]()
    for alert, derivation, status in (yield from _with_statuses(access, are_alerts=True)):
        if (rule := alert.alert) is None:
            continue
        source = node.meta.state.tables.source_of(alert)
        receivers, unjudged = ", ".join(rule.receivers), status.unjudged
        if receivers and not access.sees_all_devices(alert):  # a name can reveal another customer
            receivers = count_of(len(rule.receivers), "receiver")
        rows.append(
            (
                alert.database,
                alert.name,
                source and source.database,
                source and source.name,
                source and rule.charted_field(source),
                condition_text(alert, node.settings.timestamp_precision) if access.sees_condition(alert) else None,
                rule.is_silence,
                receivers or None,
                _exemptions_text(node, alert, rule) if access.sees_all_devices(alert) else None,
                _owner(node, derivation),
                status.state,
                status.lag_ms / 1000,
                None if status.failure is None else failure_text(access, derivation, status.failure),
                access.permits(TablePrivilege.ALTER, scope_of(alert)),
                access.permits(TablePrivilege.DROP, scope_of(alert)),
                _mutes_json(node, rule) if access.sees_all_devices(alert) else None,
                (unjudged.count if unjudged else 0) if access.sees_all_devices(alert) else None,
                unjudged and _unjudged_text(access, alert, derivation, unjudged),
            )
        )
    return rows


def rollup_rows(node: NodeContext, access: TableAccess) -> Steps[list[Row]]:
    """Return a row for each materialized view on which the user has some privilege."""
    state, rows = node.meta.state, list[Row]()
    for view, derivation, status in (yield from _with_statuses(access, are_alerts=False)):
        sources, frozen = state.tables.sources_of(view), frozen_before(node, view)
        rows.append(
            (
                view.database,
                view.name,
                ", ".join(source.full_name for _, source in sources) or None,
                _owner(node, derivation),
                status.state,
                status.lag_ms / 1000,
                None if status.failure is None else failure_text(access, derivation, status.failure),
                None if frozen == INT64_MIN else frozen,
                derivation.query,
            )
        )
    return rows
