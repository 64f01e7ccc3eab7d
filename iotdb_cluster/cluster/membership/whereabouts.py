"""Lets members whose addresses have changed, perhaps all at once, find each other through the configured seeds.

The meta group has the old addresses, and cannot record the new ones without a quorum. So a node without a meta leader
exchanges all announced addresses with the seeds and with the members that it can reach.

A node may also receive messages from a leader that joined while it was down. It cannot respond, and so cannot catch up,
until it has requested that leader's address from the other members.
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
LEADERLESS_MS = 2_000  # longer than an election
ASK_MS = 1_000


class Moved:
    """Announces this node's address to other members, and collects theirs."""

    def __init__(self, node: NodeContext, identity: Identity, peers: NodePeers, known: KnownNodes) -> None:
        self._node = node
        self._peers = peers
        self._known = known
        known.hear(identity.identifier, Whereabouts(identity.incarnation, identity.start_number, node.settings.address))
        node.calls.serve(messages.WHEREABOUTS, self._exchange)

    async def run(self) -> None:
        """Exchange addresses whenever the meta leader or its address is unknown, until cancelled."""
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
