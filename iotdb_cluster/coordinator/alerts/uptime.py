"""Records when the cluster accepts rows, so that its own outages do not count as the silence of devices."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import READ_TRACKER, ReadTracker
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.coordinator.jobs.scheduler import JobScheduler, RecurringJob
from iotdb_cluster.meta import commands
from iotdb_cluster.runtime.tasks import gather_all

logger = logging.getLogger(__name__)

INTERVAL_MS = 10_000
FRESH_MS = 1_000  # a record of this age is not renewed for an evaluation
GAP_MS_MAX = 25_000  # between two records; a longer gap is an outage, whatever its cause
PROBE_MS = 3_000


class UptimeWatch:
    """Probes all data groups from the leader of the meta group, for as long as any alert on silence exists.

    Only the time between two successful probes of the same leader counts as uptime.
    """

    def __init__(self, node: NodeContext, scheduler: JobScheduler, free_bytes: Callable[[int], int | None]) -> None:
        self._node = node
        self._scheduler = scheduler
        self._free_bytes = free_bytes
        self._lock = asyncio.Lock()
        self._attempted_ms = -math.inf
        self._recorded_ms = 0  # this node's last record, unless a probe has failed since
        scheduler.sources.append(self._jobs)

    @property
    def _is_needed(self) -> bool:
        return any(table.alert and table.alert.is_silence for table in self._node.meta.state.tables.alerts())

    def _jobs(self) -> list[RecurringJob]:
        if not self._scheduler.is_active:
            self._recorded_ms = 0
        if not (self._is_needed or self._node.meta.state.uptime.seen_ms):
            return []
        delay_ms = self._attempted_ms + INTERVAL_MS - self._node.world.clock.monotonic_ms()
        return [RecurringJob("uptime", delay_ms, self.renew)]

    async def probe(self) -> None:
        """Raise CallerError unless every data group has a leader, and disk space for new rows."""
        node = self._node
        groups, deadline = node.meta.state.groups, node.patient_deadline(PROBE_MS)
        await gather_all(
            node.send_to_leader(group.id, READ_TRACKER, ReadTracker(group.id, 0), deadline) for group in groups
        )
        for group in groups:
            reports = [free for member in group.nodes if (free := self._free_bytes(member)) is not None]
            if 2 * sum(free < node.settings.disk_free_min_bytes for free in reports) >= len(group.nodes):
                raise CallerError(Status.WRITE_PROCESS_REJECT, f"the disks of group {group.id} are full")

    async def renew(self) -> None:
        """Record that the cluster accepts rows now, if it does."""
        node, clock = self._node, self._node.world.clock
        async with self._lock:
            if clock.monotonic_ms() < self._attempted_ms + FRESH_MS:
                return
            earlier_ms, self._recorded_ms = self._recorded_ms, 0
            try:
                await self.probe()
                now_ms = clock.wall_ms() if self._is_needed else 0
                is_continuous = earlier_ms == node.meta.state.uptime.seen_ms and now_ms - earlier_ms <= GAP_MS_MAX
                if self._scheduler.is_active:
                    await node.meta.propose(commands.RecordUptime(now_ms, not is_continuous), node.write_deadline())
                    self._recorded_ms = now_ms
            except CallerError as error:
                logger.debug("the cluster does not accept rows: %s", error.message)
            finally:
                self._attempted_ms = clock.monotonic_ms()
