"""Reads what a receiver must be told about an alert. Importing this module loads Arrow."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from iotdb_cluster.alerts.devices import tags_of
from iotdb_cluster.alerts.message_facts import Episode, State, digest
from iotdb_cluster.alerts.notices import Events
from iotdb_cluster.alerts.spans import OPEN, TIME_MAX, Notice
from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.coordinator.alerts.episodes import read_episodes
from iotdb_cluster.coordinator.alerts.outbox import Outbox
from iotdb_cluster.coordinator.alerts.queries import own_queries
from iotdb_cluster.coordinator.alerts.services import AlertServices
from iotdb_cluster.coordinator.alerts.slices import TIMELY_MS
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.scopes import ALL_GROUPS
from iotdb_cluster.tables.catalog import Table

_STATES = {Notice.OPENED: State.OPEN, Notice.ENDED: State.ENDED, Notice.WITHDRAWN: State.WITHDRAWN}


def _is_retirement(alert: Table, tags: Sequence[str | None], end: int) -> bool:
    """Return whether a device was retired at the time at which its episode ends."""
    return any(
        item.start == end and all(tags[position] in values for position, values in item.devices)
        for item in (alert.alert.retirements if alert.alert else ())
    )


def _episodes(
    alert: Table, precision: str, timely_ms: int, events: Events, numbers: Int64Array, noted_ms: Int64Array
) -> list[Episode]:
    spans, per_ms = events.episodes, PER_MS[precision]
    tags = [column.tolist() for column in tags_of(spans["device"], len(alert.tags))]
    cells = (spans[name].tolist() for name in ("device", "key", "notice", "start", "end", "worst"))
    episodes = []
    for row, (device, key, notice, start, end, worst) in enumerate(zip(*cells, strict=True)):
        end_ms = None if end == OPEN else end // per_ms
        values = [None if column[row] is None else column[row].decode() for column in tags]
        episodes.append(
            Episode(
                digest(alert.id, device, key),
                _STATES[notice],
                values,
                start // per_ms,
                end_ms,
                worst,
                is_late=end_ms is not None and end_ms < noted_ms.item(row) - timely_ms,
                was_told=events.were_told.item(row),
                number=numbers.item(row),
                noted_ms=noted_ms.item(row),
                reason="the device was retired" if end != OPEN and _is_retirement(alert, values, end) else "",
            )
        )
    return episodes


def _timely_ms(services: AlertServices, alert: Table) -> int:
    """Return how long after its end an episode is found if no row is late. On a view, a window must first pass."""
    node = services.refreshing.node
    source = node.meta.state.tables.source_of(alert)
    wait_ms = alert.alert.wait_ms_on(source) if alert.alert and source else None
    if source is None or (refreshed := services.jobs.refreshed_windows(source.id)) is None:
        return TIMELY_MS
    return TIMELY_MS + (wait_ms or 0) + refreshed[0].length // PER_MS[node.settings.timestamp_precision]


async def read_events(services: AlertServices, alert: Table, after: int, count: int) -> list[Episode]:
    """Return up to `count` events of an alert that follow a number."""
    node = services.refreshing.node
    if (table := node.meta.state.tables.internal_table_of(alert)) is None:
        return []
    if (stored := await Outbox(services.refreshing, alert, table).read(after, count)) is None:
        return []
    precision, timely_ms = node.settings.timestamp_precision, _timely_ms(services, alert)
    return await node.world.workers.run(_episodes, alert, precision, timely_ms, *stored, pool=Pool.LONG)


async def read_open_episodes(services: RefreshServices, alert: Table) -> list[Episode]:
    """Return the open episodes that have been news."""
    node = services.node
    queries = own_queries(services, alert, alert)
    spans = await read_episodes(queries, alert, ALL_GROUPS, (-TIME_MAX, TIME_MAX), OPEN)

    def converted() -> list[Episode]:
        told = spans[spans["notice"] == Notice.OPENED]
        events, zeros = Events(told, np.ones(len(told), np.bool_)), np.zeros(len(told), np.int64)
        return _episodes(alert, node.settings.timestamp_precision, TIMELY_MS, events, zeros, zeros)

    return await node.world.workers.run(converted, pool=Pool.LONG)
