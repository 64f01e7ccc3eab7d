"""The events of an alert that wait for its receivers, in its internal table. Importing this module loads Arrow."""

from __future__ import annotations

from functools import partial

import numpy as np

from iotdb_cluster.alerts.notices import Events
from iotdb_cluster.alerts.rows import event_rows, stored_events
from iotdb_cluster.common.columns import Int64Array, RowBatch
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.coordinator.alerts.queries import own_queries
from iotdb_cluster.coordinator.views.job_io import store_differences
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.differences import RowDifferences, compare_rows
from iotdb_cluster.table_sql.views.scopes import ALL_GROUPS
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.writes.deletes import field_patterns

EVENTS_KEPT_MS = 7 * DAY_MS  # for a receiver that is dead or paused
NUMBERS_SKIPPED = 1_000_000  # by each new writer, because a write of the previous one may still be in flight


def _first_number(batches: list[RowBatch]) -> int:
    return next((batch.columns[0].tolist()[0] or 0 for batch in batches), 0)


async def delete_events(services: RefreshServices, table: Table, first: int, last: int) -> None:
    """Delete the rows of an alert's internal table whose numbers are in [first, last]."""
    deletes = {(first, last): field_patterns(table, "*")}
    await store_differences(services, table, RowDifferences([], deletes, np.empty(0, np.int64)))


class Outbox:
    """The numbered events of one alert. A read waits for a running write, so it never skips an event."""

    def __init__(self, services: RefreshServices, alert: Table, table: Table) -> None:
        self._services = services
        self._node = services.node
        self._table = table
        self._lock = services.slice_lock(alert.id)
        self._queries = own_queries(services, alert, table)
        self._next_number = 0

    async def _number(self, query: str, last: int = INT64_MAX) -> int:
        return await self._queries.select(query, self._table, ALL_GROUPS, (1, last), _first_number)

    async def append(self, events: Events, delivered: int) -> None:
        """Store events with numbers above all earlier ones. `delivered` is the highest that a receiver has got."""
        async with self._lock:
            if self._next_number <= delivered:
                self._next_number = max(delivered, await self._number("SELECT max(time) FROM events")) + NUMBERS_SKIPPED
            first = self._next_number
            self._next_number += len(events.episodes)
            noted_ms = self._node.world.clock.wall_ms()

            def writes() -> RowDifferences:
                rows = event_rows(self._table, events, first + np.arange(len(events.episodes)), noted_ms)
                return compare_rows(self._table, [rows], [], first, INT64_MAX)

            await store_differences(
                self._services, self._table, await self._node.world.workers.run(writes, pool=Pool.LONG)
            )

    async def read(self, after: int, count: int) -> tuple[Events, Int64Array, Int64Array] | None:
        """Return up to `count` events with numbers above `after`, like `stored_events`, or None if there are none."""
        convert = partial(stored_events, self._table)
        async with self._lock:
            return await self._queries.select(
                f"SELECT * FROM events ORDER BY time LIMIT {count}",
                self._table,
                ALL_GROUPS,
                (after + 1, INT64_MAX),
                lambda batches: convert(batches) if batches else None,
            )

    async def trim(self, delivered: int) -> None:
        """Delete the events up to a number that all receivers have got, and those that have waited too long."""
        oldest_ms = self._node.world.clock.wall_ms() - EVENTS_KEPT_MS
        obsolete = f"SELECT max(time) FROM events WHERE noted_ms < {oldest_ms} OR time <= {delivered}"
        if last := await self._number(obsolete):
            first = await self._number("SELECT min(time) FROM events", last)
            await delete_events(self._services, self._table, first, last)
