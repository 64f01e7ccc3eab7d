"""The reading side of a data group: its state and content as of the last applied entry."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from iotdb_cluster.common.errors import Moved, StaleSchema
from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.data.entries import Header, OpenUnit
from iotdb_cluster.data.handoff import Export, Handoff
from iotdb_cluster.data.intents import Intent
from iotdb_cluster.data.moves import Runs, runs_of
from iotdb_cluster.data.outcomes import NotReady
from iotdb_cluster.data.set_lookups import SetLookup, SetRequest, SetSchema, look_up_sets
from iotdb_cluster.data.state import GroupState, ImportState, StorageGroupState, UnitState
from iotdb_cluster.data.statement_steps import OpenStatement
from iotdb_cluster.storage import PinnedUnit, Stage, Store, UnitId, UnitReader


class Held(NamedTuple):
    """The contents of a slot: its open shards, their bytes on disk and in memory, and the series in its schemas."""

    units: int
    bytes: int
    series: int


_NOTHING = Held(0, 0, 0)
WALK_UNITS = 1_000  # shards whose sizes are added up before the event loop gets a turn: a few milliseconds


def _nothing(slot: int) -> int:
    del slot
    return 0


class GroupView:
    """The read-only methods of `DataGroup`."""

    def __init__(self, number: int, store: Store, state: GroupState, handoff: Handoff) -> None:
        self.number = number
        self.store = store
        self._state = state
        self.handoff = handoff
        # A slot's newest epoch in this node's meta state. The group's log may not have that decision yet, or may have
        # lost it in a forced recovery.
        self.decided: Callable[[int], int] = _nothing
        self.moving_entries = 0  # entries about slot moves, applied since the replica was opened

    # --- the group's state --------------------------------------------------------------------------------------------

    def slot_epoch(self, slot: int) -> int:
        """Return the epoch under which this group owns the slot, fenced or not, or 0 if it is not the owner."""
        known = self._state.slots.get(slot)
        return 0 if known is None or not known.owned else known.epoch

    def heard_epoch(self, slot: int) -> int:
        """Return the epoch of the last decision about the slot in this group's log, regardless of its owner, or 0."""
        known = self._state.slots.get(slot)
        return 0 if known is None else known.epoch

    def slots(self) -> dict[int, int]:
        """Return the epoch of every slot that this group owns, including fenced slots."""
        return {slot: known.epoch for slot, known in sorted(self._state.slots.items()) if known.owned}

    def is_fenced(self, slot: int) -> bool:
        """Return whether the slot is fenced for a move."""
        known = self._state.slots.get(slot)
        return known is not None and known.fence > 0

    def is_dropped(self, storage_group: int) -> bool:
        return storage_group in self._state.dropped

    def units(self) -> dict[tuple[int, int], UnitState]:
        """Return the open shards by (database id, shard key). Do not modify the result."""
        return self._state.units

    def storage_groups(self) -> list[int]:
        """Return the sorted ids of the databases whose schema slot this group owns."""
        return sorted(self._state.storage_groups)

    def schemas(self) -> Mapping[int, StorageGroupState]:
        """Return the databases whose schema slot this group owns, by id. Read only."""
        return self._state.storage_groups

    def last_cleanup(self, storage_group: int) -> int:
        """Return the highest cleanup number of a database that the state or the files of this replica refer to."""
        units = [unit.cleanup for (database, _), unit in self._state.units.items() if database == storage_group]
        stored = [self.store.generation(unit) for unit in self.store.units() if unit.storage_group_id == storage_group]
        schema = self._state.storage_groups.get(storage_group)
        return max(self._state.cleanups.get(storage_group, 0), schema.last_cleanup if schema else 0, *units, *stored)

    def series_count(self) -> int:
        """Count the series of the databases whose schema slot this group owns."""
        return sum(len(known.tree) for known in self._state.storage_groups.values())

    def intents(self, storage_group: int) -> list[Intent]:
        """Return the open deletes of a database whose schema slot this group owns, oldest first. Read only."""
        known = self._state.storage_groups.get(storage_group)
        return [] if known is None else list(known.intents.values())

    def statements(self, storage_group: int) -> list[OpenStatement]:
        """Return the statement queue of a table whose schema slot this group owns, oldest first. Read only."""
        schema = self._state.storage_groups.get(storage_group)
        return [] if schema is None else list(schema.statements.values())

    def tables_with_statements(self) -> list[int]:
        """Return the ids of the databases whose statement queue is not empty."""
        return [number for number, schema in self._state.storage_groups.items() if schema.statements]

    def is_retired(self, storage_group: int, number: int) -> bool:
        """Return whether delete or statement `number` has ended. Raises CallerError 322 if the database was dropped."""
        self._state.check_exists(storage_group)
        known = self._state.storage_groups.get(storage_group)
        if known is None or number > known.last_intent:
            return False
        return number not in known.intents and number not in known.statements

    def schema_header(self, storage_group: int) -> Header:
        """Build an entry header, without a request id, that addresses the database's schema slot."""
        slot = self._state.storage_groups[storage_group].slot
        return Header(NO_REQUEST, storage_group, slot, self.slot_epoch(slot))

    def listed(self, storage_group: int, partition: int) -> tuple[int, OpenUnit]:
        """Return the slot of a shard in the directory, and the entry body that opens the shard."""
        state = self._state.storage_groups[storage_group]
        return state.directory[partition].slot, state.opening(partition)

    def check_current(self, slot: int, epoch: int) -> None:
        """Raise Moved if meta has a newer epoch for the slot. For reads only, never for log entries."""
        if epoch < self.decided(slot):
            raise Moved(f"slot {slot} has a later epoch in the meta group than the request's {epoch}")

    def check_synced(self, slot: int, epoch: int) -> None:
        """Refuse a proposal with NotReady if meta has a newer epoch for the slot.

        Moved would be final for the request, so only the log may decide it: an earlier attempt may be in the log, not
        yet applied, and still take effect.
        """
        if epoch < self.decided(slot):
            raise NotReady(
                f"slot {slot} has a later epoch in the meta group than the request's {epoch}: waiting for this "
                "group's log"
            )

    # --- reads --------------------------------------------------------------------------------------------------------

    def reader(self, storage_group: int, partition: int, slot: int, slot_epoch: int, schema_epoch: int) -> UnitReader:
        """Open a reader that pins the shard as of `applied`. The caller must close it.

        Raises Moved, StaleSchema (plan again), CallerError 322, or NotReady. NotReady with `shard_closed` means that
        the shard has no points yet, which is a valid result after a read barrier.
        """
        return self.store.reader(self._readable(storage_group, partition, slot, slot_epoch, schema_epoch))

    def version(
        self, storage_group: int, partition: int, slot: int, slot_epoch: int, schema_epoch: int
    ) -> tuple[int, int]:
        """Return the current version of a shard's points. Raises the same errors as `reader`."""
        return self.store.version(self._readable(storage_group, partition, slot, slot_epoch, schema_epoch))

    def _readable(self, storage_group: int, partition: int, slot: int, slot_epoch: int, schema_epoch: int) -> UnitId:
        header = Header(NO_REQUEST, storage_group, slot, slot_epoch, schema_epoch, partition)
        self.check_current(slot, slot_epoch)
        check_floor(self._state.unit_of(header), header)
        return UnitId(storage_group, partition)

    def schema(self, storage_group: int, slot: int, slot_epoch: int) -> StorageGroupState | None:
        """Return a database's schema state for reading, or None if no series was ever created.

        Raises Moved, NotReady, or CallerError 322.
        """
        self.check_current(slot, slot_epoch)
        return self._schema_here(storage_group, slot, slot_epoch)

    def _schema_here(self, storage_group: int, slot: int, slot_epoch: int) -> StorageGroupState | None:
        """Return a database's schema state, checking the slot only against this group's log and not against meta."""
        self._state.check_exists(storage_group)
        self._state.check_slot(slot, slot_epoch)
        known = self._state.storage_groups.get(storage_group)
        if known is not None:
            self._state.check_same_slot(slot, known.slot)
        return known

    def look_up_sets(self, storage_group: int, slot: int, slot_epoch: int, requests: Sequence[SetRequest]) -> SetLookup:
        """Return the types of series by measurement set. Coordinators may cache them under the returned schema epoch.

        Raises as `schema`, and Retiring if a series is being deleted, whose old type must not be cached.
        """
        known = self.schema(storage_group, slot, slot_epoch)
        if known is None:
            return SetLookup(0, [SetSchema()], [[0] * len(devices) for _, devices in requests])
        return look_up_sets(known, requests)

    # --- slot moves ---------------------------------------------------------------------------------------------------

    def fenced(self, move: int) -> Runs:
        """Return the slots that this group has fenced for a move, with their next epochs."""
        return runs_of((slot, known.fence) for slot, known in self._state.slots.items() if known.move == move)

    def moves_away(self) -> list[int]:
        """Return the sorted ids of the moves that have fenced slots in this group."""
        return sorted({known.move for known in self._state.slots.values() if known.move})

    def imports(self) -> dict[int, ImportState]:
        """Return the imported state of each move that meta has not decided yet. Read only."""
        return self._state.imports

    @property
    def dissolved(self) -> int:
        """The meta index of the decision to dissolve the group, or 0 if there is none."""
        return self._state.dissolved

    def units_in(self, slots: Iterable[int]) -> list[UnitId]:
        """Return the sorted ids of the open shards in these slots."""
        inside = set(slots)
        return sorted(UnitId(*key) for key, unit in self._state.units.items() if unit.slot in inside)

    def slots_held(self) -> dict[int, Held]:
        """Return the usage of each non-empty slot of this group."""
        found: dict[int, Held] = {}
        for _ in self.walk_held(found):
            pass
        return dict(sorted(found.items()))

    def walk_held(self, found: dict[int, Held]) -> Iterator[None]:
        """Add up the usage of each slot in `usage`, yielding regularly so that the event loop is not blocked."""
        for place, (key, unit) in enumerate(list(self._state.units.items()), 1):
            if self._state.units.get(key) is unit:  # not dropped in the meantime
                held = found.get(unit.slot, _NOTHING)
                size = held.bytes + self.store.unit_bytes(UnitId(*key))
                found[unit.slot] = held._replace(units=held.units + 1, bytes=size)
            if place % WALK_UNITS == 0:
                yield
        for one in self._state.storage_groups.values():
            held = found.get(one.slot, _NOTHING)
            found[one.slot] = held._replace(series=held.series + len(one.tree))

    def export(self, move: int) -> Export:
        """Capture the state of a move's fenced slots for the target's log. Raises NotReady if none are fenced."""
        slots = self.fenced(move)
        if not slots:
            raise NotReady(f"move {move} has no fenced slots in group {self.number}")
        return Export(move, slots, self._state)

    def pin_fenced(self, move: int) -> list[tuple[PinnedUnit, int]]:
        """Pin the final files of a move's shards, and return (pinned shard, next slot epoch) for each, sorted.

        The caller must release them. Raises NotReady if nothing is fenced or a shard is not flushed yet, and
        CorruptData if a shard is corrupt.
        """
        epochs = {slot: known.fence for slot, known in self._state.slots.items() if known.move == move}
        if not epochs:
            raise NotReady(f"move {move} has no fenced slots in group {self.number}")
        found: list[tuple[PinnedUnit, int]] = []
        try:
            for unit in self.units_in(epochs):
                if self.store.oldest_unflushed(unit) is not None:
                    raise NotReady(f"shard {unit} is not flushed yet")
                if self.store.shares(unit):
                    raise NotReady(f"shard {unit} has no files of its own yet")
                found.append((self.store.pin_files(unit), epochs[self._state.units[unit].slot]))
        except BaseException:
            for pinned, _ in found:
                pinned.release()
            raise
        return found

    def reading_ahead(self) -> dict[int, Callable[[], None]]:
        """Return functions, by move, that decode complete imports on a worker, so that OWN does not block the loop."""
        return self.handoff.reading_ahead(self._state)

    # --- staging areas of incoming moves; call `stages` and `remove_stage` on a worker --------------------------------

    def stage(self, move: int) -> Stage:
        """Return the staging area that holds a move's files until OWN. Call its `begin` with the slots first."""
        return self.handoff.stage(move)

    def stages(self) -> dict[int, Runs]:
        """Return the slots of each move that has staged files here. Raises SystemFault."""
        return self.handoff.stages()

    def is_over(self, move: int, slots: Runs, epoch_of: Callable[[int], int]) -> bool:
        """Return whether the staging area of a move that is no longer in meta's state can be removed.

        That is so if this replica has applied the decision, or if the move was cancelled: then meta's table has a later
        epoch (`epoch_of` a slot).
        """
        if move in self._state.imports:
            return False
        for first, last, epoch in slots:
            for slot in range(first, last + 1):
                if self.heard_epoch(slot) < epoch and epoch_of(slot) <= epoch:
                    return False
        return True

    def remove_stage(self, move: int) -> None:
        """Delete a move's staging area, once `can_remove_stage` allows it. Raises SystemFault."""
        self.handoff.remove_stage(move)


def check_floor(unit: UnitState, header: Header) -> None:
    """Raise StaleSchema if the request's series were resolved under a schema epoch below the shard's floor."""
    if header.schema_epoch < unit.floor:
        raise StaleSchema(
            f"the series were resolved under schema epoch {header.schema_epoch}, but partition {header.partition} of "
            f"storage group {header.storage_group} requires {unit.floor}"
        )
