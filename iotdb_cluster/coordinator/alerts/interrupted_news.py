"""Corrects the events of a round that ended before it had stored their episodes. Importing this module loads Arrow.

The next round usually finds the same episodes. If their rows have changed meanwhile, the receivers would keep an
episode open that does not exist, or take one for ended that goes on.
"""

from __future__ import annotations

import numpy as np

from iotdb_cluster.alerts.notices import Events
from iotdb_cluster.alerts.spans import OPEN, TIME_MAX, Notice, Spans, joined, no_spans
from iotdb_cluster.common.columns import BoolArray
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.coordinator.alerts.episodes import read_episodes
from iotdb_cluster.coordinator.alerts.outbox import Outbox
from iotdb_cluster.coordinator.alerts.queries import AlertQueries
from iotdb_cluster.runtime.offload import Offloader
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.scopes import ALL_GROUPS
from iotdb_cluster.tables.catalog import Table

PAGE_EVENTS = tunable(20_000, tests=(3,))


async def correcting_events(workers: Offloader, queries: AlertQueries, alert: Table, outbox: Outbox) -> Events:
    """Return the events after which the receivers know exactly the stored open episodes as open."""
    told = opened = closed = no_spans()
    after = 0
    while (page := await outbox.read(after, PAGE_EVENTS)) is not None:
        if not after:
            told = await read_episodes(queries, alert, ALL_GROUPS, (-TIME_MAX, TIME_MAX), OPEN)
            told = told[told["notice"] == Notice.OPENED]
        events, numbers, _ = page
        opened, closed = await workers.run(
            _contradictions, told, joined([opened, closed, events.episodes]), pool=Pool.LONG
        )
        after = numbers.item(-1)
    reopened = told[await workers.run(_are_among, told, closed, pool=Pool.LONG)] if len(closed) else no_spans()
    opened["notice"] = Notice.WITHDRAWN
    return Events(joined([opened, reopened]), np.arange(len(opened) + len(reopened)) < len(opened))


def _contradictions(told: Spans, events: Spans) -> tuple[Spans, Spans]:
    """Return the last events of episodes that open one that is not among the `told`, and those that close one."""
    last_rows = {identity: row for row, identity in enumerate(_identities(events))}
    latest = events[sorted(last_rows.values())]
    opens, is_stored = latest["notice"] == Notice.OPENED, _are_among(latest, told)
    return latest[opens & ~is_stored], latest[~opens & is_stored]


def _identities(spans: Spans) -> list[tuple[str, int]]:
    return list(zip(spans["device"], spans["key"].tolist(), strict=True))


def _are_among(spans: Spans, others: Spans) -> BoolArray:
    return np.fromiter(map(set(_identities(others)).__contains__, _identities(spans)), np.bool_, len(spans))
