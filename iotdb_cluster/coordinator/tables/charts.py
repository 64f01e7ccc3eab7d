"""Turns the console's requests about charts into queries, which then run with the privileges of the session's user."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common import chart_requests as requests
from iotdb_cluster.common.chart_requests import ChartCall, ChartQuery, ChartRequest
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.tables.charts.definition import parse_chart
from iotdb_cluster.tables.charts.episode_queries import ChartedAlert, alerts_query
from iotdb_cluster.tables.charts.reach import Reach, link_denial
from iotdb_cluster.tables.charts.table_queries import TableChart
from iotdb_cluster.tables.charts.tree_queries import TreeChart
from iotdb_cluster.tables.errors import semantic_error, unknown_alert


async def chart_query(node: NodeContext, session: Session, call: ChartCall[ChartRequest]) -> ChartQuery:
    """Return the query for a request. A screen's link can ask only about the charts that are stored with it."""
    is_link = session.screen is not None
    if session.screen is not None and not set(call.charts).issubset(session.screen.charts):
        raise link_denial()
    workers = node.world.workers  # a chart of Explore and the series of a request can be many
    charts = await workers.run(lambda: list(map(parse_chart, call.charts)))
    if not is_link:  # the check of a token has just done this
        await node.meta.barrier(node.deadline(node.settings.read_timeout_ms))
    now_ms, per_ms = node.world.clock.wall_ms(), PER_MS[node.settings.timestamp_precision]
    reaches = [Reach(chart, is_link, now_ms, per_ms) for chart in charts]
    query = await workers.run(_writer(node, TableAccess(node, session), reaches, call.request))
    return query._replace(shown_sql="") if is_link else query


def _writer(
    node: NodeContext, access: TableAccess, reaches: Sequence[Reach], request: ChartRequest
) -> Callable[[], ChartQuery]:
    """Look up the definitions that a request needs, and return a function that writes its query from them."""
    if isinstance(request, requests.Alerts):
        return partial(alerts_query, _charted_alerts(node, access, reaches), request)
    if isinstance(request, requests.Episodes | requests.OpenEpisodeCount):
        for charted in _charted_alerts(node, access, reaches):
            if (charted.alert.database, charted.alert.name) == (request.database, request.alert):
                return partial(charted.query, request)
        raise link_denial() if reaches[0].is_link else unknown_alert(request.database, request.alert)

    reach, *others = reaches
    if others:
        raise semantic_error(f"the request {type(request).__name__} concerns one chart")
    if reach.chart.table is None:
        return lambda: TreeChart(reach).query(request)
    table = access.table(access.stored_scope(reach.chart.table), None)
    return lambda: TableChart(reach, table).query(request)


def _charted_alerts(node: NodeContext, access: TableAccess, reaches: Sequence[Reach]) -> list[ChartedAlert]:
    """Return the alerts that the user sees on the charted tables, in the order of their names."""
    catalog = node.meta.state.tables
    tables = [(reach, access.spelled_table(reach.chart.table)) for reach in reaches if reach.chart.table is not None]
    alerts = []
    for alert in sorted(catalog.alerts(), key=lambda alert: (alert.database, alert.name)):
        if (source := catalog.source_of(alert)) is not None:
            charts = [reach for reach, table in tables if table is not None and table.id == source.id]
            if charts and access.sees(alert):
                alerts.append(ChartedAlert(alert, source, charts))
    return alerts
