"""Accepted data loss: finds the slots whose last copy was on dead nodes, and reassigns them.

Slots whose last copy is gone start over empty in other groups, under new epochs. A database whose schema was in
one of them is dropped entirely: without the schema, its points in other slots cannot be interpreted.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Any

from iotdb_cluster.meta.cluster import DOMAINS_LEVEL, Cluster, refused
from iotdb_cluster.meta.fields import Fields
from iotdb_cluster.meta.records import META_GROUP, Group, Loss, Role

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


def only_copies(cluster: Cluster, nodes: Collection[int]) -> list[Group]:
    """Return the groups whose last copy is on these nodes. Replicas that are still joining do not count as copies."""
    lost = []
    for number, group in sorted(cluster.groups.items()):
        alive = [r for r in group.replicas if r.node not in nodes and not cluster.nodes[r.node].dead]
        affected = number != META_GROUP and any(node in nodes for node in group.nodes)
        if affected and not any(r.role is not Role.JOINING for r in alive):
            lost.append(group)
    return lost


def end_moves(cluster: Cluster, number: int) -> None:
    """Cancel the moves of a group, as its log may have lost entries about them: the slots stay at their sources."""
    for move in [move for _, move in sorted(cluster.moves.items()) if number in (move.source, move.target)]:
        del cluster.moves[move.id]
        for slot, epoch in move.slots:
            cluster.owners.decide(slot, move.source, epoch + 1)


def raise_epochs(cluster: Cluster, number: int) -> None:
    """Increment the epochs of a group's slots, so that new writes override those of an earlier generation."""
    for slot in cluster.owners.slots_of(number):
        cluster.owners.decide(slot, number, cluster.owners.owner(slot)[1] + 1)


def give_up(cluster: Cluster, index: int, node: int, lost: list[Group]) -> list[int]:
    """Remove these groups and assign their slots, which start over empty, to others. Returns the slots, ascending.

    Slots that were moving go to the target of the move, which may have received all of them.
    """
    gone = {group.id for group in lost}
    targets = [number for number in cluster.ring.nodes if number in cluster.groups and number not in gone]
    slots = [slot for slot, owner in enumerate(cluster.owners.owners) if owner in gone]
    if slots and not targets:
        raise refused("no group is left to take over the slots: bring the node back")
    for move in [move for _, move in sorted(cluster.moves.items()) if move.source in gone]:
        if move.target not in targets:
            continue
        del cluster.moves[move.id]
        for slot, epoch in move.slots:
            cluster.owners.decide(slot, move.target, epoch + 1)
    for number in sorted(gone):
        end_moves(cluster, number)
        del cluster.groups[number]
    left = [slot for slot in slots if cluster.owners.owner(slot)[0] in gone]
    counts = cluster.owners.counts()
    shares = dict.fromkeys(targets, 0)
    for _ in left:
        least = min(targets, key=lambda number: (counts.get(number, 0) + shares[number], number))
        shares[least] += 1
    places = iter(left)
    for number, share in shares.items():
        for _ in range(share):
            slot = next(places)
            cluster.owners.decide(slot, number, cluster.owners.owner(slot)[1] + 1)
    if slots:
        record(cluster, Loss(index, node, tuple(sorted(gone)), len(slots)))
    return slots


def record(cluster: Cluster, loss: Loss, rolled_back: Iterable[int] = ()) -> None:
    """Record an accepted data loss, and the slots that it has `rolled_back` to an earlier state."""
    cluster.losses = (*cluster.losses, loss)[-LOSSES_KEPT_MAX:]
    if cluster.level >= DOMAINS_LEVEL:  # older releases have no shards, and must reach the same state
        cluster.rolled_back = cluster.rolled_back.union(rolled_back)


def record_log_loss(cluster: Cluster, index: int, node: int) -> None:
    """Record that a node has started without part of its log."""
    if cluster.level >= DOMAINS_LEVEL:
        groups = {number for number, group in cluster.groups.items() if number != META_GROUP and node in group.nodes}
        for number in sorted(groups):
            end_moves(cluster, number)
            raise_epochs(cluster, number)
        slots = [slot for slot, owner in enumerate(cluster.owners.owners) if owner in groups]
        record(cluster, Loss(index, node, (), len(slots)), slots)


def _finish_rollback(cluster: Cluster, _: int, fields: Fields) -> None:
    if cluster.losses and cluster.losses[-1].at == fields.number("loss"):  # a later loss needs its own recovery
        cluster.rolled_back = frozenset()


HANDLERS: dict[str, Callable[[Cluster, int, Fields], Any]] = {"finish_rollback": _finish_rollback}
