"""Applies the entries of slot moves: fences, imports, and the decisions of the meta group.

After the fence, the source produces an *export*, which is passed through the target's log. It contains the schemas,
shard directories and open deletes of any moved schema slots, the state and watches of the moved shards, the ids of
dropped databases, and the applied request ids. The points are copied as files into a staging area.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from iotdb_cluster.common.errors import CallerError, CorruptData, Moved, Status, SystemFault, check
from iotdb_cluster.common.limits import ENTRY_BYTES_MAX, KIB
from iotdb_cluster.common.packing import pack, unpack
from iotdb_cluster.common.request_ids import RequestWindow
from iotdb_cluster.data.change_tracking import ChangeTrackers
from iotdb_cluster.data.moves import (
    ChangedSlots,
    DiscardImport,
    Dissolve,
    DropSlots,
    Fence,
    ImportPart,
    MoveReady,
    OwnSlots,
    SlotRun,
    SlotRuns,
    slots_in,
)
from iotdb_cluster.data.outcomes import NotReady
from iotdb_cluster.data.state import DatabaseState, DataGroupState, MoveImport, ShardState, SlotState
from iotdb_cluster.data.undo_watches import UndoWatches
from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.schema import SchemaTree, TreeSnapshot
from iotdb_cluster.storage import MoveStage, ShardId, Store

_RECEIVED = re.compile(r"\.[0-9]{20}$")  # the suffix of a directory that was received as a snapshot
PART_BYTES = ENTRY_BYTES_MAX - 256 * KIB  # the rest of the entry is for the slots: at most 10,000 runs


def moves_directory(directory: str) -> str:
    """Return a replica's staging directory. It is a sibling of `directory`, so that it survives a snapshot install."""
    return f"{_RECEIVED.sub('', directory)}.moves"


def restores_directory(directory: str) -> str:
    """Return a replica's staging directory for restored shards, which is next to that for moves."""
    return f"{_RECEIVED.sub('', directory)}.restores"


class SlotExport:
    """The export of fenced slots. Create it on the event loop, then call `parts` on a worker."""

    def __init__(self, move: int, slots: SlotRuns, state: DataGroupState) -> None:
        moved_slots = slots_in(slots)
        databases = [
            (database_id, database)
            for database_id, database in sorted(state.databases.items())
            if database.slot in moved_slots
        ]
        self._move = move
        self._slots = slots
        self._head = {
            "units": [[*key, *state.shards[key].to_json()] for key in state.shards_in(moved_slots)],
            "storage_groups": [database.to_json(database_id) for database_id, database in databases],
            "dropped": sorted(state.dropped.items()),
            "requests": state.requests.dump(),
            **state.cleanups_json(),
            **state.trackers.to_json(),
        }
        self._watches = state.watches.capture(state.shards_in(moved_slots))
        self._trees: list[TreeSnapshot] = [database.tree.snapshot() for _, database in databases]

    def parts(self) -> list[ImportPart]:
        """Serialize the export into entries for the target's log, in order."""
        watches = [shard for (shard,) in UndoWatches.serialize(self._watches)]
        content = pack(self._head | ({"watches": watches} if watches else {}), [tree.dump() for tree in self._trees])
        export = int.from_bytes(hashlib.sha256(content).digest()[:8], "big") >> 1
        pieces = [content[offset : offset + PART_BYTES] for offset in range(0, len(content), PART_BYTES)]
        return [
            ImportPart(self._move, self._slots, export, part, len(pieces), piece) for part, piece in enumerate(pieces)
        ]


@dataclass(slots=True)
class _DecodedExport:
    """The decoded state of the slots that a move brings to this group."""

    shards: dict[tuple[int, int], ShardState]
    databases: dict[int, DatabaseState]
    dropped: dict[int, int]
    requests: RequestWindow
    cleanups: dict[int, int]
    trackers: ChangeTrackers
    watches: UndoWatches


def _decode_export(content: bytes) -> _DecodedExport:
    """Decode the export of a slot move. Raises CorruptData if it is invalid."""
    try:
        head, trees = unpack(content)
        requests, cleanups = RequestWindow.load(head["requests"]), dict(head.get("cleanups", ()))
        watches = UndoWatches.from_json(head.get("watches", []))
        decoded = _DecodedExport({}, {}, {}, requests, cleanups, ChangeTrackers.from_json(head), watches)
        decoded.dropped.update((int(schema_id), int(meta_index)) for schema_id, meta_index in head["dropped"])
        for database_id, shard_key, *shard in head["units"]:
            decoded.shards[database_id, shard_key] = ShardState.from_json(shard)
        for fields, tree in zip(head["storage_groups"], trees, strict=True):
            schema_id, database = DatabaseState.from_json(fields, SchemaTree.load(tree))
            decoded.databases[schema_id] = database
    except (KeyError, TypeError, ValueError) as error:
        raise CorruptData(f"an export cannot be read: {error!r}") from None
    return decoded


class Handoff:
    """The part of a replica that applies slot-move entries. It also manages staged files and decoded exports.

    Each `check_...` raises CallerError if the entry would be refused now, and changes nothing.
    """

    def __init__(self, files: FileSystem, directory: str, store: Store) -> None:
        self._files = files
        self._directory = directory  # contains one staging area per move
        self._store = store
        # by move: (hash of the export, decoded export)
        self.decoded_exports: dict[int, tuple[int, _DecodedExport]] = {}

    # --- the source ---------------------------------------------------------------------------------------------------

    def check_fence(self, state: DataGroupState, body: Fence) -> None:
        for slot, epoch in slots_in(body.slots).items():
            slot_state = state.slots.get(slot)
            if slot_state is not None and epoch <= slot_state.epoch:
                raise Moved(f"slot {slot} has epoch {slot_state.epoch} here, move {body.move} would give it {epoch}")
            if slot_state is None or not slot_state.owned:
                raise NotReady(f"slot {slot} is not owned here yet: move {body.move} cannot fence it")
            if slot_state.move not in (0, body.move):
                raise NotReady(f"slot {slot} is fenced by move {slot_state.move}, not by {body.move}")

    def fence(self, state: DataGroupState, body: Fence) -> None:
        self.check_fence(state, body)
        for slot, epoch in slots_in(body.slots).items():
            owned = state.slots[slot]
            state.slots[slot] = SlotState(owned.epoch, owned.meta_index, move=body.move, fence=epoch)

    def check_drop(self, state: DataGroupState, body: DropSlots) -> dict[int, SlotState]:
        """Validate a DROP_SLOTS entry, and return the new states of the slots that it removes."""
        dropped: dict[int, SlotState] = {}
        for slot, epoch in slots_in(body.slots).items():
            slot_state = state.slots.get(slot)
            if slot_state is None or epoch <= slot_state.epoch or body.meta_index < slot_state.meta_index:
                continue
            if slot_state.owned and slot_state.fence != epoch:
                raise NotReady(f"slot {slot} is not fenced here for epoch {epoch}: it cannot be dropped")
            dropped[slot] = SlotState(epoch, body.meta_index, owned=False)
        return dropped

    def drop(self, state: DataGroupState, index: int, body: DropSlots) -> ChangedSlots:
        """Drop moved slots with their shards and schemas."""
        dropped = self.check_drop(state, body)
        state.slots.update(dropped)
        state.watches.drop_shards(keys := state.shards_in(dropped))
        for key in keys:
            shard = state.shards.pop(key)
            self._store.drop_shard(ShardId(*key), (dropped[shard.slot].epoch, index))
        for database_id in [
            database_id for database_id, database in state.databases.items() if database.slot in dropped
        ]:
            del state.databases[database_id]
        return ChangedSlots(len(dropped))

    # --- the target ---------------------------------------------------------------------------------------------------

    def check_import(self, state: DataGroupState, body: ImportPart) -> None:
        state.check_not_dissolved()
        for slot, epoch in slots_in(body.slots).items():
            slot_state = state.slots.get(slot)
            if slot_state is not None and epoch <= slot_state.epoch:
                raise Moved(f"slot {slot} has epoch {slot_state.epoch} here, move {body.move} would give it {epoch}")
        imported = state.imports.get(body.move)
        if (
            imported is not None
            and imported.export == body.export
            and (imported.parts, imported.slots) != (body.parts, body.slots)
        ):
            text = f"export {body.export} of move {body.move} has different slots or a different number of parts"
            raise CallerError(Status.INTERNAL_SERVER_ERROR, text)

    def import_part(self, state: DataGroupState, index: int, body: ImportPart) -> None:
        """Store one part of a move's export. A different export replaces the previous one, unless that is ready."""
        self.check_import(state, body)
        imported = state.imports.get(body.move)
        if imported is not None and imported.ready is not None:
            return
        if imported is None or imported.export != body.export:
            imported = state.imports[body.move] = MoveImport(body.slots, body.export, body.parts, index)
        if body.part not in imported.received:
            imported.received[body.part] = body.data
            imported.changed = index

    def check_ready(self, state: DataGroupState, body: MoveReady) -> MoveImport:
        imported = state.imports.get(body.move)
        if imported is None or not imported.is_complete:
            parts = "nothing" if imported is None else f"only {len(imported.received)} of {imported.parts} parts"
            raise NotReady(f"move {body.move}: {parts} imported yet")
        return imported

    def ready(self, state: DataGroupState, body: MoveReady) -> None:
        self.check_ready(state, body).ready = body.checksum

    def discard(self, state: DataGroupState, body: DiscardImport) -> None:
        state.imports.pop(body.move, None)
        self.decoded_exports.pop(body.move, None)

    def import_decoders(self, state: DataGroupState) -> dict[int, Callable[[], None]]:
        """Return functions, by move, that decode complete imports on a worker, so that OWN does not block the loop.

        Imports that are already decoded are omitted; decoding one twice is harmless.
        """
        for ended in [move for move in list(self.decoded_exports) if move not in state.imports]:
            del self.decoded_exports[ended]
        return {
            move: partial(self._decode_and_cache, move, imported.export, imported.content)
            for move, imported in state.imports.items()
            if imported.is_complete and self.decoded_exports.get(move, (-1, None))[0] != imported.export
        }

    def _decode_and_cache(self, move: int, export: int, content: Callable[[], bytes]) -> None:
        """Decode an export and cache it. If the move has ended, the next `import_decoders` call removes the result."""
        self.decoded_exports[move] = (export, _decode_export(content()))

    # --- decisions ----------------------------------------------------------------------------------------------------

    def check_own(self, state: DataGroupState, body: OwnSlots) -> dict[int, SlotState]:
        """Validate an OWN entry, and return the new states of the slots that it changes."""
        state.check_not_dissolved()
        acquired: dict[int, SlotState] = {}
        for first, last, epoch in body.slots:
            decided = SlotState(epoch, body.meta_index)
            for slot in range(first, last + 1):
                slot_state = state.slots.get(slot)
                if slot_state is None or (
                    epoch > max(slot_state.epoch, slot_state.fence) and body.meta_index >= slot_state.meta_index
                ):
                    acquired[slot] = decided
        if acquired:
            self._check_import_of(state, body, acquired)
        return acquired

    def _check_import_of(self, state: DataGroupState, body: OwnSlots, acquired: dict[int, SlotState]) -> None:
        imported = state.imports.get(body.move)
        if body.move and (imported is None or imported.ready is None):
            raise NotReady(f"move {body.move} is not ready here: its slots cannot be taken over")
        for move, other in state.imports.items():
            slots = slots_in(other.slots)
            overlap = [slot for slot, epoch in slots.items() if slot in acquired and acquired[slot].epoch == epoch]
            if overlap and move != body.move:
                raise NotReady(f"slot {overlap[0]} arrives with move {move}, not with {body.move}")
            held = [slot for slot in overlap if slot in state.slots and state.slots[slot].owned]
            if held:
                raise NotReady(f"slot {held[0]} moved away earlier and is not dropped here yet")
            if move == body.move and not len(overlap) == len(slots) == len(acquired):
                raise CallerError(Status.INTERNAL_SERVER_ERROR, f"these are not the {len(slots)} slots of move {move}")

    def own(self, state: DataGroupState, index: int, body: OwnSlots) -> ChangedSlots:
        """Take ownership of slots, ignoring outdated decisions."""
        acquired = self.check_own(state, body)
        imported = state.imports.pop(body.move, None) if acquired and body.move else None
        decoded = None if imported is None else self._take_decoded(body.move, imported)
        state.slots.update(acquired)
        if imported is not None and decoded is not None:
            self.take_over(state, index, body.move, imported, decoded)
        return ChangedSlots(len(acquired))

    def _take_decoded(self, move: int, imported: MoveImport) -> _DecodedExport:
        export, decoded = self.decoded_exports.pop(move, (-1, None))
        return decoded if export == imported.export and decoded is not None else _decode_export(imported.content())

    def take_over(
        self, state: DataGroupState, index: int, move: int, imported: MoveImport, decoded: _DecodedExport
    ) -> None:
        """Merge a move's decoded export into the state, and adopt its staged shards."""
        # Either group may have applied a drop that the other has not. Drops are merged first, so that nothing below
        # brings back a dropped database.
        for database_id, meta_index in sorted(decoded.dropped.items()):
            self.drop_database(state, index, database_id, meta_index)

        # A request that the source has applied may be retried here, and must not take effect again.
        state.requests.merge(decoded.requests)
        for database_id in sorted(decoded.cleanups.keys() - state.dropped.keys()):
            state.note_cleanup(database_id, decoded.cleanups[database_id])

        # The trackers must tell the arriving databases from those that were here, so they are merged before the schemas
        # and shards are added.
        for view in decoded.trackers.by_view.keys() & state.dropped.keys():
            decoded.trackers.drop(view)
        arriving = {*decoded.databases, *(database_id for database_id, _ in decoded.shards)}
        state.trackers.adopt(decoded.trackers, arriving, set(state.stored_databases()))

        for database_id, database in sorted(decoded.databases.items()):
            if database_id not in state.dropped:
                check(
                    database_id not in state.databases,
                    "move %d imports schema %d, which already exists here",
                    move,
                    database_id,
                )
                database.changed = index
                state.databases[database_id] = database

        # All replicas must reach the same state, whatever files they have. A shard that is not staged here is therefore
        # adopted as corrupt, and repaired from another replica.
        staged, reason = self._staged_shards(move, imported)
        for key, shard in sorted(decoded.shards.items()):
            if key[0] not in state.dropped:
                check(key not in state.shards, "move %d imports shard %s, which already exists here", move, key)
                state.shards[key] = shard
                shard_id = ShardId(*key)
                epoch = state.slots[shard.slot].epoch
                self._store.adopt_shard(
                    shard_id, epoch, index, staged.get(shard_id), f"move {move}: {reason}", shard.generation
                )
        state.watches.adopt(decoded.watches, state.shards)

    def _staged_shards(self, move: int, imported: MoveImport) -> tuple[dict[ShardId, str], str]:
        """Return the directories of a move's staged shards, and the reason to report for any shard that is missing."""
        stage = self.stage(move)
        try:
            complete = stage.completed()
        except SystemFault as error:
            return {}, str(error)
        if complete is None:
            return {}, f"{stage.directory} is incomplete"
        checksum, shards = complete
        if checksum != imported.ready:
            return (
                {},
                f"the manifests in {stage.directory} have checksum {checksum}, the group agreed on {imported.ready}",
            )
        return shards, f"not in {stage.directory}"

    def drop_database(self, state: DataGroupState, index: int, database_id: int, meta_index: int) -> None:
        """Delete a database's schema and shards, and bar its id permanently. Does nothing if it is already dropped."""
        if database_id in state.dropped:
            return
        state.dropped[database_id] = meta_index
        state.databases.pop(database_id, None)
        state.cleanups.pop(database_id, None)
        state.sealed.pop(database_id, None)
        state.trackers.drop(database_id)
        state.watches.drop_shards(keys := state.shards_of(database_id))
        for key in keys:
            epoch = state.slots[state.shards.pop(key).slot].epoch
            self._store.drop_shard(ShardId(*key), (epoch, index))

    def check_dissolve(self, state: DataGroupState, body: Dissolve) -> None:
        del body
        owned = [slot for slot, slot_state in state.slots.items() if slot_state.owned]
        if owned:
            raise NotReady(f"the group cannot be dissolved: it owns {len(owned)} slots, for example {min(owned)}")
        if state.imports:
            raise NotReady(f"the group cannot be dissolved: it is the target of move {min(state.imports)}")

    def dissolve(self, state: DataGroupState, body: Dissolve) -> None:
        self.check_dissolve(state, body)
        state.dissolved = state.dissolved or body.meta_index

    # --- the staging area ---------------------------------------------------------------------------------------------

    def stage(self, move: int) -> MoveStage:
        return MoveStage(self._files, f"{self._directory}/{move}")

    def stages(self) -> dict[int, SlotRuns]:
        """Return the slots of each move that has staged files here. Call on a worker. Raises SystemFault."""
        slots_by_move: dict[int, SlotRuns] = {}
        try:
            names = self._files.list(self._directory) if self._files.exists(self._directory) else []
        except OSError as error:
            raise SystemFault(f"{self._directory}: {error}") from error
        for name in names:
            if name.isdecimal():
                try:
                    slots = self.stage(int(name)).note()
                except CorruptData:  # like a missing note, this only lets the stage be removed once its move has ended
                    slots = None
                slots_by_move[int(name)] = tuple(SlotRun(*run) for run in slots or ())
        return slots_by_move

    def remove_stage(self, move: int) -> None:
        """Delete the staging area of a move whose decision is applied here. Call on a worker. Raises SystemFault."""
        try:
            self._files.sync_directory(self._store.directory)  # make renames from the staging area durable first
        except OSError as error:
            raise SystemFault(f"{self._store.directory}: {error}") from error
        self.stage(move).remove()
