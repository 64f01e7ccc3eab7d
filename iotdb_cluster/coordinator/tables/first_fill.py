"""Lets a query wait for the first fill of a materialized view, before which the view has only a part of its rows."""

from __future__ import annotations

from dataclasses import replace

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.coordinator.read.queries import QueryExecutor, StatementCall
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.view_binding import current_derived_table, is_filling
from iotdb_cluster.coordinator.tables.view_listing import failure_text, view_label
from iotdb_cluster.coordinator.tables.view_waiting import refresh_order, wait_until_current
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.errors import TableStatus, semantic_error

FILL_WAIT_MS = 20_000  # below the timeouts of common clients, which would hide the advice in the error


class ViewFilling(CallerError):
    """The error of a query that reads a materialized view before its first fill has ended."""

    def __init__(self, access: TableAccess, view: Table) -> None:
        advice = f"REFRESH MATERIALIZED VIEW {view.sql_name} waits until it is" if access.sees(view) else "try later"
        text = f"{view_label(access, view)} is not filled yet: {advice}"
        super().__init__(Status.QUERY_PROCESS_ERROR, text, detailed_code=TableStatus.SEMANTIC_ERROR)
        self.view = view


def fill_deadline(node: NodeContext, call: StatementCall) -> Deadline:
    return node.deadline(min(FILL_WAIT_MS, call.timeout_ms or node.settings.query_timeout_ms))


async def wait_for_fill(
    node: NodeContext, executor: QueryExecutor, call: StatementCall, filling: ViewFilling, deadline: Deadline
) -> None:
    """Wait until a view is filled. Raises `filling` after the deadline, and CallerError if the fill has failed."""
    while is_filling(node.meta.state, filling.view):
        for view in refresh_order(node, filling.view):
            if not is_filling(node.meta.state, view):
                continue
            if deadline.passed:
                raise filling
            try:
                limited = replace(call, timeout_ms=max(1, int(deadline.left_ms)))
                failure = await wait_until_current(node, executor, limited, view)
            except CallerError as error:
                raise filling if error.code is Status.TIME_OUT else error from None
            if failure is not None:
                access = TableAccess(node, call.session)
                if not (failure.is_lasting and access.sees(view)):
                    raise filling
                reason = failure_text(
                    access, current_derived_table(node.meta.state, view.database, view.id)[1], failure
                )
                raise semantic_error(
                    f"{view_label(access, view)} has not been filled: {reason}. To read the rows that it has, run "
                    f"ALTER MATERIALIZED VIEW {view.sql_name} ACCEPT GAPS"
                )
            await node.meta.barrier(node.write_deadline())
