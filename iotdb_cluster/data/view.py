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
    """What a slot holds: open units, their bytes in files and memory, and series of its schemas."""

    units: int
    bytes: int
    series: int


_NOTHING = Held(0, 0, 0)
WALK_UNITS = 1_000  # units whose sizes are added up before the event loop gets a turn: a few milliseconds


def _nothing(slot: int) -> int:
    del slot
    return 0


class GroupView:
    """The reading side of `DataGroup`."""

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
        """The epoch under which this group owns the slot, fenced or not; 0 if it does not own it."""
        known = self._state.slots.get(slot)
        return 0 if known is None or not known.owned else known.epoch

    def heard_epoch(self, slot: int) -> int:
        """The epoch of the last decision about the slot in this group's log, whoever owns it since; 0 without one."""
        known = self._state.slots.get(slot)
        return 0 if known is None else known.epoch

    def slots(self) -> dict[int, int]:
        """Every slot that this group owns, fenced ones too, with its epoch."""
        return {slot: known.epoch for slot, known in sorted(self._state.slots.items()) if known.owned}

    def is_fenced(self, slot: int) -> bool:
        """Whether the slot is fenced for a move."""
        known = self._state.slots.get(slot)
        return known is not None and known.fence > 0

    def is_dropped(self, storage_group: int) -> bool:
        return storage_group in self._state.dropped

    def units(self) -> dict[tuple[int, int], UnitState]:
        """The open units by (storage group id, partition). Read only."""
        return self._state.units

    def storage_groups(self) -> list[int]:
        """The ids of the storage groups whose schema slot this group owns, ascending."""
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
        """Of the storage groups whose schema slot this group owns."""
        return sum(len(known.tree) for known in self._state.storage_groups.values())

    def intents(self, storage_group: int) -> list[Intent]:
        """The open deletes of a storage group whose schema slot this group owns, oldest first. Read only."""
        known = self._state.storage_groups.get(storage_group)
        return [] if known is None else list(known.intents.values())

    def statements(self, storage_group: int) -> list[OpenStatement]:
        """Return the statement queue of a table whose schema slot this group owns, oldest first. Read only."""
        schema = self._state.storage_groups.get(storage_group)
        return [] if schema is None else list(schema.statements.values())

    def tables_with_statements(self) -> list[int]:
        """Return the ids of the storage groups whose statement queue is not empty."""
        return [number for number, schema in self._state.storage_groups.items() if schema.statements]

    def is_retired(self, storage_group: int, number: int) -> bool:
        """Whether delete or statement `number` has ended; CallerError 322 if the storage group was dropped."""
        self._state.check_exists(storage_group)
        known = self._state.storage_groups.get(storage_group)
        if known is None or number > known.last_intent:
            return False
        return number not in known.intents and number not in known.statements

    def schema_header(self, storage_group: int) -> Header:
        """The header, without request id, of an entry for the storage group's schema slot."""
        slot = self._state.storage_groups[storage_group].slot
        return Header(NO_REQUEST, storage_group, slot, self.slot_epoch(slot))

    def listed(self, storage_group: int, partition: int) -> tuple[int, OpenUnit]:
        """(slot, what opens the unit) of a partition in the directory."""
        state = self._state.storage_groups[storage_group]
        return state.directory[partition].slot, state.opening(partition)

    def check_current(self, slot: int, epoch: int) -> None:
        """Raise Moved if meta has a newer epoch for the slot. For reads only, never for log entries."""
        if epoch < self.decided(slot):
            raise Moved(f"slot {slot} has a later epoch in the meta group than the request's {epoch}")

    def check_synced(self, slot: int, epoch: int) -> None:
        """The same check for proposals, with NotReady: Moved is final for a request, so only the log may decide it.

        An earlier attempt of the request may be in the log, not applied yet, and take effect.
        """
        if epoch < self.decided(slot):
            raise NotReady(
                f"slot {slot} has a later epoch in the meta group than the request's {epoch}: waiting for this "
                "group's log"
            )

    # --- reads --------------------------------------------------------------------------------------------------------

    def reader(self, storage_group: int, partition: int, slot: int, slot_epoch: int, schema_epoch: int) -> UnitReader:
        """A reader that pins the unit as of `applied`; the caller closes it.

        Raises Moved, StaleSchema (plan again), CallerError 322, or NotReady. NotReady with `unit_closed` means that the
        unit has no points yet; behind a read barrier that is a valid answer.
        """
        return self.store.reader(self._readable(storage_group, partition, slot, slot_epoch, schema_epoch))

    def version(
        self, storage_group: int, partition: int, slot: int, slot_epoch: int, schema_epoch: int
    ) -> tuple[int, int]:
        """The version of the points that a `reader` would show now. Raises as that does."""
        return self.store.version(self._readable(storage_group, partition, slot, slot_epoch, schema_epoch))

    def _readable(self, storage_group: int, partition: int, slot: int, slot_epoch: int, schema_epoch: int) -> UnitId:
        header = Header(NO_REQUEST, storage_group, slot, slot_epoch, schema_epoch, partition)
        self.check_current(slot, slot_epoch)
        check_floor(self._state.unit_of(header), header)
        return UnitId(storage_group, partition)

    def schema(self, storage_group: int, slot: int, slot_epoch: int) -> StorageGroupState | None:
        """The schema slot's state for reading: `tree`, `epoch`, `directory`. None if no series was ever created.

        Raises Moved, NotReady, or CallerError 322.
        """
        self.check_current(slot, slot_epoch)
        return self._schema_here(storage_group, slot, slot_epoch)

    def _schema_here(self, storage_group: int, slot: int, slot_epoch: int) -> StorageGroupState | None:
        """The same by the group's log alone, without meta's newer decisions."""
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
        """The slots that this group has fenced for a move, with their next epochs; empty if there are none."""
        return runs_of((slot, known.fence) for slot, known in self._state.slots.items() if known.move == move)

    def moves_away(self) -> list[int]:
        """The moves that have fenced slots here, ascending."""
        return sorted({known.move for known in self._state.slots.values() if known.move})

    def imports(self) -> dict[int, ImportState]:
        """The state imported by moves that meta has not decided yet, by move. Read only."""
        return self._state.imports

    @property
    def dissolved(self) -> int:
        """The meta index of the decision to end the group; 0 before."""
        return self._state.dissolved

    def units_in(self, slots: Iterable[int]) -> list[UnitId]:
        """The open units in these slots, sorted."""
        inside = set(slots)
        return sorted(UnitId(*key) for key, unit in self._state.units.items() if unit.slot in inside)

    def slots_held(self) -> dict[int, Held]:
        """What this group's slots hold, without empty ones."""
        found: dict[int, Held] = {}
        for _ in self.walk_held(found):
            pass
        return dict(sorted(found.items()))

    def walk_held(self, found: dict[int, Held]) -> Iterator[None]:
        """Fill `found` like `slots_held`, yielding now and then so that the event loop is not blocked."""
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
        """The export of the fenced slots for the target's log; NotReady if the move has fenced none here."""
        slots = self.fenced(move)
        if not slots:
            raise NotReady(f"move {move} has no fenced slots in group {self.number}")
        return Export(move, slots, self._state)

    def pin_fenced(self, move: int) -> list[tuple[PinnedUnit, int]]:
        """(final files of a unit, next epoch of its slot) for all units of a move, sorted. The caller releases each.

        Raises NotReady if the move has fenced nothing here or a unit is not flushed yet, CorruptData if one is damaged.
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
        """Functions, by move, that decode complete imports on a worker, so that OWN does not block the event loop."""
        return self.handoff.reading_ahead(self._state)

    # --- staging areas: files of moves to this group; all but `stage` and `is_over` on a worker -----------------------

    def stage(self, move: int) -> Stage:
        """The staging area for the files of a move until OWN; call `begin` with the runs of its slots first."""
        return self.handoff.stage(move)

    def stages(self) -> dict[int, Runs]:
        """The moves with staged files here, and their slots. Raises SystemFault."""
        return self.handoff.stages()

    def is_over(self, move: int, slots: Runs, epoch_of: Callable[[int], int]) -> bool:
        """Whether the staging area of a move that is no longer in meta's state can be removed.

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
        """Only if `is_over`. Raises SystemFault."""
        self.handoff.remove_stage(move)


def check_floor(unit: UnitState, header: Header) -> None:
    if header.schema_epoch < unit.floor:
        raise StaleSchema(
            f"the series were resolved under schema epoch {header.schema_epoch}, but partition {header.partition} of "
            f"storage group {header.storage_group} requires {unit.floor}"
        )
