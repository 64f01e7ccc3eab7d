"""Tracks whether the meta and data ports of each peer work in both directions.

Heartbeats have their own ports, so they prove nothing about the ports that carry log entries, votes and forwarded
requests. Gossip tests the meta port. The data port gets a ping on a separate connection, so that it does not queue
behind entries or results. Neither touches a disk, so a slow disk or a long backlog never looks like a broken link.
"""

from __future__ import annotations

import asyncio
import logging

from iotdb_cluster.cluster.multiraft import Channel
from iotdb_cluster.cluster.replicas.context import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import PING, NodeRequest
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.meta import META_GROUP
from iotdb_cluster.runtime.tasks import Tasks

logger = logging.getLogger(__name__)

PING_MS = 1_000
CUT_MS_MIN = 2_500  # a link is cut after this long without traffic, ...
CUT_ELECTION_TIMEOUTS = 5  # ... or after this many election timeouts if that is longer


class Links:
    """Tracks when this node last had contact with each peer, by port and direction.

    Times come from `RaftDriver.running_ms`, so a stall of this process does not look like a broken link.
    """

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._outbound_ms: dict[tuple[int, Channel], float] = {}  # when a peer last responded on its port
        self._inbound_ms: dict[tuple[int, Channel], float] = {}  # when it last called this node's port
        self._pinging: set[int] = set()
        self._tasks = Tasks(node.fault)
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

    def peers(self) -> list[int]:
        """Return the other members of the cluster."""
        return [peer for peer in self._node.leaders.members(META_GROUP) if peer != self._node.id]

    async def run(self) -> None:
        """Ping every peer's data port each second, until cancelled."""
        try:
            while True:
                for peer in self.peers():
                    if peer not in self._pinging:
                        self._pinging.add(peer)
                        self._tasks.start(self._ping(peer))
                await asyncio.sleep(PING_MS / 1000)
        finally:
            await self._tasks.close()

    async def _ping(self, peer: int) -> None:
        try:
            await self._node.send(peer, PING, NodeRequest(self._node.id), self.cut_ms, Channel.PING)
        except CallerError as error:
            if error.code != Status.UNSUPPORTED_OPERATION:
                logger.debug("node %d did not respond to a ping: %s", peer, error)
                return
            # an older release sends no pings, so its refusal counts for both directions
            self.record_inbound(peer, Channel.DATA)
        finally:
            self._pinging.discard(peer)
        self.record_outbound(peer, Channel.DATA)

    async def _handle_ping(self, sender: NodeRequest, _: Deadline) -> None:
        self.record_inbound(sender.node, Channel.DATA)
