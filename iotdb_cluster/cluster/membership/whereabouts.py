"""Members that have moved, all of them perhaps, find each other through the seeds of their configuration.

The meta group has the old addresses, and cannot learn the new ones while no majority of it meets. So a node that hears
of no leader tells the configured seeds, and whomever it knows, where it is and where others are, and hears the same.

A node may also hear from a leader that joined while it was away. It cannot respond, and so cannot catch up, until it
has asked the other members for that leader's address.
"""

from __future__ import annotations

import asyncio
import logging

from iotdb_cluster.cluster.config import NodeAddress
from iotdb_cluster.cluster.log import Identity
from iotdb_cluster.cluster.membership.known_nodes import KnownNodes, Whereabouts
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, NodePeers, messages
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.meta import META_GROUP

logger = logging.getLogger(__name__)

ROUND_MS = 1_000
LEADERLESS_MS = 2_000  # an election takes less
ASK_MS = 1_000


class Moved:
    """Tells where this node is, and learns where the others are."""

    def __init__(self, node: NodeContext, identity: Identity, peers: NodePeers, known: KnownNodes) -> None:
        self._node = node
        self._peers = peers
        self._known = known
        known.hear(identity.identifier, Whereabouts(identity.incarnation, identity.start_number, node.settings.address))
        node.calls.serve(messages.WHEREABOUTS, self._exchange)

    async def run(self) -> None:
        """Until cancelled."""
        leaderless_ms = 0
        while True:
            await asyncio.sleep(ROUND_MS / 1000)
            leaderless_ms = 0 if self._node.meta.hears_leader else leaderless_ms + ROUND_MS
            if leaderless_ms >= LEADERLESS_MS:
                own = self._node.settings.address
                places = {place.name: place for place in (*self._node.settings.seeds, *self._known.addresses.values())}
                await asyncio.gather(*(self._tell(place) for name, place in places.items() if name != own.name))
            leader = self._node.driver.leader_node(META_GROUP)
            if leader and leader not in self._known.addresses:
                await self._look_up(leader)

    async def _look_up(self, node: int) -> None:
        known, deadline = self._known.addresses, self._node.deadline(ASK_MS)
        answers = await self._node.calls.ask_each(known, messages.IS_MEMBER, messages.IsMember(0), deadline)
        for answer in answers.values():
            for number, _, _, host, meta_port, data_port, client_port in answer.nodes:
                if number == node:
                    known.setdefault(node, NodeAddress(host, meta_port, data_port, client_port))

    async def _tell(self, place: NodeAddress) -> None:
        try:
            self._learn(await self._peers.call_address(place, messages.WHEREABOUTS, self._heard(), ASK_MS))
        except CallerError as error:
            logger.debug("cannot get the members' addresses from %s: %s", place.name, error.message)

    def _heard(self) -> messages.Whereabouts:
        known = self._known.heard.items()
        return messages.Whereabouts([(node, one.incarnation, one.start, *one.address) for node, one in known])

    def _learn(self, told: messages.Whereabouts) -> None:
        for number, incarnation, start, host, meta_port, data_port, client_port in told.nodes:
            where = NodeAddress(host, meta_port, data_port, client_port)
            if number != self._node.id and self._known.hear(number, Whereabouts(incarnation, start, where)):
                logger.info("node %d has moved to %s", number, where.name)

    async def _exchange(self, told: messages.Whereabouts, _: Deadline) -> messages.Whereabouts:
        self._learn(told)
        return self._heard()
