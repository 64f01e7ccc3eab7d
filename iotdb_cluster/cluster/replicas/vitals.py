"""Measures how fast this node's disk, event loop and links are, for gossip."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from iotdb_cluster.cluster.replicas.context import NodeContext
from iotdb_cluster.cluster.replicas.links import Links, RecentDelays
from iotdb_cluster.cluster.replicas.sickness import SLOW_MARGIN_MS
from iotdb_cluster.cluster.transport.messages import NodeVitals

SAMPLE_MS = (400, 600)  # the interval varies, so that it cannot keep step with a periodic stall
REPORTED_MS_MIN = SLOW_MARGIN_MS / 4  # faster links are left out, which keeps gossip small in large clusters
PROBE_MS_FIRST = 500  # a disk that was slow is tested after this long without a sync, ...
PROBE_MS_MAX = 30_000  # ... and twice as long after each test that was slow too


class Vitals:
    """The measurements of this node. `data_stall_ms()` returns for how long its flushes have been stalled."""

    def __init__(self, node: NodeContext, links: Links, data_stall_ms: Callable[[], float]) -> None:
        self._data_stall_ms = data_stall_ms
        self._node = node
        self._links = links
        self._lags = RecentDelays()
        self._probe_ms = float(PROBE_MS_FIRST)

    def current(self) -> NodeVitals:
        """Return this node's vitals."""
        links, peers = self._links, self._links.peers()
        cut = {peer for peer in peers if not links.is_open(peer)}
        round_trips_ms = {peer: links.round_trip_ms(peer) for peer in peers if peer not in cut}
        return NodeVitals(
            round(self._node.log.latency.current_ms()),
            round(self._lags.high_ms),
            {peer: round(ms) for peer, ms in round_trips_ms.items() if ms >= REPORTED_MS_MIN},
            sorted(cut),
            round(self._data_stall_ms()),
        )

    async def run(self) -> None:
        """Sample the lag of the event loop and keep the disk's latency up to date, until cancelled."""
        world = self._node.world
        while True:
            pause_ms = world.random.uniform(*SAMPLE_MS)
            due_ms = world.clock.monotonic_ms() + pause_ms
            await asyncio.sleep(pause_ms / 1000)
            self._lags.add(max(0.0, world.clock.monotonic_ms() - due_ms))
            self._probe_disk()

    def _probe_disk(self) -> None:
        """Sync the idle log if its disk was slow, because nothing else would show that it has recovered."""
        latency = self._node.log.latency
        if latency.last_ms < SLOW_MARGIN_MS:
            self._probe_ms = PROBE_MS_FIRST
        if latency.current_ms() >= SLOW_MARGIN_MS and latency.idle_ms() >= self._probe_ms:
            self._probe_ms = min(2 * self._probe_ms, PROBE_MS_MAX)
            self._node.log.probe()
