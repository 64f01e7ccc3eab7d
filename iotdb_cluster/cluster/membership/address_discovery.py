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
from iotdb_cluster.cluster.membership.known_nodes import AnnouncedAddress, KnownNodes
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, NodePeers, messages
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.meta import META_GROUP

logger = logging.getLogger(__name__)

ROUND_MS = 1_000
LEADERLESS_MS = 2_000  # longer than an election
CALL_TIMEOUT_MS = 1_000


class AddressDiscovery:
    """Announces this node's address to other members, and collects theirs."""

    def __init__(self, node: NodeContext, identity: Identity, peers: NodePeers, known_nodes: KnownNodes) -> None:
        self._node = node
        self._peers = peers
        self._known_nodes = known_nodes
        known_nodes.record_announcement(
            identity.identifier, AnnouncedAddress(identity.incarnation, identity.start_number, node.settings.address)
        )
        node.calls.serve(messages.EXCHANGE_ADDRESSES, self._serve_exchange)

    async def run(self) -> None:
        """Exchange addresses whenever the meta leader or its address is unknown, until cancelled."""
        leaderless_ms = 0
        while True:
            await asyncio.sleep(ROUND_MS / 1000)
            leaderless_ms = 0 if self._node.meta.has_live_leader else leaderless_ms + ROUND_MS
            if leaderless_ms >= LEADERLESS_MS:
                await self._exchange_with_all()
            leader = self._node.driver.leader_node(META_GROUP)
            if leader and leader not in self._known_nodes.addresses:
                await self._look_up(leader)
                if leader not in self._known_nodes.addresses:  # this node may know no member but the seeds
                    await self._exchange_with_all()

    async def _exchange_with_all(self) -> None:
        """Exchange addresses with the seeds and the known members."""
        settings = self._node.settings
        addresses = {address.name: address for address in (*settings.seeds, *self._known_nodes.addresses.values())}
        await asyncio.gather(
            *(self._exchange_with(address) for name, address in addresses.items() if name != settings.address.name)
        )

    async def _look_up(self, node: int) -> None:
        """Ask the known members for the address of a node."""
        responses = await self._node.calls.collect_responses(
            self._known_nodes.addresses, messages.IS_MEMBER, messages.IsMember(0), self._node.deadline(CALL_TIMEOUT_MS)
        )
        members = [row for response in responses.values() for row in response.nodes]
        for node_id, _, _, host, meta_port, data_port, client_port in members:
            if node_id == node:
                self._known_nodes.addresses.setdefault(node, NodeAddress(host, meta_port, data_port, client_port))

    async def _exchange_with(self, address: NodeAddress) -> None:
        try:
            self._record(
                await self._peers.call_address(
                    address, messages.EXCHANGE_ADDRESSES, self._announcements(), CALL_TIMEOUT_MS
                )
            )
        except CallerError as error:
            logger.debug("cannot get the members' addresses from %s: %s", address.name, error.message)

    def _announcements(self) -> messages.AnnouncedAddresses:
        addresses = self._known_nodes.announced.items()
        return messages.AnnouncedAddresses(
            [(node, announced.incarnation, announced.start, *announced.address) for node, announced in addresses]
        )

    def _record(self, message: messages.AnnouncedAddresses) -> None:
        for node_id, incarnation, start, host, meta_port, data_port, client_port in message.nodes:
            address = NodeAddress(host, meta_port, data_port, client_port)
            if node_id != self._node.id and self._known_nodes.record_announcement(
                node_id, AnnouncedAddress(incarnation, start, address)
            ):
                logger.info("node %d has moved to %s", node_id, address.name)

    async def _serve_exchange(self, message: messages.AnnouncedAddresses, _: Deadline) -> messages.AnnouncedAddresses:
        self._record(message)
        return self._announcements()
