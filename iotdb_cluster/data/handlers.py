"""Connects each kind of entry that has a JSON body with the code that checks and applies it.

A handler returns the outcome that its body declares. If it raises CallerError, it has changed nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from iotdb_cluster.common.errors import CallerError, InvariantViolation, Status
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.data import (
    cleanup,
    corrections,
    entries,
    moves,
    receipts,
    restores,
    schema_slot,
    set_lookups,
    statements,
)
from iotdb_cluster.data.bodies import EntryBody, EntryKind
from iotdb_cluster.data.change_tracking import ChangeTracker, ClaimChanges, ReleaseChanges
from iotdb_cluster.data.changes import AttributesSet, DataChange, DevicesChanged, PointsExpired, RangeDeleted
from iotdb_cluster.data.cleanup_entries import BeginCleanup, CloseShards, EndCleanup, MarkShards, RemoveDevices
from iotdb_cluster.data.correction_entries import (
    BeginCorrection,
    CorrectionStart,
    ForgetCorrections,
    RestoreCorrection,
    StageRows,
    StepWritten,
)
from iotdb_cluster.data.handoff import Handoff
from iotdb_cluster.data.link_tracking import ClaimLinkChanges, ForgetLinkTrackers, GroupClaim, ReleaseLinkChanges
from iotdb_cluster.data.outcomes import NotReady, invalid_entry
from iotdb_cluster.data.receipt_entries import FindReceipts, OpenReceipt, Receipt, SettleReceipts
from iotdb_cluster.data.schema_outcomes import (
    CreatedSeries,
    EnsuredSeries,
    RemovedSeries,
    SetLookup,
    ShardListing,
    StartedDelete,
)
from iotdb_cluster.data.state import DatabaseState, DataGroupState, ShardState
from iotdb_cluster.data.undo_entries import (
    CopyKey,
    ForgetUndoSteps,
    ForgetWatches,
    ListUndoSteps,
    ListWatches,
    RetractNotes,
    SealDatabase,
    UndoListing,
    WatchedShard,
)
from iotdb_cluster.data.undo_queue import RangeBefore, UndoQueue
from iotdb_cluster.schema import PathPattern, SchemaTree, split_path
from iotdb_cluster.storage import ShardId, Store
from iotdb_cluster.storage.disk.restore_stage import RestoreStage
from iotdb_cluster.storage.tombstones import ALL_SERIES

type _CreationBody = entries.EnsureSeries | entries.EnsureSets | entries.CreateSeriesEntry


@dataclass(slots=True)
class LastErasures:
    """The log indexes at which a replica last erased data since it was opened. They are not replicated."""

    drop: int = 0  # of any database
    deletions: dict[int, int] = field(default_factory=dict)  # of points, by database


@dataclass(slots=True)
class EntryContext:
    """An entry's header and log index, and the parts of the replica that it may change."""

    state: DataGroupState
    _store: Store | None  # None unless the entry's handler declares what it `erases`
    handoff: Handoff
    restore_stage: RestoreStage
    erasures: LastErasures
    undo_queue: UndoQueue
    header: entries.EntryHeader
    index: int
    is_duplicate: bool  # its request was applied before: return an outcome, but do not repeat the change

    @property
    def store(self) -> Store:
        if self._store is None:
            raise InvariantViolation("a handler that uses the store must declare which points it erases")
        return self._store

    @property
    def database_id(self) -> int:
        return self.header.database_id

    @property
    def shard_id(self) -> ShardId:
        return ShardId(self.header.database_id, self.header.shard_key)

    def find_schema(self) -> DatabaseState | None:
        """Return the database's schema state, or None if it has never had series. Raises Moved, NotReady or 322."""
        return self.state.schema_of(self.database_id, self.header.slot, self.header.slot_epoch)

    def schema(self) -> DatabaseState:
        """Return the database's schema state. Raises like `find_schema`, or error 304 if there is none."""
        database = self.find_schema()
        if database is None:
            text = f"no series has been created in storage group {self.database_id}"
            raise CallerError(Status.TIMESERIES_NOT_EXIST, text)
        return database

    def record(self, change: DataChange) -> None:
        """Report a change of the database to its materialized views and links."""
        self.state.trackers.record(self.database_id, change)


class ErasedRange(NamedTuple):
    """The points with low <= time <= high of the series that match a regular expression. By default, all points."""

    pattern: str = ALL_SERIES
    low: int = INT64_MIN
    high: int = INT64_MAX


type _EntryFunction[Outcome] = Callable[[EntryContext, Any], Outcome]
type _Erasure = Callable[[entries.EntryHeader, Any, ShardId], ErasedRange | None]


class EntryHandler(NamedTuple):
    """The code of one kind of entry."""

    apply: _EntryFunction[object]
    # Runs on the leader before the proposal, and changes nothing. The state may differ by the time of `apply`.
    check: _EntryFunction[object] | None
    # Returns the points of a shard that an entry may overwrite or delete, whatever the state. A salvage relies on it,
    # so a handler without it has no access to the store.
    erases: _Erasure | None


HANDLERS: Final[dict[EntryKind, EntryHandler]] = {}


def _applies[Outcome](
    body: type[EntryBody[Outcome]], check: _EntryFunction[object] | None = None, erases: _Erasure | None = None
) -> Callable[[_EntryFunction[Outcome]], _EntryFunction[Outcome]]:
    """Return a decorator that registers a function as the handler of a kind of entry."""

    def register(apply: _EntryFunction[Outcome]) -> _EntryFunction[Outcome]:
        HANDLERS[body.kind] = EntryHandler(apply, check, erases)
        return apply

    return register


def _no_points(*_: object) -> None:
    """Declare that an entry only opens new shards, or closes empty ones."""


# --- series -----------------------------------------------------------------------------------------------------------


def _check_same_path(database: DatabaseState, body: _CreationBody) -> None:
    if database.tree.database != body.database:
        raise invalid_entry(f"the storage group is {database.tree.database}, not {body.database}")


def _check_creation(entry: EntryContext, body: _CreationBody) -> None:
    database = entry.find_schema()
    if database is None:
        return
    _check_same_path(database, body)
    if isinstance(body, entries.EnsureSets):
        set_lookups.check_sets_not_retiring(database, body.requests())
    else:
        schema_slot.check_retiring(database, body.series)


def _schema_or_new(entry: EntryContext, body: _CreationBody) -> DatabaseState:
    database = entry.find_schema()
    if database is None:
        database = DatabaseState(entry.header.slot, SchemaTree(body.database), changed=entry.index)
        entry.state.databases[entry.database_id] = database
    _check_same_path(database, body)
    return database


@contextmanager
def _recording_devices(entry: EntryContext, tree: SchemaTree, deleted: Sequence[PathPattern] = ()) -> Iterator[None]:
    """Report how many devices an entry adds or removes."""
    before = tree.device_count() if entry.database_id in entry.state.trackers.watching else None
    yield
    if before is not None:
        entry.record(DevicesChanged(tree.device_count() - before, deleted))


@_applies(entries.EnsureSeries, _check_creation)
def _ensure_series(entry: EntryContext, body: entries.EnsureSeries) -> EnsuredSeries:
    database = _schema_or_new(entry, body)
    with _recording_devices(entry, database.tree):
        return schema_slot.ensure(database, body, entry.index, entry.is_duplicate)


@_applies(entries.EnsureSets, _check_creation)
def _ensure_sets(entry: EntryContext, body: entries.EnsureSets) -> SetLookup:
    database = _schema_or_new(entry, body)
    with _recording_devices(entry, database.tree):
        return set_lookups.ensure_sets(database, body, entry.index, entry.is_duplicate)


@_applies(entries.CreateSeriesEntry, _check_creation)
def _create_series(entry: EntryContext, body: entries.CreateSeriesEntry) -> CreatedSeries:
    return schema_slot.create(_schema_or_new(entry, body), body, entry.index, entry.is_duplicate)


@_applies(entries.AlterSeries, lambda entry, body: entry.schema().check_not_retiring(split_path(body.path)))
def _alter_series(entry: EntryContext, body: entries.AlterSeries) -> None:
    if not entry.is_duplicate:
        schema_slot.alter(entry.schema(), body, entry.index)


@_applies(entries.SetAttributes)
def _set_attributes(entry: EntryContext, body: entries.SetAttributes) -> list[str]:
    entry.state.check_unsealed(entry.database_id)
    database, values = entry.schema(), body.values
    changed, oversized = schema_slot.set_attributes(database, entry.header, body, entry.index, entry.is_duplicate)
    if database.ledger.attributes.writers:  # writers then also send equal values, for which no view need be refreshed
        values = {
            key: kept
            for key, by_device in values.items()
            if (kept := {device: value for device, value in by_device.items() if device in changed})
        }
    entry.record(AttributesSet(values, values))
    return oversized


# --- shards -----------------------------------------------------------------------------------------------------------


@_applies(entries.ListPartition, lambda entry, _: schema_slot.check_listing(entry.schema(), entry.header))
def _list_partition(entry: EntryContext, body: entries.ListPartition) -> ShardListing:
    return schema_slot.list_partition(entry.schema(), entry.header, body)


def _check_opening(entry: EntryContext, body: entries.OpenShard) -> None:
    shard = entry.state.shards.get(entry.shard_id)
    if shard is not None and shard.generation == body.generation:
        entry.state.check_same_slot(entry.header.slot, shard.slot)


def _open_if_closed(entry: EntryContext, body: entries.OpenShard) -> ShardState:
    position = (entry.header.slot_epoch, entry.index)
    is_new = entry.shard_id not in entry.state.shards
    shard = entry.state.ensure_open(entry.header, body)
    if is_new:
        entry.store.drop_outdated(entry.shard_id, position, shard.generation)
    entry.store.open_shard(entry.shard_id, position, shard.generation)
    return shard


@_applies(entries.OpenShard, _check_opening, erases=_no_points)
def _open_shard(entry: EntryContext, body: entries.OpenShard) -> None:
    _open_if_closed(entry, body)


def _check_installation(entry: EntryContext, body: entries.InstallShard) -> None:
    restores.check_staged(entry.state, entry.restore_stage, entry.header, body)


@_applies(entries.InstallShard, _check_installation, erases=_no_points)
def _install_shard(entry: EntryContext, body: entries.InstallShard) -> bool:
    return restores.install_shard(entry.state, entry.store, entry.restore_stage, entry.index, entry.header, body)


# --- deletes and expiry -----------------------------------------------------------------------------------------------


@_applies(entries.DeleteIntent, lambda entry, body: schema_slot.check_intent(entry.schema(), entry.database_id, body))
def _delete_intent(entry: EntryContext, body: entries.DeleteIntent) -> StartedDelete:
    if entry.is_duplicate:
        return schema_slot.repeated_intent(entry.schema(), entry.header.request)
    return schema_slot.add_intent(entry.schema(), entry.header, body)


def _deleted_range(header: entries.EntryHeader, body: entries.DeleteInShard, shard: ShardId) -> ErasedRange | None:
    if (header.database_id, header.shard_key) != shard:
        return None
    delete = body.delete
    return ErasedRange(delete.regex, delete.low, delete.high)


@_applies(entries.DeleteInShard, lambda entry, body: _check_opening(entry, body.opening), erases=_deleted_range)
def _delete_in_shard(entry: EntryContext, body: entries.DeleteInShard) -> None:
    existing = entry.state.shards.get(entry.shard_id)
    last = body.opening.last_intent if existing is None else existing.last_intent
    if last < body.previous:
        raise NotReady(f"delete {body.number} comes after {body.previous}, the shard has {last}")
    shard = _open_if_closed(entry, body.opening)
    if shard.last_intent >= body.number:
        return
    delete = body.delete
    position = entry.header.slot_epoch, entry.index
    key = CopyKey(delete.undo, entry.database_id, body.number, 0, entry.header.shard_key)
    if delete.undo and shard is not existing:  # it was closed, but an undo expects a copy of each listed shard
        entry.undo_queue.add(key, None)
    elif delete.undo and (reader := entry.store.reader_before(entry.shard_id, position)) is not None:
        entry.undo_queue.add(key, RangeBefore(reader, delete))
    entry.store.delete(entry.shard_id, *position, delete.regex, delete.low, delete.high)
    entry.erasures.deletions[entry.database_id] = entry.index
    if delete.low <= delete.high:
        entry.record(RangeDeleted(delete.patterns, delete.low, delete.high))
    entry.state.change_shard(entry.shard_id, last_intent=body.number)
    if delete.intent is entries.IntentKind.TIMESERIES:
        entry.state.change_shard(entry.shard_id, floor=max(shard.floor, body.number))


@_applies(entries.DeleteRetire)
def _delete_retire(entry: EntryContext, body: entries.DeleteRetire) -> RemovedSeries:
    database = entry.schema()
    intent = database.intents.get(body.number)
    with _recording_devices(entry, database.tree, intent.delete.patterns if intent else ()):
        return schema_slot.retire(database, body, entry.index)


@_applies(entries.DropDatabaseEntry)
def _drop_database(entry: EntryContext, body: entries.DropDatabaseEntry) -> None:
    entry.handoff.drop_database(entry.state, entry.index, entry.database_id, body.meta_index)
    entry.erasures.drop = entry.index
    entry.erasures.deletions.pop(entry.database_id, None)


def _expired_range(
    header: entries.EntryHeader, body: entries.Expire | entries.ExpirePaths, shard: ShardId
) -> ErasedRange | None:
    pattern = body.pattern if isinstance(body, entries.ExpirePaths) else ALL_SERIES
    return ErasedRange(pattern, high=body.before - 1) if header.database_id == shard.database_id else None


@_applies(entries.Expire, erases=_expired_range)
def _expire(entry: EntryContext, body: entries.Expire) -> None:
    state = entry.state
    state.check_exists(entry.database_id)
    before = state.trackers.links.capped(entry.database_id, body.before, body.spared)
    if entry.is_duplicate or before == INT64_MIN:
        return
    entry.erasures.deletions[entry.database_id] = entry.index
    entry.record(PointsExpired(before))
    for shard_id in sorted(filter(state.shards.__contains__, entry.store.shards_of(entry.database_id))):
        slot = state.slots[state.shards[shard_id].slot]
        if not slot.fence:  # the next owner of a fenced slot expires it
            entry.store.expire(shard_id, slot.epoch, entry.index, before)


@_applies(entries.ExpirePaths, erases=_expired_range)
def _expire_paths(entry: EntryContext, body: entries.ExpirePaths) -> None:
    state = entry.state
    state.check_exists(entry.database_id)
    entry.erasures.deletions[entry.database_id] = entry.index
    if entry.is_duplicate:
        return
    before = state.trackers.links.capped(entry.database_id, body.before, body.spared)
    for shard_key in body.partitions:
        shard_id = ShardId(entry.database_id, shard_key)
        shard = state.shards.get(shard_id)
        if shard is not None and not (slot := state.slots[shard.slot]).fence:
            entry.store.delete(shard_id, slot.epoch, entry.index, body.pattern, INT64_MIN, before - 1)


# --- table statements, corrections and receipts -----------------------------------------------------------------------


@_applies(entries.BeginStatement)
def _begin_statement(entry: EntryContext, _: entries.BeginStatement) -> list[int]:
    return statements.begin_statement(entry.schema(), entry.header, entry.is_duplicate)


@_applies(entries.StageSteps)
def _stage_steps(entry: EntryContext, body: entries.StageSteps) -> None:
    if not entry.is_duplicate:
        statements.stage_steps(entry.schema(), entry.header, body, entry.index, entry.state.trackers)


@_applies(entries.AbortStatement)
def _abort_statement(entry: EntryContext, body: entries.AbortStatement) -> None:
    statements.abort_statement(entry.schema(), body)


@_applies(entries.RunStep)
def _run_step(entry: EntryContext, body: entries.RunStep) -> None:
    statements.run_step(entry.schema(), entry.header, body, entry.index, entry.state.trackers)


@_applies(BeginCorrection)
def _begin_correction(entry: EntryContext, body: BeginCorrection) -> CorrectionStart:
    return corrections.begin_correction(entry.schema(), entry.header, body)


@_applies(StageRows, lambda entry, body: corrections.check_staging(entry.schema(), body))
def _stage_rows(entry: EntryContext, body: StageRows) -> None:
    if not entry.is_duplicate:
        corrections.stage_rows(entry.schema(), entry.header, body)


@_applies(StepWritten)
def _finish_step(entry: EntryContext, body: StepWritten) -> None:
    corrections.finish_step(entry.schema(), body)


@_applies(ForgetCorrections)
def _forget_corrections(entry: EntryContext, _: ForgetCorrections) -> None:
    if not entry.is_duplicate:
        corrections.forget_corrections(entry.schema())


@_applies(RestoreCorrection)
def _restore_correction(entry: EntryContext, body: RestoreCorrection) -> None:
    if not entry.is_duplicate:
        corrections.restore_correction(entry.schema(), entry.header, body)


@_applies(OpenReceipt)
def _open_receipt(entry: EntryContext, body: OpenReceipt) -> list[Receipt]:
    return receipts.open_receipt(entry.schema(), entry.header, body)


@_applies(FindReceipts)
def _find_receipts(entry: EntryContext, body: FindReceipts) -> list[Receipt]:
    return receipts.find_receipts(entry.schema(), body)


@_applies(SettleReceipts)
def _settle_receipts(entry: EntryContext, body: SettleReceipts) -> None:
    receipts.settle_receipts(entry.schema(), body)


# --- undo -------------------------------------------------------------------------------------------------------------


@_applies(ListUndoSteps)
def _list_undo_steps(entry: EntryContext, body: ListUndoSteps) -> UndoListing:
    return schema_slot.list_undo_steps(entry.schema(), body)


@_applies(ForgetUndoSteps)
def _forget_undo_steps(entry: EntryContext, body: ForgetUndoSteps) -> None:
    entry.schema().ledger.forget(body.undos)


def _watched_shards(entry: EntryContext, body: ListWatches | RetractNotes) -> list[tuple[int, int]]:
    """Return the shards of the entry's database and slots that have watches. Raises Moved, NotReady or error 322."""
    state, epochs = entry.state, dict(body.slots)
    state.check_exists(entry.database_id)
    for slot, epoch in epochs.items():
        state.check_slot(slot, epoch)
    return sorted(
        key for key in state.watches.by_shard if key[0] == entry.database_id and state.shards[key].slot in epochs
    )


@_applies(ListWatches, _watched_shards)
def _list_watches(entry: EntryContext, body: ListWatches) -> list[WatchedShard]:
    listed = []
    for key in _watched_shards(entry, body):
        shard, watched = entry.state.shards[key], entry.state.watches.by_shard[key]
        if (watch := watched.watches.get(body.undo)) is not None:
            steps = [(step.number, step.step) for step in watch.steps]
            lacks_notes, has_own_notes = bool(watch.unnoted_writers), watched.has_writer(body.undo)
            listed.append(WatchedShard(key[1], shard.slot, shard.generation, steps, lacks_notes, has_own_notes))
    return listed


@_applies(RetractNotes, _watched_shards)
def _retract_notes(entry: EntryContext, body: RetractNotes) -> None:
    entry.state.watches.retract(_watched_shards(entry, body), body.undo)


@_applies(ForgetWatches)
def _forget_watches(entry: EntryContext, body: ForgetWatches) -> None:
    entry.state.watches.forget(set(body.undos))


@_applies(SealDatabase)
def _seal_database(entry: EntryContext, body: SealDatabase) -> None:
    entry.state.check_exists(entry.database_id)
    entry.state.seal(entry.database_id, body.measurements)


# --- cleanup ----------------------------------------------------------------------------------------------------------


@_applies(BeginCleanup)
def _begin_cleanup(entry: EntryContext, body: BeginCleanup) -> None:
    cleanup.begin_cleanup(entry.schema(), body)


@_applies(MarkShards, lambda entry, body: cleanup.check_shards(entry.state, entry.database_id, body))
def _mark_shards(entry: EntryContext, body: MarkShards) -> None:
    cleanup.mark_shards(entry.state, entry.database_id, body)


@_applies(
    CloseShards, lambda entry, body: cleanup.check_shards(entry.state, entry.database_id, body), erases=_no_points
)
def _close_shards(entry: EntryContext, body: CloseShards) -> list[int]:
    return cleanup.close_shards(entry.state, entry.store, entry.index, entry.database_id, body)


@_applies(RemoveDevices)
def _remove_devices(entry: EntryContext, body: RemoveDevices) -> int:
    return cleanup.remove_devices(entry.schema(), body, entry.index)


@_applies(EndCleanup)
def _end_cleanup(entry: EntryContext, body: EndCleanup) -> int:
    return cleanup.end_cleanup(entry.schema(), body)


# --- materialized views and links -------------------------------------------------------------------------------------


@_applies(ClaimChanges)
def _claim_changes(entry: EntryContext, body: ClaimChanges) -> ChangeTracker:
    state = entry.state
    state.check_exists(entry.database_id)
    if not entry.is_duplicate:
        return state.trackers.claim(entry.database_id, body, entry.header.request, state.stored_databases())
    if entry.database_id not in state.trackers.by_view:
        raise invalid_entry("the request id of a claim was used for another entry")
    return state.trackers.by_view[entry.database_id]


@_applies(ReleaseChanges)
def _release_changes(entry: EntryContext, body: ReleaseChanges) -> None:
    entry.state.trackers.release(entry.database_id, body)


@_applies(ClaimLinkChanges)
def _claim_link_changes(entry: EntryContext, body: ClaimLinkChanges) -> GroupClaim:
    state = entry.state
    if entry.is_duplicate:
        claim = state.trackers.links.claimed(body, entry.header.request, entry.index)
    else:
        claim = state.trackers.claim_for_link(body, entry.header.request, entry.index, state.stored_databases())
    return replace(claim, is_receiving=state.is_receiving)


@_applies(ReleaseLinkChanges)
def _release_link_changes(entry: EntryContext, body: ReleaseLinkChanges) -> None:
    entry.state.trackers.links.release(body)


@_applies(ForgetLinkTrackers)
def _forget_link_trackers(entry: EntryContext, body: ForgetLinkTrackers) -> None:
    entry.state.trackers.forget_links(body.trackers)


# --- slot moves -------------------------------------------------------------------------------------------------------


@_applies(moves.OwnSlots, lambda entry, body: entry.handoff.check_own(entry.state, body))
def _own_slots(entry: EntryContext, body: moves.OwnSlots) -> moves.ChangedSlots:
    entry.state.trackers.links.close_buffers()
    return entry.handoff.own(entry.state, entry.index, body)


@_applies(moves.Fence, lambda entry, body: entry.handoff.check_fence(entry.state, body))
def _fence(entry: EntryContext, body: moves.Fence) -> None:
    entry.state.trackers.links.close_buffers()
    entry.handoff.fence(entry.state, body)


@_applies(moves.ImportPart, lambda entry, body: entry.handoff.check_import(entry.state, body))
def _import_part(entry: EntryContext, body: moves.ImportPart) -> None:
    entry.handoff.import_part(entry.state, entry.index, body)


@_applies(moves.MoveReady, lambda entry, body: entry.handoff.check_ready(entry.state, body))
def _move_ready(entry: EntryContext, body: moves.MoveReady) -> None:
    entry.handoff.ready(entry.state, body)


# A shard that leaves the group can come back with any changes.
@_applies(
    moves.DropSlots, lambda entry, body: entry.handoff.check_drop(entry.state, body), erases=lambda *_: ErasedRange()
)
def _drop_slots(entry: EntryContext, body: moves.DropSlots) -> moves.ChangedSlots:
    entry.state.trackers.links.close_buffers()
    return entry.handoff.drop(entry.state, entry.index, body)


@_applies(moves.DiscardImport)
def _discard_import(entry: EntryContext, body: moves.DiscardImport) -> None:
    entry.handoff.discard(entry.state, body)


@_applies(moves.Dissolve, lambda entry, body: entry.handoff.check_dissolve(entry.state, body))
def _dissolve(entry: EntryContext, body: moves.Dissolve) -> None:
    entry.handoff.dissolve(entry.state, body)
