"""Computes the slot moves that give all groups an equal number of slots, or an equal load."""

from __future__ import annotations

from bisect import bisect_right, insort
from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby

from iotdb_cluster.common.errors import check
from iotdb_cluster.partition.view import Slots

LOAD_TOLERANCE = 0.02  # a group whose load is at most this fraction above the average keeps its slots
Moves = dict[tuple[int, int], Slots]


def quotas(counts: Mapping[int, int], total: int) -> dict[int, int]:
    """Return how many of `total` slots each group should own: equal within 1, with as few moves as possible.

    The remainder goes first to groups that already own more than the base share, then to those with smaller ids. The
    result therefore stays the same while the moves are carried out, in any order.
    """
    low, rest = divmod(total, len(counts))
    order = sorted(counts, key=lambda group: (counts[group] <= low, group))
    return {group: low + (index < rest) for index, group in enumerate(order)}


def even_moves(owners: Sequence[int], groups: Iterable[int]) -> Moves:
    """Return the fewest moves that spread all slots evenly over `groups`, as a sorted {(source, target): slots}.

    Owners that are not among `groups` lose all their slots. A source loses its highest slots, first to the target with
    the smallest id. After part of the moves has been carried out, the function returns exactly the rest of them.
    """
    targets = sorted(set(groups))
    check(targets, "slots need a group")
    owned: dict[int, list[int]] = {group: [] for group in targets}
    for owner, run in groupby(range(len(owners)), owners.__getitem__):
        owned.setdefault(owner, []).extend(run)
    quota = quotas({group: len(owned[group]) for group in targets}, len(owners))
    needs = [(group, quota[group] - len(owned[group])) for group in targets if len(owned[group]) < quota[group]]
    moves: dict[tuple[int, int], list[int]] = {}
    position = 0
    for source in sorted(owned):
        surplus = owned[source][quota.get(source, 0) :]
        while surplus:
            target, deficit = needs[position]
            moved, surplus = surplus[:deficit], surplus[deficit:]
            moves[source, target] = moved
            needs[position] = (target, deficit - len(moved))
            position += deficit == len(moved)
    return {pair: tuple(slots) for pair, slots in sorted(moves.items())}


def load_moves(owners: Sequence[int], groups: Iterable[int], weights: Sequence[int]) -> Moves:
    """Return slot moves that even out the load. `weights[slot]` is a non-negative size in bytes or rate in points/s.

    Greedy: the group with the highest load gives the one with the lowest a slot, the one whose weight is nearest to the
    smaller of their distances from the average. This repeats until the highest load is within `LOAD_TOLERANCE` of the
    average, or no slot reduces the difference. No slot moves twice, and slots of weight 0 never move.
    """
    ids = sorted(set(groups))
    check(ids and len(weights) == len(owners), "%s weights for %s slots", len(weights), len(owners))
    check(set(owners) <= set(ids), "slots of groups that are not among %s", ids)
    loads = dict.fromkeys(ids, 0)
    movable: dict[int, list[tuple[int, int]]] = {group: [] for group in ids}  # (weight, slot), ascending
    for slot, owner in enumerate(owners):
        loads[owner] += weights[slot]
        if weights[slot]:
            movable[owner].append((weights[slot], slot))
    for items in movable.values():
        items.sort()
    average = sum(loads.values()) / len(ids)
    moves: dict[tuple[int, int], list[int]] = {}
    while True:
        heavy = max(ids, key=lambda group: (loads[group], -group))
        light = min(ids, key=lambda group: (loads[group], group))
        if loads[heavy] <= average * (1 + LOAD_TOLERANCE):
            break
        ideal = min(loads[heavy] - average, average - loads[light])
        index = _nearest(movable[heavy], ideal, loads[heavy] - loads[light])
        if index is None:
            break
        weight, slot = movable[heavy].pop(index)
        loads[heavy] -= weight
        loads[light] += weight
        insort(moves.setdefault((heavy, light), []), slot)
    return {pair: tuple(slots) for pair, slots in sorted(moves.items())}


def _nearest(items: Sequence[tuple[int, int]], ideal: float, below: int) -> int | None:
    """Return the index of the item whose weight is nearest to `ideal` and less than `below`, or None."""
    position = bisect_right(items, ideal, key=lambda item: item[0])
    candidates = [index for index in (position - 1, position) if 0 <= index < len(items) and items[index][0] < below]
    return min(candidates, key=lambda index: abs(items[index][0] - ideal), default=None)
