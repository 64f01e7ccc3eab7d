"""The reading side of a data group: its state and content as of the last applied entry."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from iotdb_cluster.common.errors import Moved, StaleSchema
from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.data.entries import EntryHeader, OpenShard
from iotdb_cluster.data.handoff import Handoff, SlotExport
from iotdb_cluster.data.intents import Intent
from iotdb_cluster.data.moves import SlotRuns, runs_of
from iotdb_cluster.data.outcomes import NotReady
from iotdb_cluster.data.set_lookups import SetLookup, SetRequest, SetSchema, look_up_sets
from iotdb_cluster.data.state import DatabaseState, DataGroupState, MoveImport, ShardState
from iotdb_cluster.data.statement_steps import OpenStatement
from iotdb_cluster.storage import MoveStage, PinnedShard, ShardId, ShardReader, Store


class SlotUsage(NamedTuple):
    """The contents of a slot: its open shards, their bytes on disk and in memory, and the series in its schemas."""

    shards: int
    bytes: int
    series: int


_NO_USAGE = SlotUsage(0, 0, 0)
SHARDS_PER_TURN = 1_000  # shards whose sizes are added up before the event loop gets a turn: a few milliseconds


def _no_epoch(slot: int) -> int:
    del slot
    return 0


class DataGroupView:
    """The read-only methods of `DataGroup`."""

    def __init__(self, number: int, store: Store, state: DataGroupState, handoff: Handoff) -> None:
        self.number = number
        self.store = store
        self._state = state
        self.handoff = handoff
        # A slot's newest epoch in this node's meta state. The group's log may not have that decision yet, or may have
        # lost it in a forced recovery.
        self.meta_epoch_of: Callable[[int], int] = _no_epoch
        self.moving_entries = 0  # entries about slot moves, applied since the replica was opened

    # --- the group's state --------------------------------------------------------------------------------------------

    def slot_epoch(self, slot: int) -> int:
        """Return the epoch under which this group owns the slot, fenced or not, or 0 if it is not the owner."""
        state = self._state.slots.get(slot)
        return 0 if state is None or not state.owned else state.epoch

    def logged_epoch(self, slot: int) -> int:
        """Return the epoch of the last decision about the slot in this group's log, regardless of its owner, or 0."""
        state = self._state.slots.get(slot)
        return 0 if state is None else state.epoch

    def slots(self) -> dict[int, int]:
        """Return the epoch of every slot that this group owns, including fenced slots."""
        return {slot: state.epoch for slot, state in sorted(self._state.slots.items()) if state.owned}

    def is_fenced(self, slot: int) -> bool:
        """Return whether the slot is fenced for a move."""
        state = self._state.slots.get(slot)
        return state is not None and state.fence > 0

    def is_dropped(self, database_id: int) -> bool:
        return database_id in self._state.dropped

    def shards(self) -> dict[tuple[int, int], ShardState]:
        """Return the open shards by (database id, shard key). Do not modify the result."""
        return self._state.shards

    def database_ids(self) -> list[int]:
        """Return the sorted ids of the databases whose schema slot this group owns."""
        return sorted(self._state.databases)

    def schemas(self) -> Mapping[int, DatabaseState]:
        """Return the databases whose schema slot this group owns, by id. Read only."""
        return self._state.databases

    def last_cleanup(self, database_id: int) -> int:
        """Return the highest cleanup number of a database that the state or the files of this replica refer to."""
        shards = [shard.cleanup for (database, _), shard in self._state.shards.items() if database == database_id]
        stored = [self.store.generation(shard) for shard in self.store.shards() if shard.database_id == database_id]
        schema = self._state.databases.get(database_id)
        return max(self._state.cleanups.get(database_id, 0), schema.last_cleanup if schema else 0, *shards, *stored)

    def series_count(self) -> int:
        """Count the series of the databases whose schema slot this group owns."""
        return sum(len(state.tree) for state in self._state.databases.values())

    def intents(self, database_id: int) -> list[Intent]:
        """Return the open deletes of a database whose schema slot this group owns, oldest first. Read only."""
        state = self._state.databases.get(database_id)
        return [] if state is None else list(state.intents.values())

    def statements(self, database_id: int) -> list[OpenStatement]:
        """Return the statement queue of a table whose schema slot this group owns, oldest first. Read only."""
        schema = self._state.databases.get(database_id)
        return [] if schema is None else list(schema.statements.values())

    def tables_with_statements(self) -> list[int]:
        """Return the ids of the databases whose statement queue is not empty."""
        return [number for number, schema in self._state.databases.items() if schema.statements]

    def is_retired(self, database_id: int, number: int) -> bool:
        """Return whether delete or statement `number` has ended. Raises CallerError 322 if the database was dropped."""
        self._state.check_exists(database_id)
        state = self._state.databases.get(database_id)
        if state is None or number > state.last_intent:
            return False
        return number not in state.intents and number not in state.statements

    def schema_header(self, database_id: int) -> EntryHeader:
        """Build an entry header, without a request id, that addresses the database's schema slot."""
        slot = self._state.databases[database_id].slot
        return EntryHeader(NO_REQUEST, database_id, slot, self.slot_epoch(slot))

    def listed(self, database_id: int, shard_key: int) -> tuple[int, OpenShard]:
        """Return the slot of a shard in the directory, and the entry body that opens the shard."""
        state = self._state.databases[database_id]
        return state.directory[shard_key].slot, state.opening(shard_key)

    def check_current(self, slot: int, epoch: int) -> None:
        """Raise Moved if meta has a newer epoch for the slot. For reads only, never for log entries."""
        if epoch < self.meta_epoch_of(slot):
            raise Moved(f"slot {slot} has a later epoch in the meta group than the request's {epoch}")

    def check_synced(self, slot: int, epoch: int) -> None:
        """Refuse a proposal with NotReady if meta has a newer epoch for the slot.

        Moved would be final for the request, so only the log may decide it: an earlier attempt may be in the log, not
        yet applied, and still take effect.
        """
        if epoch < self.meta_epoch_of(slot):
            raise NotReady(
                f"slot {slot} has a later epoch in the meta group than the request's {epoch}: waiting for this "
                "group's log"
            )

    # --- reads --------------------------------------------------------------------------------------------------------

    def reader(self, database_id: int, shard_key: int, slot: int, slot_epoch: int, schema_epoch: int) -> ShardReader:
        """Open a reader that pins the shard as of `applied`. The caller must close it.

        Raises Moved, StaleSchema (plan again), CallerError 322, or NotReady. NotReady with `shard_closed` means that
        the shard has no points yet, which is a valid result after a read barrier.
        """
        return self.store.reader(self._check_readable(database_id, shard_key, slot, slot_epoch, schema_epoch))

    def version(
        self, database_id: int, shard_key: int, slot: int, slot_epoch: int, schema_epoch: int
    ) -> tuple[int, int]:
        """Return the current version of a shard's points. Raises the same errors as `reader`."""
        return self.store.version(self._check_readable(database_id, shard_key, slot, slot_epoch, schema_epoch))

    def _check_readable(
        self, database_id: int, shard_key: int, slot: int, slot_epoch: int, schema_epoch: int
    ) -> ShardId:
        header = EntryHeader(NO_REQUEST, database_id, slot, slot_epoch, schema_epoch, shard_key)
        self.check_current(slot, slot_epoch)
        check_floor(self._state.shard_of(header), header)
        return ShardId(database_id, shard_key)

    def schema(self, database_id: int, slot: int, slot_epoch: int) -> DatabaseState | None:
        """Return a database's schema state for reading, or None if no series was ever created.

        Raises Moved, NotReady, or CallerError 322.
        """
        self.check_current(slot, slot_epoch)
        return self._schema_by_log(database_id, slot, slot_epoch)

    def _schema_by_log(self, database_id: int, slot: int, slot_epoch: int) -> DatabaseState | None:
        """Return a database's schema state, checking the slot only against this group's log and not against meta."""
        self._state.check_exists(database_id)
        self._state.check_slot(slot, slot_epoch)
        state = self._state.databases.get(database_id)
        if state is not None:
            self._state.check_same_slot(slot, state.slot)
        return state

    def look_up_sets(self, database_id: int, slot: int, slot_epoch: int, requests: Sequence[SetRequest]) -> SetLookup:
        """Return the types of series by measurement set. Coordinators may cache them under the returned schema epoch.

        Raises as `schema`, and Retiring if a series is being deleted, whose old type must not be cached.
        """
        state = self.schema(database_id, slot, slot_epoch)
        if state is None:
            return SetLookup(0, [SetSchema()], [[0] * len(devices) for _, devices in requests])
        return look_up_sets(state, requests)

    # --- slot moves ---------------------------------------------------------------------------------------------------

    def fenced(self, move: int) -> SlotRuns:
        """Return the slots that this group has fenced for a move, with their next epochs."""
        return runs_of((slot, state.fence) for slot, state in self._state.slots.items() if state.move == move)

    def outgoing_moves(self) -> list[int]:
        """Return the sorted ids of the moves that have fenced slots in this group."""
        return sorted({state.move for state in self._state.slots.values() if state.move})

    def imports(self) -> dict[int, MoveImport]:
        """Return the imported state of each move that meta has not decided yet. Read only."""
        return self._state.imports

    @property
    def dissolved(self) -> int:
        """The meta index of the decision to dissolve the group, or 0 if there is none."""
        return self._state.dissolved

    def shards_in(self, slots: Iterable[int]) -> list[ShardId]:
        """Return the sorted ids of the open shards in these slots."""
        slot_set = set(slots)
        return sorted(ShardId(*key) for key, shard in self._state.shards.items() if shard.slot in slot_set)

    def slot_usage(self) -> dict[int, SlotUsage]:
        """Return the usage of each non-empty slot of this group."""
        usage: dict[int, SlotUsage] = {}
        for _ in self.collect_usage(usage):
            pass
        return dict(sorted(usage.items()))

    def collect_usage(self, usage: dict[int, SlotUsage]) -> Iterator[None]:
        """Add up the usage of each slot in `usage`, yielding regularly so that the event loop is not blocked."""
        for count, (key, shard) in enumerate(list(self._state.shards.items()), 1):
            if self._state.shards.get(key) is shard:  # not dropped in the meantime
                total = usage.get(shard.slot, _NO_USAGE)
                size = total.bytes + self.store.shard_bytes(ShardId(*key))
                usage[shard.slot] = total._replace(shards=total.shards + 1, bytes=size)
            if count % SHARDS_PER_TURN == 0:
                yield
        for database in self._state.databases.values():
            total = usage.get(database.slot, _NO_USAGE)
            usage[database.slot] = total._replace(series=total.series + len(database.tree))

    def export(self, move: int) -> SlotExport:
        """Capture the state of a move's fenced slots for the target's log. Raises NotReady if none are fenced."""
        slots = self.fenced(move)
        if not slots:
            raise NotReady(f"move {move} has no fenced slots in group {self.number}")
        return SlotExport(move, slots, self._state)

    def pin_fenced(self, move: int) -> list[tuple[PinnedShard, int]]:
        """Pin the final files of a move's shards, and return (pinned shard, next slot epoch) for each, sorted.

        The caller must release them. Raises NotReady if nothing is fenced or a shard is not flushed yet, and
        CorruptData if a shard is corrupt.
        """
        epochs = {slot: state.fence for slot, state in self._state.slots.items() if state.move == move}
        if not epochs:
            raise NotReady(f"move {move} has no fenced slots in group {self.number}")
        pinned_shards: list[tuple[PinnedShard, int]] = []
        try:
            for shard in self.shards_in(epochs):
                if self.store.oldest_unflushed(shard) is not None:
                    raise NotReady(f"shard {shard} is not flushed yet")
                if self.store.uses_shared_files(shard):
                    raise NotReady(f"shard {shard} has no files of its own yet")
                pinned_shards.append((self.store.pin_files(shard), epochs[self._state.shards[shard].slot]))
        except BaseException:
            for pinned, _ in pinned_shards:
                pinned.release()
            raise
        return pinned_shards

    def import_decoders(self) -> dict[int, Callable[[], None]]:
        """Return functions, by move, that decode complete imports on a worker, so that OWN does not block the loop."""
        return self.handoff.import_decoders(self._state)

    # --- staging areas of incoming moves; call `stages` and `remove_stage` on a worker --------------------------------

    def stage(self, move: int) -> MoveStage:
        """Return the staging area that holds a move's files until OWN. Call its `begin` with the slots first."""
        return self.handoff.stage(move)

    def stages(self) -> dict[int, SlotRuns]:
        """Return the slots of each move that has staged files here. Raises SystemFault."""
        return self.handoff.stages()

    def can_remove_stage(self, move: int, slots: SlotRuns, epoch_of: Callable[[int], int]) -> bool:
        """Return whether the staging area of a move that is no longer in meta's state can be removed.

        That is so if this replica has applied the decision, or if the move was cancelled: then meta's table has a later
        epoch (`epoch_of` a slot).
        """
        if move in self._state.imports:
            return False
        for first, last, epoch in slots:
            for slot in range(first, last + 1):
                if self.logged_epoch(slot) < epoch and epoch_of(slot) <= epoch:
                    return False
        return True

    def remove_stage(self, move: int) -> None:
        """Delete a move's staging area, once `can_remove_stage` allows it. Raises SystemFault."""
        self.handoff.remove_stage(move)


def check_floor(shard: ShardState, header: EntryHeader) -> None:
    """Raise StaleSchema if the request's series were resolved under a schema epoch below the shard's floor."""
    if header.schema_epoch < shard.floor:
        raise StaleSchema(
            f"the series were resolved under schema epoch {header.schema_epoch}, but partition {header.shard_key} of "
            f"storage group {header.database_id} requires {shard.floor}"
        )
