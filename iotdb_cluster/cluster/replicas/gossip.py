"""Gossip: once a second each node sends the others its clock, free disk space, load, vitals and low-water marks.

It goes over the meta connection, so that bulk traffic does not delay it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial

from iotdb_cluster.cluster.multiraft import Channel
from iotdb_cluster.cluster.replicas.bandwidth import Bandwidth
from iotdb_cluster.cluster.replicas.context import NodeContext
from iotdb_cluster.cluster.replicas.links import PeerLinks, RecentDelays
from iotdb_cluster.cluster.replicas.sickness import SLOW_MARGIN_MS
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import GOSSIP, ClientLoad, GossipUpdate, NodeVitals
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.meta import META_GROUP
from iotdb_cluster.runtime.tasks import Tasks

logger = logging.getLogger(__name__)

SAMPLE_MS = (400, 600)  # the interval varies, so that it cannot keep step with a periodic stall
REPORTED_MS_MIN = SLOW_MARGIN_MS / 4  # faster links are left out, which keeps gossip small in large clusters
PROBE_MS_FIRST = 500  # a disk that was slow is tested after this long without a sync, ...
PROBE_MS_MAX = 30_000  # ... and twice as long after each test that was slow too


GOSSIP_MS = 1_000
STALE_MS = 10_000  # a node's reported clock is ignored after this long
APPLIED_STALE_MS = 3_000  # its list of up-to-date groups is ignored after this long: it may have restarted
LOAD_STALE_MS = 2_500  # its client load is ignored after this long

type LowWaterMarks = Mapping[str, tuple[int, int]]  # by group id: marks of (all, reachable) members


class Vitals:
    """The measurements of this node. `data_stall_ms()` returns for how long its flushes have been stalled."""

    def __init__(self, node: NodeContext, links: PeerLinks, data_stall_ms: Callable[[], float]) -> None:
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


@dataclass(frozen=True, slots=True)
class GossipReport:
    """A node's latest gossip report: its clock, its free disk space and the groups in which it is up to date."""

    wall_ms: int
    free_bytes: int
    applied: frozenset[int]
    received_ms: float  # arrival time, on this node's monotonic clock
    load: ClientLoad | None = None
    vitals: NodeVitals | None = None  # None from a release before 0.5.0


@dataclass(eq=False, repr=False)
class Gossip:
    """Exchanges status reports with the other nodes.

    `low_water_for(node)` returns the low-water marks to send, and `apply_low_water(marks)` handles received ones.
    """

    _node: NodeContext
    _links: PeerLinks
    _bandwidth: Bandwidth
    _free_bytes: Callable[[], int]
    _low_water_for: Callable[[int], LowWaterMarks]
    _apply_low_water: Callable[[LowWaterMarks], None]
    _vitals: Callable[[], NodeVitals] = NodeVitals

    def __post_init__(self) -> None:
        self._reports: dict[int, GossipReport] = {}
        self._in_flight: set[int] = set()  # nodes that have not responded to the last message yet
        self._tasks = Tasks(partial(self._node.tasks.record_failure, "gossip"))
        self._node.calls.serve(GOSSIP, self._receive)

    # --- received reports ---------------------------------------------------------------------------------------------

    def latest_report(self, node: int) -> GossipReport | None:
        """Return a node's latest report, however old, or None if this process has received none."""
        if node == self._node.id:
            clock = self._node.clock.machine
            return GossipReport(
                clock.wall_ms(), self._free_bytes(), frozenset(self._current_groups()), clock.monotonic_ms()
            )
        return self._reports.get(node)

    def free_bytes(self, node: int) -> int | None:
        """Return the free disk space that a node last reported, or None without a report."""
        if node == self._node.id:
            return self._free_bytes()
        report = self._reports.get(node)
        return None if report is None else report.free_bytes

    def recent_free_bytes(self) -> dict[int, int]:
        """Return the free disk space of this node, and of the others that have reported within `STALE_MS`."""
        oldest_ms = self._node.world.clock.monotonic_ms() - STALE_MS
        others = {node: report.free_bytes for node, report in self._reports.items() if report.received_ms >= oldest_ms}
        return {self._node.id: self._free_bytes()} | others

    def has_applied(self, node: int, group: int) -> bool:
        """Return whether a node recently reported at most `APPLY_LAG_MAX` unapplied entries of a group."""
        report = self.latest_report(node)
        if report is None or self._node.world.clock.monotonic_ms() - report.received_ms > APPLIED_STALE_MS:
            return False
        return group in report.applied

    def recent_vitals(self, members: Iterable[int], cut_ms: float) -> dict[int, NodeVitals]:
        """Return the vitals of this node, and of the members whose reports have not been overdue for `cut_ms`."""
        oldest_ms = self._node.world.clock.monotonic_ms() - GOSSIP_MS - cut_ms
        vitals = {self._node.id: self._vitals()}
        for node in members:
            report = self._reports.get(node)
            if report is not None and report.vitals is not None and report.received_ms >= oldest_ms:
                vitals[node] = report.vitals
        return vitals

    def median_clock_ms(self, members: Iterable[int]) -> int | None:
        """Return a Unix time in ms that the lower median of the members' wall clocks has reached.

        Returns None unless a majority has reported within `STALE_MS`. Members without a report count as behind all
        others, so that the result never runs ahead of the median.
        """
        now, member_ids = self._node.world.clock.monotonic_ms(), set(members)
        clocks: list[int] = []
        for node in member_ids:
            report = self.latest_report(node)
            if report is not None and now - report.received_ms <= STALE_MS:
                clocks.append(report.wall_ms + int(now - report.received_ms))
        if len(clocks) <= len(member_ids) // 2:
            return None
        return sorted(clocks)[(len(member_ids) - 1) // 2 - (len(member_ids) - len(clocks))]

    # --- sending and receiving ----------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Send a report to every other node each second, until cancelled."""
        try:
            while True:
                load = self._bandwidth.adapt(self._recent_loads())
                vitals = self._vitals()
                for node in self._node.leaders.members(META_GROUP):
                    if node != self._node.id and node not in self._in_flight:
                        self._in_flight.add(node)
                        self._tasks.start(self._send(node, load, vitals))
                await self._node.driver.idle.pause(GOSSIP_MS)
        finally:
            await self._tasks.close()

    def _recent_loads(self) -> list[ClientLoad]:
        oldest_ms = self._node.world.clock.monotonic_ms() - LOAD_STALE_MS
        return [report.load for report in self._reports.values() if report.load and report.received_ms >= oldest_ms]

    def _current_groups(self) -> list[int]:
        return [group.id for group in self._node.driver.groups.values() if not group.behind]

    async def _send(self, node: int, load: ClientLoad, vitals: NodeVitals) -> None:
        wall_ms, marks = self._node.clock.machine.wall_ms(), self._low_water_for(node)
        update = GossipUpdate(wall_ms, self._free_bytes(), self._node.id, marks, self._current_groups(), load, vitals)
        try:
            await self._node.send(node, GOSSIP, update, self._node.calls.patience_ms(GOSSIP_MS), Channel.META)
            self._links.record_outbound(node, Channel.META)
        except CallerError as error:
            logger.debug("cannot send gossip to node %d: %s", node, error)
        finally:
            self._in_flight.discard(node)

    async def _receive(self, update: GossipUpdate, _: Deadline) -> None:
        now = self._node.world.clock.monotonic_ms()
        self._reports[update.node] = GossipReport(
            update.wall_ms, update.free_bytes, frozenset(update.applied), now, update.load, update.vitals
        )
        self._links.record_inbound(update.node, Channel.META)
        self._apply_low_water(update.water)
