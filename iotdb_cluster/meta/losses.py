"""Accepted data loss: finds the slots whose last copy was on dead nodes, and reassigns them.

Slots whose last copy is gone start over empty in other groups, under new epochs. A database whose schema was in
one of them is dropped entirely: without the schema, its points in other slots cannot be interpreted.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from iotdb_cluster.meta import commands
from iotdb_cluster.meta.cluster import DOMAINS_LEVEL, ClusterState, command_error
from iotdb_cluster.meta.records import META_GROUP, GroupRecord, Loss, ReplicaRole

RUNS_SHOWN_MAX = 20
LOSSES_KEPT_MAX = 16


def slots_text(slots: Iterable[int]) -> str:
    """Format sorted slots as a count and ranges, for messages."""
    runs: list[list[int]] = []
    count = 0
    for slot in slots:
        count += 1
        if runs and slot == runs[-1][1] + 1:
            runs[-1][1] = slot
        else:
            runs.append([slot, slot])
    shown = ", ".join(f"{first}-{last}" if first < last else str(first) for first, last in runs[:RUNS_SHOWN_MAX])
    return f"{count} slots ({shown}{', ...' if len(runs) > RUNS_SHOWN_MAX else ''})"


def groups_lost_with(cluster: ClusterState, nodes: Collection[int]) -> list[GroupRecord]:
    """Return the groups whose last copy is on these nodes. Replicas that are still joining do not count as copies."""
    lost = []
    for group_id, group in sorted(cluster.groups.items()):
        alive = [r for r in group.replicas if r.node not in nodes and not cluster.nodes[r.node].dead]
        affected = group_id != META_GROUP and any(node in nodes for node in group.nodes)
        if affected and not any(r.role is not ReplicaRole.JOINING for r in alive):
            lost.append(group)
    return lost


def cancel_moves(cluster: ClusterState, group_id: int) -> None:
    """Cancel the moves of a group, as its log may have lost entries about them: the slots stay at their sources."""
    for move in [move for _, move in sorted(cluster.moves.items()) if group_id in (move.source, move.target)]:
        del cluster.moves[move.id]
        for slot, epoch in move.slots:
            cluster.owners.decide(slot, move.source, epoch + 1)


def raise_epochs(cluster: ClusterState, group_id: int) -> None:
    """Increment the epochs of a group's slots, so that new writes override those of an earlier generation."""
    for slot in cluster.owners.slots_of(group_id):
        cluster.owners.decide(slot, group_id, cluster.owners.owner(slot)[1] + 1)


def abandon_groups(cluster: ClusterState, index: int, node: int, lost: list[GroupRecord]) -> list[int]:
    """Remove these groups and assign their slots, which start over empty, to others. Returns the slots, ascending.

    Slots that were moving go to the target of the move, which may have received all of them.
    """
    lost_ids = {group.id for group in lost}
    targets = [group_id for group_id in cluster.ring.nodes if group_id in cluster.groups and group_id not in lost_ids]
    slots = [slot for slot, owner in enumerate(cluster.owners.owners) if owner in lost_ids]
    if slots and not targets:
        raise command_error("no group is left to take over the slots: bring the node back")

    # Moves to a surviving target are decided first, because `cancel_moves` would return their slots to the lost source.
    for move in [move for _, move in sorted(cluster.moves.items()) if move.source in lost_ids]:
        if move.target not in targets:
            continue
        del cluster.moves[move.id]
        for slot, epoch in move.slots:
            cluster.owners.decide(slot, move.target, epoch + 1)
    for group_id in sorted(lost_ids):
        cancel_moves(cluster, group_id)
        del cluster.groups[group_id]

    # Each remaining slot counts toward the group that has the fewest. The shares are computed first, so that each group
    # gets a consecutive part of these slots.
    orphaned = [slot for slot in slots if cluster.owners.owner(slot)[0] in lost_ids]
    counts = cluster.owners.counts()
    shares = dict.fromkeys(targets, 0)
    for _ in orphaned:
        smallest = min(targets, key=lambda group_id: (counts.get(group_id, 0) + shares[group_id], group_id))
        shares[smallest] += 1
    unassigned = iter(orphaned)
    for group_id, share in shares.items():
        for _ in range(share):
            slot = next(unassigned)
            cluster.owners.decide(slot, group_id, cluster.owners.owner(slot)[1] + 1)

    if slots:
        record_loss(cluster, Loss(index, node, tuple(sorted(lost_ids)), len(slots)))
    return slots


def record_loss(cluster: ClusterState, loss: Loss, rolled_back: Iterable[int] = ()) -> None:
    """Record an accepted data loss, and the slots that it has `rolled_back` to an earlier state."""
    cluster.losses = (*cluster.losses, loss)[-LOSSES_KEPT_MAX:]
    if cluster.level >= DOMAINS_LEVEL:  # older releases have no shards, and must reach the same state
        cluster.rolled_back = cluster.rolled_back.union(rolled_back)


def record_log_loss(cluster: ClusterState, index: int, node: int) -> None:
    """Record that a node has started without part of its log."""
    if cluster.level >= DOMAINS_LEVEL:
        groups = {
            group_id for group_id, group in cluster.groups.items() if group_id != META_GROUP and node in group.nodes
        }
        for group_id in sorted(groups):
            cancel_moves(cluster, group_id)
            raise_epochs(cluster, group_id)
        slots = [slot for slot, owner in enumerate(cluster.owners.owners) if owner in groups]
        record_loss(cluster, Loss(index, node, (), len(slots)), slots)


def may_lose_meta_entries(cluster: ClusterState, command: commands.Command) -> bool:
    """Return whether a command reports that the meta group has continued without a majority of its members."""
    group = cluster.groups.get(META_GROUP)
    if group is None or not isinstance(command, commands.ForceGroup) or command.group != META_GROUP:
        return False
    return command.generation > group.generation and bool(group.lost_majorities(set(command.dead)))


def finish_rollback(cluster: ClusterState, command: commands.FinishRollback) -> None:
    if cluster.losses and cluster.losses[-1].meta_index == command.loss:  # a later loss needs its own recovery
        cluster.rolled_back = frozenset()
