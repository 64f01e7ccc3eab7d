"""Applies the meta commands that create, reconfigure, recover and remove groups, and move slots between them."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import SLOTS
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.changes import require_change
from iotdb_cluster.meta.cluster import ClusterState, command_error
from iotdb_cluster.meta.losses import cancel_moves, raise_epochs, record_loss, slots_text
from iotdb_cluster.meta.records import META_GROUP, GroupRecord, Loss, Move, NodeState, Replica, ReplicaRole


def _require_group(cluster: ClusterState, group_id: int) -> GroupRecord:
    group = cluster.groups.get(group_id)
    if group is None:
        raise command_error(f"group {group_id} does not exist")
    return group


def _create(cluster: ClusterState, index: int, command: commands.CreateGroup) -> Any:
    header = command.header
    if header in cluster.groups:
        return
    require_change(cluster, step=True)
    if header not in cluster.ring.nodes:
        raise command_error(f"node {header} is leaving or is not a member, so it cannot head a group")
    members = cluster.ring.members(header, cluster.replication)
    if command.members is not None:
        requested = tuple(command.members)
        if header not in requested or len(set(requested) & set(cluster.ring.nodes)) != len(requested):
            raise command_error(
                f"group {header} cannot be created on nodes {list(requested)}: the members have changed"
            )
        members = requested
    replicas = tuple(Replica(cluster.allocate_replica_id(), member) for member in members)
    cluster.groups[header] = GroupRecord(header, 1, replicas, tuple(replica.id for replica in replicas))
    cluster.changed = index


def _shift(cluster: ClusterState, index: int, command: commands.ShiftGroup) -> Any:
    group_id, add, remove = command.group, command.add, set(command.remove)
    group = _require_group(cluster, group_id)
    require_change(cluster, step=True)
    if group_id == META_GROUP:
        raise command_error("the members of the meta group are derived from the cluster's nodes and cannot be set")
    if cluster.has_moves(group_id):
        raise command_error(f"slots of group {group_id} are moving: its members cannot change until that is done")
    absent = [node for node in add if node not in cluster.ring.nodes]
    if absent:
        raise command_error(f"nodes {absent} are leaving or are not members")
    replicas = []
    for replica in group.replicas:
        role = replica.role
        if replica.id in remove:
            role = ReplicaRole.LEAVING
        elif replica.node in add and role is ReplicaRole.LEAVING:
            role = ReplicaRole.JOINING  # Raft's configuration may have removed it already
        replicas.append(replace(replica, role=role))
    if all(replica.role is ReplicaRole.LEAVING for replica in replicas) and not add:
        raise command_error(f"group {group_id} would have no member left")
    new = sorted(set(add) - set(group.nodes))
    replicas.extend(Replica(cluster.allocate_replica_id(), node, ReplicaRole.JOINING) for node in new)
    if tuple(replicas) != group.replicas:
        earlier = tuple(dict.fromkeys(group.configurations))
        cluster.groups[group_id] = replace(group, replicas=tuple(replicas), earlier_targets=earlier)
        cluster.changed = index


def _record_configuration(cluster: ClusterState, index: int, command: commands.RecordConfiguration) -> Any:
    group_id, generation = command.group, command.generation
    voters, learners = command.voters, command.learners
    group = _require_group(cluster, group_id)
    if generation != group.generation:
        raise command_error(f"group {group_id} is at generation {group.generation}, not {generation}")
    if group_id == META_GROUP:
        replicas = _reported_meta_replicas(cluster, group, voters, learners)
    else:
        target = sorted(replica.id for replica in group.target)
        if sorted(voters) != target or learners:
            raise command_error(
                f"group {group_id} has the target voters {target}; the report has voters {voters}, learners {learners}"
            )
        replicas = tuple(replace(replica, role=ReplicaRole.VOTER) for replica in group.target)
    updated = replace(group, replicas=replicas, earlier_targets=())
    if updated != group:
        cluster.groups[group_id] = updated
        cluster.changed = index


def _reported_meta_replicas(
    cluster: ClusterState, group: GroupRecord, voters: Iterable[int], learners: Iterable[int]
) -> tuple[Replica, ...]:
    """Return the meta group's replicas with their roles updated from a reported Raft configuration.

    Joining nodes that are not in the configuration yet are kept.
    """
    roles = dict.fromkeys(learners, ReplicaRole.LEARNER) | dict.fromkeys(voters, ReplicaRole.VOTER)
    unknown = sorted(set(roles) - set(group.nodes))
    if unknown:
        raise command_error(f"nodes {unknown} are not members of the meta group")
    if ReplicaRole.VOTER not in roles.values():
        raise command_error("the meta group needs at least one voter")
    replicas = []
    for replica in group.replicas:
        role = roles.get(replica.node)
        if role is not None:
            replicas.append(replace(replica, role=role))
        elif replica.role is ReplicaRole.JOINING and cluster.nodes[replica.node].stays:
            replicas.append(replica)
        elif cluster.nodes[replica.node].stays:
            raise command_error(f"node {replica.node} is not leaving the cluster, so it must stay in the meta group")
    return tuple(replicas)


def _remove(cluster: ClusterState, index: int, command: commands.RemoveGroup) -> Any:
    group_id = command.group
    if group_id not in cluster.groups:
        return
    require_change(cluster, step=True)
    if group_id == META_GROUP or cluster.nodes[group_id].stays:
        raise command_error(f"group {group_id} cannot be removed: the node that heads it is not leaving")
    slots = len(cluster.owners.slots_of(group_id))
    if slots or cluster.has_moves(group_id):
        raise command_error(f"group {group_id} cannot be removed while it owns slots ({slots}) or slots are moving")
    del cluster.groups[group_id]
    cluster.changed = index


def _force(cluster: ClusterState, index: int, command: commands.ForceGroup) -> Any:
    """Start the next generation of a group without its dead replicas, and return the survivors."""
    group_id, generation, dead = command.group, command.generation, set(command.dead)
    accept_loss = command.accept_loss
    group = _require_group(cluster, group_id)
    if group_id == META_GROUP:
        return _force_meta(cluster, index, group, generation, dead)

    # The command must match the present generation and members, so that a repeated or outdated one is refused.
    if generation != group.generation + 1:
        raise command_error(f"group {group_id} is at generation {group.generation}: {generation} is not the next one")
    if not dead <= {replica.id for replica in group.replicas}:
        raise command_error(
            f"group {group_id} has replicas {[r.id for r in group.replicas]}, not all of {sorted(dead)}"
        )
    survivors = tuple(replica for replica in group.replicas if replica.id not in dead)
    if not survivors:
        raise command_error(
            f"no replica of group {group_id} survives: bring one of its nodes back, or remove them with --accept-loss"
        )

    # Raft may be in any of the configurations, so all of them count. Losing exactly half of one stops the group but
    # loses nothing, because every majority includes a survivor.
    if all(2 * len(dead & set(members)) < len(members) for members in group.configurations):
        raise command_error(f"a majority of group {group_id} is alive: no forced recovery is needed")
    lost_majorities, slots = group.lost_majorities(dead), cluster.owners.slots_of(group_id)
    if lost_majorities and not accept_loss:
        raise command_error(
            f"the dead replicas {sorted(dead)} were a majority of {list(lost_majorities[0])} of group {group_id}: "
            f"writes that only they acknowledged in its {slots_text(slots)} would be lost; bring one back, "
            "or accept the loss with --accept-loss"
        )

    # The old configurations are kept until the survivors are reported as voters. Until then, one survivor may have the
    # only copy of acknowledged entries.
    roles = [replica.role if replica.role is ReplicaRole.LEARNER else ReplicaRole.VOTER for replica in survivors]
    replicas = tuple(replace(replica, role=role) for replica, role in zip(survivors, roles, strict=True))
    earlier = tuple(dict.fromkeys(group.configurations))
    cluster.groups[group_id] = replace(group, generation=generation, replicas=replicas, earlier_targets=earlier)

    # The surviving log may lack entries about moves, and may reuse the indexes of lost entries. Higher epochs order the
    # new writes after those of the old generation.
    cancel_moves(cluster, group_id)
    raise_epochs(cluster, group_id)
    if lost_majorities:
        record_loss(cluster, Loss(index, 0, (group_id,), len(slots)), slots)
    cluster.changed = index
    return {"survivors": [replica.id for replica in replicas]}


def _force_meta(cluster: ClusterState, index: int, group: GroupRecord, generation: int, dead: set[int]) -> Any:
    """Record a forced recovery of the meta group, and mark the excluded nodes as dead.

    This only reports the recovery, because the survivors can commit nothing before the new generation exists. The next
    `RecordConfiguration` command aligns the roles with Raft's configuration.
    """
    if generation > group.generation:
        survivors = [replica for replica in group.replicas if replica.id not in dead]
        if not survivors:
            raise command_error("no member of the meta group survives")
        replicas = tuple(
            member if member.role is ReplicaRole.LEARNER else replace(member, role=ReplicaRole.VOTER)
            for member in survivors
        )
        for node in [replica.node for replica in group.replicas if replica.id in dead]:
            cluster.nodes[node] = replace(cluster.nodes[node], dead=True)
        if not cluster.ring.nodes:  # cancel leaves: no node is left to take over the slots, and none may join now
            for node_id, live_node in [
                (node_id, member) for node_id, member in cluster.nodes.items() if not member.dead
            ]:
                cluster.nodes[node_id] = replace(live_node, state=NodeState.NORMAL)
        group = replace(group, generation=generation, replicas=replicas, earlier_targets=())
        cluster.groups[META_GROUP] = group
        cluster.changed = index
    return {"survivors": [replica.id for replica in group.replicas]}


def _begin_move(cluster: ClusterState, index: int, command: commands.BeginMove) -> Any:
    source, target, slots = command.source, command.target, sorted(set(command.slots))
    require_change(cluster, step=True)
    for number in (source, target):
        group = cluster.groups.get(number)
        if group is None or number == META_GROUP or source == target:
            raise command_error(f"no slots move from group {source} to group {target}")
        if not group.settled:
            raise command_error(f"group {number} is changing its members: its slots cannot move until that is done")
    if not cluster.nodes[target].stays:
        raise command_error(f"node {target} is leaving: its group cannot receive slots")
    moving = {slot for move in cluster.moves.values() for slot, _ in move.slots}
    for slot in slots:
        if not 0 <= slot < SLOTS or cluster.owners.owner(slot)[0] != source or slot in moving:
            raise command_error(f"slot {slot} is not owned by group {source}, or is already moving")
    if not slots:
        raise CallerError(Status.ILLEGAL_PARAMETER, "a move needs at least one slot")
    reserved = tuple((slot, cluster.owners.owner(slot)[1] + 1) for slot in slots)
    cluster.moves[index] = Move(index, source, target, reserved)
    cluster.changed = index
    return {"move": index}


def _end_move(cluster: ClusterState, index: int, command: commands.EndMove) -> Any:
    """End a move. Only the meta group decides who owns a slot."""
    number, to = command.move, command.to
    if to not in ("giver", "receiver"):
        raise CallerError(Status.INTERNAL_SERVER_ERROR, f"a move ends at its 'giver' or 'receiver', not at {to!r}")
    move = cluster.moves.pop(number, None)
    if move is None:
        return {"over": True}
    for slot, epoch in move.slots:
        if to == "receiver":
            cluster.owners.decide(slot, move.target, epoch)
        else:
            cluster.owners.decide(slot, move.source, epoch + 1)
    cluster.changed = index
    return {"over": False}


def apply(cluster: ClusterState, index: int, command: commands.GroupCommand) -> Any:
    match command:
        case commands.CreateGroup():
            return _create(cluster, index, command)
        case commands.ShiftGroup():
            return _shift(cluster, index, command)
        case commands.RecordConfiguration():
            return _record_configuration(cluster, index, command)
        case commands.RemoveGroup():
            return _remove(cluster, index, command)
        case commands.ForceGroup():
            return _force(cluster, index, command)
        case commands.BeginMove():
            return _begin_move(cluster, index, command)
        case commands.EndMove():
            return _end_move(cluster, index, command)
