"""Tracks the addresses and incarnations of the other nodes: first from the bootstrap or join, then from meta.

A node with a new address reports it to the meta group when it registers. Until then its own announcement is used;
otherwise the group could not reach a quorum after many nodes have moved at once.
"""

from __future__ import annotations

from typing import NamedTuple

from iotdb_cluster.cluster.config import NodeAddress
from iotdb_cluster.meta import MetaState, Node


class Whereabouts(NamedTuple):
    """The address that a node has announced for itself, valid since its start number `start`."""

    incarnation: int
    start: int
    address: NodeAddress


class KnownNodes:
    """The addresses and incarnations of nodes by id, from the meta state and from their own announcements."""

    def __init__(self) -> None:
        self.addresses: dict[int, NodeAddress] = {}
        self.incarnations: dict[int, int] = {}
        self.heard: dict[int, Whereabouts] = {}

    def hear(self, number: int, said: Whereabouts) -> bool:
        """Record a node's announced address, unless it is stale or from another cluster. Return whether it changed."""
        before = self.heard.get(number)
        if self.incarnations.get(number, said.incarnation) != said.incarnation:
            return False
        if before is not None and before.start >= said.start:
            return False
        self.heard[number] = said
        moved = self.addresses.get(number) != said.address
        self.addresses[number] = said.address
        return moved

    def follow(self, state: MetaState) -> None:
        """Update the addresses and incarnations from the meta state, keeping announcements that are not older."""
        known = [node for node in state.nodes if not (node.dead and _is_address_reused(state, node))]
        for gone in set(self.addresses) - {node.id for node in known}:
            del self.addresses[gone]
        for node in known:
            said = self.heard.get(node.id)
            later = said is not None and said.start >= node.start and node.incarnation in (0, said.incarnation)
            self.addresses[node.id] = said.address if said is not None and later else node.address
            if node.incarnation:
                self.incarnations[node.id] = node.incarnation


def _is_address_reused(state: MetaState, node: Node) -> bool:
    """Return whether another member now has this node's address, and would receive the calls meant for it."""
    return any(other.id != node.id and other.address[:2] == node.address[:2] for other in state.nodes)
