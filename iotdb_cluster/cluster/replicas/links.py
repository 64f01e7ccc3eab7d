"""Tracks whether the meta and data ports of each peer work in both directions, and the round-trip time to it.

Heartbeats have their own ports, so they prove nothing about the ports that carry log entries, votes and forwarded
requests. Gossip tests the meta port. The data port gets a ping on a separate connection, so that it does not queue
behind entries or results. Neither touches a disk, so a slow disk or a long backlog never looks like a broken link.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict, deque
from functools import partial

from iotdb_cluster.cluster.multiraft import Channel
from iotdb_cluster.cluster.replicas.context import NodeContext
from iotdb_cluster.cluster.replicas.sickness import is_slow
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import PING, NodeRequest
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.meta import META_GROUP
from iotdb_cluster.runtime.tasks import Tasks

logger = logging.getLogger(__name__)

PING_MS = 1_000
CUT_MS_MIN = 2_500  # a link is cut after this long without traffic, ...
CUT_ELECTION_TIMEOUTS = 5  # ... or after this many election timeouts if that is longer
REPEAT_MS = (50, 150)  # between pings while their times vary; it varies too, so as not to keep step with a stall
DELAYS_KEPT = 20
OUTLIERS_MAX = 3  # of the kept delays


class RecentDelays:
    """The latest samples of a delay."""

    __slots__ = ("_samples_ms",)

    def __init__(self) -> None:
        self._samples_ms: deque[float] = deque(maxlen=DELAYS_KEPT)

    def add(self, delay_ms: float) -> None:
        self._samples_ms.append(delay_ms)

    @property
    def last_ms(self) -> float:
        return self._samples_ms[-1] if self._samples_ms else 0.0

    @property
    def high_ms(self) -> float:
        """The longest delay apart from a few outliers. Unlike the median, it shows packet loss and short stalls."""
        samples_ms = sorted(self._samples_ms)
        return samples_ms[max(0, len(samples_ms) - 1 - OUTLIERS_MAX)] if samples_ms else 0.0

    @property
    def varies(self) -> bool:
        """Whether some delays were much longer than others."""
        return bool(self._samples_ms) and is_slow(max(self._samples_ms), min(self._samples_ms))


class PeerLinks:
    """Tracks when this node last had contact with each peer, by port and direction.

    Times come from `RaftDriver.running_ms`, so a stall of this process does not look like a broken link.
    """

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._outbound_ms: dict[tuple[int, Channel], float] = {}  # when a peer last responded on its port
        self._inbound_ms: dict[tuple[int, Channel], float] = {}  # when it last called this node's port
        self._round_trips: dict[int, RecentDelays] = defaultdict(RecentDelays)  # by peer that has responded to a ping
        self._pinging: set[int] = set()
        self._tasks = Tasks(partial(node.tasks.record_failure, "pings"))
        node.calls.serve(PING, self._handle_ping)

    @property
    def cut_ms(self) -> float:
        """How long a link must be silent to count as cut."""
        return max(CUT_MS_MIN, CUT_ELECTION_TIMEOUTS * self._node.settings.election_timeout_ms)

    def record_outbound(self, peer: int, channel: Channel) -> None:
        """Record that a peer responded on its meta or data port."""
        self._outbound_ms[peer, channel] = self._node.driver.running_ms

    def record_inbound(self, peer: int, channel: Channel) -> None:
        """Record that a peer called this node's meta or data port."""
        self._inbound_ms[peer, channel] = self._node.driver.running_ms

    def silent_ms(self, peer: int, channel: Channel) -> float:
        """Return the time since the last contact with a peer, in the direction that has been silent longer.

        For a new peer, the time counts from the first call of this method.
        """
        now, key = self._node.driver.running_ms, (peer, channel)
        return now - min(self._outbound_ms.setdefault(key, now), self._inbound_ms.setdefault(key, now))

    def unheard_ms(self, peer: int) -> float:
        """Return the time since any contact with a peer, or 0 if that is unknown."""
        keys = (peer, Channel.META), (peer, Channel.DATA)
        contacts_ms = [times[key] for times in (self._outbound_ms, self._inbound_ms) for key in keys if key in times]
        return self._node.driver.running_ms - max(contacts_ms) if contacts_ms else 0.0

    def is_cut(self, peer: int) -> bool:
        """Return whether a peer's meta or data port has been silent for `cut_ms`, in either direction."""
        return max(self.silent_ms(peer, Channel.DATA), self.silent_ms(peer, Channel.META)) > self.cut_ms

    def is_open(self, peer: int) -> bool:
        """Return whether a peer has responded since this node started, and its link is not cut."""
        return not self.is_cut(peer) and peer in self._round_trips

    def round_trip_ms(self, peer: int) -> float:
        """Return the sustained round-trip time of an open link, including the lag of both event loops."""
        return self._round_trips[peer].high_ms

    def longest_round_trip_ms(self, peer: int) -> float:
        """Return the round-trip time of an open link that timeouts must allow for. It follows a rise at once."""
        delays = self._round_trips[peer]
        return max(delays.high_ms, delays.last_ms)

    def peers(self) -> list[int]:
        """Return the other members of the cluster."""
        return [peer for peer in self._node.leaders.members(META_GROUP) if peer != self._node.id]

    async def pause(self, round_ms: float, *, is_urgent: bool = False) -> None:
        """Wait between two checks of the links. An idle node waits longer, if no link can become cut meanwhile."""
        idle = self._node.driver.idle
        silences_ms = (self.silent_ms(peer, port) for peer in self.peers() for port in (Channel.META, Channel.DATA))
        if is_urgent or not idle.covers(round_ms) or max(silences_ms, default=0.0) > self.cut_ms / 2:
            await asyncio.sleep(round_ms / 1000)
        else:
            await idle.pause(round_ms)

    async def run(self) -> None:
        """Ping every peer's data port each second, until cancelled."""
        try:
            while True:
                for peer in self.peers():
                    if peer not in self._pinging:
                        self._pinging.add(peer)
                        self._tasks.start(self._measure(peer))
                await self._node.driver.idle.pause(PING_MS)
        finally:
            await self._tasks.close()

    async def _measure(self, peer: int) -> None:
        """Ping a peer, and repeat that at short intervals until its round-trip time is clear."""
        try:
            while await self._ping(peer) and self._round_trips[peer].varies:  # noqa: ASYNC110
                await asyncio.sleep(self._node.world.random.uniform(*REPEAT_MS) / 1000)
        finally:
            self._pinging.discard(peer)

    async def _ping(self, peer: int) -> bool:
        clock = self._node.world.clock
        began_ms = clock.monotonic_ms()
        try:
            await self._node.send(peer, PING, NodeRequest(self._node.id), self.cut_ms, Channel.PING)
        except CallerError as error:
            logger.debug("node %d did not respond to a ping: %s", peer, error)
            return False
        self._round_trips[peer].add(clock.monotonic_ms() - began_ms)
        self.record_outbound(peer, Channel.DATA)
        return True

    async def _handle_ping(self, sender: NodeRequest, _: Deadline) -> None:
        self.record_inbound(sender.node, Channel.DATA)
