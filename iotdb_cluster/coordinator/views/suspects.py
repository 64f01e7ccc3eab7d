"""Tracks the *suspect* windows of a materialized view: those in which release 0.6.0 may have stored wrong values."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec import UNSET

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.time_ranges import ALL_TIME, Intervals, intersect, subtract, unite
from iotdb_cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.coordinator.tables.view_binding import current_derived_table
from iotdb_cluster.coordinator.tables.view_waiting import refresh_order
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.changes import ClearSuspects

if TYPE_CHECKING:
    from iotdb_cluster.coordinator.views.reads import RollupReads


def suspect_windows(node: NodeContext, view: Table) -> Intervals:
    """Return the suspect windows of a view. Raises CallerError if it was dropped."""
    return current_derived_table(node.meta.state, view.database, view.id)[1].suspect or ()


def needs_assessment(view: Table) -> bool:
    return view.derivation is not None and view.derivation.suspect is UNSET


async def assess_view(services: RefreshServices, view: Table) -> None:
    """Decide once, when no node runs 0.6.0 any more, whether the windows of an older view are suspect."""
    node = services.node
    view, _ = current_derived_table(node.meta.state, view.database, view.id)
    if not needs_assessment(view):
        return
    queries = [item.derivation.query for item in refresh_order(node, view) if item.derivation is not None]

    def is_affected() -> bool:
        from iotdb_cluster.table_sql.views.long_lists import depended_on_row_order

        return any(map(depended_on_row_order, queries))

    await services.queries.load()
    cleared = () if await node.world.workers.run(is_affected, pool=Pool.LONG) else ALL_TIME
    await change_catalog(node, ClearSuspects(view.database, view.id, cleared), node.write_deadline())
    await node.meta.barrier(node.write_deadline())


async def clear_suspects(node: NodeContext, view: Table, windows: Intervals) -> None:
    """Record that these windows were computed again, or accepted. Nothing is logged unless one of them is suspect."""
    if cleared := intersect([suspect_windows(node, view), windows]):
        await change_catalog(node, ClearSuspects(view.database, view.id, cleared), node.write_deadline())


async def clear_empty_suspects(node: NodeContext, view: Table, reads: RollupReads) -> None:
    """Narrow each suspect range to the windows from its first to its last stored row."""
    if suspect := suspect_windows(node, view):
        stored = unite([await reads.stored_extent(low, high) for low, high in suspect])
        windows = await node.world.workers.run(reads.plan.windows.covering, stored, pool=Pool.LONG)
        await clear_suspects(node, view, subtract(suspect, windows))
