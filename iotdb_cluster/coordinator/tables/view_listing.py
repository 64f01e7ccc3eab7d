"""Describes materialized views to users, as the rows of `information_schema.materialized_views`."""

from __future__ import annotations

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import RefreshFailure, RollupStatus
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.view_binding import frozen_before
from iotdb_cluster.meta.records import NO_OWNER
from iotdb_cluster.query.requests import ListRollups, Steps
from iotdb_cluster.tables.catalog import Rollup, Table
from iotdb_cluster.tables.information_schema import Row


def view_label(access: TableAccess, view: Table) -> str:
    """Return the words for a materialized view in a message, with its name only if the user may see it."""
    if access.sees(view):
        return f"the materialized view '{view.full_name}'"
    return "a materialized view on which you have no privilege"


def failure_text(access: TableAccess, rollup: Rollup, failure: RefreshFailure) -> str:
    """Return the message of a failure, unless it could show source rows to a user who may not read them."""
    if failure.may_quote_rows and not access.acts_as(rollup.owner):
        return "a refresh failed: the view's owner and the administrator can see the reason"
    return failure.message


def rollup_rows(node: NodeContext, access: TableAccess) -> Steps[list[Row]]:
    """Return a row for each materialized view on which the user has some privilege."""
    views = [table for database in access.databases() for table in access.tables(database.name) if table.rollup]
    statuses: list[RollupStatus] = (yield ListRollups()) if views else []
    by_id, state, rows = {status.table: status for status in statuses}, node.meta.state, list[Row]()
    for view in views:
        if view.rollup is None or (status := by_id.get(view.id)) is None:  # it was dropped meanwhile
            continue
        source, frozen = state.tables.source_of(view), frozen_before(node, view)
        rows.append(
            (
                view.database,
                view.name,
                None if source is None else source.full_name,
                None if view.rollup.owner == NO_OWNER else view.rollup.owner or state.auth.administrator,
                status.state,
                status.lag_ms / 1000,
                None if status.failure is None else failure_text(access, view.rollup, status.failure),
                None if frozen == INT64_MIN else frozen,
                view.rollup.query,
            )
        )
    return rows
