"""The state of a data group without its points, and its serialized form in checkpoints and snapshots.

Only applied entries change it, so all replicas have equal states at equal log positions.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import compress, groupby, repeat
from operator import attrgetter, itemgetter
from typing import Any

import msgspec

from iotdb_cluster.common.cache import Memo
from iotdb_cluster.common.errors import CallerError, CorruptData, Moved, StaleSchema, Status
from iotdb_cluster.common.packing import SlicedList, convert_json, pack, unpack
from iotdb_cluster.common.request_ids import RequestWindow
from iotdb_cluster.common.shard_keys import key_partition, key_text, shard_key
from iotdb_cluster.data.change_tracking import ChangeTrackers
from iotdb_cluster.data.cleanup_entries import BeginCleanup
from iotdb_cluster.data.correction_entries import Correction
from iotdb_cluster.data.entries import DeleteIntent, EntryHeader, InstalledCounts, IntentKind, OpenShard
from iotdb_cluster.data.moves import SlotRuns, runs_of
from iotdb_cluster.data.outcomes import NotReady, Retiring
from iotdb_cluster.data.receipt_entries import Receipt
from iotdb_cluster.data.shards import Sharding
from iotdb_cluster.data.statement_steps import OpenStatement
from iotdb_cluster.data.undo_attributes import WritersByKey
from iotdb_cluster.data.undo_ledger import UndoLedger
from iotdb_cluster.data.undo_watches import UndoWatches
from iotdb_cluster.schema import PathPattern, SchemaTree

STATE_VERSION = 3
_READABLE_VERSIONS = (2, 3)  # 3 added slot moves
_SHARD_FIELDS = 8  # the numbers in the JSON form of a `ShardState` that precede `corrected`


def retired_shard(key: int) -> StaleSchema:
    """Return the error for a request to a shard that a cleanup may have removed since it was looked up."""
    return StaleSchema(f"shard {key_text(key)} may have been retired since it was looked up: try again")


@dataclass(frozen=True, slots=True)
class SlotState:
    """The last decision about a slot in this group's log: it is owned here since `epoch`, or moved away at `epoch`.

    If an owned slot is fenced, `move` is the move and `fence` the epoch that the next owner will have. Otherwise both
    are 0.
    """

    epoch: int
    meta_index: int
    owned: bool = True
    move: int = 0
    fence: int = 0


@dataclass(slots=True)
class MoveImport:
    """The parts of a move's export that the target group has received so far, out of `parts`.

    `changed` is the log index of the last change. `ready` is the checksum of the staged manifests, once READY is
    applied.
    """

    slots: SlotRuns
    export: int
    parts: int
    changed: int
    ready: int | None = None
    received: dict[int, bytes] = field(default_factory=dict)

    @property
    def is_complete(self) -> bool:
        return len(self.received) == self.parts

    def content(self) -> bytes:
        """Join the parts into the export. The import must be complete."""
        return b"".join(self.received[part] for part in range(self.parts))

    def to_json(self, move: int) -> list[Any]:
        return [move, self.changed, [list(run) for run in self.slots], self.export, self.parts, self.ready]

    def dump(self) -> bytes:
        """Serialize the received parts for a checkpoint."""
        return pack(sorted(self.received), [self.received[part] for part in sorted(self.received)])

    @classmethod
    def from_json(cls, value: list[Any], dumped: bytes | memoryview) -> tuple[int, MoveImport]:
        move, changed, slots, export, parts, ready = value
        numbers, buffers = unpack(dumped)
        received = {int(part): bytes(data) for part, data in zip(numbers, buffers, strict=True)}
        return move, cls(convert_json(slots, SlotRuns), export, parts, changed, ready, received)


@dataclass(frozen=True, slots=True)
class ShardState:
    """The replicated state of an open shard, which decides whether it accepts an insert.

    A shard with a bucket above 0 also has its partition's `layout`, in case the schema slot loses it.
    """

    slot: int
    floor: int
    last_intent: int
    layout: tuple[int, int] | None = None
    generation: int = 0
    cleanup: int = 0  # the last cleanup that marked the shard or preceded its opening
    marked: bool = False  # there was no insert since the mark of that cleanup
    corrected: tuple[int, ...] = ()  # the position of the last step of a correction that it applied
    installed: InstalledCounts | None = None  # if a restore opened it with files

    def to_json(self) -> list[Any]:
        if not (self.layout or self.cleanup or self.corrected or self.installed is not None):
            return [self.slot, self.floor, self.last_intent]
        optional: Sequence[int] = self.layout or ()
        if self.cleanup or self.corrected:
            optional = (*(self.layout or (0, 0)), self.generation, self.cleanup, int(self.marked), *self.corrected)
        named = [] if self.installed is None else [{"installed": msgspec.to_builtins(self.installed)}]
        return [self.slot, self.floor, self.last_intent, *optional, *named]

    @classmethod
    def from_json(cls, value: Sequence[Any]) -> ShardState:
        if isinstance(value[-1], dict):
            return replace(cls.from_json(value[:-1]), installed=convert_json(value[-1]["installed"], InstalledCounts))
        slot, floor, last_intent, buckets, fill, generation, cleanup, marked, *_ = *value, 0, 0, 0, 0, 0
        layout = (buckets, fill) if buckets else None
        return cls(slot, floor, last_intent, layout, generation, cleanup, bool(marked), tuple(value[_SHARD_FIELDS:]))


@dataclass(frozen=True, slots=True)
class ListedShard:
    """A shard's record in the directory of its database's schema slot.

    The shard is opened with `floor` and `last_intent`. `assigned` is the latest intent that affects it.
    """

    slot: int
    floor: int
    last_intent: int
    assigned: int
    generation: int = 0  # the database's last cleanup when the partition was listed

    def to_json(self) -> list[int]:
        fields = [self.slot, self.floor, self.last_intent, self.assigned]
        return [*fields, self.generation] if self.generation else fields


class SharedValues:
    """One object for each distinct value that is read from a checkpoint, which most shards have in common."""

    def __init__(self) -> None:
        self.numbers = Memo[int, int](int)
        self.listed_shards = Memo[tuple[int, ...], ListedShard](lambda fields: ListedShard(*fields))
        self._shard_states = Memo[tuple[int, ...], ShardState](ShardState.from_json)

    def shard_state(self, value: list[Any]) -> ShardState:
        return ShardState.from_json(value) if isinstance(value[-1], dict) else self._shard_states[tuple(value)]


def in_key_order(shards: Iterable[tuple[int, int]]) -> Iterator[list[tuple[int, int]]]:
    """Sort the keys of shards, and yield those of each database. One sort of all would keep other threads waiting."""
    by_database: dict[int, list[tuple[int, int]]] = {}
    for key in shards:
        by_database.setdefault(key[0], []).append(key)
    return (sorted(by_database[database_id]) for database_id in sorted(by_database))


@dataclass(slots=True)
class Intent:
    """A delete that has started in a database's schema slot and is not finished yet.

    `partitions` maps the key of each affected shard to the number of the previous intent there. `request` is the (node,
    start, sequence) of the request that began it.
    """

    number: int
    delete: DeleteIntent
    partitions: dict[int, int]
    request: tuple[int, int, int]


@dataclass(slots=True)
class DatabaseState:
    """A database's state in its schema slot. `changed` is the log index at which the tree last changed."""

    slot: int
    tree: SchemaTree
    epoch: int = 0
    last_intent: int = 0
    changed: int = 0
    intents: dict[int, Intent] = field(default_factory=dict)
    directory: dict[int, ListedShard] = field(default_factory=dict)  # by shard key
    sharding: Sharding = field(default_factory=Sharding)
    retiring: list[tuple[PathPattern, int]] = field(default_factory=list)
    statements: dict[int, OpenStatement] = field(default_factory=dict)  # oldest first; numbered like the intents
    corrections: dict[int, Correction] = field(default_factory=dict)  # by statement; unfinished if that has ended
    receipts: dict[int, Receipt] = field(default_factory=dict)  # by token
    ledger: UndoLedger = field(default_factory=UndoLedger)
    last_cleanup: int = 0
    cleanup: BeginCleanup | None = None  # the open cleanup, if any
    directory_changes: int = 0  # since this object was created; not stored
    _partitions: list[int] | None = field(default=None, init=False, compare=False)

    @property
    def partition_count(self) -> int:
        return len(self.directory) - self.sharding.further_shards

    def partitions(self) -> list[int]:
        """Return the listed time partitions, ascending. The list is shared and never modified."""
        if self._partitions is None:
            self._partitions = sorted(self.directory)[: self.partition_count]  # further buckets have the highest keys
        return self._partitions

    def version(self, slot_epoch: int, generation: int) -> str:
        """Return the schema's version string. Equal versions imply equal schemas, across replicas and slot moves."""
        return f"{slot_epoch}.{generation}.{self.changed}"

    def add_shard(self, key: int, listed: ListedShard) -> None:
        self.directory[key] = listed
        self.sharding.note_listed(key, listed.slot)
        self.directory_changes += 1
        self._partitions = None

    def change_shard(self, key: int, **changes: int) -> None:
        """Replace some fields of a listed shard."""
        self.directory[key] = replace(self.directory[key], **changes)

    def shards_of(self, partition: int) -> list[int]:
        """Return the keys of a partition's listed shards."""
        spread = self.sharding.spread.get(partition)
        further = [shard_key(partition, bucket) for bucket in spread.slots] if spread else []
        return [partition, *further] if partition in self.directory else []

    def remove_partition(self, partition: int) -> None:
        """Remove a partition's shards from the directory and from the open deletes."""
        for key in self.shards_of(partition):
            del self.directory[key]
            for intent in self.intents.values():
                intent.partitions.pop(key, None)
        self.sharding.remove(partition)
        self.directory_changes += 1
        self._partitions = None

    def is_locked(self, key: int) -> bool:
        """Return whether the open cleanup may close this shard."""
        return self.cleanup is not None and key_partition(key) in self.cleanup.partitions

    def opening(self, key: int) -> OpenShard:
        """Return the entry that opens a listed shard. It cannot reopen one that the open cleanup has closed."""
        listed, cleanup = self.directory[key], self.last_cleanup - self.is_locked(key)
        layout = self.sharding.layout_to_record(key)
        return OpenShard(listed.floor, listed.last_intent, layout, listed.generation, cleanup)

    def check_devices_unlocked(self, devices: Iterable[str]) -> None:
        """Raise Retiring if the open cleanup may remove one of these devices."""
        if self.cleanup is not None and self.cleanup.devices and self.cleanup.locks(list(devices)).any():
            raise Retiring("an expired device is being removed: try again", self.epoch, ())

    def check_not_retiring(self, nodes: tuple[str, ...]) -> None:
        """Raise Retiring if an open DELETE TIMESERIES matches the series."""
        for pattern, number in self.retiring:
            if pattern.matches(nodes):
                raise Retiring(
                    f"{'.'.join(nodes)} is being deleted (delete {number}): try again later",
                    number,
                    tuple(self.intents[number].partitions),
                )

    def add_intent(self, intent: Intent) -> None:
        self.intents[intent.number] = intent
        if intent.delete.intent is IntentKind.TIMESERIES:
            self.retiring.extend((pattern, intent.number) for pattern in intent.delete.patterns)

    def remove_intent(self, number: int) -> Intent | None:
        self.retiring = [item for item in self.retiring if item[1] != number]
        return self.intents.pop(number, None)

    def commit_receipt(self, number: int) -> None:
        """Keep the receipt of a statement, if it has one, because all of its changes will be applied."""
        for receipt in [item for item in self.receipts.values() if item.number == number]:
            self.receipts[receipt.token] = msgspec.structs.replace(receipt, is_committed=True)

    def end_statement(self, number: int) -> None:
        """Dequeue a statement, or let it write the committed steps of its correction first."""
        self.receipts = {
            token: item
            for token, item in self.receipts.items()
            if item.is_committed or item.batch or item.number != number
        }
        if (correction := self.corrections.get(number)) is not None:
            correction.staged = []
            if correction.steps:
                self.statements[number].is_committed = True
                return
            if not correction.is_partial:
                del self.corrections[number]
        del self.statements[number]

    def to_json(self, database_id: int) -> list[Any]:
        return self.capture(database_id)()

    def capture(self, database_id: int) -> Callable[[], list[Any]]:
        """Return a function, for any thread, that serializes the present state. Only that visits each shard."""
        intents = [
            [
                intent.number,
                intent.delete.to_json(),
                [list(item) for item in intent.partitions.items()],
                list(intent.request),
            ]
            for intent in self.intents.values()
        ]
        # Fields of level 6 and above are in a final object, which is omitted if empty, as older nodes expect.
        named = {"statements": msgspec.to_builtins(list(self.statements.values()))}
        named |= {"corrections": msgspec.to_builtins(list(self.corrections.values()))}
        named |= {"receipts": msgspec.to_builtins(list(self.receipts.values()))}
        named |= {"undo": self.ledger.to_json(), "attribute_writers": self.ledger.attributes.copy()}
        named |= {"last_cleanup": self.last_cleanup, "cleanup": self.cleanup and self.cleanup.to_json()}
        named = {name: value for name, value in named.items() if value}
        leading = [database_id, self.slot, self.epoch, self.last_intent, self.changed, intents]
        directory = self.directory.copy()
        sharding = self.sharding.stored_copy()

        def serialize() -> list[Any]:
            listed = [[key, *shard.to_json()] for key, shard in directory.items()]
            return [*leading, listed, *sharding.to_json(), *([named] if named else [])]

        return serialize

    @classmethod
    def from_json(
        cls, value: list[Any], tree: SchemaTree, shared: SharedValues | None = None
    ) -> tuple[int, DatabaseState]:
        database_id, slot, epoch, last_intent, changed, intents, listed, *optional = value
        named = optional.pop() if optional and isinstance(optional[-1], dict) else {}
        state = cls(slot, tree, epoch, last_intent, changed, sharding=Sharding.from_json(optional))
        state.statements = {
            item.number: item for item in convert_json(named.get("statements", []), list[OpenStatement])
        }
        state.corrections = {item.number: item for item in convert_json(named.get("corrections", []), list[Correction])}
        state.receipts = {item.token: item for item in convert_json(named.get("receipts", []), list[Receipt])}
        state.ledger = UndoLedger.from_json(named.get("undo", []))
        state.ledger.attributes.writers = convert_json(named.get("attribute_writers", {}), WritersByKey)
        state.last_cleanup = named.get("last_cleanup", 0)
        state.cleanup = BeginCleanup.from_json(named["cleanup"]) if "cleanup" in named else None
        for number, delete, partitions, (node, start, sequence) in intents:
            body = DeleteIntent.from_json(delete)
            state.add_intent(Intent(number, body, dict(partitions), (node, start, sequence)))
        shared = shared or SharedValues()
        for key, *fields in listed:
            state.add_shard(shared.numbers[key], shared.listed_shards[tuple(fields)])
        return database_id, state


@dataclass(slots=True)
class DataGroupState:
    """The replicated state of a data group, without its points.

    `shards` is keyed by (database id, shard key), and `imports` by move. `dropped` maps database ids to meta indexes.
    `dissolved` is the meta index of the decision to end the group, or 0.
    """

    slots: dict[int, SlotState] = field(default_factory=dict)
    shards: dict[tuple[int, int], ShardState] = field(default_factory=dict)
    databases: dict[int, DatabaseState] = field(default_factory=dict)
    dropped: dict[int, int] = field(default_factory=dict)
    requests: RequestWindow = field(default_factory=RequestWindow)
    imports: dict[int, MoveImport] = field(default_factory=dict)
    dissolved: int = 0
    cleanups: dict[int, int] = field(default_factory=dict)  # by database: the last cleanup seen by this group
    trackers: ChangeTrackers = field(default_factory=ChangeTrackers, compare=False)
    sealed: dict[int, tuple[str, ...]] = field(default_factory=dict)  # by database; see `SealDatabase`
    watches: UndoWatches = field(default_factory=UndoWatches, compare=False)

    @property
    def is_receiving(self) -> bool:
        """Whether meta may have given this group slots that it has not taken over yet."""
        return any(imported.ready is not None for imported in self.imports.values())

    def stored_databases(self) -> Iterator[int]:
        """Yield the ids of the databases that have a schema or a shard in this group, with repetitions."""
        yield from self.databases
        yield from map(itemgetter(0), self.shards)

    def shards_in(self, slots: Container[int]) -> list[tuple[int, int]]:
        """Return the sorted keys of the shards in some slots."""
        return sorted(compress(self.shards, map(slots.__contains__, map(attrgetter("slot"), self.shards.values()))))

    def shards_of(self, database_id: int) -> list[tuple[int, int]]:
        """Return the sorted keys of a database's shards."""
        return sorted(compress(self.shards, map(database_id.__eq__, map(itemgetter(0), self.shards))))

    def change_shard(self, key: tuple[int, int], **changes: Any) -> None:
        """Replace some fields of an open shard."""
        self.shards[key] = replace(self.shards[key], **changes)

    def note_cleanup(self, database: int, number: int) -> None:
        self.cleanups[database] = max(self.cleanups.get(database, 0), number)

    def cleanups_json(self) -> dict[str, Any]:
        """Return the "cleanups" field of a checkpoint or an export. It is omitted if empty, as older nodes expect."""
        return {"cleanups": sorted(self.cleanups.items())} if self.cleanups else {}

    def check_slot(self, slot: int, epoch: int) -> None:
        """Raise Moved if the slot has a later epoch or is fenced, NotReady if `epoch` is not known here yet."""
        slot_state = self.slots.get(slot)
        if slot_state is None:
            raise NotReady(f"slot {slot} is not known here, the request has epoch {epoch}")
        if slot_state.fence and epoch <= slot_state.fence:
            raise Moved(f"slot {slot} is fenced by move {slot_state.move}, its next epoch is {slot_state.fence}")
        if epoch < slot_state.epoch or (epoch == slot_state.epoch and not slot_state.owned):
            raise Moved(f"slot {slot} has epoch {slot_state.epoch} here, the request has {epoch}")
        if epoch > slot_state.epoch:
            raise NotReady(f"slot {slot} has epoch {slot_state.epoch} here, the request has {epoch}")

    def check_exists(self, database_id: int) -> None:
        """Raise CallerError 322 if the database was dropped."""
        if database_id in self.dropped:
            raise CallerError(Status.STORAGE_GROUP_NOT_EXIST, f"storage group {database_id} was deleted")

    def seal(self, database_id: int, measurements: Sequence[str]) -> None:
        earlier = self.sealed.get(database_id)
        is_whole = earlier == () or not measurements
        self.sealed[database_id] = () if is_whole else tuple(sorted({*(earlier or ()), *measurements}))

    def check_unsealed(self, database_id: int, measurements: Iterable[str] = ()) -> None:
        """Raise CallerError for a write to a table or column whose rows an UNDO moves elsewhere."""
        sealed = self.sealed.get(database_id)
        if sealed is not None and not (sealed and set(sealed).isdisjoint(measurements)):
            raise CallerError(Status.STORAGE_GROUP_NOT_READY, "an UNDO has replaced the table or a column: try again")

    def check_not_dissolved(self) -> None:
        """Raise CallerError if the group has ended."""
        if self.dissolved:
            raise CallerError(Status.INTERNAL_SERVER_ERROR, "the group is dissolved and accepts no slots")

    def schema_of(self, database_id: int, slot: int, slot_epoch: int) -> DatabaseState | None:
        """Return a database's schema state, checking the slot only against this group's log and not against meta."""
        self.check_exists(database_id)
        self.check_slot(slot, slot_epoch)
        state = self.databases.get(database_id)
        if state is not None:
            self.check_same_slot(slot, state.slot)
        return state

    def shard_of(self, header: EntryHeader) -> ShardState:
        """Return the open shard that a header addresses. Raises CallerError 322, Moved or NotReady."""
        self.check_exists(header.database_id)
        self.check_slot(header.slot, header.slot_epoch)
        shard = self.shards.get((header.database_id, header.shard_key))
        # A shard can have another slot in each generation.
        if shard is None or shard.generation < header.generation or (shard.generation and shard.slot != header.slot):
            raise NotReady(f"shard {header.shard_key} of storage group {header.database_id} is not open here", True)
        self.check_same_slot(header.slot, shard.slot)
        return shard

    def is_readable(self, database_id: int, shard_key: int, slot: int, slot_epoch: int, schema_epoch: int) -> bool:
        """Recognize quickly the usual case of a read that passes `shard_of` and the shard's floor."""
        shard = self.shards.get((database_id, shard_key))
        slot_state = self.slots.get(slot)
        return (
            shard is not None
            and slot_state is not None
            and shard.slot == slot
            and shard.floor <= schema_epoch
            and slot_state.epoch == slot_epoch
            and slot_state.owned
            and not slot_state.fence
            and database_id not in self.dropped
        )

    def writable_shard(self, header: EntryHeader) -> ShardState:
        """Return the open shard for an insert. Raises StaleSchema if its partition was retired since it was planned."""
        shard = self.shard_of(header)
        if header.generation < shard.generation:
            raise retired_shard(header.shard_key)
        return shard

    @staticmethod
    def check_same_slot(requested: int, actual: int) -> None:
        """Raise CallerError if a request names the wrong slot."""
        if requested != actual:
            raise CallerError(Status.INTERNAL_SERVER_ERROR, f"the request names slot {requested} instead of {actual}")

    def ensure_open(self, header: EntryHeader, body: OpenShard) -> ShardState:
        """Return the header's shard, opening it with `body` if necessary. Raises like `writable_shard`."""
        self.check_exists(header.database_id)
        self.check_slot(header.slot, header.slot_epoch)
        key = (header.database_id, header.shard_key)
        shard = self.shards.get(key)
        if shard is None or shard.generation < body.generation:  # the latter only after a loss of data
            if body.cleanup < self.cleanups.get(header.database_id, 0):
                raise retired_shard(header.shard_key)
            shard = ShardState(header.slot, body.floor, body.last_intent, body.layout, body.generation, body.cleanup)
            self.shards[key] = shard
        elif body.generation < shard.generation:
            raise retired_shard(header.shard_key)
        self.check_same_slot(header.slot, shard.slot)
        return shard

    def _slot_runs(self) -> list[list[int]]:
        """Compress the slot states into runs of consecutive slots with equal states.

        A run is [first slot, last slot, epoch, meta index], followed by [owned, move, fence] unless the slots are owned
        and not fenced.
        """
        runs: list[list[int]] = []
        for state, equal in groupby(sorted(self.slots), self.slots.__getitem__):
            slots = list(equal)
            has_gaps = slots[-1] - slots[0] >= len(slots)
            spans = runs_of(zip(slots, repeat(state.epoch))) if has_gaps else ((slots[0], slots[-1], state.epoch),)
            rest = [] if state.owned and not state.fence else [int(state.owned), state.move, state.fence]
            runs += [[*span, state.meta_index, *rest] for span in spans]
        return runs

    def capture(self) -> dict[str, Any]:
        """Return the present state for `pack_sliced`, which may run on any thread. Only that visits each shard.

        Schema trees and import parts are stored separately, in the order of the lists here.
        """
        shards = self.shards.copy()
        databases = [item.capture(number) for number, item in sorted(self.databases.items())]
        watches = self.watches.capture(self.watches.by_shard)

        def shard_slices() -> Iterator[list[Any]]:
            return ([[*key, *shards[key].to_json()] for key in keys] for keys in in_key_order(shards))

        return {
            "version": STATE_VERSION,
            "slots": self._slot_runs(),
            "units": SlicedList(shard_slices),
            "storage_groups": SlicedList(lambda: ([serialize()] for serialize in databases)),
            "dropped": sorted(self.dropped.items()),
            "requests": self.requests.dump(),
            "imports": [item.to_json(move) for move, item in sorted(self.imports.items())],
            "dissolved": self.dissolved,
            **self.cleanups_json(),
            **self.trackers.to_json(),
            **({"sealed": sorted(self.sealed.items())} if self.sealed else {}),
            **({"watches": SlicedList(lambda: UndoWatches.serialize(watches))} if watches else {}),
        }

    @classmethod
    def from_json(
        cls, value: dict[str, Any], trees: Sequence[SchemaTree], imports: Sequence[bytes | memoryview]
    ) -> DataGroupState:
        """Restore a state of this or the previous format version. Raises CorruptData."""
        try:
            if value["version"] not in _READABLE_VERSIONS:
                raise CorruptData(
                    f"a group's state has unsupported version {value['version']} (supported: {STATE_VERSION})"
                )
            state = cls(requests=RequestWindow.load(value["requests"]), dropped=dict(map(tuple, value["dropped"])))
            for first, last, epoch, meta_index, *rest in value["slots"]:
                owned, move, fence = rest or (1, 0, 0)
                slot = SlotState(epoch, meta_index, bool(owned), move, fence)
                state.slots.update(dict.fromkeys(range(first, last + 1), slot))
            shared = SharedValues()
            for database_id, key, *shard in value["units"]:
                state.shards[shared.numbers[database_id], shared.numbers[key]] = shared.shard_state(shard)
            for fields, tree in zip(value["storage_groups"], trees, strict=True):
                number, database = DatabaseState.from_json(fields, tree, shared)
                state.databases[number] = database
            for dumped, parts in zip(value.get("imports", ()), imports, strict=True):
                move, imported = MoveImport.from_json(dumped, parts)
                state.imports[move] = imported
            state.dissolved = value.get("dissolved", 0)
            state.cleanups = dict(map(tuple, value.get("cleanups", ())))
            state.trackers = ChangeTrackers.from_json(value)
            state.sealed = {database_id: tuple(names) for database_id, names in value.get("sealed", ())}
            state.watches = UndoWatches.from_json(value.get("watches", []))
        except (KeyError, TypeError, ValueError) as error:
            raise CorruptData(f"a group's state cannot be read: {error!r}") from None
        return state
