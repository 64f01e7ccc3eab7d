"""Executes PREVIEW ALERT. Importing this module loads Arrow."""

from __future__ import annotations

import numpy as np

from iotdb_cluster.alerts.plan import AlertPlan
from iotdb_cluster.alerts.rows import episode_columns, episode_rows
from iotdb_cluster.alerts.spans import OPEN, TIME_MAX, EpisodeRules, Spans, joined, no_spans
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.coordinator.alerts.queries import AlertQueries
from iotdb_cluster.coordinator.alerts.readings import ReadingSource
from iotdb_cluster.coordinator.alerts.refresher import AHEAD_MS
from iotdb_cluster.coordinator.alerts.search import DeviceSearch
from iotdb_cluster.coordinator.alerts.slices import groups_of
from iotdb_cluster.coordinator.alerts.sweep import Change, Evaluation, Sweep
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.tables.results import columns_result
from iotdb_cluster.coordinator.views.health import current_time
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.rpc.handler import ResultSet
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.scopes import ALL_GROUPS
from iotdb_cluster.tables.alert_statements import PreviewAlert
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.errors import semantic_error

DEFAULT_MS = 7 * DAY_MS
EPISODES_MAX = 100_000


async def _none_later(_low: int, _high: int) -> Spans:
    return no_spans()


async def preview(
    services: RefreshServices, call: StatementCall, statement: PreviewAlert, plan: AlertPlan
) -> ResultSet:
    """Return the episodes that an alert would have if the source began at a time, by their start."""
    node, source = services.node, plan.source
    precision, now = node.settings.timestamp_precision, current_time(node)
    last = now + from_ms(AHEAD_MS, precision)
    first = now - from_ms(DEFAULT_MS, precision) if statement.since is None else max(statement.since, -TIME_MAX)
    if first > now:
        raise semantic_error("SINCE is in the future: write a time such as now() - 30d")
    outages = node.meta.state.uptime.outages_in(precision) if plan.is_silence else ()
    rules = EpisodeRules(plan.is_silence, statement.definition.delay, now, OPEN + 1, outages)
    queries = AlertQueries(services, call.session, call.zone, call.text, source)
    search = DeviceSearch(queries, plan)
    evaluation = Evaluation(node.world.workers, ReadingSource(queries, plan), rules, first, last)
    names = await search.onsets(rules, ALL_GROUPS, first, last, await search.device_count())
    parts = []
    for group in await node.world.workers.run(groups_of, names, len(source.tags), pool=Pool.LONG):
        parts.append((await Sweep(evaluation, group, Change(first, last), no_spans(), _none_later).run()).new)
        if sum(map(len, parts)) > EPISODES_MAX:
            raise semantic_error(
                f"there would be more than {EPISODES_MAX:,} episodes: use a longer FOR, or a later SINCE"
            )

    def result() -> ResultSet:
        episodes = joined(parts)
        table = Table("", "", episode_columns([tag.name for tag in source.tags], plan.worst_type))
        rows = episode_rows(table, episodes[np.argsort(episodes["start"], kind="stable")])
        columns = zip(table.columns, rows.columns, strict=True)
        return columns_result([(column.name, column.type, cells) for column, cells in columns], len(rows))

    return await node.world.workers.run(result, pool=Pool.LONG)
