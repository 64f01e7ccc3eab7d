"""Tracks the addresses and incarnations of the other nodes: first from the bootstrap or join, then from meta.

A node with a new address reports it to the meta group when it registers. Until then its own announcement is used;
otherwise the group could not reach a quorum after many nodes have moved at once.
"""

from __future__ import annotations

from typing import NamedTuple

from iotdb_cluster.cluster.config import NodeAddress
from iotdb_cluster.meta import MetaState, NodeRecord


class AnnouncedAddress(NamedTuple):
    """The address that a node has announced for itself, valid since its start number `start`."""

    incarnation: int
    start: int
    address: NodeAddress


class KnownNodes:
    """The addresses and incarnations of nodes by id, from the meta state and from their own announcements."""

    def __init__(self) -> None:
        self.cluster_id = ""  # from the log, the join or a member, until the meta state has it
        self.addresses: dict[int, NodeAddress] = {}
        self.incarnations: dict[int, int] = {}
        self.announced: dict[int, AnnouncedAddress] = {}

    def learn_cluster_id(self, cluster_id: str) -> None:
        """Adopt the cluster's identity, unless one is known."""
        self.cluster_id = self.cluster_id or cluster_id

    def record_announcement(self, node_id: int, announcement: AnnouncedAddress) -> bool:
        """Record a node's announced address, unless it is stale or from another cluster. Return whether it changed."""
        before = self.announced.get(node_id)
        if self.incarnations.get(node_id, announcement.incarnation) != announcement.incarnation:
            return False
        if before is not None and before.start >= announcement.start:
            return False
        self.announced[node_id] = announcement
        moved = self.addresses.get(node_id) != announcement.address
        self.addresses[node_id] = announcement.address
        return moved

    def recall(self, node_id: int, logged: MetaState, has_join_record: bool) -> None:
        """Add what a restarted node must know before it has applied its meta log, whose last state is `logged`.

        Later members are left out where possible, because their entries may still be overwritten.
        """
        if logged.meta_group is None:
            return
        initial_members = logged.meta_group.initial_members
        lacks_join_record = node_id not in initial_members and not has_join_record
        for node in logged.nodes:
            if node.id in initial_members and node.incarnation:
                self.incarnations[node.id] = node.incarnation
            if lacks_join_record and not node.dead:
                self.addresses[node.id] = node.address
            elif node.id in initial_members and not node.dead:  # the seed list need not have their data ports
                self.addresses.setdefault(node.id, node.address)

    def update_from(self, state: MetaState) -> None:
        """Update the addresses and incarnations from the meta state, keeping announcements that are not older."""
        self.cluster_id = state.cluster.id or self.cluster_id
        members = [node for node in state.nodes if not (node.dead and _is_address_reused(state, node))]
        for gone in set(self.addresses) - {node.id for node in members}:
            del self.addresses[gone]
        for node in members:
            announcement = self.announced.get(node.id)
            is_newer = (
                announcement is not None
                and announcement.start >= node.start
                and node.incarnation in (0, announcement.incarnation)
            )
            self.addresses[node.id] = announcement.address if announcement is not None and is_newer else node.address
            if node.incarnation:
                self.incarnations[node.id] = node.incarnation


def _is_address_reused(state: MetaState, node: NodeRecord) -> bool:
    """Return whether another member now has this node's address, and would receive the calls meant for it."""
    return any(other.id != node.id and other.address[:2] == node.address[:2] for other in state.nodes)
