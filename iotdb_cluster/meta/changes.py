"""The commands that begin, pause and finish a membership change. At most one change is in progress at a time."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import SLOTS
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.cluster import ClusterState, command_error
from iotdb_cluster.meta.records import META_GROUP, ChangeKind, MembershipChange, NodeState, PlannedMove

CHANGE_IN_PROGRESS = "the previous membership change has not finished"
_GROWING = (ChangeKind.JOIN, ChangeKind.REPLACE)
_DESCRIPTIONS = {
    ChangeKind.JOIN: "node {} is joining",
    ChangeKind.LEAVE: "node {} is leaving",
    ChangeKind.REPLACE: "node {} is replacing another node",
    ChangeKind.REBALANCE: "slots are being rebalanced",
    ChangeKind.REPLICATION: "the replication factor is changing",
}


def check_can_begin(cluster: ClusterState, newcomer: int | None = None, *, merges: bool = False) -> None:
    """Refuse a new change if one is in progress, or if a member runs an older release than the others.

    `newcomer` is the cluster level of a joining node. An older release may not support the log entries of a membership
    change. With `merges`, a running join or replacement is not an obstacle: the nodes of a new machine share one
    change, so that data moves once.
    """
    change = cluster.change
    if change is not None and not (merges and change.spread and change.kind in _GROWING and not change.paused):
        raise command_error(
            f"{CHANGE_IN_PROGRESS} ({_DESCRIPTIONS[change.kind].format(change.node)}): try again when it is complete; "
            "nodetool migration shows its progress; if it is waiting for a dead node, remove that node"
        )
    levels = {node.id: node.level for node in cluster.nodes.values() if node.start and not node.dead}
    newest = max([*levels.values(), newcomer or 0], default=0)
    older = [identifier for identifier, level in sorted(levels.items()) if level < newest]
    if older:
        names = ", ".join(map(str, older))
        raise command_error(
            f"nodes {names} run an older release than the others, which support cluster level {newest}: upgrade them "
            "first, then change the members"
        )


def require_change(cluster: ClusterState, *, step: bool = False) -> MembershipChange:
    """Return the change in progress. Raises if there is none, or if it is paused and a new `step` is requested."""
    if cluster.change is None:
        raise command_error("no membership change is in progress")
    if step and cluster.change.paused:
        raise command_error("the membership change is paused: resume it first")
    return cluster.change


def begin_or_alter(cluster: ClusterState, index: int, kind: ChangeKind, node: int = 0) -> None:
    """Begin a membership change, or extend the running one with a join or the removal of a dead node.

    A rebalance under way loses its remaining moves: they were planned for the previous members.
    """
    if cluster.change is None:
        cluster.change = MembershipChange(index, kind, node, spread=cluster.supports_domains)
    else:
        cluster.change = replace(cluster.change, planned_moves=())


def _is_fully_replicated(cluster: ClusterState) -> bool:
    """Return whether each group has all its replicas on staying nodes. A forced recovery may leave some missing."""
    staying = set(cluster.ring.nodes)
    return all(
        len(group.nodes) == min(cluster.replication, len(staying))
        and number in group.nodes
        and staying >= {*group.nodes}
        for number, group in cluster.groups.items()
        if number in staying
    )


def _set_replication(cluster: ClusterState, index: int, command: commands.SetReplication) -> Any:
    replication = command.replication
    if replication < 1:
        raise CallerError(
            Status.ILLEGAL_PARAMETER, f"invalid replication factor {replication}: it must be greater than 0"
        )
    check_can_begin(cluster)
    if replication == cluster.replication and _is_fully_replicated(cluster):
        return {"change": 0}
    cluster.settings = {**cluster.settings, "replication": replication}
    begin_or_alter(cluster, index, ChangeKind.REPLICATION)
    cluster.changed = index
    return {"change": index}


def _move_of(item: object) -> tuple[int, int, list[int]]:
    """Parse a (source, target, slots) move from a command. Raises CallerError if it is malformed."""
    if isinstance(item, list) and len(item) == 3 and isinstance(item[2], list):
        source, target, slots = item
        if all(type(number) is int for number in (source, target, *slots)):
            return source, target, slots
    raise CallerError(Status.INTERNAL_SERVER_ERROR, f"{item!r} is not a move of slots")


def _parse_moves(cluster: ClusterState, items: Sequence[object]) -> tuple[PlannedMove, ...]:
    moves, seen = [], set()
    for item in items:
        source, target, slots = _move_of(item)
        if source == target or META_GROUP in (source, target) or not {source, target} <= set(cluster.groups):
            raise CallerError(Status.ILLEGAL_PARAMETER, f"no slots move from group {source} to group {target}")
        for slot in slots:
            if not 0 <= slot < SLOTS or slot in seen or cluster.owners.owner(slot)[0] != source:
                raise command_error(f"slot {slot} is not owned by group {source}: plan the rebalance again")
            seen.add(slot)
        if slots:
            moves.append(PlannedMove(source, target, tuple(sorted(slots))))
    return tuple(moves)


def _rebalance(cluster: ClusterState, index: int, command: commands.Rebalance) -> Any:
    check_can_begin(cluster)
    moves = _parse_moves(cluster, command.moves)
    if not moves and not command.replicas:
        return {"change": 0}
    cluster.change = MembershipChange(index, ChangeKind.REBALANCE, planned_moves=moves, spread=cluster.supports_domains)
    cluster.changed = index
    return {"change": index}


def _pause(cluster: ClusterState, index: int, paused: bool) -> Any:
    change = require_change(cluster)
    if change.paused is not paused:
        cluster.change = replace(change, paused=paused)
        cluster.changed = index
    return {"change": change.id}


def _finish(cluster: ClusterState, index: int, command: commands.FinishChange) -> Any:
    number = command.change
    if cluster.change is None or cluster.change.id > number:
        return
    require_change(cluster, step=True)
    leaving = [node.id for _, node in sorted(cluster.nodes.items()) if not node.stays]
    headless = [
        number for number, node in sorted(cluster.nodes.items()) if number not in cluster.groups and not node.dead
    ]
    unsettled = [group for group, record in sorted(cluster.groups.items()) if not record.settled]
    if leaving or headless or unsettled or cluster.moves or cluster.change.id != number:
        raise command_error(
            f"change {number} is not finished: nodes {leaving} are leaving, {headless} head no group, groups "
            f"{unsettled} are changing members, {len(cluster.moves)} moves are in progress"
        )
    for identifier, node in cluster.nodes.items():
        cluster.nodes[identifier] = replace(node, state=NodeState.NORMAL)
    cluster.change = None
    cluster.changed = index


def apply(cluster: ClusterState, index: int, command: commands.ChangeCommand) -> Any:
    match command:
        case commands.SetReplication():
            return _set_replication(cluster, index, command)
        case commands.Rebalance():
            return _rebalance(cluster, index, command)
        case commands.PauseChange() | commands.ResumeChange():
            return _pause(cluster, index, isinstance(command, commands.PauseChange))
        case commands.FinishChange():
            return _finish(cluster, index, command)
