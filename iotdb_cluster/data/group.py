"""`DataGroup`, the state machine of one data group: its schemas and points are a function of the group's log.

Everything runs on the event loop, except the flush jobs of a checkpoint and the function that `publisher` returns,
which belong on a worker.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import count
from typing import Any

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import Block, Rows
from iotdb_cluster.common.errors import CallerError, CorruptData, Status, SystemFault, check
from iotdb_cluster.common.limits import DECODED_BYTES_MAX, DECODED_MAX, ENTRY_BYTES_MAX, INT64_MIN
from iotdb_cluster.common.packing import pack
from iotdb_cluster.common.request_ids import Admission, refusal
from iotdb_cluster.data.bodies import Body, Kind
from iotdb_cluster.data.checkpoints import (
    Checkpoint,
    ImportBlob,
    SchemaBlob,
    load_newest,
    newest_files,
    write_checkpoint,
)
from iotdb_cluster.data.cleanup import (
    begin_cleanup,
    check_shards,
    close_shards,
    end_cleanup,
    mark_shards,
    remove_devices,
)
from iotdb_cluster.data.cleanup_entries import BeginCleanup, CloseShards, EndCleanup, MarkShards, RemoveDevices
from iotdb_cluster.data.copies import GroupCopy, copy_of
from iotdb_cluster.data.cutting import points_in
from iotdb_cluster.data.digests import Digest
from iotdb_cluster.data.entries import (
    INSERTS,
    AbortStatement,
    AlterSeries,
    BeginStatement,
    CreateSeries,
    DeleteIntent,
    DeleteRetire,
    DeleteUnit,
    DropStorageGroup,
    EnsureSeries,
    EnsureSets,
    Expire,
    ExpirePaths,
    Header,
    IntentKind,
    ListPartition,
    OpenUnit,
    RunStep,
    SetAttributes,
    StageSteps,
    decode_body,
    decode_header,
    decode_points,
    units_of,
)
from iotdb_cluster.data.handoff import Handoff, moves_directory
from iotdb_cluster.data.moves import Discard, Dissolve, DropSlots, Fence, Import, Own, Ready
from iotdb_cluster.data.outcomes import DONE, NotReady, Result, StaleRequest
from iotdb_cluster.data.schema_slot import (
    add_intent,
    alter,
    check_intent,
    check_listing,
    check_retiring,
    create,
    ensure,
    list_partition,
    repeated_intent,
    retire,
    set_attributes,
)
from iotdb_cluster.data.set_lookups import check_sets_not_retiring, ensure_sets
from iotdb_cluster.data.state import GroupState, StorageGroupState, UnitState
from iotdb_cluster.data.statements import abort_statement, begin_statement, run_step, stage_steps
from iotdb_cluster.data.view import GroupView, check_floor
from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.schema import SchemaTree, split_path
from iotdb_cluster.storage import Store, StoreOptions, UnitId

_Creating = EnsureSeries | EnsureSets | CreateSeries
_LIVES = count(1)
_MOVING = (Kind.OWN, Kind.FENCE, Kind.IMPORT, Kind.READY, Kind.DROP_SLOTS, Kind.DISCARD, Kind.DISSOLVE)
_STATEMENTS = (Kind.BEGIN_STATEMENT, Kind.STAGE_STEPS, Kind.ABORT_STATEMENT, Kind.RUN_STEP)
_CLEANUPS = (Kind.BEGIN_CLEANUP, Kind.MARK_SHARDS, Kind.CLOSE_SHARDS, Kind.REMOVE_DEVICES, Kind.END_CLEANUP)
_NEEDS_REQUEST = frozenset(
    {
        *INSERTS,
        Kind.ENSURE_SERIES,
        Kind.ENSURE_SETS,
        Kind.CREATE_SERIES,
        Kind.ALTER_SERIES,
        Kind.SET_ATTRIBUTES,
        Kind.DELETE_INTENT,
        Kind.BEGIN_STATEMENT,
        Kind.STAGE_STEPS,
        Kind.EXPIRE,
        Kind.EXPIRE_PATHS,
    }
)


@dataclass(frozen=True, slots=True)
class GroupOptions:
    """Settings of a replica. They do not influence the results of `apply`."""

    store: StoreOptions = field(default_factory=StoreOptions)


class DataGroup(GroupView):
    """One replica of a data group, created by `open`.

    `applied` is the log index of the last applied entry. After a restart it is that of the newest checkpoint, from
    which the log is replayed. Each entry meets the same state as the first time and so has the same outcome, and the
    storage skips points that its files have already.
    """

    def __init__(
        self, number: int, files: FileSystem, directory: str, store: Store, state: GroupState, index: int, term: int
    ) -> None:
        super().__init__(number, store, state, Handoff(files, moves_directory(directory), store))
        self.life = next(_LIVES)  # identifies this object within the process; never reused
        self.applied = index
        self.applied_term = term
        self._files = files
        self._directory = directory
        self._published = index
        self.last_drop = 0  # log index of the last database drop since opening; not replicated
        self.last_deletions: dict[int, int] = {}  # the same for deletions of points, by database
        self.inserted: dict[int, int] = {}  # points by slot since opening, to measure load; not replicated
        # Shards and blocks of validated inserts, keyed by `id(payload)`. The payload is kept too, so that its id cannot
        # be reused. Not replicated.
        self._decoded: Cache[int, tuple[bytes, Sequence[Header], Sequence[Sequence[Block]]]]
        self._decoded = Cache("decoded_inserts", entries_max=DECODED_MAX)
        self._schema_files: dict[int, int] = {}  # database -> index of its file in the newest checkpoint
        self._import_files: dict[int, int] = {}  # move -> the same
        self._handlers: dict[Kind, Callable[[int, Header, Any, bool], Any]] = {
            Kind.ENSURE_SERIES: self._ensure,
            Kind.ENSURE_SETS: self._ensure_sets,
            Kind.CREATE_SERIES: self._create,
            Kind.ALTER_SERIES: self._alter,
            Kind.SET_ATTRIBUTES: self._set_attributes,
            Kind.LIST_PARTITION: self._list_partition,
            Kind.OPEN_UNIT: self._open_unit,
            Kind.DELETE_INTENT: self._delete_intent,
            Kind.DELETE_UNIT: self.delete_unit,
            Kind.DELETE_RETIRE: self._delete_retire,
            Kind.DROP_STORAGE_GROUP: self._drop_storage_group,
            Kind.EXPIRE: self._expire,
            Kind.EXPIRE_PATHS: self._expire_paths,
            **dict.fromkeys(_STATEMENTS, self._statement),
            **dict.fromkeys(_CLEANUPS, self._cleanup),
            **dict.fromkeys(_MOVING, self._move),
        }

    @classmethod
    def open(cls, number: int, files: FileSystem, directory: str, options: GroupOptions | None = None) -> DataGroup:
        """Open a replica from its newest checkpoint, or create it. Raises SystemFault or CorruptData.

        Corrupt shards are in `store.corrupt`; the others can be used. Shards that only the store has were opened after
        the checkpoint, and the replay opens them again. Shards that only the checkpoint has were dropped after it.
        """
        options = options or GroupOptions()
        try:
            files.make_directories(directory)
            files.sync_directory(directory.rpartition("/")[0] or "/")
        except OSError as error:
            raise SystemFault(f"group {number}: {directory} cannot be created: {error}") from error
        store = Store.open(files, f"{directory}/units", options.store)
        found = load_newest(files, directory)
        if found is None:
            state, index, term = GroupState(), 0, 0
        else:
            head, schemas, imports = found
            state = GroupState.from_json(head, [SchemaTree.load(blob) for blob in schemas], imports)
            index, term = head["position"]
        store.restore({UnitId(*key): unit.generation for key, unit in sorted(state.units.items())})
        group = cls(number, files, directory, store, state, index, term)
        if found is not None:
            group._schema_files = dict(head["schemas"])
            group._import_files = {move: one.changed for move, one in state.imports.items()}
        return group

    # --- applying -----------------------------------------------------------------------------------------------------

    def apply(self, index: int, term: int, payload: bytes) -> Result:
        """Apply the committed entry at (index, term), completely or not at all. An empty payload only sets `applied`.

        A refused entry returns a result with the error. Raises CorruptData for an entry that this release cannot read:
        the replica must stop, or it would diverge from the others. Raises InvariantViolation for a bug.
        """
        check(index > self.applied, "group %d applies entry %d after entry %d", self.number, index, self.applied)
        result = self._apply(index, payload) if payload else DONE
        self.applied, self.applied_term = index, term
        return result

    def apply_many(self, first: int, terms: Sequence[int], payloads: Sequence[bytes]) -> list[Result]:
        """Apply consecutive entries from index `first`, as `apply` does. Configuration changes are empty payloads."""
        check(first > self.applied, "group %d applies entry %d after entry %d", self.number, first, self.applied)
        results: list[Result] = []
        add = results.append
        for index, (term, payload) in enumerate(zip(terms, payloads, strict=True), first):
            add(self._apply(index, payload) if payload else DONE)
            self.applied, self.applied_term = index, term
        return results

    def _apply(self, index: int, payload: bytes) -> Result:
        kind, header = decode_header(payload)
        request = header.request
        repeat = False
        if request.node:
            admission = self._state.requests.admit(request)
            if admission is not Admission.NEW:
                if admission is not Admission.APPLIED:
                    return Result(error=StaleRequest(refusal(request, admission).message))
                if kind in INSERTS:
                    return DONE
                repeat = True
        elif kind in _NEEDS_REQUEST:
            return Result(error=_bad(f"an entry of kind {kind.name} has no request id"))
        try:
            if kind in INSERTS:
                self._insert(index, kind, header, payload)
                value: Any = "done"
            else:
                value = self._handlers[kind](index, header, _body(kind, payload), repeat)
        except CallerError as error:
            return Result(error=error)
        if request.node and not repeat:
            self._state.requests.record(request)
        return DONE if value == "done" else Result(value)

    def _insert(self, index: int, kind: Kind, header: Header, payload: bytes) -> None:
        decoded = self._decoded.pop(id(payload))
        try:
            units = units_of(kind, header, payload) if decoded is None else decoded[1]
            for unit in units:
                check_floor(self._state.writable_unit(unit), unit)
            by_unit = decode_points(kind, payload) if decoded is None else decoded[2]
        except CorruptData as error:
            raise _bad(str(error)) from None
        inserted = self.inserted
        for unit, blocks in zip(units, by_unit, strict=True):
            shard = UnitId(unit.storage_group, unit.partition)
            self._state.units[shard].marked = False
            self.store.write(shard, unit.slot_epoch, index, blocks)
            inserted[unit.slot] = inserted.get(unit.slot, 0) + points_in(blocks)

    # --- entry handlers: each returns the result's value, or raises CallerError and changes nothing -------------------

    def _schema(self, header: Header) -> StorageGroupState:
        """Return the schema state of the header's database. Raises like `schema`, or error 304 if it has no series."""
        known = self._schema_here(header.storage_group, header.slot, header.slot_epoch)
        if known is None:
            raise CallerError(
                Status.TIMESERIES_NOT_EXIST, f"no series has been created in storage group {header.storage_group}"
            )
        return known

    def _schema_or_new(self, header: Header, body: _Creating, index: int) -> StorageGroupState:
        known = self._schema_here(header.storage_group, header.slot, header.slot_epoch)
        if known is None:
            known = StorageGroupState(header.slot, SchemaTree(body.storage_group), changed=index)
            self._state.storage_groups[header.storage_group] = known
        _check_same_path(known, body)
        return known

    def _ensure(self, index: int, header: Header, body: EnsureSeries, repeat: bool) -> Any:
        return ensure(self._schema_or_new(header, body, index), body, index, repeat)

    def _ensure_sets(self, index: int, header: Header, body: EnsureSets, repeat: bool) -> Any:
        return ensure_sets(self._schema_or_new(header, body, index), body, index, repeat)

    def _create(self, index: int, header: Header, body: CreateSeries, repeat: bool) -> Any:
        return create(self._schema_or_new(header, body, index), body, index, repeat)

    def _alter(self, index: int, header: Header, body: AlterSeries, repeat: bool) -> Any:
        return "done" if repeat else alter(self._schema(header), body, index)

    def _set_attributes(self, index: int, header: Header, body: SetAttributes, repeat: bool) -> Any:
        return set_attributes(self._schema(header), body, index, repeat)

    def _list_partition(self, index: int, header: Header, body: ListPartition, repeat: bool) -> Any:
        del index, repeat
        return list_partition(self._schema(header), header, body)

    def _open_unit(self, index: int, header: Header, body: OpenUnit, repeat: bool) -> Any:
        del repeat
        self.open_if_closed(index, header, body)
        return "done"

    def open_if_closed(self, index: int, header: Header, body: OpenUnit) -> UnitState:
        unit = self._state.opening(header, body)
        self.store.open_unit(
            UnitId(header.storage_group, header.partition), (header.slot_epoch, index), unit.generation
        )
        return unit

    def _delete_intent(self, index: int, header: Header, body: DeleteIntent, repeat: bool) -> Any:
        del index
        state = self._schema(header)
        return repeated_intent(state, header.request) if repeat else add_intent(state, header, body)

    def delete_unit(self, index: int, header: Header, body: DeleteUnit, repeat: bool) -> Any:
        """Apply a delete intent to one shard, opening the shard if necessary."""
        del repeat
        known = self._state.units.get((header.storage_group, header.partition))
        last = body.opening.last_intent if known is None else known.last_intent
        if last < body.previous:
            raise NotReady(f"delete {body.number} comes after {body.previous}, the shard has {last}")
        unit = self.open_if_closed(index, header, body.opening)
        if unit.last_intent >= body.number:
            return "done"
        delete = body.delete
        where = UnitId(header.storage_group, header.partition)
        pattern = "|".join(pattern.regex() for pattern in delete.patterns)
        self.store.delete(where, header.slot_epoch, index, pattern, delete.low, delete.high)
        self.last_deletions[header.storage_group] = index
        unit.last_intent = body.number
        if delete.intent is IntentKind.TIMESERIES:
            unit.floor = max(unit.floor, body.number)
        return "done"

    def _delete_retire(self, index: int, header: Header, body: DeleteRetire, repeat: bool) -> Any:
        del repeat
        return retire(self._schema(header), body, index)

    def _statement(self, index: int, header: Header, body: Body, repeat: bool) -> Any:
        match body:
            case BeginStatement():
                return begin_statement(self._schema(header), header, repeat)
            case StageSteps() if not repeat:
                stage_steps(self._schema(header), header, body, index)
            case AbortStatement():
                abort_statement(self._schema(header), body)
            case RunStep():
                run_step(self._schema(header), header, body, index)
        return "done"

    def _cleanup(self, index: int, header: Header, body: Body, repeat: bool) -> Any:
        del repeat
        match body:
            case BeginCleanup():
                begin_cleanup(self._schema(header), body)
            case MarkShards():
                mark_shards(self._state, header.storage_group, body)
            case CloseShards():
                return close_shards(self._state, self.store, index, header.storage_group, body)
            case RemoveDevices():
                return remove_devices(self._schema(header), body, index)
            case EndCleanup():
                return end_cleanup(self._schema(header), body)
        return "done"

    def _drop_storage_group(self, index: int, header: Header, body: DropStorageGroup, repeat: bool) -> Any:
        del repeat
        self.handoff.drop_storage_group(self._state, index, header.storage_group, body.meta_index)
        self.last_drop = index
        self.last_deletions.pop(header.storage_group, None)
        return "done"

    def _move(self, index: int, header: Header, body: Body, repeat: bool) -> Any:
        """Apply an entry about slot moves."""
        del header, repeat
        handoff, state = self.handoff, self._state
        self.moving_entries += 1
        match body:
            case Own():
                return handoff.own(state, index, body)
            case Fence():
                handoff.fence(state, body)
            case Import():
                handoff.take_part(state, index, body)
            case Ready():
                handoff.ready(state, body)
            case DropSlots():
                return handoff.drop(state, index, body)
            case Discard():
                handoff.discard(state, body)
            case Dissolve():
                handoff.dissolve(state, body)
        return "done"

    def _expire(self, index: int, header: Header, body: Expire, repeat: bool) -> Any:
        self._state.check_exists(header.storage_group)
        if repeat or body.before == INT64_MIN:
            return "done"
        self.last_deletions[header.storage_group] = index
        for (storage_group, partition), unit in sorted(self._state.units.items()):
            slot = self._state.slots[unit.slot]
            if storage_group == header.storage_group and not slot.fence:  # the next owner of a fenced slot expires it
                self.store.expire(UnitId(storage_group, partition), slot.epoch, index, body.before)
        return "done"

    def _expire_paths(self, index: int, header: Header, body: ExpirePaths, repeat: bool) -> Any:
        self._state.check_exists(header.storage_group)
        self.last_deletions[header.storage_group] = index
        for partition in () if repeat else body.partitions:
            unit = self._state.units.get((header.storage_group, partition))
            if unit is not None and not (slot := self._state.slots[unit.slot]).fence:
                where = UnitId(header.storage_group, partition)
                self.store.delete(where, slot.epoch, index, body.pattern, INT64_MIN, body.before - 1)
        return "done"

    # --- before a proposal --------------------------------------------------------------------------------------------

    def validate(self, payload: bytes, built: Sequence[Sequence[Block]] | None = None) -> None:
        """Check a payload against the leader's present state, before it is proposed. Changes nothing.

        `built` has the blocks, by shard, from which this node has just encoded an insert; they need no validation.

        Covers lengths, types, UTF-8, limits, slot ownership, the shard, the floor, and series that are being deleted.
        After that `apply` refuses the entry only if the state has changed in between. Raises Moved, StaleSchema,
        NotReady, Retiring, StaleRequest, or another CallerError.
        """
        if len(payload) > ENTRY_BYTES_MAX:
            raise _bad(f"an entry of {len(payload)} bytes is larger than {ENTRY_BYTES_MAX}")
        try:
            kind, header = decode_header(payload)
        except CorruptData as error:
            raise _bad(str(error)) from None
        request = header.request
        if request.node:
            admission = self._state.requests.admit(request)
            if admission is Admission.APPLIED:
                return
            if admission is not Admission.NEW:
                raise StaleRequest(refusal(request, admission).message)
        elif kind in _NEEDS_REQUEST:
            raise _bad(f"an entry of kind {kind.name} has no request id")
        if kind in INSERTS:
            self._validate_points(kind, header, payload, built)
        else:
            self._validate_body(header, _body(kind, payload))

    def _validate_points(
        self, kind: Kind, header: Header, payload: bytes, built: Sequence[Sequence[Block]] | None
    ) -> None:
        try:
            units = units_of(kind, header, payload)
            for unit in units:
                open_unit = self._state.writable_unit(unit)
                self.check_synced(unit.slot, unit.slot_epoch)
                check_floor(open_unit, unit)
            if built is None:
                built = decode_points(kind, payload, strict=True)
            elif not all(isinstance(block, Rows) for blocks in built for block in blocks):
                return  # `apply` decodes tablets from the entry, so that memtables share their bytes with the log
        except CorruptData as error:
            raise _bad(str(error)) from None
        if len(payload) <= DECODED_BYTES_MAX:
            self._decoded.put(id(payload), (payload, units, built))

    def _validate_body(self, header: Header, body: Body) -> None:
        state = self._state
        if self._validate_move(body) or isinstance(body, DropStorageGroup):
            return
        state.check_exists(header.storage_group)
        if isinstance(body, Expire | ExpirePaths):
            return
        if isinstance(body, MarkShards | CloseShards):
            check_shards(state, header.storage_group, body)
            return
        state.check_slot(header.slot, header.slot_epoch)
        self.check_synced(header.slot, header.slot_epoch)
        if isinstance(body, OpenUnit | DeleteUnit):
            unit = state.units.get((header.storage_group, header.partition))
            if (
                unit is not None
                and unit.generation == (body if isinstance(body, OpenUnit) else body.opening).generation
            ):
                state.check_same_slot(header.slot, unit.slot)
            return
        if isinstance(body, _Creating):
            known = self._schema_here(header.storage_group, header.slot, header.slot_epoch)
            if known is not None:
                _check_same_path(known, body)
                if isinstance(body, EnsureSets):
                    check_sets_not_retiring(known, body.requests())
                else:
                    check_retiring(known, body.series)
            return
        known = self._schema(header)
        if isinstance(body, AlterSeries):
            known.check_not_retiring(split_path(body.path))
        elif isinstance(body, ListPartition):
            check_listing(known, header)
        elif isinstance(body, DeleteIntent):
            check_intent(known, header.storage_group, body)

    def _validate_move(self, body: Body) -> bool:
        """Validate an entry about slot moves. Return False if the entry is of another kind."""
        handoff, state = self.handoff, self._state
        match body:
            case Own():
                handoff.check_own(state, body)
            case Fence():
                handoff.check_fence(state, body)
            case Import():
                handoff.check_import(state, body)
            case Ready():
                handoff.check_ready(state, body)
            case DropSlots():
                handoff.check_drop(state, body)
            case Dissolve():
                handoff.check_dissolve(state, body)
            case Discard():
                pass
            case _:
                return False
        return True

    # --- checkpoints --------------------------------------------------------------------------------------------------

    def freeze(self) -> Checkpoint:
        """Capture a checkpoint of the state at `applied`, with jobs that flush all current memtables.

        The caller executes the jobs in order, `job.run()` on a worker and `job.finish()` on the loop. After these and
        all earlier jobs, a worker calls the function that `publisher` returns. From then on the log up to
        `checkpoint.index` is not needed.
        """
        schemas = []
        for number, one in sorted(self._state.storage_groups.items()):
            saved = self._schema_files.get(number, -1)
            fresh = saved >= 0 and one.changed <= saved
            index, tree = (saved, None) if fresh else (self.applied, one.tree.snapshot())
            schemas.append(SchemaBlob(number, index, tree))
        imports = []
        for move, arriving in sorted(self._state.imports.items()):
            fresh = self._import_files.get(move) == arriving.changed
            parts = None if fresh else replace(arriving, found=dict(arriving.found))
            imports.append(ImportBlob(move, arriving.changed, parts))
        return Checkpoint(
            self.applied, self.applied_term, self._head(), tuple(schemas), tuple(imports), self.store.seal()
        )

    def publisher(self, checkpoint: Checkpoint) -> Callable[[], None]:
        """Return a function that writes the checkpoint to disk. Run it on a worker; it raises SystemFault on failure.

        Raises InvariantViolation if a shard still has unflushed points up to the checkpoint's index, unless its files
        are absent.
        """
        for key in self._state.units:
            oldest = self.store.oldest_unflushed(UnitId(*key))
            if oldest is None or oldest > checkpoint.index:
                continue
            check(
                self.store.is_absent(UnitId(*key)),  # repair fetches a copy that goes at least up to here
                "group %d: checkpoint at %d, but shard %s still has index %s in memory",
                self.number,
                checkpoint.index,
                key,
                oldest,
            )

        def publish() -> None:
            self.store.settle()
            try:
                write_checkpoint(self._files, self._directory, checkpoint)
            except OSError as error:
                raise SystemFault(f"group {self.number}: checkpoint {checkpoint.index} failed: {error}") from error
            self._schema_files = {blob.storage_group: blob.index for blob in checkpoint.schemas}
            self._import_files = {one.move: one.index for one in checkpoint.imports}
            self._published = checkpoint.index

        return publish

    @property
    def published(self) -> int:
        """The index of the newest checkpoint on disk, from which a restart begins."""
        return self._published

    @property
    def directory(self) -> str:
        return self._directory

    def read_checkpoint(self) -> tuple[int, int, list[tuple[str, bytes]]]:
        """Read the newest checkpoint as (index, term, files), for `copy`. Call on a worker. Raises CorruptData."""
        try:
            return newest_files(self._files, self._directory)
        except OSError as error:
            raise SystemFault(f"group {self.number}: the newest checkpoint cannot be read: {error}") from error

    def copy(self, checkpoint: tuple[int, int, list[tuple[str, bytes]]]) -> GroupCopy:
        """Pin the files that belong to the result of `read_checkpoint`; no checkpoint may be published in between."""
        return copy_of(self.store, *checkpoint)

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
        self.store.collect()
        return checkpoint.index

    def dump_state(self) -> bytes:
        """Serialize the state at `applied`, without the points. Equal replicas give equal bytes."""
        trees = [one.tree.dump() for _, one in sorted(self._state.storage_groups.items())]
        return pack(self._head(), trees + self._imports())

    def _head(self) -> dict[str, Any]:
        return {**self._state.to_json(), "position": [self.applied, self.applied_term]}

    def _imports(self) -> list[bytes]:
        return [one.dump() for _, one in sorted(self._state.imports.items())]

    def digest(self) -> str:
        """Hash the logical content at `applied`. Equal replicas give equal hashes, regardless of their file layout."""
        with self.digester() as digest:
            return digest.compute()

    def digester(self) -> Digest:
        """Pin the current content for a digest that can be computed while the group continues to apply entries."""
        return Digest(self.store, self._state.units, self.trees(), self._head(), self._imports())

    def trees(self) -> dict[int, SchemaTree]:
        """Return the schemas of the databases whose schema slot this group owns, by id. Do not modify them."""
        return {number: one.tree for number, one in self._state.storage_groups.items()}


def _check_same_path(known: StorageGroupState, body: _Creating) -> None:
    if known.tree.storage_group != body.storage_group:
        raise _bad(f"the storage group is {known.tree.storage_group}, not {body.storage_group}")


def _bad(message: str) -> CallerError:
    return CallerError(Status.EXECUTE_STATEMENT_ERROR, message)


def _body(kind: Kind, payload: bytes) -> Body:
    try:
        return decode_body(kind, payload)
    except CorruptData as error:
        raise _bad(str(error)) from None
