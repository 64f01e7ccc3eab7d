"""Executes PREVIEW ALERT. Importing this module loads Arrow."""

from __future__ import annotations

from functools import partial

import numpy as np

from iotdb_cluster.alerts.plan import AlertPlan
from iotdb_cluster.alerts.rows import episode_columns, episode_rows
from iotdb_cluster.alerts.spans import OPEN, TIME_MAX, EpisodeRules, Spans, joined, no_spans
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.coordinator.alerts.clock import clock_at, current_windows_end
from iotdb_cluster.coordinator.alerts.dated_attributes import DatedAttributes
from iotdb_cluster.coordinator.alerts.groups import DeviceGroups
from iotdb_cluster.coordinator.alerts.queries import AlertQueries
from iotdb_cluster.coordinator.alerts.readings import ReadingSource
from iotdb_cluster.coordinator.alerts.schedule import Schedule
from iotdb_cluster.coordinator.alerts.search import DeviceSearch
from iotdb_cluster.coordinator.alerts.sweep import SHORT_TIME_MS, Change, Evaluation, Limits, Sweep
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.tables.results import columns_result
from iotdb_cluster.coordinator.views.health import current_time
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.rpc.handler import ResultSet
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.scopes import ALL_GROUPS
from iotdb_cluster.tables.alert_statements import PreviewAlert
from iotdb_cluster.tables.catalog import Table, window_wait_ms
from iotdb_cluster.tables.errors import semantic_error

DEFAULT_MS = 7 * DAY_MS
EPISODES_MAX = 100_000


async def _none_later(_low: int, high: int) -> tuple[Spans, int]:
    return no_spans(), high


async def preview(
    services: RefreshServices, call: StatementCall, statement: PreviewAlert, plan: AlertPlan
) -> ResultSet:
    """Return the episodes that an alert would have if the source began at a time, by their start."""
    node, source = services.node, plan.source
    precision, now = node.settings.timestamp_precision, current_time(node)
    first = now - from_ms(DEFAULT_MS, precision) if statement.since is None else max(statement.since, -TIME_MAX)
    if first > now:
        raise semantic_error("SINCE is in the future: write a time such as now() - 30d")
    queries = AlertQueries(services, call.session, call.zone, call.text, source)
    outages = node.meta.state.uptime.outages_in(precision) if plan.is_silence else ()
    outages = await Schedule(queries, plan).with_pauses(outages, now)
    wait_ms = window_wait_ms(source, statement.wait_ms, is_silence=plan.is_silence)
    clock = clock_at(precision, now, await current_windows_end(node, source, wait_ms, now), outages)
    rules, last = EpisodeRules(plan.is_silence, statement.definition.delay, clock.now, OPEN + 1, outages), clock.last
    dates = DatedAttributes(queries, source) if plan.dated_attributes else None
    search = DeviceSearch(queries, plan, dates)
    evaluation = Evaluation(
        node.world.workers,
        ReadingSource(queries, plan, dates, clock.hidden_from),
        rules,
        first,
        last,
        from_ms(SHORT_TIME_MS, precision),
    )
    names = await search.onsets(rules, ALL_GROUPS, first, last, await search.device_count())
    parts: list[Spans] = []
    groups = await node.world.workers.run(
        partial(DeviceGroups, names, len(source.tags), is_brief=False), pool=Pool.LONG
    )
    for group in groups:
        room = EPISODES_MAX - sum(map(len, parts))
        sweep = Sweep(evaluation, group, Change(first, last), no_spans(), _none_later, Limits(INT64_MAX, room + 1))
        parts.append((await sweep.run()).new)
        groups.record(group, sweep.row_count)
        if len(parts[-1]) > room or sweep.change.high < last:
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
