"""Handlers of the meta commands that bootstrap the cluster and register, add and remove nodes."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from enum import StrEnum
from typing import Any

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import SLOT_SALT
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.changes import begin_or_alter, check_can_begin, require_change
from iotdb_cluster.meta.cluster import META_VOTERS_MAX, ClusterState, command_error
from iotdb_cluster.meta.command_codec import address_of, checked
from iotdb_cluster.meta.losses import abandon_groups, groups_lost_with, record_log_loss, slots_text
from iotdb_cluster.meta.records import META_GROUP, ChangeKind, GroupRecord, NodeRecord, NodeState, Replica, ReplicaRole
from iotdb_cluster.partition.domains import Domain
from iotdb_cluster.partition.ring import Ring
from iotdb_cluster.partition.slots import SlotStrategy
from iotdb_cluster.partition.table import PartitionTable

PATHS_SHOWN_MAX = 20
FIRST_FULL_RESTART_BELOW = 5  # release 0.4.0 wrote `full_restart` as 1, and meant clusters below this level
# Given slots, returns the paths of the databases whose schema is in them.
type SchemasIn = Callable[[set[int]], list[str]]


class RegistrationRefusal(StrEnum):
    """The reasons for refusing a registration that a node acts on. Each value is a phrase of the error message.

    The state records only the code and message of an error, and every release must record the same ones.
    """

    NOT_A_MEMBER = "is not a member"
    EXCLUDED = "is no longer a member"
    ADDRESS_TAKEN = "has the address"
    OUTDATED_START = "after start"

    @classmethod
    def of(cls, error: CallerError) -> RegistrationRefusal | None:
        return next((refusal for refusal in cls if f" {refusal} " in error.message), None)


def bootstrap(cluster: ClusterState, index: int, command: commands.Bootstrap) -> bool:
    """Create the cluster. Return False if it already exists with the same settings and nodes."""
    settings = dict(command.settings)
    replication = checked(settings, "replication", int)
    interval = checked(settings, "partition_interval_ms", int)
    checked(settings, "cluster_name", str)
    if replication < 1 or interval < 1:
        raise command_error(f"replication {replication} and partition interval {interval} must be greater than 0")
    strategy = settings.get("slot_strategy", SlotStrategy.HASH)
    if strategy not in list(SlotStrategy):
        raise command_error(f"slot_strategy is {strategy!r}: it must be one of {', '.join(SlotStrategy)}")
    nodes = {
        int(identifier): NodeRecord(int(identifier), address_of(address)) for identifier, *address in command.nodes
    }
    if not nodes or min(nodes) < 1 or len({node.address[:2] for node in nodes.values()}) < len(nodes):
        raise command_error("a cluster needs at least one node, and different addresses for all of them")
    level, first = command.level, command.first_replica or max(nodes) + 1
    if first <= max(nodes):
        raise command_error(f"replica ids count from {first}, which must be above the highest node, {max(nodes)}")
    if cluster.table is not None:
        if settings == cluster.settings and set(nodes) == set(cluster.nodes):
            return False
        raise command_error(f"the cluster {cluster.settings['cluster_name']} already exists")
    cluster.settings, cluster.level, cluster.nodes = settings, level, nodes
    cluster.first_replica = cluster.next_replica = first
    cluster.highest_node = max(nodes)
    ring = Ring(nodes)
    placement: Mapping[int, Sequence[int]] = {header: ring.members(header, replication) for header in ring.nodes}
    voters: Sequence[int] = ring.nodes[:META_VOTERS_MAX]
    if isinstance(command, commands.BootstrapPlaced):
        placement, voters = dict(command.groups), command.voters
        for identifier, *labels in command.labels:
            nodes[identifier] = replace(nodes[identifier], labels=Domain(*labels))
    meta = [Replica(node, node, ReplicaRole.VOTER if node in voters else ReplicaRole.LEARNER) for node in ring.nodes]
    # Every initial member's log begins with all of them as voters; a later entry makes learners of the surplus.
    cluster.groups[META_GROUP] = GroupRecord(META_GROUP, 1, tuple(meta), ring.nodes)
    for header in ring.nodes:
        replicas = tuple(Replica(cluster.allocate_replica_id(), member) for member in placement[header])
        cluster.groups[header] = GroupRecord(header, 1, replicas, tuple(replica.id for replica in replicas))
    cluster.table = PartitionTable.initial(ring.nodes)
    cluster.map_slots()
    cluster.changed = index
    return True


def register(cluster: ClusterState, index: int, command: commands.RegisterNode) -> Any:
    """Record that a member has started, and raise the cluster level if that is now possible."""
    identifier, incarnation = command.node, command.incarnation
    start, level, address = command.start, command.level, command.address

    # The node acts on the first refusal. Membership comes first, so that a removed node learns of its removal whatever
    # its disks hold. Start numbers are comparable only within one incarnation.
    node = cluster.nodes.get(identifier)
    if node is None:
        raise command_error(f"node {identifier} {RegistrationRefusal.NOT_A_MEMBER} of the cluster")
    if cluster.is_excluded(identifier):
        raise command_error(
            f"node {identifier} {RegistrationRefusal.EXCLUDED} of the meta group, "
            "which was recovered by force-meta without it"
        )
    if node.incarnation not in (0, incarnation):
        raise command_error(
            f"node {identifier} was registered with other data: if its disks were emptied, replace the node"
        )
    if start < max(node.start, 1):
        raise command_error(
            f"node {identifier} reports start {start} {RegistrationRefusal.OUTDATED_START} {node.start}"
        )
    if level < cluster.level:
        raise command_error(
            f"the cluster is at level {cluster.level}, node {identifier} only supports level {level}: upgrade it"
        )
    other = cluster.node_at(address)
    if other is not None and other.id != identifier:
        raise command_error(f"node {other.id} already {RegistrationRefusal.ADDRESS_TAKEN} {address.name}")

    labels = command.labels or node.labels
    cluster.nodes[identifier] = replace(
        node, incarnation=incarnation, start=start, address=address, level=level, labels=labels
    )
    if not node.registered and cluster.supports_domains:
        _correct_bootstrap(cluster, index, node)

    # The level is the lowest that a member supports, and never falls. A full restart does not wait for the other
    # members, which stay isolated until they are upgraded.
    cluster.level = max(cluster.level, min(member.level for member in cluster.nodes.values()))
    restart_below = command.full_restart
    if restart_below and cluster.level < max(restart_below, FIRST_FULL_RESTART_BELOW):
        cluster.level = level

    # Whether a loss is recorded depends on the new level. A node may register again without restarting, which must not
    # record its loss twice.
    if command.log_loss and start > node.start:
        record_log_loss(cluster, index, identifier)
    cluster.changed = index
    return {"level": cluster.level}


def _correct_bootstrap(cluster: ClusterState, index: int, assumed: NodeRecord) -> None:
    """Place the replicas again once all initial members have started, if the bootstrap had a wrong domain for any.

    A quorum of the seeds bootstraps the cluster, and does not have the labels of the others.
    """
    cluster.mislabelled |= cluster.nodes[assumed.id].domain != assumed.domain
    if cluster.mislabelled and all(node.registered for node in cluster.nodes.values()):
        cluster.mislabelled = False
        if cluster.change is None:
            begin_or_alter(cluster, index, ChangeKind.REBALANCE)


def _shared_settings(cluster: ClusterState) -> dict[str, Any]:
    """Return the settings that a joining node must share with the cluster, by configuration key."""
    settings = cluster.settings
    shared = {
        "cluster_name": settings["cluster_name"],
        "default_replica_num": settings["replication"],
        "hash_salt": settings.get("hash_salt", SLOT_SALT),
        "partition_interval": settings["partition_interval_ms"] // 1000,
        "slot_strategy": cluster.slot_map.strategy.value,
    }
    return shared | {name: settings[name] for name in ("timestamp_precision",) if name in settings}


def join(cluster: ClusterState, index: int, command: commands.JoinNode, schemas_in: SchemasIn) -> Any:
    """Add a member, possibly replacing a dead one. See `commands.JoinNode` for the result."""
    address, incarnation, replaces = command.address, command.incarnation, command.replaces
    start, level, settings = command.start, command.level, command.settings
    name, labels = address.name, command.labels or Domain()

    # A node that has lost the response asks again. This comes first, because its own record would fail the checks of
    # identity and address.
    occupant = cluster.node_at(address)
    if occupant is not None and occupant.incarnation == incarnation and occupant.stays:
        return _join_result(cluster, occupant.id)

    mismatches = [
        f"{key} is {settings.get(key)!r} at {name} and {value!r} in the cluster"
        for key, value in _shared_settings(cluster).items()
        if settings.get(key) != value
    ]
    if mismatches:
        raise command_error(f"{'; '.join(mismatches)}: put the cluster's values into the configuration of {name}")
    if level < cluster.level:
        raise command_error(f"the cluster is at level {cluster.level}, {name} only supports level {level}: upgrade it")

    # The identity is checked before the address, or a leaving node would be advised to replace itself.
    same_identity = next((node for node in cluster.nodes.values() if node.incarnation == incarnation != 0), None)
    if same_identity is not None and same_identity is occupant:
        raise command_error(
            f"node {same_identity.id} is still leaving the cluster: after it has left, "
            "it can join again with empty disks"
        )
    if same_identity is not None:
        raise command_error(
            f"{name} has the identity of node {same_identity.id}: its disks are a copy of that node's; "
            "start it with empty disks"
        )
    if occupant is not None and replaces != occupant.id:
        raise command_error(
            f"node {occupant.id} is already at {name}, with different data: replace it with this node (add-node.sh "
            f"--replace {occupant.id}), or remove it first"
        )

    # The replacement of a staying member is allowed during any change, which may be waiting for that dead node.
    replaced, lost = cluster.nodes.get(replaces), list[GroupRecord]()
    if replaced is not None:
        lost = _check_loss(cluster, [replaces], command, schemas_in)
    elif replaces:
        raise command_error(f"node {replaces} is not found in the cluster, so it cannot be replaced")
    if replaced is None or not replaced.stays:
        check_can_begin(cluster, level, merges=not replaces)

    # A refused command must change nothing. `_start_leaving` is the last step that can refuse, so the new node is added
    # after it.
    loss = {} if replaced is None else _start_leaving(cluster, index, {replaces: True}, lost, schemas_in)
    identifier = cluster.allocate_node_id()
    cluster.nodes[identifier] = NodeRecord(
        identifier, address, incarnation, start, level, NodeState.JOINING, labels=labels
    )
    meta = cluster.groups[META_GROUP]
    cluster.groups[META_GROUP] = replace(
        meta, replicas=(*meta.replicas, Replica(identifier, identifier, ReplicaRole.JOINING))
    )
    begin_or_alter(cluster, index, ChangeKind.REPLACE if replaces else ChangeKind.JOIN, identifier)
    cluster.changed = index
    return {**_join_result(cluster, identifier), **loss}


def _join_result(cluster: ClusterState, identifier: int) -> Any:
    return {
        "node": identifier,
        "founders": list(cluster.groups[META_GROUP].initial_members),
        "nodes": [[number, *node.address] for number, node in sorted(cluster.nodes.items())],
    }


def _check_loss(
    cluster: ClusterState,
    dead: Sequence[int],
    command: commands.JoinNode | commands.LeaveNode | commands.LeaveNodes,
    schemas_in: SchemasIn,
) -> list[GroupRecord]:
    """Return the groups whose last copy is on dead nodes. Raises if they own slots and the loss is not accepted."""
    lost = groups_lost_with(cluster, dead)
    held = _only_copies_text(cluster, lost)
    if held and not command.accept_loss:
        paths = schemas_in({slot for group in lost for slot in cluster.owners.slots_of(group.id)})
        holders = f"node {dead[0]} holds {held}: bring it" if len(dead) == 1 else f"nodes {dead} hold {held}: bring one"
        raise command_error(
            f"{holders} back, or accept the loss with --accept-loss: these slots are then reset to empty, and the "
            f"databases whose schema is in them are dropped entirely ({_format_paths(paths)})"
        )
    return lost


def _only_copies_text(cluster: ClusterState, lost: list[GroupRecord]) -> str:
    """Describe the slots of lost groups for an error message. Return "" if they own none."""
    slots = {group.id: cluster.owners.slots_of(group.id) for group in lost}
    descriptions = [
        f"{slots_text(owned)} of the group headed by node {number}" for number, owned in slots.items() if owned
    ]
    return f"the only copy of {', and of '.join(descriptions)}" if descriptions else ""


def _start_leaving(
    cluster: ClusterState, index: int, leaving: Mapping[int, bool], lost: list[GroupRecord], schemas_in: SchemasIn
) -> dict[str, Any]:
    """Mark members as leaving and give up the `lost` groups. Returns {"lost", "dropped"} if they had slots.

    `leaving` maps each member to whether it is dead. Raises, without any change, if no group is left for the slots.
    """
    before = {identifier: cluster.nodes[identifier] for identifier in leaving}
    for identifier, node in before.items():
        cluster.nodes[identifier] = replace(node, state=NodeState.LEAVING, dead=leaving[identifier] or node.dead)
    if not lost:
        return {}
    try:
        slots = abandon_groups(cluster, index, min(node for node, dead in leaving.items() if dead), lost)
    except CallerError:
        cluster.nodes.update(before)
        raise
    return {"lost": len(slots), "dropped": schemas_in(set(slots))} if slots else {}


def leave(
    cluster: ClusterState, index: int, command: commands.LeaveNode | commands.LeaveNodes, schemas_in: SchemasIn
) -> Any:
    """Begin to remove one member, or several in one change.

    Value: {"change"}, and after an accepted loss also {"lost": how many slots, "dropped": paths of the databases
    dropped with them}.
    """
    if isinstance(command, commands.LeaveNodes):
        requested = {node: node in command.dead for node in command.nodes}
    else:
        requested = {command.node: command.dead}
    leaving = {}
    for identifier, dead in requested.items():
        node = cluster.nodes.get(identifier)
        if node is None:
            raise command_error(f"node {identifier} is not found in the cluster")
        # A leaving node may have died with the meta group's majority: then its only copies are not given up yet.
        if node.stays or (dead and (not node.dead or groups_lost_with(cluster, [identifier]))):
            leaving[identifier] = dead
    if not leaving:
        return {"change": require_change(cluster).id}
    _check_remaining(cluster, [identifier for identifier in leaving if cluster.nodes[identifier].stays])
    lost = _check_loss(cluster, [identifier for identifier, dead in leaving.items() if dead], command, schemas_in)
    if not all(leaving.values()):
        check_can_begin(cluster)
    loss = _start_leaving(cluster, index, leaving, lost, schemas_in)
    begin_or_alter(cluster, index, ChangeKind.LEAVE, min(leaving))
    cluster.changed = index
    return {"change": require_change(cluster).id, **loss}


def _check_remaining(cluster: ClusterState, leaving: Sequence[int]) -> None:
    """Refuse a removal that would leave too few nodes in the cluster."""
    remaining = len(set(cluster.ring.nodes) - set(leaving))
    if leaving and not remaining:
        if len(leaving) > 1:
            raise command_error(
                f"nodes {leaving} are the last nodes of the cluster: stop them instead of removing them"
            )
        raise command_error(f"node {leaving[0]} is the last node of the cluster: stop it instead of removing it")
    if remaining < cluster.replication and not all(map(cluster.is_excluded, leaving)):
        which = "no node can" if len(leaving) == 1 else f"{len(leaving)} nodes cannot"
        raise command_error(
            f"the cluster size is too small, {which} be removed: {remaining + len(leaving)} nodes for "
            f"{cluster.replication} replicas; add a node or lower the replication factor first"
        )


def _format_paths(paths: list[str]) -> str:
    return ", ".join(paths[:PATHS_SHOWN_MAX]) + (", ..." if len(paths) > PATHS_SHOWN_MAX else "") or "none"


def remove(cluster: ClusterState, index: int, command: commands.RemoveNode) -> Any:
    identifier = command.node
    node = cluster.nodes.get(identifier)
    if node is None:
        return
    require_change(cluster, step=True)
    if node.stays:
        raise command_error(f"node {identifier} is not leaving")
    for number, group in sorted(cluster.groups.items()):
        if group.replica_of(identifier) is not None:
            raise command_error(f"node {identifier} is still a member of group {number}")
    if identifier in cluster.groups:
        raise command_error(f"node {identifier} still heads a group")
    del cluster.nodes[identifier]
    cluster.level = max(cluster.level, min(member.level for member in cluster.nodes.values()))
    cluster.changed = index
