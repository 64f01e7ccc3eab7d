"""Compares meta's slot table with a data group's state to find the slot decisions that the group must still log."""

from __future__ import annotations

from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.data.moves import DiscardImport, DropSlots, Fence, OwnSlots, runs_of, slots_in
from iotdb_cluster.meta import MetaState


def pending_slot_decisions(
    state: MetaState, index: int, data: DataGroup
) -> list[OwnSlots | Fence | DropSlots | DiscardImport]:
    """Return, in order, the idempotent entries that bring a data group's slots in line with the meta state.

    `index` is the last meta entry applied to `state`; a move with a higher id is unknown to `state`, not over. One OWN
    entry takes over all slots of a move, together with the state imported for that move.
    """
    changed, table = state.members_changed, state.table
    arrivals: list[OwnSlots | DiscardImport] = []
    arriving: dict[int, int] = {}  # slot -> the epoch under which a move brings it
    decided = _decided_moves(state, data)
    for move, imported in sorted(data.imports().items()):
        if move in decided:
            arrivals.append(OwnSlots(imported.slots, changed, move))
            arriving.update(slots_in(imported.slots))
        elif state.move(move) is None and index >= move:
            arrivals.append(DiscardImport(move))
    drops: list[DropSlots] = []
    for move in data.outgoing_moves():
        departed = []
        for slot, epoch in slots_in(data.fenced(move)).items():
            owner, newest = table.owner(slot)
            # Either another group owns the slot, or it has left and a later move already brings it back.
            if (owner != data.number and newest >= epoch) or arriving.get(slot, 0) > epoch:
                departed.append((slot, epoch))
        if departed:
            drops.append(DropSlots(runs_of(departed), changed))
    # Every step of any move runs this on the event loop of each leader, so only the differences are examined.
    logged, decided_epochs = data.slots(), table.epochs_of(data.number)
    if logged == decided_epochs:
        return [*drops, *arrivals]
    assigned = [
        (slot, epoch) for slot, epoch in decided_epochs.items() if logged.get(slot, 0) < epoch != arriving.get(slot)
    ]
    fences = _lost_fences(state, index, data, logged.keys() - decided_epochs.keys())
    return [*fences, *drops, *arrivals, *([OwnSlots(runs_of(assigned), changed)] if assigned else [])]


def _lost_fences(state: MetaState, index: int, data: DataGroup, moved: set[int]) -> list[Fence]:
    """Recreate the fence entries that a forced recovery lost, for the slots that have `moved` to another group.

    The fence carries an unused move id. Once it is applied, the slots are dropped like any others.
    """
    departed, table = [], state.table
    for slot in moved:
        newest = table.owner(slot)[1]
        if not data.is_fenced(slot) and newest > data.slot_epoch(slot):
            departed.append((slot, newest))
    move_id = index
    while move_id in data.outgoing_moves() or state.move(move_id) is not None:
        move_id -= 1
    return [Fence(move_id, runs_of(departed), state.members_changed)] if departed else []


def _decided_moves(state: MetaState, data: DataGroup) -> set[int]:
    """Return the moves that meta has decided in favour of this group, but whose slots it has not taken over yet.

    Meta's table may be further ahead: a slot that arrived under epoch e, began another move and stayed, is owned under
    e + 2. Any other later epoch means a later move to this group, which is then ready here too.
    """
    ready = [
        (move, slots_in(imported.slots)) for move, imported in data.imports().items() if imported.ready is not None
    ]
    newest: dict[int, int] = {}
    for _, slots in ready:
        for slot, epoch in slots.items():
            if epoch <= state.table.owner(slot)[1]:
                newest[slot] = max(newest.get(slot, 0), epoch)

    def is_owned(slot: int, epoch: int) -> bool:
        is_owner = state.table.owner(slot)[0] == data.number
        return is_owner and newest.get(slot) == epoch and data.logged_epoch(slot) < epoch

    return {move for move, slots in ready if all(is_owned(slot, epoch) for slot, epoch in slots.items())}
