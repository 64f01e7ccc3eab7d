"""Reads what a receiver must be told about an alert. Importing this module loads Arrow."""

from __future__ import annotations

from datetime import UTC
from typing import NamedTuple

import numpy as np

from iotdb_cluster.alerts.devices import tags_of
from iotdb_cluster.alerts.messages import Episode, State, digest
from iotdb_cluster.alerts.notices import Events
from iotdb_cluster.alerts.spans import OPEN, TIME_MAX, Notice
from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.coordinator.alerts.episodes import read_episodes
from iotdb_cluster.coordinator.alerts.outbox import Outbox
from iotdb_cluster.coordinator.alerts.queries import AlertQueries, job_session
from iotdb_cluster.coordinator.alerts.slices import TIMELY_MS
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.scopes import ALL_GROUPS
from iotdb_cluster.tables.catalog import Table

MESSAGE_EPISODES_MAX = tunable(2_000, tests=(2,))
_STATES = {Notice.OPENED: State.OPEN, Notice.ENDED: State.ENDED, Notice.WITHDRAWN: State.WITHDRAWN}


class News(NamedTuple):
    """The episodes of one message, and the number of its last event. If it `has_more`, further events may wait."""

    episodes: list[Episode]
    last_number: int
    has_more: bool


def _episodes(alert: Table, events: Events, noted_ms: Int64Array, precision: str) -> list[Episode]:
    """Return the latest event of each episode. One that opens among these events has not been told yet."""
    spans, per_ms = events.episodes, PER_MS[precision]
    tags = [column.tolist() for column in tags_of(spans["device"], len(alert.tags))]
    cells = (spans[name].tolist() for name in ("device", "key", "notice", "start", "end", "worst"))
    latest: dict[str, Episode] = {}
    for row, (device, key, notice, start, end, worst) in enumerate(zip(*cells, strict=True)):
        identifier = digest(alert.id, device, key)
        end_ms = None if end == OPEN else end // per_ms
        is_late = end_ms is not None and end_ms < noted_ms.item(row) - TIMELY_MS
        was_told = latest[identifier].was_told if identifier in latest else events.were_told.item(row)
        values = [None if column[row] is None else column[row].decode() for column in tags]
        latest[identifier] = Episode(
            identifier, _STATES[notice], values, start // per_ms, end_ms, worst, is_late, was_told
        )
    return list(latest.values())


async def read_news(services: RefreshServices, alert: Table, after: int) -> News | None:
    """Return the next message's worth of an alert's events after a number, or None if there are none."""
    node = services.node
    if (table := node.meta.state.tables.readings_of(alert)) is None:
        return None
    if (stored := await Outbox(services, alert, table).read(after, MESSAGE_EPISODES_MAX)) is None:
        return None
    events, numbers, noted_ms = stored
    arguments = alert, events, noted_ms, node.settings.timestamp_precision
    episodes = await node.world.workers.run(_episodes, *arguments, pool=Pool.LONG)
    return News(episodes, numbers.item(-1), len(numbers) == MESSAGE_EPISODES_MAX)


async def read_open_episodes(services: RefreshServices, alert: Table) -> list[list[Episode]]:
    """Return the open episodes that the receivers have been told of, divided into messages."""
    node = services.node
    session = job_session(alert, node.meta.state.auth.administrator)
    queries = AlertQueries(services, session, UTC, session.client, alert)
    spans = await read_episodes(queries, alert, ALL_GROUPS, (-TIME_MAX, TIME_MAX), OPEN)

    def divided() -> list[list[Episode]]:
        told = spans[spans["notice"] == Notice.OPENED]
        events = Events(told, np.ones(len(told), np.bool_))
        episodes = _episodes(alert, events, np.zeros(len(told), np.int64), node.settings.timestamp_precision)
        return [
            episodes[first : first + MESSAGE_EPISODES_MAX] for first in range(0, len(episodes), MESSAGE_EPISODES_MAX)
        ]

    return await node.world.workers.run(divided, pool=Pool.LONG)
