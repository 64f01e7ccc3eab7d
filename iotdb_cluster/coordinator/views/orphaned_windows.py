"""Finds the windows of a view that are the last record of a dropped source. Importing this module loads Arrow."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.common.time_ranges import subtract, unite
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.tables.view_waiting import REFRESH_TIMEOUT_MS
from iotdb_cluster.coordinator.views.reader import ScopedReader
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.analysis import RollupPlan
from iotdb_cluster.table_sql.views.scopes import ALL_GROUPS
from iotdb_cluster.tables.catalog import Table

COMPARED_CELLS_MAX = 20_000  # of the windows' grid, in one pair of queries


class OrphanSearch:
    """Compares the windows in which a `view` has rows with those in which a `source` of a new `plan` has."""

    def __init__(
        self, services: RefreshServices, call: StatementCall, view: Table, plan: RollupPlan, source: Table
    ) -> None:
        self._services = services
        self._call = call
        self._view = view
        self._plan = plan
        self._source = source
        reaches = (item.source.reach for item in plan.joined if item.table.id == source.id)
        self._lookback = plan.hold.max_age if plan.hold else max(reaches, default=0)

    async def newest(self, low: int, high: int) -> int | None:
        """Return the end of the last window in [low, high] that has rows in the view, but none in the new source."""
        windows, lookback = self._plan.windows, self._lookback
        width, origin = windows.grid
        node = self._services.node
        cells = f"SELECT date_bin({width}{node.settings.timestamp_precision}, {{}}, {origin}) FROM t GROUP BY 1"

        def last_orphan(stored: Int64Array, in_source: Int64Array) -> int | None:
            reached = unite([((first, last + lookback),) for first, last in windows.cells_of(in_source)])
            orphans = subtract(windows.covering(windows.cells_of(stored)), windows.covering(reached))
            return orphans[-1][1] if orphans else None

        while low <= high and len(newest := await self._times(self._view, "SELECT max({}) FROM t", low, high)):
            _, high = windows.bounds(newest.item(0))
            start = max(low, windows.bounds(max(INT64_MIN, high - COMPARED_CELLS_MAX * width))[0])
            stored = await self._times(self._view, cells, start, high)
            in_source = await self._times(self._source, cells, max(INT64_MIN, start - lookback), high)
            if (end := await node.world.workers.run(last_orphan, stored, in_source, pool=Pool.LONG)) is not None:
                return end
            high = start - 1
        return None

    async def _times(self, table: Table, query: str, low: int, high: int) -> Int64Array:
        """Return the results of a query on the rows in [low, high]. `{}` stands for the time column."""
        services, call = self._services, self._call
        text, timeout_ms = query.format(quote_name(table.time.name)), call.timeout_ms or REFRESH_TIMEOUT_MS
        call = replace(call, text=text, timeout_ms=timeout_ms, query_id=services.next_query_id())
        reader_at = partial(ScopedReader, services.node, call.session, table=table, keys={}, scope=ALL_GROUPS)
        result = await services.queries.execute_in_range(call, reader_at, (low, high))
        times = [np.empty(0, np.int64)]
        try:
            while (batch := await result.fetch(COMPARED_CELLS_MAX)) is not None:
                times.append(np.asarray(batch.columns[0].present()[1], np.int64))
        finally:
            await result.close()
        return np.concatenate(times)
