"""Handlers of the meta commands that begin and end slot moves. Only the meta group decides who owns a slot."""

from __future__ import annotations

from typing import Any

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import SLOTS
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.changes import require_change
from iotdb_cluster.meta.cluster import ClusterState, command_error
from iotdb_cluster.meta.records import META_GROUP, Move


def begin_move(cluster: ClusterState, index: int, command: commands.BeginMove) -> Any:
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


def end_move(cluster: ClusterState, index: int, command: commands.EndMove) -> Any:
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
