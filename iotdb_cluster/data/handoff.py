"""Applies the entries of slot moves: fences, imports, and the decisions of the meta group.

After the fence, the source produces an *export*, which is passed through the target's log. It contains the schemas,
shard directories and open deletes of any moved schema slots, the `ShardState` of the moved shards, the ids of dropped
databases, and the applied request ids. The points are copied as files into a staging area.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from iotdb_cluster.common.errors import CallerError, CorruptData, Moved, Status, SystemFault, check
from iotdb_cluster.common.limits import ENTRY_BYTES_MAX, KIB
from iotdb_cluster.common.packing import pack, unpack
from iotdb_cluster.common.request_ids import RequestWindow
from iotdb_cluster.data.moves import Discard, Dissolve, DropSlots, Fence, Import, Own, Ready, Runs, runs_of, slots_in
from iotdb_cluster.data.outcomes import NotReady
from iotdb_cluster.data.state import GroupState, ImportState, SlotState, StorageGroupState, UnitState
from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.schema import SchemaTree, TreeSnapshot
from iotdb_cluster.storage import Stage, Store, UnitId

_RECEIVED = re.compile(r"\.[0-9]{20}$")  # the suffix of a directory that was received as a snapshot
PART_BYTES = ENTRY_BYTES_MAX - 256 * KIB  # the rest of the entry is for the slots: at most 10,000 runs


def moves_directory(directory: str) -> str:
    """Return a replica's staging directory. It is a sibling of `directory`, so that it survives a snapshot install."""
    return f"{_RECEIVED.sub('', directory)}.moves"


class Export:
    """The export of fenced slots. Create it on the event loop, then call `parts` on a worker."""

    def __init__(self, move: int, slots: Runs, state: GroupState) -> None:
        inside = slots_in(slots)
        groups = [(number, one) for number, one in sorted(state.storage_groups.items()) if one.slot in inside]
        self._move = move
        self._slots = slots
        self._head = {
            "units": [
                [*key, *unit.to_json()]
                for key, unit in sorted([(key, unit) for key, unit in state.units.items() if unit.slot in inside])
            ],
            "storage_groups": [one.to_json(number) for number, one in groups],
            "dropped": sorted(state.dropped.items()),
            "requests": state.requests.dump(),
            **state.cleanups_json(),
        }
        self._trees: list[TreeSnapshot] = [one.tree.snapshot() for _, one in groups]

    def parts(self) -> list[Import]:
        """Serialize the export into entries for the target's log, in order."""
        content = pack(self._head, [tree.dump() for tree in self._trees])
        export = int.from_bytes(hashlib.sha256(content).digest()[:8], "big") >> 1
        pieces = [content[at : at + PART_BYTES] for at in range(0, len(content), PART_BYTES)]
        return [Import(self._move, self._slots, export, part, len(pieces), piece) for part, piece in enumerate(pieces)]


@dataclass(slots=True)
class _Arriving:
    """The decoded state of the slots that a move brings to this group."""

    units: dict[tuple[int, int], UnitState]
    storage_groups: dict[int, StorageGroupState]
    dropped: dict[int, int]
    requests: RequestWindow
    cleanups: dict[int, int]


def _read(content: bytes) -> _Arriving:
    """Decode the export of a slot move. Raises CorruptData if it is invalid."""
    try:
        head, trees = unpack(content)
        arriving = _Arriving({}, {}, {}, RequestWindow.load(head["requests"]), dict(head.get("cleanups", ())))
        arriving.dropped.update((int(number), int(meta_index)) for number, meta_index in head["dropped"])
        for storage_group, partition, *unit in head["units"]:
            arriving.units[storage_group, partition] = UnitState.from_json(unit)
        for one, tree in zip(head["storage_groups"], trees, strict=True):
            number, known = StorageGroupState.from_json(one, SchemaTree.load(tree))
            arriving.storage_groups[number] = known
    except (KeyError, TypeError, ValueError) as error:
        raise CorruptData(f"an export cannot be read: {error!r}") from None
    return arriving


class Handoff:
    """The part of a replica that applies slot-move entries. It also manages staged files and decoded exports.

    Each `check_...` raises CallerError if the entry would be refused now, and changes nothing.
    """

    def __init__(self, files: FileSystem, directory: str, store: Store) -> None:
        self._files = files
        self._directory = directory  # contains one staging area per move
        self._store = store
        self.read_ahead: dict[int, tuple[int, _Arriving]] = {}  # by move: (hash of the export, decoded export)

    # --- the source ---------------------------------------------------------------------------------------------------

    def check_fence(self, state: GroupState, body: Fence) -> None:
        for slot, epoch in slots_in(body.slots).items():
            known = state.slots.get(slot)
            if known is not None and epoch <= known.epoch:
                raise Moved(f"slot {slot} has epoch {known.epoch} here, move {body.move} would give it {epoch}")
            if known is None or not known.owned:
                raise NotReady(f"slot {slot} is not owned here yet: move {body.move} cannot fence it")
            if known.move not in (0, body.move):
                raise NotReady(f"slot {slot} is fenced by move {known.move}, not by {body.move}")

    def fence(self, state: GroupState, body: Fence) -> None:
        self.check_fence(state, body)
        for slot, epoch in slots_in(body.slots).items():
            state.slots[slot] = replace(state.slots[slot], move=body.move, fence=epoch)

    def check_drop(self, state: GroupState, body: DropSlots) -> dict[int, SlotState]:
        """Validate a DROP_SLOTS entry, and return the new states of the slots that it removes."""
        gone: dict[int, SlotState] = {}
        for slot, epoch in slots_in(body.slots).items():
            known = state.slots.get(slot)
            if known is None or epoch <= known.epoch or body.meta_index < known.meta_index:
                continue
            if known.owned and known.fence != epoch:
                raise NotReady(f"slot {slot} is not fenced here for epoch {epoch}: it cannot be dropped")
            gone[slot] = SlotState(epoch, body.meta_index, owned=False)
        return gone

    def drop(self, state: GroupState, index: int, body: DropSlots) -> dict[str, int]:
        """Drop moved slots with their shards and schemas. Return {"slots": number dropped}."""
        gone = self.check_drop(state, body)
        state.slots.update(gone)
        for key in sorted(key for key, unit in state.units.items() if unit.slot in gone):
            unit = state.units.pop(key)
            self._store.drop_unit(UnitId(*key), (gone[unit.slot].epoch, index))
        for number in [number for number, one in state.storage_groups.items() if one.slot in gone]:
            del state.storage_groups[number]
        return {"slots": len(gone)}

    # --- the target ---------------------------------------------------------------------------------------------------

    def check_import(self, state: GroupState, body: Import) -> None:
        state.check_not_dissolved()
        for slot, epoch in slots_in(body.slots).items():
            known = state.slots.get(slot)
            if known is not None and epoch <= known.epoch:
                raise Moved(f"slot {slot} has epoch {known.epoch} here, move {body.move} would give it {epoch}")
        one = state.imports.get(body.move)
        if one is not None and one.export == body.export and (one.parts, one.slots) != (body.parts, body.slots):
            text = f"export {body.export} of move {body.move} comes with other slots or another number of parts"
            raise CallerError(Status.INTERNAL_SERVER_ERROR, text)

    def take_part(self, state: GroupState, index: int, body: Import) -> None:
        """Store one part of a move's export. A different export replaces the previous one, unless that is ready."""
        self.check_import(state, body)
        one = state.imports.get(body.move)
        if one is not None and one.ready is not None:
            return
        if one is None or one.export != body.export:
            one = state.imports[body.move] = ImportState(body.slots, body.export, body.parts, index)
        if body.part not in one.found:
            one.found[body.part] = body.data
            one.changed = index

    def check_ready(self, state: GroupState, body: Ready) -> ImportState:
        one = state.imports.get(body.move)
        if one is None or not one.is_complete:
            parts = "nothing" if one is None else f"only {len(one.found)} of {one.parts} parts"
            raise NotReady(f"move {body.move}: {parts} imported yet")
        return one

    def ready(self, state: GroupState, body: Ready) -> None:
        self.check_ready(state, body).ready = body.checksum

    def discard(self, state: GroupState, body: Discard) -> None:
        state.imports.pop(body.move, None)
        self.read_ahead.pop(body.move, None)

    def reading_ahead(self, state: GroupState) -> dict[int, Callable[[], None]]:
        """Return functions, by move, that decode complete imports on a worker, so that OWN does not block the loop.

        Imports that are already decoded are omitted; decoding one twice is harmless.
        """
        for ended in [move for move in list(self.read_ahead) if move not in state.imports]:
            del self.read_ahead[ended]
        return {
            move: partial(self._read_now, move, one.export, one.content)
            for move, one in state.imports.items()
            if one.is_complete and self.read_ahead.get(move, (-1, None))[0] != one.export
        }

    def _read_now(self, move: int, export: int, content: Callable[[], bytes]) -> None:
        """Decode an export and cache it. If the move has ended, the next `import_decoders` call removes the result."""
        self.read_ahead[move] = (export, _read(content()))

    # --- decisions ----------------------------------------------------------------------------------------------------

    def check_own(self, state: GroupState, body: Own) -> dict[int, SlotState]:
        """Validate an OWN entry, and return the new states of the slots that it changes."""
        state.check_not_dissolved()
        taken: dict[int, SlotState] = {}
        for first, last, epoch in body.slots:
            decided = SlotState(epoch, body.meta_index)
            for slot in range(first, last + 1):
                known = state.slots.get(slot)
                if known is None or (epoch > max(known.epoch, known.fence) and body.meta_index >= known.meta_index):
                    taken[slot] = decided
        if taken:
            self._check_import_of(state, body, taken)
        return taken

    def _check_import_of(self, state: GroupState, body: Own, taken: dict[int, SlotState]) -> None:
        one = state.imports.get(body.move)
        if body.move and (one is None or one.ready is None):
            raise NotReady(f"move {body.move} is not ready here: its slots cannot be taken over")
        for move, other in state.imports.items():
            slots = slots_in(other.slots)
            here = [slot for slot, epoch in slots.items() if slot in taken and taken[slot].epoch == epoch]
            if here and move != body.move:
                raise NotReady(f"slot {here[0]} arrives with move {move}, not with {body.move}")
            held = [slot for slot in here if slot in state.slots and state.slots[slot].owned]
            if held:
                raise NotReady(f"slot {held[0]} moved away earlier and is not dropped here yet")
            if move == body.move and not len(here) == len(slots) == len(taken):
                raise CallerError(Status.INTERNAL_SERVER_ERROR, f"these are not the {len(slots)} slots of move {move}")

    def own(self, state: GroupState, index: int, body: Own) -> dict[str, int]:
        """Take ownership of slots, ignoring outdated decisions. Return {"slots": number with a new epoch}."""
        taken = self.check_own(state, body)
        one = state.imports.pop(body.move, None) if taken and body.move else None
        arriving = None if one is None else self._arriving(body.move, one)
        state.slots.update(taken)
        if one is not None and arriving is not None:
            self.take_over(state, index, body.move, one, arriving)
        return {"slots": len(taken)}

    def _arriving(self, move: int, one: ImportState) -> _Arriving:
        export, arriving = self.read_ahead.pop(move, (-1, None))
        return arriving if export == one.export and arriving is not None else _read(one.content())

    def take_over(self, state: GroupState, index: int, move: int, one: ImportState, arriving: _Arriving) -> None:
        """Merge a move's decoded export into the state, and adopt its staged shards."""
        for number, meta_index in sorted(arriving.dropped.items()):
            self.drop_storage_group(state, index, number, meta_index)
        state.requests.merge(arriving.requests)
        for number in sorted(arriving.cleanups.keys() - state.dropped.keys()):
            state.note_cleanup(number, arriving.cleanups[number])
        for number, known in sorted(arriving.storage_groups.items()):
            if number not in state.dropped:
                check(
                    number not in state.storage_groups,
                    "move %d brings schema %d, which already exists here",
                    move,
                    number,
                )
                known.changed = index
                state.storage_groups[number] = known
        staged, reason = self._staged(move, one)
        for key, unit in sorted(arriving.units.items()):
            if key[0] not in state.dropped:
                check(key not in state.units, "move %d brings shard %s, which already exists here", move, key)
                state.units[key] = unit
                name = UnitId(*key)
                epoch = state.slots[unit.slot].epoch
                self._store.adopt_unit(name, epoch, index, staged.get(name), f"move {move}: {reason}", unit.generation)

    def _staged(self, move: int, one: ImportState) -> tuple[dict[UnitId, str], str]:
        """Return the directories of a move's staged shards, and the reason to report for any shard that is missing."""
        stage = self.stage(move)
        try:
            complete = stage.whole()
        except SystemFault as error:
            return {}, str(error)
        if complete is None:
            return {}, f"{stage.directory} is incomplete"
        checksum, units = complete
        if checksum != one.ready:
            return {}, f"the manifests in {stage.directory} have checksum {checksum}, the group agreed on {one.ready}"
        return units, f"not in {stage.directory}"

    def drop_storage_group(self, state: GroupState, index: int, number: int, meta_index: int) -> None:
        """Delete a database's schema and shards, and bar its id permanently. Does nothing if it is already dropped."""
        if number in state.dropped:
            return
        state.dropped[number] = meta_index
        state.storage_groups.pop(number, None)
        state.cleanups.pop(number, None)
        for key in sorted(key for key in state.units if key[0] == number):
            epoch = state.slots[state.units.pop(key).slot].epoch
            self._store.drop_unit(UnitId(*key), (epoch, index))

    def check_dissolve(self, state: GroupState, body: Dissolve) -> None:
        del body
        owned = [slot for slot, known in state.slots.items() if known.owned]
        if owned:
            raise NotReady(f"the group cannot be dissolved: it owns {len(owned)} slots, for example {min(owned)}")
        if state.imports:
            raise NotReady(f"the group cannot be dissolved: it is the target of move {min(state.imports)}")

    def dissolve(self, state: GroupState, body: Dissolve) -> None:
        self.check_dissolve(state, body)
        state.dissolved = state.dissolved or body.meta_index

    # --- the staging area ---------------------------------------------------------------------------------------------

    def stage(self, move: int) -> Stage:
        return Stage(self._files, f"{self._directory}/{move}")

    def stages(self) -> dict[int, Runs]:
        """Return the slots of each move that has staged files here. Call on a worker. Raises SystemFault."""
        found: dict[int, Runs] = {}
        try:
            names = self._files.list(self._directory) if self._files.exists(self._directory) else []
        except OSError as error:
            raise SystemFault(f"{self._directory}: {error}") from error
        for name in names:
            if name.isdecimal():
                slots = self.stage(int(name)).note()
                found[int(name)] = runs_of(()) if slots is None else tuple(tuple(run) for run in slots)
        return found

    def remove_stage(self, move: int) -> None:
        """Delete the staging area of a move whose decision is applied here. Call on a worker. Raises SystemFault."""
        try:
            self._files.sync_directory(self._store.directory)  # make renames from the staging area durable first
        except OSError as error:
            raise SystemFault(f"{self._store.directory}: {error}") from error
        self.stage(move).remove()
