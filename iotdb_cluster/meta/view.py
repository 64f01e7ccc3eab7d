"""Converts meta's state into the view that membership plans are made from."""

from __future__ import annotations

from collections.abc import Iterable

from iotdb_cluster.common.errors import check
from iotdb_cluster.meta.cluster import META_VOTERS_MAX
from iotdb_cluster.meta.records import GroupRecord, NodeState, Replica, ReplicaRole
from iotdb_cluster.meta.state import MetaState
from iotdb_cluster.partition.view import ClusterView, GroupView, MemberView, MoveView, ReplicaView


def _group(group: GroupRecord) -> GroupView:
    replicas = tuple(
        ReplicaView(
            replica.id, replica.node, replica.role is not ReplicaRole.LEAVING, replica.role is ReplicaRole.VOTER
        )
        for replica in group.replicas
    )
    return GroupView(group.id, group.generation, replicas, group.earlier_targets)


def _nodes(replicas: Iterable[Replica], role: ReplicaRole) -> tuple[int, ...]:
    return tuple(sorted(replica.node for replica in replicas if replica.role is role))


def cluster_view(state: MetaState) -> ClusterView:
    """Build the planner's view of a bootstrapped cluster. Equal states give equal views."""
    meta = state.meta_group
    check(meta is not None, "a plan was requested before the bootstrap")
    members = meta.replicas if meta is not None else ()
    change = state.change

    return ClusterView(
        nodes=tuple(
            MemberView(node.id, node.state is NodeState.JOINING, node.stays, node.dead, node.domain)
            for node in state.nodes
        ),
        replication=state.replication,
        groups=tuple(_group(group) for group in state.groups),
        owners=state.table.owners,
        meta_voters=_nodes(members, ReplicaRole.VOTER),
        meta_learners=_nodes(members, ReplicaRole.LEARNER),
        meta_joining=_nodes(members, ReplicaRole.JOINING),
        meta_voters_max=META_VOTERS_MAX,
        moves=tuple(
            MoveView(move.id, move.source, move.target, tuple(slot for slot, _ in move.slots)) for move in state.moves
        ),
        planned_moves=()
        if change is None
        else tuple((planned.source, planned.target, planned.slots) for planned in change.planned_moves),
        change=0 if change is None else change.id,
        paused=change is not None and change.paused,
        # A running change keeps the setting with which it began, even if the cluster level rises meanwhile.
        spread=state.cluster.supports_domains if change is None else change.spread,
    )
