"""Writes rows whose times were truncated to the cluster's precision, so that none overwrites a different reading."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.coordinator.tables.writer import TableWriter
from iotdb_cluster.dialects.write_outcomes import most_severe
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.runtime.offload import run_by_cost
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.errors import TimeCollision
from iotdb_cluster.tables.layout import ALL_EXACT, BY_STATEMENT
from iotdb_cluster.tables.rows import TableRows
from iotdb_cluster.tables.writes.collisions import without_collisions

INLINE_CELLS_MAX = 2_000  # more are compared on a worker thread


async def mark_truncated(node: NodeContext, table: Table, deadline: Deadline) -> None:
    """Mark a table, so that all nodes also compare the lines and messages whose times need no truncation."""
    await change_catalog(node, changes.MarkTruncatedTimes(table.database, table=table.name, if_exists=True), deadline)
    await node.meta.settle(deadline)


def with_exact_times(table: Table, rows: TableRows) -> TableRows:
    """Let a statement's rows record in a marked table that their times are exact, so that finer ones collide."""
    if not table.has_truncated_times:
        return rows
    return replace(rows, remainders=np.full(len(rows.times), BY_STATEMENT | ALL_EXACT))


async def write_truncated(
    node: NodeContext,
    writer: TableWriter,
    session: Session,
    table: Table,
    rows: TableRows,
    remainders: Int64Array,
    *,
    is_checked: bool = False,
) -> tuple[int, CallerError | None]:
    """Write rows except those that collide. Return the number of those, and the most severe error of the others.

    `remainders` are the nanoseconds that were cut off the times. The caller has checked the user's privilege. If it
    `is_checked` that the rows do not collide with each other, they are only compared with stored ones.
    """
    deadline = node.write_deadline()
    if not table.has_truncated_times:
        writer.require_writable()
        permitted = await writer.without_forbidden(session, rows, deadline)
        if permitted is None or remainders[permitted.positions].any():
            await mark_truncated(node, table, deadline)
    remainders = remainders | BY_STATEMENT
    cost = len(rows.times) * (1 + len(rows.columns)) / INLINE_CELLS_MAX
    kept = replace(rows, remainders=remainders)
    if not is_checked:
        kept = await run_by_cost(node.world.workers, cost, without_collisions, table, rows, remainders)
    collisions = len(rows.times) - len(kept.times)
    errors = []
    for failure in await writer.write_to(session, table, kept, deadline):
        if isinstance(failure.error, TimeCollision):
            collisions += len(kept.times if failure.rows is None else failure.rows)
        else:
            errors.append(failure.error)
    return collisions, most_severe(errors)
