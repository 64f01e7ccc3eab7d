"""Computes the slot moves that give all groups an equal number of slots, or an equal load."""

from __future__ import annotations

from bisect import bisect_right, insort
from collections.abc import Iterable, Mapping, Sequence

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
    return {group: low + (place < rest) for place, group in enumerate(order)}


def even_moves(owners: Sequence[int], groups: Iterable[int]) -> Moves:
    """Return the fewest moves that spread all slots evenly over `groups`, as a sorted {(source, target): slots}.

    Owners that are not among `groups` lose all their slots. A source loses its highest slots, first to the target with
    the smallest id. After part of the moves has been carried out, the function returns exactly the rest of them.
    """
    targets = sorted(set(groups))
    check(targets, "slots need a group")
    owned: dict[int, list[int]] = {group: [] for group in targets}
    for slot, owner in enumerate(owners):
        owned.setdefault(owner, []).append(slot)
    quota = quotas({group: len(owned[group]) for group in targets}, len(owners))
    needs = [(group, quota[group] - len(owned[group])) for group in targets if len(owned[group]) < quota[group]]
    moves: dict[tuple[int, int], list[int]] = {}
    at = 0
    for source in sorted(owned):
        surplus = owned[source][quota.get(source, 0) :]
        while surplus:
            target, room = needs[at]
            taken, surplus = surplus[:room], surplus[room:]
            moves[source, target] = taken
            needs[at] = (target, room - len(taken))
            at += room == len(taken)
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
        wish = min(loads[heavy] - average, average - loads[light])
        found = _nearest(movable[heavy], wish, loads[heavy] - loads[light])
        if found is None:
            break
        weight, slot = movable[heavy].pop(found)
        loads[heavy] -= weight
        loads[light] += weight
        insort(moves.setdefault((heavy, light), []), slot)
    return {pair: tuple(slots) for pair, slots in sorted(moves.items())}


def _nearest(items: Sequence[tuple[int, int]], wish: float, below: int) -> int | None:
    """Return the index of the item whose weight is nearest to `ideal` and less than `below`, or None."""
    at = bisect_right(items, wish, key=lambda item: item[0])
    places = [place for place in (at - 1, at) if 0 <= place < len(items) and items[place][0] < below]
    return min(places, key=lambda place: abs(items[place][0] - wish), default=None)
