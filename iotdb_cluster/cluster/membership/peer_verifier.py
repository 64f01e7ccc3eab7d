"""Decides whether the other end of a connection is the intended member. See docs/design/peer-identity.md."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from itertools import islice

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.cluster.log import Identity
from iotdb_cluster.cluster.membership.known_nodes import KnownNodes
from iotdb_cluster.cluster.multiraft import Channel
from iotdb_cluster.cluster.transport import ANY_MEMBER, INCARNATIONS_MAX, Introduction, wrong_peer_error
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.meta import MetaState
from iotdb_cluster.rpc.peers.messages import PeerIdentity

_MEMBER_PURPOSES = frozenset(channel.value for channel in Channel)


class PeerVerifier:
    """Introduces this node to its peers, and adds those that prove to be members to `known_nodes`.

    `logged` is the meta state at the end of the node's log. `identity` is replaced when the node gets its id.
    """

    def __init__(self, settings: Settings, identity: Identity, known_nodes: KnownNodes, logged: MetaState) -> None:
        self.identity = identity
        self._settings = settings
        self._known_nodes = known_nodes
        # These show that a peer is of this cluster, but not that it is the wrong one: they may be uncommitted.
        self._logged_incarnations = {node.id: node.incarnation for node in logged.nodes if node.incarnation}
        known_nodes.learn_cluster_id(logged.cluster.id)

    def greeting(self) -> PeerIdentity:
        """Return the fields of this node's `hello` that all releases understand."""
        identity = self.identity
        incarnation = identity.incarnation.to_bytes(8, "big")
        # A node without an id omits the cluster name, so that its connection is accepted and it gets a list of the
        # settings that differ.
        cluster = self._settings.cluster_name if identity.identifier else ""
        return PeerIdentity(identity.identifier, incarnation, "", cluster, identity.start_number)

    def introduce(self, target: int = ANY_MEMBER) -> Introduction:
        """Return this node's introduction for a connection to `target`."""
        node, incarnation = self.identity.identifier, self.identity.incarnation
        name = self._settings.address.name
        newest_first = sorted(self._incarnations().items(), reverse=True)
        return Introduction(
            name,
            node,
            incarnation,
            self._known_nodes.cluster_id,
            dict(islice(newest_first, INCARNATIONS_MAX)) | {node: incarnation},
            _seeds_digest([seed.name for seed in self._settings.seeds], name, node),
            target,
            self._known_nodes.incarnations.get(target, 0),
        )

    def _incarnations(self) -> dict[int, int]:
        own = {self.identity.identifier: self.identity.incarnation}
        return self._logged_incarnations | self._known_nodes.incarnations | own

    def _learn(self, member: Introduction) -> None:
        self._known_nodes.incarnations.setdefault(member.node, member.incarnation)
        self._known_nodes.learn_cluster_id(member.cluster_id)

    # --- outgoing connections -----------------------------------------------------------------------------------------

    def confirm(self, target: int, called: Introduction) -> None:
        """Raise CallerError unless the node that has responded is `target`."""
        if (error := wrong_peer_error(self.introduce(target), called)) is not None:
            raise error
        self._learn(called)

    # --- incoming connections -----------------------------------------------------------------------------------------

    def admit(self, peer: PeerIdentity) -> bytes:
        """Return this node's introduction if the caller has sent its own. Raises CallerError to refuse the caller."""
        cluster_name = self._settings.cluster_name
        if peer.cluster and peer.cluster != cluster_name:
            raise CallerError(
                Status.START_UP_ERROR, f"cluster_name is {cluster_name!r} here and {peer.cluster!r} there"
            )
        if not peer.introduction:
            self._admit_unintroduced(peer)
            return b""
        caller, called = Introduction.decode(peer.introduction), self.introduce()
        if (error := wrong_peer_error(caller, called)) is not None:
            raise error
        self._learn(caller)
        return called.encode()

    def _admit_unintroduced(self, peer: PeerIdentity) -> None:
        """Admit a tool, or a node that only needs the open calls. Members introduce themselves since release 0.7.0."""
        # An older node would take even the responses to open calls for a member's.
        if peer.node and peer.purpose in _MEMBER_PURPOSES:
            raise CallerError(
                Status.NO_CONNECTION,
                f"{self._settings.address.name} does not work with nodes older than release 0.7.0: upgrade node "
                f"{peer.node}, unless it belongs to another cluster with the same cluster_name",
            )

    def is_member(self, peer: PeerIdentity) -> bool:
        """Return whether an admitted caller is a member, or a tool that has named the cluster."""
        is_known = self._known_nodes.incarnations.get(peer.node) == int.from_bytes(peer.incarnation, "big")
        return (is_known or not peer.node) and peer.cluster == self._settings.cluster_name


def _seeds_digest(seeds: Sequence[str], name: str, node: int) -> str:
    """Return a digest of a node's seed list, or an empty string if the node does not have its id from that list."""
    names = sorted(set(seeds))
    if name not in names or names.index(name) + 1 != node:
        return ""
    return hashlib.blake2b(",".join(names).encode(), digest_size=16).hexdigest()
