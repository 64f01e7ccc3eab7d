"""Waits for refreshes of materialized views on behalf of a client's statement or a backup."""

from __future__ import annotations

import logging
from dataclasses import replace

from iotdb_cluster.cluster.replicas import DISK_FULL_ADVICE, NodeContext
from iotdb_cluster.cluster.transport import AWAIT_REFRESH, AwaitRefresh, RefreshFailure
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.coordinator.read.queries import QueryExecutor, StatementCall
from iotdb_cluster.coordinator.tables.view_binding import frozen_before
from iotdb_cluster.meta import META_GROUP
from iotdb_cluster.tables.catalog import Table

logger = logging.getLogger(__name__)

REFRESH_TIMEOUT_MS = DAY_MS  # unless the client sets one; a first fill can take much longer than any query
BACKUP_WAIT_MS_MAX, BACKUP_WAIT_PER_VIEW_MS_MAX = 60_000, 10_000


def refresh_order(node: NodeContext, view: Table) -> list[Table]:
    """Return the materialized views that `view` is computed from, sources first, and then `view` itself."""
    return [*(table for table in node.meta.state.tables.tables_below(view) if table.derivation is not None), view]


def lacks_disk_space(failure: RefreshFailure) -> bool:
    return DISK_FULL_ADVICE in failure.message


async def wait_until_current(
    node: NodeContext, executor: QueryExecutor, call: StatementCall, view: Table
) -> RefreshFailure | None:
    """Wait for a complete refresh, as a query that can be killed. Return the failure that prevents it, if any."""

    async def wait(_runner: object) -> RefreshFailure | None:
        ticket, retry_deadline = None, node.write_deadline()
        while True:
            request = AwaitRefresh(view.database, view.id, ticket)
            outcome = await node.send_to_leader(META_GROUP, AWAIT_REFRESH, request, node.write_deadline())
            ticket = outcome.ticket
            if outcome.is_current:
                return None
            is_hopeless = retry_deadline.passed and not outcome.is_first_failure  # one retry can outlast the deadline
            if outcome.failure is None:
                retry_deadline = node.write_deadline()
            elif outcome.failure.is_lasting or lacks_disk_space(outcome.failure) or is_hopeless:
                return outcome.failure

    return await executor.compute(replace(call, timeout_ms=call.timeout_ms or REFRESH_TIMEOUT_MS), wait)


async def refresh_freezing_views(node: NodeContext) -> None:
    """Refresh the views whose windows can freeze, for a limited time. Their failures are no error.

    A backup has no change trackers, and a restore compares only the unfrozen windows. A change that no refresh has
    seen would thus leave neither a row nor a gap.
    """
    deadline, tables = node.deadline(BACKUP_WAIT_MS_MAX), node.meta.state.tables.derived_tables()
    freezing = (view for view in tables if view.has_windows and frozen_before(node, view) > INT64_MIN)
    ordered = {table.id: table for reader in freezing for table in refresh_order(node, reader)}
    for view in ordered.values():
        ticket, own = None, node.deadline(min(BACKUP_WAIT_PER_VIEW_MS_MAX, deadline.left_ms))
        try:
            while not own.passed:
                request = AwaitRefresh(view.database, view.id, ticket)
                outcome = await node.send_to_leader(META_GROUP, AWAIT_REFRESH, request, own)
                if outcome.is_current or outcome.failure is not None:
                    break
                ticket = outcome.ticket
        except CallerError as error:
            logger.info("%s was not refreshed for the backup: %s", view.full_name, error.message)
