"""Finds the windows of a materialized view that are known to lack changes, and warns a query that reads them."""

from __future__ import annotations

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.time_ranges import Intervals, intersect, unite
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.view_binding import RefreshStopped, bind_derived_table, frozen_before
from iotdb_cluster.coordinator.tables.view_listing import view_label
from iotdb_cluster.meta import MetaState
from iotdb_cluster.tables.catalog import Derivation, Table


def gaps_of(node: NodeContext, view: Table) -> Intervals:
    """Return the time ranges in which a view lacks changes that no refresh will bring."""
    return unite([frozen_gaps(node, view), stalled_windows(node, view)])


def _unexpired(node: NodeContext, view: Table, ranges: Intervals) -> Intervals:
    return intersect([ranges, ((node.valid_from(node.world.clock.wall_ms(), view.ttl_ms), INT64_MAX),)])


def frozen_gaps(node: NodeContext, view: Table) -> Intervals:
    """Return the missed time ranges of a view that begin in a frozen window and that its own TTL has not ended."""
    if view.derivation is None or not view.derivation.missed:
        return ()
    cutoff = frozen_before(node, view)
    return _unexpired(node, view, tuple((low, high) for low, high in view.derivation.missed if low < cutoff))


def stalled_windows(node: NodeContext, view: Table) -> Intervals:
    return _unexpired(node, view, view.derivation.stalled) if view.derivation and view.derivation.stalled else ()


def _misses_new_rows(state: MetaState, view: Table, derivation: Derivation) -> bool:
    """Return whether a view has stopped, although its first table can still get rows."""
    if derivation.stale_since_ms is None or state.tables.source_of(view) is None:
        return False
    try:
        bind_derived_table(state, view)
    except RefreshStopped:
        return True
    return False


def gap_warning(node: NodeContext, access: TableAccess, table: Table, low: int, high: int) -> WarningText | None:
    """Return a warning if a table is a view, and it or one below it has stopped, or has a gap in [low, high]."""
    tables = node.meta.state.tables
    view = tables.by_id(table.database, table.id) if table.derivation and low <= high else None
    pending = [] if view is None else [(view, low, high)]
    while pending:
        view, low, high = pending.pop()
        if view.derivation is None or view.alert:
            continue
        if intersect([gaps_of(node, view), ((low, high),)]):
            return WarningText(
                f"The result may be incomplete, because {view_label(access, view)} lacks changes in some of the "
                "selected windows. SHOW MATERIALIZED VIEWS lists these gaps, and says how to repair or accept them."
            )
        if _misses_new_rows(node.meta.state, view, view.derivation):
            return WarningText(
                f"The result may be outdated, because {view_label(access, view)} has stopped. "
                "SHOW MATERIALIZED VIEWS says why."
            )
        first, last = view.derivation.windows[:2]  # the last window reaches that far into its sources
        pending += ((source, low - link.reach, high + last - first) for link, source in tables.sources_of(view))
    return None
