"""`DataGroup`, the state machine of one data group: its schemas and points are a function of the group's log.

Everything runs on the event loop, except the flush jobs of a checkpoint and the function that `publisher` returns,
which belong on a worker.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import msgspec

from iotdb_cluster.common.blocks import Block, RowBlock
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import CallerError, CorruptData, Moved, StaleSchema, Status, SystemFault, check
from iotdb_cluster.common.limits import DECODED_BYTES_MAX, DECODED_MAX, ENTRY_BYTES_MAX
from iotdb_cluster.common.packing import SlicedList, pack_sliced
from iotdb_cluster.common.request_ids import NO_REQUEST, Admission, admission_error
from iotdb_cluster.data.bodies import EntryBody, EntryKind, EntryScope
from iotdb_cluster.data.change_tracking import ChangeTracker
from iotdb_cluster.data.changes import (
    RowsDeleted,
    RowsWritten,
)
from iotdb_cluster.data.checkpoints import (
    FLUSHED,
    Checkpoint,
    ImportBlob,
    SchemaBlob,
    expected_shards,
    load_newest,
    newest_files,
    verify_checkpoint,
    write_checkpoint,
)
from iotdb_cluster.data.correction_entries import (
    Correction,
    RowChange,
    decode_change,
)
from iotdb_cluster.data.corrections import (
    change_rows,
)
from iotdb_cluster.data.digests import ReplicaDigest
from iotdb_cluster.data.entries import (
    HEADER_BYTES,
    INSERTS,
    NEED_REQUEST,
    RESTORED,
    EntryHeader,
    OpenShard,
    decode_body,
    decode_header,
    decode_points,
    insert_mark,
    shard_headers,
)
from iotdb_cluster.data.handlers import HANDLERS, EntryContext, LastErasures
from iotdb_cluster.data.handoff import Handoff, SlotExport, moves_directory, restores_directory
from iotdb_cluster.data.link_tracking import (
    GroupLinks,
)
from iotdb_cluster.data.moves import (
    SlotRuns,
    runs_of,
)
from iotdb_cluster.data.outcomes import DONE, EntryResult, NotReady, StaleRequest, invalid_entry
from iotdb_cluster.data.schema_outcomes import (
    SetLookup,
    SetSchema,
)
from iotdb_cluster.data.set_lookups import (
    SetRequest,
    look_up_sets,
)
from iotdb_cluster.data.splitting import points_in
from iotdb_cluster.data.state import DatabaseState, DataGroupState, Intent, MoveImport, ShardState, in_key_order
from iotdb_cluster.data.statement_steps import OpenStatement
from iotdb_cluster.data.undo_entries import CopyKey
from iotdb_cluster.data.undo_queue import RowsBefore, UndoQueue
from iotdb_cluster.data.undo_watches import UndoWatches, WatchedStep
from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.schema import SchemaTree
from iotdb_cluster.storage import MoveStage, PinnedShard, ShardId, ShardReader, Store, StoreOptions
from iotdb_cluster.storage.disk.restore_stage import RestoreStage

_INSTANCE_IDS = itertools.count(1)


class SlotUsage(NamedTuple):
    """The contents of a slot: its open shards, their bytes on disk and in memory, and the series in its schemas."""

    shards: int
    bytes: int
    series: int
    unflushed_shards: int = 0


_NO_USAGE = SlotUsage(0, 0, 0)
SHARDS_PER_TURN = 500  # shards whose sizes are added up before the event loop gets a turn: a few milliseconds


def _no_epoch(slot: int) -> int:
    del slot
    return 0


def check_floor(shard: ShardState, header: EntryHeader) -> None:
    """Raise StaleSchema if a request used a schema epoch older than the minimum that the shard accepts."""
    if header.schema_epoch < shard.floor:
        raise StaleSchema(
            f"the series were resolved under schema epoch {header.schema_epoch}, but shard {header.shard_key} of "
            f"storage group {header.database_id} requires {shard.floor}"
        )


@dataclass(frozen=True, slots=True)
class GroupOptions:
    """Settings of a replica. They do not influence the results of `apply`."""

    store: StoreOptions = field(default_factory=StoreOptions)


class DataGroup:
    """One replica of a data group, created by `open`.

    `applied` is the log index of the last applied entry. After a restart it is that of the newest checkpoint, from
    which the log is replayed. Each entry meets the same state as the first time and so has the same outcome, and the
    storage skips points that its files have already.
    """

    def __init__(
        self, number: int, files: FileSystem, directory: str, store: Store, state: DataGroupState, index: int, term: int
    ) -> None:
        self.number = number
        self.store = store
        self._state = state
        self.handoff = Handoff(files, moves_directory(directory), store)
        self.restore_stage = RestoreStage(files, restores_directory(directory))
        # A slot's newest epoch in this node's meta state. The group's log may not have that decision yet, or may have
        # lost it in a forced recovery.
        self.meta_epoch_of: Callable[[int], int] = _no_epoch
        # Whether this node's meta state has a database as dropped, although its data stays for an undo.
        self.is_set_aside: Callable[[int], bool] = lambda _: False
        # Whether this node's meta state has an UNDO of the record with this id.
        self.has_undo_begun: Callable[[int], bool] = lambda _: False
        self.undo_queue = UndoQueue()
        self.instance_id = next(_INSTANCE_IDS)  # identifies this object within the process; never reused
        self.applied = index
        self.applied_term = term
        self._files = files
        self._directory = directory
        self._published = index
        self.replay_end = 0  # the last index of the log at startup
        self.needs_checkpoint = False  # the newest one is damaged, or lacks the positions that the shards' files have
        self._erasures = LastErasures()
        self.inserted: dict[int, int] = {}  # points by slot since opening, to measure load; not replicated
        # Shards and blocks of validated inserts, keyed by `id(payload)`. The payload is kept too, so that its id cannot
        # be reused. Not replicated.
        self._decoded: Cache[int, tuple[bytes, Sequence[EntryHeader], Sequence[Sequence[Block]]]]
        self._decoded = Cache("decoded_inserts", entries_max=DECODED_MAX)
        self._schema_files: dict[int, int] = {}  # database -> index of its file in the newest checkpoint
        self._import_files: dict[int, int] = {}  # move -> the same

    @classmethod
    def open(
        cls, number: int, files: FileSystem, directory: str, options: GroupOptions | None = None, log_start: int = 0
    ) -> DataGroup:
        """Open a replica from its newest checkpoint, or create it. Raises SystemFault or CorruptData.

        The log has the entries after `log_start`, so the checkpoint must not be older. Shards that lack what the
        checkpoint records are in `store.corrupt`; the others can be used. Shards that only the store has were opened
        after the checkpoint, and the replay opens them again.
        """
        options = options or GroupOptions()
        try:
            files.make_directories(directory)
            files.sync_directory(directory.rpartition("/")[0] or "/")
        except OSError as error:
            raise SystemFault(f"group {number}: {directory} cannot be created: {error}") from error
        head, schemas, imports = load_newest(files, directory) or ({}, [], [])
        index, term = head.get("position", (0, 0))
        if max(index, 1) < log_start:  # index 1 is not a real entry
            problem = f"is outdated: it ends at entry {index}" if head else "is missing"
            raise CorruptData(f"{directory}: the checkpoint {problem}, and the log only has entries after {log_start}")
        trees = [SchemaTree.load(blob) for blob in schemas]
        state = DataGroupState.from_json(head, trees, imports) if head else DataGroupState()
        expected = expected_shards(head, state)
        schema_files = dict(head.get("schemas", ()))
        has_positions = FLUSHED in head
        del head  # so that the store can reuse the memory of its lists of shards
        store = Store.open(files, f"{directory}/units", options.store, expected)
        store.drop_unlisted(expected, index)
        group = cls(number, files, directory, store, state, index, term)
        group._schema_files = schema_files
        group._import_files = {move: imported.changed for move, imported in state.imports.items()}
        group.needs_checkpoint = bool(expected) and not has_positions
        return group

    def corrupt_shards(self) -> dict[ShardId, str]:
        """Return the reason for each corrupt shard, without the missing ones that the replay may still drop."""
        corrupt = dict(self.store.corrupt)
        if self.applied >= self.replay_end:
            return corrupt
        return {shard: reason for shard, reason in corrupt.items() if shard not in self.store.missing}

    def drop_obsolete_corrupt_shards(self) -> None:
        """Drop the corrupt shards that neither the checkpoint nor the replayed log has, since nobody can repair them.

        They come from files that were put back, and have no position by which `open` could recognize them.
        """
        if self.applied < self.replay_end:
            return
        for shard in list(self.store.corrupt):
            if shard not in self._state.shards:
                self.store.drop_shard(shard)
                self.needs_checkpoint = True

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
        return {slot: state.epoch for slot, state in self._state.slots.items() if state.owned}

    def is_fenced(self, slot: int) -> bool:
        """Return whether the slot is fenced for a move."""
        state = self._state.slots.get(slot)
        return state is not None and state.fence > 0

    @property
    def last_drop(self) -> int:
        """The log index of the last drop of a database since this replica was opened, or 0."""
        return self._erasures.drop

    @property
    def last_deletions(self) -> dict[int, int]:
        """The log index of each database's last deletion of rows since this replica was opened.

        It tells cleanup when a search is worthwhile, and does not prove that no point was removed since.
        """
        return self._erasures.deletions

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

    def has_logged_cleanup(self, database_id: int) -> bool:
        """Return whether a cleanup of a database has reached this group, as of the applied entries."""
        return database_id in self._state.cleanups

    def last_cleanup(self, database_id: int) -> int:
        """Return the highest cleanup number of a database that the state or the files of this replica refer to."""
        shards = [self._state.shards[key].cleanup for key in self._state.shards_of(database_id)]
        stored = map(self.store.generation, self.store.shards_of(database_id))
        schema = self._state.databases.get(database_id)
        return max(self._state.cleanups.get(database_id, 0), schema.last_cleanup if schema else 0, *shards, *stored)

    def tracker(self, view: int) -> ChangeTracker | None:
        """Return the change tracker of a materialized view, by the id of its hidden database. Read only."""
        return self._state.trackers.by_view.get(view)

    @property
    def links(self) -> GroupLinks:
        """The trackers of links, which only entries change, and this replica's buffers."""
        return self._state.trackers.links

    @property
    def watches(self) -> UndoWatches:
        """The cells that undoable statements have written, and the later writes to them. Read only."""
        return self._state.watches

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

    def correction(self, database_id: int, number: int) -> Correction | None:
        """Return the correction that a queued statement runs, if it is one. Read only."""
        return self._state.databases[database_id].corrections.get(number)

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

    def readers(
        self, database_id: int, shards: Iterable[tuple[int, int, int]], schema_epoch: int, pins: ExitStack
    ) -> dict[int, ShardReader]:
        """Open a reader for each (key, slot, slot epoch) that has points, and return them by key, in the same order.

        They are valid until `pins` is closed. Raises the same errors as `reader`.
        """
        keys = []
        for key, slot, epoch in shards:
            is_usual = self._is_usual(database_id, key, slot, epoch, schema_epoch)
            if is_usual or self._is_open(database_id, key, slot, epoch, schema_epoch):
                keys.append(key)
        return dict(zip(keys, self.store.readers(database_id, keys, pins), strict=True))

    def _is_usual(self, database_id: int, shard_key: int, slot: int, slot_epoch: int, schema_epoch: int) -> bool:
        is_readable = self._state.is_readable(database_id, shard_key, slot, slot_epoch, schema_epoch)
        return is_readable and slot_epoch >= self.meta_epoch_of(slot)

    def _is_open(self, database_id: int, shard_key: int, slot: int, slot_epoch: int, schema_epoch: int) -> bool:
        """Return whether a shard has points. Raises like `reader` for any other reason not to read it."""
        try:
            self._check_readable(database_id, shard_key, slot, slot_epoch, schema_epoch)
        except NotReady as refusal:
            if not refusal.shard_closed:
                raise
            return False
        return True

    def version(
        self, database_id: int, shard_key: int, slot: int, slot_epoch: int, schema_epoch: int
    ) -> tuple[int, int]:
        """Return the current version of a shard's points. Raises the same errors as `reader`."""
        return self.store.version(self._check_readable(database_id, shard_key, slot, slot_epoch, schema_epoch))

    def _check_readable(
        self, database_id: int, shard_key: int, slot: int, slot_epoch: int, schema_epoch: int
    ) -> ShardId:
        if not self._is_usual(database_id, shard_key, slot, slot_epoch, schema_epoch):
            header = EntryHeader(NO_REQUEST, database_id, slot, slot_epoch, schema_epoch, shard_key)
            self.check_current(slot, slot_epoch)
            check_floor(self._state.shard_of(header), header)
        return ShardId(database_id, shard_key)

    def schema(self, database_id: int, slot: int, slot_epoch: int) -> DatabaseState | None:
        """Return a database's schema state for reading, or None if no series was ever created.

        Raises Moved, NotReady, or CallerError 322.
        """
        self.check_current(slot, slot_epoch)
        return self._state.schema_of(database_id, slot, slot_epoch)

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
    def is_receiving(self) -> bool:
        """Whether meta may have given this group slots that it has not taken over yet."""
        return self._state.is_receiving

    @property
    def dissolved(self) -> int:
        """The meta index of the decision to dissolve the group, or 0 if there is none."""
        return self._state.dissolved

    def shards_in(self, slots: Iterable[int]) -> list[ShardId]:
        """Return the sorted ids of the open shards in these slots."""
        return list(itertools.starmap(ShardId, self._state.shards_in(set(slots))))

    def slot_usage(self) -> dict[int, SlotUsage]:
        """Return the usage of each non-empty slot of this group."""
        usage: dict[int, SlotUsage] = {}
        for _ in self.collect_usage(usage):
            pass
        return dict(sorted(usage.items()))

    def collect_usage(self, usage: dict[int, SlotUsage]) -> Iterator[None]:
        """Add up the usage of each slot in `usage`, yielding regularly so that the event loop is not blocked."""
        for count, key in enumerate(list(self._state.shards), 1):
            if (shard := self._state.shards.get(key)) is not None:  # not dropped in the meantime
                total = usage.get(shard.slot, _NO_USAGE)
                size = total.bytes + self.store.shard_bytes(ShardId(*key))
                unflushed = total.unflushed_shards + bool(self.store.shard_memory(ShardId(*key)))
                usage[shard.slot] = total._replace(shards=total.shards + 1, bytes=size, unflushed_shards=unflushed)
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

    # --- applying -----------------------------------------------------------------------------------------------------

    def apply(self, index: int, term: int, payload: bytes) -> EntryResult:
        """Apply the committed entry at (index, term), completely or not at all. An empty payload only sets `applied`.

        A refused entry returns a result with the error. Raises CorruptData for an entry that this release cannot read:
        the replica must stop, or it would diverge from the others. Raises InvariantViolation for a bug.
        """
        check(index > self.applied, "group %d applies entry %d after entry %d", self.number, index, self.applied)
        result = self._apply(index, payload) if payload else DONE
        self.applied, self.applied_term = index, term
        return result

    def apply_many(self, first: int, terms: Sequence[int], payloads: Sequence[bytes]) -> list[EntryResult]:
        """Apply consecutive entries from index `first`, as `apply` does. Configuration changes are empty payloads."""
        check(first > self.applied, "group %d applies entry %d after entry %d", self.number, first, self.applied)
        results: list[EntryResult] = []
        add = results.append
        for index, (term, payload) in enumerate(zip(terms, payloads, strict=True), first):
            add(self._apply(index, payload) if payload else DONE)
            self.applied, self.applied_term = index, term
        return results

    def _apply(self, index: int, payload: bytes) -> EntryResult:
        kind, header = decode_header(payload)
        request = header.request

        # A retried request can be in the log twice, and repeating its change could undo the writes in between. A
        # duplicate insert has nothing to return, but other kinds go on, because their caller may need an outcome.
        is_duplicate = False
        if request.node:
            admission = self._state.requests.admit(request)
            if admission is not Admission.NEW:
                if admission is not Admission.APPLIED:
                    return EntryResult(error=StaleRequest(admission_error(request, admission).message))
                if kind in INSERTS:
                    return DONE
                is_duplicate = True
        elif kind in NEED_REQUEST:
            return EntryResult(error=invalid_entry(f"an entry of kind {kind.name} has no request id"))

        # A refusal is a result and not a fault: the entry is committed, and every replica refuses it alike.
        outcome: object = None
        try:
            if kind in INSERTS:
                self._insert(index, kind, header, payload)
            elif kind is EntryKind.CHANGE_ROWS:
                self._change_rows(index, header, payload, is_duplicate)
            else:
                body = _decode_or_refuse(kind, payload)
                outcome = HANDLERS[kind].apply(self._context(kind, index, header, is_duplicate), body)
                if (schema := self._state.databases.get(header.database_id)) is not None:
                    schema.ledger.queue_copies(header.database_id, self.undo_queue)
        except CallerError as error:
            return EntryResult(error=error)

        # A refused request is not recorded, or its retry would be acknowledged without ever having been applied.
        if request.node and not is_duplicate:
            self._state.requests.record(request)
        return DONE if outcome is None else EntryResult(msgspec.to_builtins(outcome, str_keys=True))

    def _insert(self, index: int, kind: EntryKind, header: EntryHeader, payload: bytes) -> None:
        decoded = self._decoded.pop(id(payload))
        try:
            headers = shard_headers(kind, header, payload) if decoded is None else decoded[1]
            for shard_header in headers:
                check_floor(self._state.writable_shard(shard_header), shard_header)
            by_shard = decode_points(kind, payload) if decoded is None else decoded[2]
        except CorruptData as error:
            raise invalid_entry(str(error)) from None
        for shard_header, blocks in zip(headers, by_shard, strict=True) if self._state.sealed else ():
            measurements = (name for block in blocks for name in block.shape.measurements)
            self._state.check_unsealed(shard_header.database_id, measurements)
        inserted, trackers, watched = self.inserted, self._state.trackers, self._state.watches.by_shard
        for shard_header, blocks in zip(headers, by_shard, strict=True):
            shard_id = ShardId(shard_header.database_id, shard_header.shard_key)
            if self._state.shards[shard_id].marked:
                self._state.change_shard(shard_id, marked=False)
            if kind is EntryKind.INSERT_MARKED or shard_id in watched:
                self._track_insert(shard_id, insert_mark(payload), (shard_header.slot_epoch, index), blocks)
            self.store.write(shard_id, shard_header.slot_epoch, index, blocks)
            inserted[shard_header.slot] = inserted.get(shard_header.slot, 0) + points_in(blocks)
            if shard_header.database_id in trackers.watching:
                trackers.record(shard_header.database_id, RowsWritten(header.request, blocks, index, len(payload)))

    def _track_insert(self, shard_id: ShardId, mark: int, position: tuple[int, int], blocks: Sequence[Block]) -> None:
        """Note an insert for the undo of earlier statements, and prepare its own if it belongs to a load."""
        if mark == RESTORED or not blocks:
            return
        self._state.watches.note(shard_id, mark, position, blocks)
        if mark:
            self._state.watches.watch(shard_id, mark, WatchedStep(*position, position), blocks)
            if (reader := self.store.reader_before(shard_id, position)) is not None:
                key = CopyKey(mark, shard_id[0], *position, shard_id[1])
                self.undo_queue.add(key, RowsBefore(reader, blocks, deletes=False, writes_nulls=False))

    def _change_rows(self, index: int, header: EntryHeader, payload: bytes, is_duplicate: bool) -> None:
        change, blocks = _decode_change_or_refuse(payload, strict=False)
        shard_id = ShardId(header.database_id, header.shard_key)
        shard = self._state.writable_shard(header)
        is_repeated = is_duplicate if change.is_reversion else change.position <= shard.corrected
        if is_repeated:  # it would undo the writes since its first attempt
            return
        check_floor(shard, header)
        corrected = shard.corrected if change.is_reversion else change.position
        self._state.change_shard(shard_id, corrected=corrected, marked=False)
        if change.undo and (reader := self.store.reader_before(shard_id, (header.slot_epoch, index))) is not None:
            key = CopyKey(change.undo, header.database_id, change.number, change.step, header.shard_key)
            self.undo_queue.add(key, RowsBefore(reader, blocks, change.deletes))
        if not blocks:  # all its cells were written after its query
            return
        if change.is_watched:
            position = header.slot_epoch, index
            self._state.watches.note(shard_id, change.undo, position, blocks, writes_nulls=True)
            if change.undo:
                step = WatchedStep(change.number, change.step, position)
                self._state.watches.watch(shard_id, change.undo, step, blocks)
        first_deleted = 0 if change.deletes else len(blocks) - change.deletes_last
        if deleted := blocks[first_deleted:]:
            change_rows(self.store, header, index, deleted, deletes=True)
            self.last_deletions[header.database_id] = index
            self._state.trackers.record(header.database_id, RowsDeleted(header.request, deleted))
        if changed := blocks[:first_deleted]:
            change_rows(self.store, header, index, changed, deletes=False)
            written = RowsWritten(header.request, changed, index, len(payload), nulls_remove=True)
            self._state.trackers.record(header.database_id, written)

    def _context(self, kind: EntryKind, index: int, header: EntryHeader, is_duplicate: bool = False) -> EntryContext:
        store = self.store if HANDLERS[kind].erases else None
        return EntryContext(
            self._state,
            store,
            self.handoff,
            self.restore_stage,
            self._erasures,
            self.undo_queue,
            header,
            index,
            is_duplicate,
        )

    # --- before a proposal --------------------------------------------------------------------------------------------

    def validate(self, payload: bytes, built: Sequence[Sequence[Block]] | None = None) -> None:
        """Check a payload against the leader's present state, before it is proposed. Changes nothing.

        `built` has the blocks, by shard, from which this node has just encoded an insert; they need no validation.

        Covers lengths, types, UTF-8, limits, slot ownership, the shard, the floor, and series that are being deleted.
        After that `apply` refuses the entry only if the state has changed in between. Raises Moved, StaleSchema,
        NotReady, Retiring, StaleRequest, or another CallerError.
        """
        if len(payload) > ENTRY_BYTES_MAX:
            raise invalid_entry(f"an entry of {len(payload)} bytes is larger than {ENTRY_BYTES_MAX}")
        try:
            kind, header = decode_header(payload)
        except CorruptData as error:
            raise invalid_entry(str(error)) from None
        request = header.request
        if request.node:
            admission = self._state.requests.admit(request)
            if admission is Admission.APPLIED:
                return
            if admission is not Admission.NEW:
                raise StaleRequest(admission_error(request, admission).message)
        elif kind in NEED_REQUEST:
            raise invalid_entry(f"an entry of kind {kind.name} has no request id")
        if kind in INSERTS:
            self._validate_points(kind, header, payload, built)
        elif kind is EntryKind.CHANGE_ROWS:
            self._state.writable_shard(header)
            self.check_synced(header.slot, header.slot_epoch)
            _decode_change_or_refuse(payload, strict=True)
        else:
            self._validate_body(header, _decode_or_refuse(kind, payload))

    def _validate_points(
        self, kind: EntryKind, header: EntryHeader, payload: bytes, built: Sequence[Sequence[Block]] | None
    ) -> None:
        try:
            headers = shard_headers(kind, header, payload)
            for shard_header in headers:
                shard = self._state.writable_shard(shard_header)
                self.check_synced(shard_header.slot, shard_header.slot_epoch)
                check_floor(shard, shard_header)
                if self.is_set_aside(shard_header.database_id):
                    text = f"storage group {shard_header.database_id} was deleted"
                    raise CallerError(Status.STORAGE_GROUP_NOT_EXIST, text)
            if kind is EntryKind.INSERT_MARKED:
                self._validate_mark(insert_mark(payload))
            if built is None:
                built = decode_points(kind, payload, strict=True)
            elif not all(isinstance(block, RowBlock) for blocks in built for block in blocks):
                return  # `apply` decodes tablets from the entry, so that memtables share their bytes with the log
        except CorruptData as error:
            raise invalid_entry(str(error)) from None
        if len(payload) <= DECODED_BYTES_MAX:
            self._decoded.put(id(payload), (payload, headers, built))

    def _validate_mark(self, mark: int) -> None:
        if self.has_undo_begun(mark):  # it may already have passed this shard
            raise CallerError(Status.QUERY_PROCESS_ERROR, "its UNDO was run before this load had ended")
        if mark != RESTORED and self.undo_queue.is_backlogged:
            raise NotReady("the values that earlier writes have replaced are still being saved for UNDO")

    def _validate_body(self, header: EntryHeader, body: EntryBody[object]) -> None:
        entry = self._context(body.kind, self.applied + 1, header)
        if body.scope >= EntryScope.DATABASE:
            self._state.check_exists(header.database_id)
        if body.scope >= EntryScope.SLOT:
            self._state.check_slot(header.slot, header.slot_epoch)
            self.check_synced(header.slot, header.slot_epoch)
        if body.scope >= EntryScope.SCHEMA:
            entry.schema()
        if (check_body := HANDLERS[body.kind].check) is not None:
            check_body(entry, body)

    # --- checkpoints --------------------------------------------------------------------------------------------------

    def freeze(self) -> Checkpoint:
        """Capture a checkpoint of the state at `applied`, with jobs that flush all current memtables.

        The caller executes the jobs in order, `job.run()` on a worker and `job.finish()` on the loop. After these and
        all earlier jobs, a worker calls the function that `publisher` returns. From then on the log up to
        `checkpoint.index` is not needed.
        """
        schemas = []
        for database_id, database in sorted(self._state.databases.items()):
            saved = self._schema_files.get(database_id, -1)
            is_saved = saved >= 0 and database.changed <= saved
            index, tree = (saved, None) if is_saved else (self.applied, database.tree.snapshot())
            schemas.append(SchemaBlob(database_id, index, tree))
        imports = []
        for move, imported in sorted(self._state.imports.items()):
            is_saved = self._import_files.get(move) == imported.changed
            parts = None if is_saved else replace(imported, received=dict(imported.received))
            imports.append(ImportBlob(move, imported.changed, parts))
        keys = list(self._state.shards)
        positions = self.store.positions_after_flush()
        flushed = SlicedList(lambda: (list(map(positions.of, shards)) for shards in in_key_order(keys)))
        state = {**self._captured_state(), FLUSHED: flushed}
        self.needs_checkpoint = False
        return Checkpoint(self.applied, self.applied_term, state, tuple(schemas), tuple(imports), self.store.seal())

    def publisher(self, checkpoint: Checkpoint) -> Callable[[], None]:
        """Return a function that writes the checkpoint to disk. Run it on a worker; it raises SystemFault on failure.

        Raises InvariantViolation if a shard still has unflushed points up to the checkpoint's index, unless its files
        are absent.
        """
        for key in filter(self._state.shards.__contains__, self.store.unflushed_shards()):
            oldest = self.store.oldest_unflushed(key)
            if oldest is None or oldest > checkpoint.index:
                continue
            check(
                self.store.is_durably_corrupt(key),  # repair fetches a copy that goes at least up to here
                "group %d: checkpoint at %d, but shard %s still has index %s in memory",
                self.number,
                checkpoint.index,
                key,
                oldest,
            )

        def publish() -> None:
            self.store.persist_drops()
            try:
                write_checkpoint(self._files, self._directory, checkpoint)
            except OSError as error:
                raise SystemFault(f"group {self.number}: checkpoint {checkpoint.index} failed: {error}") from error
            self._schema_files = {blob.database_id: blob.index for blob in checkpoint.schemas}
            self._import_files = {import_blob.move: import_blob.index for import_blob in checkpoint.imports}
            self._published = checkpoint.index

        return publish

    @property
    def published(self) -> int:
        """The index of the newest checkpoint on disk, from which a restart begins."""
        return self._published

    @property
    def directory(self) -> str:
        return self._directory

    def verify_checkpoint(self) -> int:
        """Check the newest checkpoint on disk, and return its size. Call on a worker. Raises CorruptData or OSError."""
        return verify_checkpoint(self._files, self._directory, self._published) if self._published else 0

    def request_full_checkpoint(self) -> None:
        """Ask for a checkpoint that writes all of its files, instead of referring to those of the last one."""
        self.needs_checkpoint = True
        self._schema_files = {}
        self._import_files = {}

    def read_checkpoint(self) -> tuple[int, int, list[tuple[str, bytes]]]:
        """Read the newest checkpoint as (index, term, files), for a copy. Call on a worker. Raises CorruptData."""
        try:
            return newest_files(self._files, self._directory)
        except OSError as error:
            raise SystemFault(f"group {self.number}: the newest checkpoint cannot be read: {error}") from error

    def close(self) -> None:
        """Close the files of a replica that is no longer used."""
        self.store.close()

    def checkpoint_now(self) -> int:
        """Make a complete checkpoint on this thread; returns its index. For tools and tests."""
        checkpoint = self.freeze()
        for job in checkpoint.jobs:
            job.run()
            job.finish()
        self.publisher(checkpoint)()
        self.store.collect_garbage()
        return checkpoint.index

    def dump_state(self) -> bytes:
        """Serialize the state at `applied`, without the points. Equal replicas give equal bytes."""
        trees = [database.tree.dump() for _, database in sorted(self._state.databases.items())]
        return pack_sliced(self._captured_state(), trees + self._dump_imports())

    def _captured_state(self) -> dict[str, Any]:
        return {**self._state.capture(), "position": [self.applied, self.applied_term]}

    def _dump_imports(self) -> list[bytes]:
        return [imported.dump() for _, imported in sorted(self._state.imports.items())]

    def digest(self) -> str:
        """Hash the logical content at `applied`. Equal replicas give equal hashes, regardless of their file layout."""
        with self.digester() as digest:
            return digest.compute()

    def digester(self) -> ReplicaDigest:
        """Pin the current content for a digest that can be computed while the group continues to apply entries."""
        return ReplicaDigest(self.store, self._state.shards, self.trees(), self._captured_state(), self._dump_imports())

    def trees(self) -> dict[int, SchemaTree]:
        """Return the schemas of the databases whose schema slot this group owns, by id. Do not modify them."""
        return {database_id: database.tree for database_id, database in self._state.databases.items()}


def _decode_change_or_refuse(payload: bytes, *, strict: bool) -> tuple[RowChange, list[Block]]:
    try:
        return decode_change(payload, HEADER_BYTES, strict=strict)
    except CorruptData as error:
        raise invalid_entry(str(error)) from None


def _decode_or_refuse(kind: EntryKind, payload: bytes) -> EntryBody[object]:
    try:
        return decode_body(kind, payload)
    except CorruptData as error:
        raise invalid_entry(str(error)) from None
