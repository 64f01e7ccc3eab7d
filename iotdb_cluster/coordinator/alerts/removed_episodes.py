"""Keeps the closed episodes that an alert has removed, for an undo. Importing this module loads Arrow.

An episode that an undo brings back is no news if the alert had it before. Its times alone prove nothing, because its
rows may have arrived just before the undone statement. The episodes are rows of the alert's table of events, without
their worst values. Each has its negated end as its number, so no receiver gets it.
"""

from __future__ import annotations

import numpy as np

from iotdb_cluster.alerts.notices import Events, nearest_closed
from iotdb_cluster.alerts.rows import event_rows, stored_events
from iotdb_cluster.alerts.spans import OPEN, TIME_MAX, Spans, no_spans
from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.coordinator.alerts.outbox import delete_events
from iotdb_cluster.coordinator.alerts.queries import own_queries
from iotdb_cluster.coordinator.views.job_io import store_differences
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.differences import RowDifferences, compare_rows
from iotdb_cluster.table_sql.views.scopes import ALL_GROUPS
from iotdb_cluster.tables.catalog import Table


class RemovedEpisodes:
    """The removed episodes of one alert. Only those that end from `first_end` on could be news."""

    def __init__(self, services: RefreshServices, alert: Table, table: Table) -> None:
        self._services = services
        self._node = services.node
        self._table = table
        self._queries = own_queries(services, alert, table)

    async def keep(self, old: Spans, new: Spans, first_end: int) -> None:
        """Store the `old` episodes that no `new` one overlaps, if any statement can be undone."""
        old = old[old["is_stored"] & (old["end"] != OPEN) & (old["end"] >= max(first_end, 1))]
        if not (len(old) and len(self._node.meta.state.undo)):
            return

        def writes() -> RowDifferences | None:
            removed = old[~nearest_closed(new[new["is_stored"]], old)[1]]
            if not len(removed):
                return None
            removed["worst"] = None
            rows = event_rows(self._table, Events(removed, np.zeros(len(removed), np.bool_)), -removed["end"], 0)
            return compare_rows(self._table, [rows], [], -TIME_MAX, -1)

        if (differences := await self._node.world.workers.run(writes, pool=Pool.LONG)) is not None:
            await store_differences(self._services, self._table, differences)

    async def overlapping(self, low: int, high: int) -> Spans:
        """Return those that overlap [low, high]."""

        def spans(batches: list[RowBatch]) -> Spans:
            return stored_events(self._table, batches)[0].episodes if batches else no_spans()

        query = f'SELECT * FROM events WHERE "start" <= {high}'
        return await self._queries.select(query, self._table, ALL_GROUPS, (-TIME_MAX, -max(low, 1)), spans)

    async def trim(self, first_end: int) -> None:
        """Delete those that end earlier, or all if nothing can be undone."""
        numbers = -first_end + 1 if len(self._node.meta.state.undo) else -TIME_MAX, -1
        query = "SELECT time FROM events LIMIT 1"
        if numbers[0] < 0 and await self._queries.select(query, self._table, ALL_GROUPS, numbers, bool):
            await delete_events(self._services, self._table, *numbers)
