"""What two nodes tell each other when they connect, and the rule that decides whether the connection is the right one.

Both ends apply `wrong_peer_error` to the same two introductions. See docs/design/peer-identity.md.
"""

from __future__ import annotations

from typing import Final

import msgspec

from iotdb_cluster.common.errors import CallerError, Status

ANY_MEMBER: Final = -1  # the `target` of a connection to an address, whichever member is there
INCARNATIONS_MAX: Final = 1_000  # in one introduction, which must fit in the first frame of a connection


class Introduction(msgspec.Struct, frozen=True):
    """A node's statement of who it is, and of what it knows about its cluster."""

    name: str  # its own `host:meta_port`
    node: int  # 0 until it has bootstrapped or joined
    incarnation: int
    cluster_id: str  # empty until the node has learned it
    incarnations: dict[int, int]  # by node id, including its own
    seeds_digest: str  # of its seed list; empty unless its id is its position in that list
    target: int = ANY_MEMBER  # the node that the caller wants to reach
    target_incarnation: int = 0  # 0 if the caller does not know it

    def encode(self) -> bytes:
        return msgspec.json.encode(self)

    @classmethod
    def decode(cls, data: bytes) -> Introduction:
        """Decode a peer's introduction. Raises CallerError if it is invalid."""
        try:
            return msgspec.json.decode(data, type=cls)
        except (ValueError, RecursionError) as error:
            raise CallerError(Status.NO_CONNECTION, f"a node's introduction is invalid: {error}") from None

    def knows(self, other: Introduction) -> bool:
        return self.incarnations.get(other.node) == other.incarnation


def is_same_cluster(first: Introduction, second: Introduction) -> bool:
    """Return whether two nodes belong to one cluster."""
    if first.cluster_id and second.cluster_id:
        # A node may have read its id from an entry that was later overwritten, or lost in a forced recovery.
        return first.cluster_id == second.cluster_id or (first.knows(second) and second.knows(first))
    common_nodes = first.incarnations.keys() & second.incarnations.keys()
    if common_nodes:  # incarnations are random, so no other cluster has an equal one
        return any(first.incarnations[node] == second.incarnations[node] for node in common_nodes)
    # Initial members that have not met yet. Two formed clusters with equal seeds would both know a majority of them.
    return bool(first.seeds_digest) and first.seeds_digest == second.seeds_digest


def wrong_peer_error(caller: Introduction, called: Introduction) -> CallerError | None:
    """Return the error for the caller if it has not reached the member that it wants."""
    if not called.node:
        return CallerError(Status.PARTITION_NOT_READY, f"{called.name} responds, but has not entered a cluster yet")
    if not is_same_cluster(caller, called):
        responder = f"node {called.node} of another cluster"
    elif caller.target not in (ANY_MEMBER, called.node):
        responder = f"node {called.node}"
    elif caller.target_incarnation not in (0, called.incarnation):
        responder = f"a node {called.node} with other directories"
    else:
        return None
    wanted = "a member" if caller.target == ANY_MEMBER else f"node {caller.target}"
    return CallerError(Status.NO_CONNECTION, f"{responder} ({called.name}) responds instead of {wanted}")
