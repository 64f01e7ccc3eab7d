"""The steps of a membership change: pure functions of the cluster's state, so every node computes the same ones.

`next_steps` returns the steps that may begin now. Steps are idempotent. Running steps are not returned, and the
function is called again when they end. No plan has to be stored: if a node dies during the change and is removed, the
next call simply returns different steps.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from iotdb_cluster.common.errors import check
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.partition.balance import even_moves, load_moves
from iotdb_cluster.partition.domains import pick_voters, tolerance
from iotdb_cluster.partition.placement import Placement, place_replicas
from iotdb_cluster.partition.view import ClusterView, GroupView, ReplicaView, Slots

_ROUNDS_MAX = 100  # iteration limit of `complete_plan`; a change has about ten stages


@dataclass(frozen=True, slots=True)
class AddMetaMember:
    """A step that adds a node to the meta group's Raft configuration, or changes whether it votes."""

    node: int
    voter: bool = True


@dataclass(frozen=True, slots=True)
class RemoveMetaMember:
    """A step that removes a node from the meta group's Raft configuration."""

    node: int


@dataclass(frozen=True, slots=True)
class CreateGroup:
    """A step that creates the data group headed by `header` on the nodes `members`."""

    header: int
    members: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class ForceGroup:
    """A step that forces a group that has lost half of its replicas (`dead`) into the next `generation`."""

    group: int
    generation: int
    dead: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class ShiftGroup:
    """A step that changes a group's target members. `add` has nodes, and `remove` replica ids."""

    group: int
    add: tuple[int, ...]
    remove: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class MoveSlots:
    """A step with all slots that must still move from one group to another. They are moved in batches."""

    source: int
    target: int
    slots: Slots


@dataclass(frozen=True, slots=True)
class EndMove:
    """A step that cancels a move whose target is leaving. The slots stay at the source."""

    move: int


@dataclass(frozen=True, slots=True)
class DissolveGroup:
    """A step that ends an empty group. If it `has_quorum` it logs its end first; otherwise meta just removes it."""

    group: int
    has_quorum: bool = True


@dataclass(frozen=True, slots=True)
class RemoveNode:
    """A step that removes a node that has finished leaving from the cluster."""

    node: int


@dataclass(frozen=True, slots=True)
class Finish:
    """The final step, which marks a membership change as complete."""

    change: int


Step = (
    AddMetaMember
    | RemoveMetaMember
    | CreateGroup
    | ForceGroup
    | ShiftGroup
    | MoveSlots
    | EndMove
    | DissolveGroup
    | RemoveNode
    | Finish
)


def next_steps(cluster: ClusterView) -> list[Step]:
    """Return the steps that may begin now, in order. There are none if the change is absent, paused or waiting.

    The stages are: members of the meta group, groups of new nodes, forced recovery of groups that have lost half of
    their members, members of groups, slots, removal of groups and of nodes. A stage begins when the ones before it have
    nothing left to do.
    """
    if not cluster.change or cluster.paused:
        return []
    steps: list[Step] = []
    steps += [EndMove(move.id) for move in cluster.moves if not cluster.members[move.target].stays]
    steps += _meta_member_steps(cluster)
    if steps:
        return steps
    placement = _placement(cluster)
    steps += [CreateGroup(node, placement[node]) for node in cluster.staying if node not in cluster.by_id]
    if steps:
        return steps
    used = [group for group in cluster.groups if _is_in_use(cluster, group)]
    shifts = _shifts(cluster, placement)
    steps += _recovery_steps(cluster)
    for shift in shifts:
        if shift.group not in cluster.moving and cluster.has_quorum(cluster.by_id[shift.group]):
            steps.append(shift)
    if shifts or not all(group.settled and cluster.has_quorum(group) for group in used):
        return steps
    moves = _slot_moves(cluster)
    if moves or cluster.moves:
        return [*moves]
    return _removal_steps(cluster)


def wanted_meta_voters(cluster: ClusterView, down: Collection[int] = ()) -> frozenset[int]:
    """Return the nodes that should vote in the meta group. All others are learners.

    Voters are chosen again only during a change, and after a forced recovery has left dead nodes out. A leaving node
    keeps its vote until it is removed, unless that exceeds the limit or makes a zone or host critical. Learners
    that are `down` cannot be promoted, so they are chosen only if no other node spreads the voters as well.
    """
    if not cluster.change and not cluster.dead:
        return frozenset(cluster.meta_voters)
    chosen = frozenset(pick_voters(cluster.staying_domains, cluster.meta_voters_max, cluster.meta_voters, down))
    with_leaving = chosen | (set(cluster.meta_voters) - set(cluster.staying) - cluster.dead)
    as_safe = tolerance(cluster.domains, with_leaving) >= tolerance(cluster.domains, chosen)
    return with_leaving if as_safe and len(with_leaving) <= cluster.meta_voters_max else chosen


def _meta_member_steps(cluster: ClusterView) -> list[Step]:
    """Plan meta's members: remove dead nodes, which only enlarge the quorum, then add voters, then learners."""
    wanted, voters = wanted_meta_voters(cluster), set(cluster.meta_voters)
    learners = (voters | set(cluster.staying)) - wanted - set(cluster.meta_learners)
    steps: list[Step] = [RemoveMetaMember(node) for node in sorted(cluster.meta_members & cluster.dead)]
    steps = steps or [AddMetaMember(node) for node in sorted(wanted - voters)]
    return steps or [AddMetaMember(node, voter=False) for node in sorted(learners)]


def _is_in_use(cluster: ClusterView, group: GroupView) -> bool:
    """Return whether the group remains in the cluster, or still has slots that must move away."""
    return group.id in cluster.staying or group.id in cluster.owners or group.id in cluster.moving


def _dead_replicas(cluster: ClusterView, group: GroupView) -> tuple[int, ...]:
    """Return the sorted ids of the group's replicas on dead nodes."""
    return tuple(sorted(replica.id for replica in group.replicas if replica.node in cluster.dead))


def _can_force_safely(cluster: ClusterView, group: GroupView) -> bool:
    """Return whether a forced recovery is lossless: every majority of each possible configuration has a survivor."""
    alive = {replica.id for replica in group.replicas} - set(_dead_replicas(cluster, group))
    return bool(alive) and all(len(set(members) - alive) < len(members) // 2 + 1 for members in group.configurations)


def _recovery_steps(cluster: ClusterView) -> list[Step]:
    return [
        ForceGroup(group.id, group.generation + 1, _dead_replicas(cluster, group))
        for group in cluster.groups
        if _is_in_use(cluster, group) and not cluster.has_quorum(group) and _can_force_safely(cluster, group)
    ]


def _placement(cluster: ClusterView) -> Placement:
    return place_replicas(cluster.staying_domains, cluster.replication, cluster.groups, set(cluster.owners))


def _shifts(cluster: ClusterView, placement: Placement) -> list[ShiftGroup]:
    """Return a step for each group whose target members differ from the placement.

    The group of a leaving or dead node keeps its members until it is empty; only joining replicas on leaving or dead
    nodes are dropped from its target.
    """
    steps = []
    for group in (group for group in cluster.groups if _is_in_use(cluster, group)):
        current = {replica.node: replica for replica in group.replicas if replica.in_target}
        if group.id in cluster.staying:
            target = set(placement[group.id])
        else:
            target = {node for node, replica in current.items() if replica.settled or node in cluster.staying}
        add = tuple(sorted(target - set(current)))
        remove = tuple(sorted(replica.id for node, replica in current.items() if node not in target))
        if add or remove:
            steps.append(ShiftGroup(group.id, add, remove))
    return steps


def _slot_moves(cluster: ClusterView) -> list[Step]:
    """Return the slot moves that are still needed, apart from those in progress."""
    owners = list(cluster.owners)
    for move in cluster.moves:
        for slot in move.slots:
            owners[slot] = move.target
    wanted = (
        [(source, target, slots) for (source, target), slots in even_moves(owners, cluster.staying).items()]
        if cluster.membership_changes
        else cluster.planned_moves
    )
    moving = {slot for move in cluster.moves for slot in move.slots}
    steps: list[Step] = []
    for source, target, slots in wanted:
        remaining = tuple(slot for slot in slots if owners[slot] == source and slot not in moving)
        if remaining and {source, target} <= cluster.by_id.keys():
            steps.append(MoveSlots(source, target, remaining))
    return steps


def _removal_steps(cluster: ClusterView) -> list[Step]:
    """Plan the last stage: dissolve the groups of leaving nodes, then remove the nodes from meta and the cluster."""
    leaving = sorted(node.id for node in cluster.nodes if not node.stays)
    steps: list[Step] = [
        DissolveGroup(node, cluster.has_quorum(cluster.by_id[node])) for node in leaving if node in cluster.by_id
    ]
    steps = steps or [RemoveMetaMember(node) for node in leaving if node in cluster.meta_members]
    steps = steps or [RemoveNode(node) for node in leaving]
    return steps or [Finish(cluster.change)]


def rebalance(cluster: ClusterView, weights: Sequence[int] | None = None) -> list[MoveSlots]:
    """Return the moves that give every group an equal number of slots or, with `weights[slot]`, an equal load."""
    groups = [group.id for group in cluster.groups]
    moves = even_moves(cluster.owners, groups) if weights is None else load_moves(cluster.owners, groups, weights)
    return [MoveSlots(source, target, slots) for (source, target), slots in moves.items()]


def placement_repairs(cluster: ClusterView) -> list[Step]:
    """Return the member changes that a rebalance would make now. There are none with a single failure domain."""
    if cluster.change or len(set(cluster.staying_domains.values())) <= 1:
        return []
    steps = complete_plan(replace(cluster, change=1))
    return [step for step in steps if isinstance(step, AddMetaMember | ShiftGroup)]


def waiting_for(cluster: ClusterView) -> list[str]:
    """Return a message for each thing that the membership change is waiting for."""
    reasons = ["the change is paused"] if cluster.paused else []
    for group in cluster.groups:
        if _is_in_use(cluster, group) and not cluster.has_quorum(group) and not _can_force_safely(cluster, group):
            nodes = sorted(replica.node for replica in group.replicas if replica.node in cluster.dead)
            reasons.append(
                f"group {group.id} has lost its majority with nodes {nodes}: bring one back, or run "
                "iotdb nodetool force-group with --accept-loss"
            )
        elif not group.settled:
            if all(replica.settled for replica in group.replicas):
                reasons.append(f"group {group.id} continues with its survivors in generation {group.generation}")
                continue
            joining = sorted(r.node for r in group.replicas if r.in_target and not r.settled)
            leaving = sorted(r.node for r in group.replicas if not r.in_target)
            reasons.append(f"group {group.id} is changing its members: {joining} joining, {leaving} leaving")
    reasons += [
        f"move {move.id}: {count_of(len(move.slots), 'slots')} from group {move.source} to group {move.target}"
        for move in cluster.moves
    ]
    return reasons


# --- the complete plan ------------------------------------------------------------------------------------------------


def complete_plan(cluster: ClusterView) -> list[Step]:
    """Return all remaining steps of a change, assuming that they and all running steps succeed.

    The plan stops before `Finish` if a group waits for the operator (see `waiting_for`).
    """
    view = _finish_running(replace(cluster, paused=False))
    plan: list[Step] = []
    for _ in range(_ROUNDS_MAX):
        steps = next_steps(view)
        plan += steps
        for step in steps:
            view = _finish_running(_simulate_step(view, step))
        if not steps or not view.change:
            return plan
    check(False, "the plan of a membership change does not converge: %s", plan[-3:])
    return plan


def _finish_running(view: ClusterView) -> ClusterView:
    """Predict the cluster's view once all running steps that can finish have finished."""
    groups = tuple(
        replace(
            group, replicas=tuple(replace(r, settled=True) for r in group.replicas if r.in_target), earlier_targets=()
        )
        for group in view.groups
    )
    owners = list(view.owners)
    blocked = [move for move in view.moves if not view.members[move.target].stays]
    for move in view.moves:
        for slot in move.slots if move not in blocked else ():
            owners[slot] = move.target
    return replace(view, groups=groups, owners=tuple(owners), moves=tuple(blocked))


def _simulate_step(view: ClusterView, step: Step) -> ClusterView:
    """Predict the cluster's view after a step has succeeded."""
    next_replica = 1 + max((replica.id for group in view.groups for replica in group.replicas), default=0)
    match step:
        case AddMetaMember(node, voter):
            return view.with_meta(node, voter=voter)
        case RemoveMetaMember(node):
            return view.with_meta(node, voter=None)
        case CreateGroup(header, members):
            replicas = tuple(ReplicaView(next_replica + offset, node) for offset, node in enumerate(members))
            new_group = GroupView(header, 1, replicas)
            return replace(view, groups=tuple(sorted((*view.groups, new_group), key=lambda group: group.id)))
        case ForceGroup(group, generation, dead):
            old = view.by_id[group]
            kept = tuple(ReplicaView(r.id, r.node) for r in old.replicas if r.id not in dead)
            return _with_group(view, GroupView(group, generation, kept))
        case ShiftGroup(group, add, remove):
            old = view.by_id[group]
            kept = tuple(replica for replica in old.replicas if replica.id not in remove)
            new = tuple(ReplicaView(next_replica + offset, node) for offset, node in enumerate(add))
            return _with_group(view, replace(old, replicas=(*kept, *new)))
        case MoveSlots(_, target, slots):
            owners = list(view.owners)
            for slot in slots:
                owners[slot] = target
            return replace(view, owners=tuple(owners))
        case EndMove(move):
            return replace(view, moves=tuple(item for item in view.moves if item.id != move))
        case DissolveGroup(group):
            return replace(view, groups=tuple(item for item in view.groups if item.id != group))
        case RemoveNode(node):
            return replace(view, nodes=tuple(item for item in view.nodes if item.id != node))
        case Finish():
            nodes = tuple(replace(node, joining=False) for node in view.nodes)
            return replace(view, nodes=nodes, change=0, planned_moves=())


def _with_group(view: ClusterView, new_group: GroupView) -> ClusterView:
    return replace(view, groups=tuple(new_group if group.id == new_group.id else group for group in view.groups))
