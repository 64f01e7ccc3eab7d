"""Decides whether a user can read what a chart shows."""

from __future__ import annotations

from iotdb_cluster.auth.table_privileges import TablePrivilege
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.access.reaches import Reach, charted_series, intersections
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.charts.definition import Chart
from iotdb_cluster.tables.granted_devices import GrantedDevices


def unreadable_source(node: NodeContext, user: str, chart: Chart) -> str | None:
    """Name the table, devices or path of a chart of which a user can read nothing, or return None."""
    if chart.table is None:
        if (patterns := node.meta.state.auth.readable(user, schema=False)) is None:
            return None
        granted = list(map(Reach.of_pattern, patterns))
        charted = zip(chart.patterns(), charted_series(chart), strict=True)
        return next((pattern for pattern, series in charted if not intersections([series], granted)), None)

    access = TableAccess(node, Session(0, user, "Z", "screen"))
    if access.permits(TablePrivilege.SELECT, scope := access.stored_scope(chart.table)):
        return None
    try:
        table = access.readable_table(scope)
    except CallerError:  # its text would tell whether the table exists
        return str(chart.table)
    if table.query is None and not access.granted_devices(TablePrivilege.SELECT, table) & _filtered(chart, table):
        return f"these devices of {chart.table}"
    return None


def _filtered(chart: Chart, table: Table) -> GrantedDevices:
    """Return at least the devices that a chart's filters select."""
    filters = chart.filters()
    tests = (
        (position, frozenset(filter(None, values)))
        for position, tag in enumerate(table.tags)
        if (values := filters.get(tag.name)) and all(values)
    )
    return GrantedDevices(frozenset([frozenset(tests)]))
