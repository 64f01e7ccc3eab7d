"""Decides up to which time a round of an alert evaluates. Importing this module loads Arrow."""

from __future__ import annotations

from typing import NamedTuple

from iotdb_cluster.alerts.plan import AlertPlan
from iotdb_cluster.alerts.spans import OPEN
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.time_ranges import Intervals
from iotdb_cluster.coordinator.alerts.queries import AlertQueries
from iotdb_cluster.coordinator.alerts.schedule import Schedule
from iotdb_cluster.coordinator.alerts.services import AlertServices
from iotdb_cluster.coordinator.tables.view_binding import RefreshStopped, bind_derived_table
from iotdb_cluster.coordinator.views.jobs import SOURCE_FAILS
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.table_sql.views.analysis import plan_rollup
from iotdb_cluster.table_sql.views.windows import RollupWindows
from iotdb_cluster.tables.catalog import AHEAD_MS, AlertRule, Table

RESTART_WAIT_MS_MAX = 180_000  # so that the alert does not count as late


def windows_of(node: NodeContext, view: Table) -> RollupWindows:
    """Analyze the query of a materialized view, on a worker. Raises CallerError if the view is stopped."""
    binding = bind_derived_table(node.meta.state, view)
    times = ParseContext(zone_info(binding.derivation.zone), precision=node.settings.timestamp_precision)
    return plan_rollup(binding.derivation.query, times, lambda *_: binding.source).windows


class Clock(NamedTuple):
    """A round evaluates up to `now`, which lags behind the time while the last windows of a view are incomplete.

    It ignores the readings after `last`, those from `hidden_from` on, and silence during `outages`.
    """

    now: int
    last: int
    hidden_from: int = OPEN
    outages: Intervals = ()

    @property
    def last_passed(self) -> int:
        """The last time whose changes a round can release."""
        return min(self.now, self.hidden_from - 1)

    @property
    def last_read(self) -> int:
        return min(self.last, self.hidden_from - 1)


def clock_at(precision: str, now: int, windows_end: int | None, outages: Intervals = ()) -> Clock:
    """Return the clock at a time. `windows_end` is the end of the last window that counts, if the source has any."""
    ahead = from_ms(AHEAD_MS, precision)
    if windows_end is None:
        return Clock(now, now + ahead, outages=outages)
    return Clock(windows_end, max(now, windows_end) + ahead, hidden_from=windows_end)


async def current_windows_end(node: NodeContext, source: Table, wait_ms: int | None, now: int) -> int | None:
    """Return the end of the last window that counts if its view is current, or None without a wait."""
    if wait_ms is None:
        return None
    windows = await node.world.workers.run(windows_of, node, source, pool=Pool.LONG)
    return _windows_end(windows, now, wait_ms, node.settings.timestamp_precision)


def _windows_end(windows: RollupWindows, refreshed: int, wait_ms: int, precision: str) -> int:
    return windows.bounds(refreshed - from_ms(wait_ms, precision))[0]


class AlertClock:
    """The clock of one alert."""

    def __init__(self, services: AlertServices, queries: AlertQueries, plan: AlertPlan, rule: AlertRule) -> None:
        self._services = services
        self._node = services.refreshing.node
        self._plan = plan
        self._wait_ms = rule.wait_ms_on(plan.source)
        # Senders deliver the rows that they have buffered soon after a restart.
        started_ms, restart_ms = services.started_ms, min(self._wait_ms or 0, RESTART_WAIT_MS_MAX)
        is_older = rule.defined_at < from_ms(started_ms, self._node.settings.timestamp_precision)
        self._restart = range(started_ms, started_ms + restart_ms * is_older)
        self._schedule = Schedule(queries, plan)
        self._windows_end: int | None = None  # stays while the source is stopped

    async def read(self) -> Clock | None:
        """Return the clock of a round, or None while it is unknown which windows of the source are complete."""
        node, precision = self._node, self._node.settings.timestamp_precision
        if self._plan.is_silence:
            await self._services.uptime.renew()
            if not (uptime := node.meta.state.uptime).seen_ms:
                raise CallerError(Status.STORAGE_GROUP_NOT_READY, "the cluster does not accept rows")
            now = from_ms(uptime.seen_ms, precision)
            outages = await self._schedule.with_pauses(uptime.outages_in(precision), now)
            return clock_at(precision, now, None, outages)
        now = from_ms(node.world.clock.wall_ms(), precision)
        if self._wait_ms is None:
            return clock_at(precision, now, None)
        if (refreshed := self._services.jobs.refreshed_windows(self._plan.source.id)) is not None:
            windows, refreshed_ms = refreshed
            if refreshed_ms not in self._restart:
                self._windows_end = _windows_end(windows, from_ms(refreshed_ms, precision), self._wait_ms, precision)
        if (end := self._windows_end) is None:
            if self._services.jobs.has_lasting_error(self._plan.source.id):  # statements must not wait for a round
                raise RefreshStopped(SOURCE_FAILS)
            return None
        return clock_at(precision, now, end)
