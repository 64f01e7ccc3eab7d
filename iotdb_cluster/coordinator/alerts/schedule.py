"""Finds the times of the day or the week in which a silence does not count. Importing this module loads Arrow."""

from __future__ import annotations

import numpy as np
import pyarrow as pa

from iotdb_cluster.alerts.plan import AlertPlan
from iotdb_cluster.alerts.spans import TIME_MAX
from iotdb_cluster.common.columns import RowBatch, concat_rows
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.time_ranges import Intervals, unite
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.coordinator.alerts.queries import AlertQueries, is_true
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables.arrays import integer_array
from iotdb_cluster.tables.catalog import Category, Table

STEP_MS = 900_000  # every local hour begins at a multiple of it
HISTORY_MS = 10 * 366 * DAY_MS  # no earlier time counts
FUTURE_MS = 7 * DAY_MS  # for which the pauses are computed in advance


class Schedule:
    """The pauses of an alert on silence: the times that fail its tests of the time."""

    def __init__(self, queries: AlertQueries, plan: AlertPlan) -> None:
        self._queries = queries
        self._plan = plan
        self._precision = queries.node.settings.timestamp_precision
        self._pauses: Intervals = ()
        self._computed = range(0)
        self._outages: Intervals | None = None  # those in `_united`
        self._united: Intervals = ()

    async def with_pauses(self, outages: Intervals, now: int) -> Intervals:
        """Return some outages together with all pauses up to a time."""
        if not self._plan.schedule:
            return outages
        if now not in self._computed:
            future = from_ms(FUTURE_MS, self._precision)
            self._pauses = await self._compute(now - from_ms(HISTORY_MS, self._precision), now + 2 * future)
            self._computed = range(now - future, now + future)
            self._outages = None
        if outages != self._outages:
            self._united = await self._queries.node.world.workers.run(unite, [outages, self._pauses], pool=Pool.LONG)
            self._outages = outages
        return self._united

    async def _compute(self, low: int, high: int) -> Intervals:
        step, rows = from_ms(STEP_MS, self._precision), self._plan.rows
        times = np.arange(low // step, high // step + 1) * step
        number, *used = rows.columns
        (time,) = (column for column in used if column.category is Category.TIME)
        table = pa.table({number.name: integer_array(np.arange(len(times))), time.name: integer_array(times)})

        def pauses(batches: list[RowBatch]) -> Intervals:
            numbers, counts = concat_rows(batches).columns
            is_paused = np.ones(len(times) + 2, np.bool_)  # also before and after those times
            is_paused[np.asarray(numbers.values) + 1] = ~is_true(counts)
            edges = [-TIME_MAX, *(np.flatnonzero(np.diff(is_paused)) * step + times[0]).tolist(), TIME_MAX]
            return tuple((first, stop - 1) for first, stop in zip(edges[::2], edges[1::2], strict=True))

        source = Table(rows.database, rows.name, (number, time))
        return await self._queries.evaluate(self._plan.schedule, source, table, pauses)
