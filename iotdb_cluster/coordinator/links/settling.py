"""Tells a new connection of a site for how long writes of its earlier connections may still take effect."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.link_messages import SETTLE_SITE, SettleSite

TIMEOUTS = 2  # of a write; a proposal can be committed after its own timeout has passed
POLL_MS = 2_000
RUNNING_CHECK_MS = 20


class SiteWrites:
    """The writes of sites through this node that are running, or whose outcome is unknown."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._clock = node.world.clock
        self._started_ms = self._clock.monotonic_ms()
        self._running = Counter[str]()
        self._failed_ms: dict[str, float] = {}
        node.calls.serve(SETTLE_SITE, self._local_delay_ms)

    @property
    def _full_delay_ms(self) -> float:
        return TIMEOUTS * self._node.settings.write_timeout_ms

    @contextmanager
    def running(self, site: str) -> Iterator[None]:
        """Mark a write as running. Enter this without awaiting anything after the check of its connection."""
        self._running[site] += 1
        try:
            yield
        except BaseException:
            now_ms = self._clock.monotonic_ms()
            recent = {name: ms for name, ms in self._failed_ms.items() if now_ms - ms < self._full_delay_ms}
            self._failed_ms = {**recent, site: now_ms}
            raise
        finally:
            self._running -= Counter([site])

    async def delay_ms(self, site: str, number: int) -> int:
        """Return the time after which no write of a connection before `number` can take effect on any node."""
        node = self._node
        members = node.registered
        deadline = node.patient_deadline(POLL_MS)
        delays_ms = await node.calls.collect_responses(members, SETTLE_SITE, SettleSite(site, number), deadline)
        # A silent node may be in the middle of a write.
        return math.ceil(max(delays_ms.get(member, self._full_delay_ms) for member in members))

    async def _local_delay_ms(self, request: SettleSite, deadline: Deadline) -> float:
        node = self._node
        await node.meta.barrier(deadline)
        while self._running[request.site]:
            if deadline.left_ms < POLL_MS / 2:
                return self._full_delay_ms + node.settings.write_timeout_ms
            await asyncio.sleep(RUNNING_CHECK_MS / 1000)
        unknown_ms = self._failed_ms.get(request.site, -math.inf)
        if node.requests.start > 1 and not node.is_single:  # the previous process may have forwarded a write
            unknown_ms = max(unknown_ms, self._started_ms)
        return max(0.0, unknown_ms + self._full_delay_ms - self._clock.monotonic_ms())
