"""The entries in a data group's log, format version 1.

Every entry starts with the same header of 56 bytes, big-endian:

    u8 version, u8 kind, u16 slot, u32 node, u32 start, u64 sequence, u64 low,
    u64 database id, u32 slot epoch, u32 generation, u32 schema epoch, i64 shard key

(node, start, sequence, low) is the request id. Inserts need one, as do the bodies that declare `needs_request`; the
others are idempotent and also accept `NO_REQUEST`. `slot epoch` identifies the decision of
meta by which the sender assumes that this group owns `slot`. `schema epoch` is the lowest epoch under which any series
of the entry was resolved. For shard keys, see `common.shard_keys`. `generation` distinguishes a partition from a
retired one with the same number; it is 0 below level 6.

The body of an INSERT is binary (`blocks.py`). INSERT_SHARDS, since cluster level 3, writes to several shards
atomically. Its header has only the request id, and is followed by

    u16 shards, and for each: u64 database id, u16 slot, u32 slot epoch, u32 generation, u32 schema epoch,
    i64 shard key, u32 blocks

and the body of an INSERT with the blocks of all shards in this order. INSERT_MARKED, since level 12, is an INSERT whose
body follows a `u64`: the id of the record that makes it undoable, or `RESTORED`. The body of every other kind is a JSON
head made by `packing.pack` from a subclass of `EntryBody`, here or in a module that this one imports.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Mapping, Sequence
from enum import IntEnum
from itertools import accumulate, pairwise
from typing import Annotated, Any, ClassVar, Final, NamedTuple, Self

import msgspec
from msgspec import Meta

from iotdb_cluster.common.blocks import Block
from iotdb_cluster.common.cache import Memo, cached
from iotdb_cluster.common.errors import CallerError, CorruptData
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.packing import convert_json, pack, unpack
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.common.shard_keys import BUCKETS_MAX, FIRST_DEVICES_MAX
from iotdb_cluster.common.value_types import Compressor, DataType, Encoding
from iotdb_cluster.data import change_tracking, cleanup_entries, receipt_entries, undo_entries  # noqa: F401 - entries
from iotdb_cluster.data.blocks import decode_blocks, encode_blocks
from iotdb_cluster.data.bodies import BODY_TYPES, Count, EntryBody, EntryKind, EntryScope, ListBody, Time
from iotdb_cluster.data.correction_entries import (
    RowChange,
    encode_change,
)
from iotdb_cluster.data.link_tracking import SparedRows
from iotdb_cluster.data.moves import ImportPart, Slot
from iotdb_cluster.data.schema_outcomes import (
    CreatedSeries,
    EnsuredSeries,
    RemovedSeries,
    SetLookup,
    ShardListing,
    StartedDelete,
)
from iotdb_cluster.schema import (
    PathPattern,
    SeriesChange,
    SeriesDeclaration,
    SeriesSpec,
    check_measurement,
    check_series_path,
    check_spec,
    interned_declaration,
    is_plain_device,
    is_plain_measurement,
    split_path,
)

VERSION = 1
DECODED_SETS_MAX = 8  # cached bodies of ENSURE_SETS: a leader checks all their paths to validate and again to apply
_HEADER = struct.Struct(">BBHIIQQQIIIq")
HEADER_BYTES = _HEADER.size
ANY_EPOCH: Final = (1 << 32) - 1  # the schema epoch of a request that does not rely on the schema
_SHARD_COUNT = struct.Struct(">H")
_SHARD_HEADER = struct.Struct(">QHIIIqI")
SHARD_HEADER_BYTES = _SHARD_HEADER.size
INSERTS: Final = frozenset({EntryKind.INSERT, EntryKind.INSERT_SHARDS, EntryKind.INSERT_MARKED})
_MARK = struct.Struct(">Q")
RESTORED: Final = INT64_MAX  # the mark of values that an undo brings back, which are no later write


class EntryHeader(NamedTuple):
    """The header of an entry; `request` is `NO_REQUEST` for kinds that need no id."""

    request: RequestId
    database_id: int = 0
    slot: int = 0
    slot_epoch: int = 0
    schema_epoch: int = 0
    shard_key: int = 0
    generation: int = 0


# --- bodies -----------------------------------------------------------------------------------------------------------


class _SeriesBody[Outcome](EntryBody[Outcome], frozen=True):
    """The base class of entries with a list of series. `database` is the path of the header's database."""

    database: str
    series: tuple[SeriesSpec, ...]

    def to_json(self) -> Any:
        return {"path": self.database, "series": [spec.to_json() for spec in self.series]}

    @classmethod
    def from_json(cls, value: Any) -> Self:
        try:
            split_path(value["path"])
            return cls(value["path"], tuple(map(SeriesSpec.from_json, value["series"])))
        except (CallerError, KeyError, TypeError) as error:
            raise CorruptData(f"series in an entry cannot be read: {error!r}") from None


class EnsureSeries(_SeriesBody[EnsuredSeries], frozen=True):
    """An entry that creates the series that are missing. Its result describes all of them, even after a lost race."""

    kind: ClassVar = EntryKind.ENSURE_SERIES
    scope: ClassVar = EntryScope.SLOT
    needs_request: ClassVar = True


class CreateSeriesEntry(_SeriesBody[CreatedSeries], frozen=True):
    """An entry that creates series. Each has its own outcome, and those that already exist fail."""

    kind: ClassVar = EntryKind.CREATE_SERIES
    scope: ClassVar = EntryScope.SLOT
    needs_request: ClassVar = True


class EnsureSets(EntryBody[SetLookup], frozen=True, rename={"database": "storage_group"}):
    """An entry that adds missing measurements to devices. Since level 5.

    `measurements`: (name, type, encoding, compressor, properties). `sets`: (indexes into `measurements`, devices).
    """

    kind: ClassVar = EntryKind.ENSURE_SETS
    scope: ClassVar = EntryScope.SLOT
    needs_request: ClassVar = True
    database: str
    measurements: tuple[tuple[str, DataType, Encoding, Compressor, tuple[tuple[str, str], ...]], ...]
    sets: tuple[tuple[tuple[Count, ...], tuple[str, ...]], ...]

    @classmethod
    def of(cls, database: str, creations: Sequence[tuple[Mapping[str, SeriesDeclaration], Sequence[str]]]) -> Self:
        """Build the entry from (declarations by measurement, devices) pairs without aliases, tags or attributes."""
        numbers: Memo[tuple[str, SeriesDeclaration], int] = Memo(lambda _: len(numbers))
        sets = tuple([(tuple(map(numbers.__getitem__, facts.items())), tuple(devices)) for facts, devices in creations])
        return cls(database, tuple([(name, *facts[:3], facts.properties) for name, facts in numbers]), sets)

    def to_json(self) -> Any:
        return {"storage_group": self.database, "measurements": self.measurements, "sets": self.sets}

    @classmethod
    def from_json(cls, value: Any) -> Self:
        """Decode the entry and validate every path and declaration, so that applying it cannot fail halfway."""
        body = convert_json(value, cls)
        try:
            body._check()
        except (CallerError, IndexError) as error:
            raise CorruptData(f"the series in an entry are invalid: {error!r}") from None
        return body

    def _check(self) -> None:
        split_path(self.database)
        for name, facts in self._declarations():
            check_measurement(name)
            check_spec(facts.to_series(name))
        prefix = f"{self.database}."
        not_plain = {name for name, *_ in self.measurements if not is_plain_measurement(name)}
        for names, devices in self.requests():
            unusual = sorted(not_plain.intersection(names)) if not_plain else []
            for device in devices:
                if not device.startswith(prefix) and device != self.database:
                    raise CorruptData(f"device {device} is not in the database {self.database}")
                for name in unusual if is_plain_device(device) else names:
                    check_series_path(f"{device}.{name}")
            if not names:
                raise CorruptData("an entry has a set without measurements")

    def _declarations(self) -> list[tuple[str, SeriesDeclaration]]:
        return [
            (name, interned_declaration(kind, encoding, compressor, None, tuple(sorted(dict(properties).items()))))
            for name, kind, encoding, compressor, properties in self.measurements
        ]

    def requests(self) -> list[tuple[list[str], tuple[str, ...]]]:
        """Return the series to look up, as a (measurement names, devices) pair for each measurement set."""
        return [([self.measurements[index][0] for index in indexes], devices) for indexes, devices in self.sets]

    def creations(self) -> list[tuple[dict[str, SeriesDeclaration], tuple[str, ...]]]:
        """Return the series to create, as a (declarations by measurement, devices) pair for each measurement set."""
        declarations = self._declarations()
        return [(dict(map(declarations.__getitem__, indexes)), devices) for indexes, devices in self.sets]


class AlterSeries(EntryBody[None], frozen=True):
    """An entry that changes the tags, attributes or alias of a series."""

    kind: ClassVar = EntryKind.ALTER_SERIES
    scope: ClassVar = EntryScope.SCHEMA
    needs_request: ClassVar = True
    path: str
    change: SeriesChange


class SetAttributes(EntryBody[list[str]], frozen=True, omit_defaults=True):
    """An entry that sets attributes of one measurement in many devices, skipping those without it. Since level 5.

    `values` maps a key to the new value for each device. None removes the attribute. The outcome lists the devices
    whose attributes would become too large.
    """

    kind: ClassVar = EntryKind.SET_ATTRIBUTES
    scope: ClassVar = EntryScope.SCHEMA
    needs_request: ClassVar = True
    measurement: str
    values: dict[str, dict[str, str | None]]
    undo: Count = 0  # the record of a load; since level 12


class ListPartition(EntryBody[ShardListing], frozen=True, omit_defaults=True):
    """An entry that adds the header's shard to the directory in the schema slot. `slot` is the shard's own slot.

    Since level 5, the listing of bucket 0 proposes a layout (`buckets`, `fill`) for a new partition, and adds
    the hashes in `devices` to the list of first devices. For another bucket, `slot` is a proposal. The first listing
    decides.

    `recovered`: the (floor, last intent) of a shard that is listed again after a rollback of the schema slot.

    Since level 6, an `exempt` partition is listed even if the database has reached its limit.
    """

    kind: ClassVar = EntryKind.LIST_PARTITION
    scope: ClassVar = EntryScope.SCHEMA
    needs_request: ClassVar = False
    uses_directory: ClassVar = True
    slot: Slot
    buckets: Annotated[int, Meta(ge=1, le=BUCKETS_MAX)] = 1
    fill: Count = 0
    devices: tuple[Annotated[int, Meta(ge=-(1 << 31), lt=1 << 31)], ...] = ()
    recovered: tuple[Count, Count] | None = None
    exempt: bool = False

    def __post_init__(self) -> None:
        if self.buckets > 1 and not 0 < self.buckets * self.fill <= FIRST_DEVICES_MAX:
            raise ValueError(f"a partition cannot have {self.buckets} buckets of {self.fill} enrolled devices")


class OpenShard(EntryBody[None], frozen=True, omit_defaults=True):
    """An entry that opens the header's shard, with the values that LIST_PARTITION returned for it."""

    kind: ClassVar = EntryKind.OPEN_SHARD
    scope: ClassVar = EntryScope.SLOT
    needs_request: ClassVar = False
    floor: Count
    last_intent: Count
    layout: tuple[Count, Count] | None = None  # (buckets, fill) of the partition, only for a bucket above 0
    generation: Count = 0
    cleanup: Count = 0  # the last cleanup at the time of listing; a group with a later one refuses the entry

    @classmethod
    def of(cls, listing: ShardListing) -> Self:
        return cls(listing.floor, listing.last_intent, listing.layout, listing.generation or 0, listing.cleanup)


class InstalledCounts(msgspec.Struct, frozen=True, array_like=True):
    """The content of a shard when it was installed, by which a later attempt verifies and reports it."""

    stored_points: Count  # including the internal series of a table
    points: Count
    rows: Count
    expired: Count


class InstallShard(EntryBody[bool], frozen=True):
    """An entry that opens the header's shard with the files that the replicas have staged under `token`.

    The outcome is whether the shard has installed files, from this entry or an earlier one. Since level 9.
    """

    kind: ClassVar = EntryKind.INSTALL_SHARD
    scope: ClassVar = EntryScope.SLOT
    needs_request: ClassVar = False
    opening: OpenShard
    token: Count
    counts: InstalledCounts


class IntentKind(IntEnum):
    """The kind of a delete: TIMESERIES removes series with all their points, RANGE only the points in [low, high]."""

    TIMESERIES = 1
    RANGE = 2


class DeleteIntent(ListBody[StartedDelete], frozen=True):
    """An entry that starts a delete in the schema slot. Times [low, high] and partitions [first, last] are inclusive.

    A delete of TIMESERIES concerns all partitions and times. In JSON a pattern is [nodes, `below`, `prefix_stars`], the
    last two as 0 or 1.

    `template`, since level 5: refuse the delete if a matching series does not meet this `Choice.template`.

    Since level 11, a final object may follow. With `undo`, the replicas keep what the delete removes. The
    `replacements` are created by the entry that removes the deleted series, so that no write can create them first.
    """

    kind: ClassVar = EntryKind.DELETE_INTENT
    scope: ClassVar = EntryScope.SCHEMA
    needs_request: ClassVar = True
    uses_directory: ClassVar = True
    intent: IntentKind
    patterns: tuple[PathPattern, ...]
    low: Time = INT64_MIN
    high: Time = INT64_MAX
    first: Time = INT64_MIN
    last: Time = INT64_MAX
    template: str | None = None
    undo: Count = 0
    replacements: tuple[SeriesSpec, ...] = ()

    @property
    def regex(self) -> str:
        """A regular expression for the whole paths of the series that it deletes."""
        return "|".join(pattern.regex() for pattern in self.patterns)

    def to_json(self) -> Any:
        patterns = [[pattern.nodes, int(pattern.below), int(pattern.prefix_stars)] for pattern in self.patterns]
        condition = [] if self.template is None else [self.template]
        named = [{"undo": self.undo, "replacements": [spec.to_json() for spec in self.replacements]}] * bool(self.undo)
        return [self.intent, patterns, self.low, self.high, self.first, self.last, *condition, *named]

    @classmethod
    def from_json(cls, value: Any) -> Self:
        if isinstance(value, list) and len(value) > _INTENT_FIELDS and isinstance(named := value[-1], dict):
            try:
                replacements = tuple(map(SeriesSpec.from_json, named["replacements"]))
                undo = convert_json(named["undo"], int)
            except (CallerError, KeyError, TypeError) as error:
                raise CorruptData(f"a delete cannot be read: {error!r}") from None
            return msgspec.structs.replace(cls.from_json(value[:-1]), undo=undo, replacements=replacements)
        has_condition = isinstance(value, list) and len(value) > _INTENT_FIELDS
        fields: Any = convert_json(value, _CONDITIONAL_INTENT) if has_condition else convert_json(value, _INTENT)
        intent, patterns, *rest = fields
        return cls(
            intent, tuple(PathPattern(nodes, bool(below), bool(stars)) for nodes, below, stars in patterns), *rest
        )


_INTENT_FIELDS = 6
_INTENT: Final = tuple[IntentKind, list[tuple[tuple[str, ...], int, int]], Time, Time, Time, Time]
_CONDITIONAL_INTENT: Final = tuple[IntentKind, list[tuple[tuple[str, ...], int, int]], Time, Time, Time, Time, str]


class DeleteInShard(ListBody[None], frozen=True):
    """An entry that applies delete intent `number` to the header's shard.

    `previous` is the preceding intent that affects this shard; a shard that lacks it refuses the entry. A shard that
    already has `number` or a later intent reports success. A closed shard is first opened with `opening`.
    """

    kind: ClassVar = EntryKind.DELETE_SHARD
    scope: ClassVar = EntryScope.SLOT
    needs_request: ClassVar = False
    number: Count
    previous: Count
    delete: DeleteIntent
    opening: OpenShard

    def to_json(self) -> Any:
        return [self.number, self.previous, self.delete.to_json(), self.opening.to_json()]

    @classmethod
    def from_json(cls, value: Any) -> Self:
        number, previous, delete, opening = convert_json(value, tuple[Count, Count, Any, OpenShard])
        return cls(number, previous, DeleteIntent.from_json(delete), opening)


class DeleteRetire(EntryBody[RemovedSeries], frozen=True, omit_defaults=True):
    """An entry that ends a delete once all its shards have applied it. The series' names can then be reused.

    Since level 5, the series of many devices leave the schema in steps. Each removes those of the devices from
    `low` up to, not including, `high`. Only the step without `high` ends the intent.
    """

    kind: ClassVar = EntryKind.DELETE_RETIRE
    scope: ClassVar = EntryScope.SCHEMA
    needs_request: ClassVar = False
    number: Count
    low: str = ""
    high: str | None = None


class BeginStatement(EntryBody[list[int]], frozen=True):
    """An entry that appends a statement to a table's queue. This and the next three kinds exist since level 6."""

    kind: ClassVar = EntryKind.BEGIN_STATEMENT
    scope: ClassVar = EntryScope.SCHEMA
    needs_request: ClassVar = True


class StageSteps(EntryBody[None], frozen=True):
    """An entry that renews a statement's lease and appends encoded steps. After `commit`, all steps will run."""

    kind: ClassVar = EntryKind.STAGE_STEPS
    scope: ClassVar = EntryScope.SCHEMA
    needs_request: ClassVar = True
    number: Count
    steps: tuple[str, ...] = ()
    commit: bool = False


class AbortStatement(EntryBody[None], frozen=True):
    """An entry that removes a statement from its table's queue, unless it is committed."""

    kind: ClassVar = EntryKind.ABORT_STATEMENT
    scope: ClassVar = EntryScope.SCHEMA
    needs_request: ClassVar = False
    number: Count


class RunStep(EntryBody[None], frozen=True):
    """An entry that runs a committed statement's next step if `remaining` are left, and ends it when all are done."""

    kind: ClassVar = EntryKind.RUN_STEP
    scope: ClassVar = EntryScope.SCHEMA
    needs_request: ClassVar = False
    uses_directory: ClassVar = True
    number: Count
    remaining: Count


class DropDatabaseEntry(EntryBody[None], frozen=True):
    """An entry that deletes the schema and shards of a database that meta has dropped, and bars its id permanently."""

    kind: ClassVar = EntryKind.DROP_DATABASE
    scope: ClassVar = EntryScope.GROUP
    needs_request: ClassVar = False
    meta_index: Count


class Expire(EntryBody[None], frozen=True, omit_defaults=True):
    """An entry that deletes the database's previously logged points with time < `before`.

    Since level 8, it ends at the oldest of the `spared` rows, which links have not sent.
    """

    kind: ClassVar = EntryKind.EXPIRE
    scope: ClassVar = EntryScope.DATABASE
    needs_request: ClassVar = True
    before: Time
    spared: tuple[SparedRows, ...] = ()


class ExpirePaths(EntryBody[None], frozen=True, omit_defaults=True):
    """An entry like `Expire`, limited to the shards in `partitions` and the series that match the regex `pattern`.

    Since cluster level 4.
    """

    kind: ClassVar = EntryKind.EXPIRE_PATHS
    scope: ClassVar = EntryScope.DATABASE
    needs_request: ClassVar = True
    pattern: str
    before: Time
    partitions: tuple[Time, ...]
    spared: tuple[SparedRows, ...] = ()

    def __post_init__(self) -> None:
        try:
            re.compile(self.pattern)
        except re.error as error:
            raise ValueError(f"invalid pattern: {error}") from None


NEED_REQUEST: Final = INSERTS | {kind for kind, body in BODY_TYPES.items() if body.needs_request}
USE_DIRECTORY: Final = frozenset(kind for kind, body in BODY_TYPES.items() if body.uses_directory)


# --- encoding ---------------------------------------------------------------------------------------------------------


def _encode_header(kind: int, header: EntryHeader) -> bytes:
    request, database_id, slot, slot_epoch, schema_epoch, shard_key, generation = header
    return _HEADER.pack(VERSION, kind, slot, *request, database_id, slot_epoch, generation, schema_epoch, shard_key)


def encode_insert(header: EntryHeader, blocks: Sequence[Block], mark: int = 0) -> bytes:
    """Encode an INSERT entry (see `blocks.py`), or INSERT_MARKED. Each buffer is copied once, by the final join."""
    parts: list[Any] = (
        [_encode_header(EntryKind.INSERT_MARKED, header), _MARK.pack(mark)]
        if mark
        else [_encode_header(EntryKind.INSERT, header)]
    )
    encode_blocks(blocks, parts)
    return b"".join(parts)


def encode_shards(shards: Sequence[tuple[EntryHeader, Sequence[Block]]]) -> bytes:
    """Encode an INSERT_SHARDS entry from (header, blocks) pairs, whose headers share one request id."""
    parts: list[Any] = [
        _encode_header(EntryKind.INSERT_SHARDS, EntryHeader(shards[0][0].request)),
        _SHARD_COUNT.pack(len(shards)),
    ]
    parts += [
        _SHARD_HEADER.pack(database_id, slot, slot_epoch, generation, schema_epoch, key, len(blocks))
        for (_, database_id, slot, slot_epoch, schema_epoch, key, generation), blocks in shards
    ]
    encode_blocks([block for _, blocks in shards for block in blocks], parts)
    return b"".join(parts)


def encode_row_change(header: EntryHeader, change: RowChange, blocks: list[Block]) -> bytes:
    """Encode a CHANGE_ROWS entry, which applies a step of a correction to the header's shard."""
    parts: list[Any] = [_encode_header(EntryKind.CHANGE_ROWS, header)]
    encode_change(change, blocks, parts)
    return b"".join(parts)


def encode(header: EntryHeader, body: EntryBody[object]) -> bytes:
    """Encode an entry with a JSON body, which is every kind except inserts and CHANGE_ROWS."""
    return _encode_header(body.kind, header) + pack(
        body.to_json(), (body.data,) if isinstance(body, ImportPart) else ()
    )


def decode_header(payload: bytes) -> tuple[EntryKind, EntryHeader]:
    """Decode an entry's kind and header. Raises CorruptData if it is too short or from a newer release."""
    if len(payload) < HEADER_BYTES:
        raise CorruptData(f"a data entry of {len(payload)} bytes is shorter than its header")
    fields = _HEADER.unpack_from(payload)
    version, kind, slot, node, start, sequence, low, database_id, slot_epoch, generation, schema_epoch, shard_key = (
        fields
    )
    if version != VERSION:
        raise CorruptData(f"a data entry has unsupported version {version} (supported: {VERSION})")
    entry_kind = _KINDS.get(kind)
    if entry_kind is None:
        raise CorruptData(f"a data entry has the unknown kind {kind}")
    request = RequestId(node, start, sequence, low)
    return entry_kind, EntryHeader(request, database_id, slot, slot_epoch, schema_epoch, shard_key, generation)


_KINDS = {int(kind): kind for kind in EntryKind}


def has_points(payload: bytes) -> bool:
    """Return whether a log payload is an insert. The payload may be empty or a configuration change."""
    return len(payload) >= HEADER_BYTES and payload[0] == VERSION and payload[1] in INSERTS


def shard_headers(kind: EntryKind, header: EntryHeader, payload: bytes) -> list[EntryHeader]:
    """Return a header for each shard to which an insert writes. Raises CorruptData."""
    if kind is not EntryKind.INSERT_SHARDS:
        return [header]
    return [
        EntryHeader(header.request, database_id, slot, slot_epoch, schema_epoch, key, generation)
        for database_id, slot, slot_epoch, generation, schema_epoch, key, _ in _read_shards(payload)
    ]


def _read_shards(payload: bytes) -> list[tuple[int, ...]]:
    try:
        (count,) = _SHARD_COUNT.unpack_from(payload, HEADER_BYTES)
    except struct.error:
        count = 0
    start = HEADER_BYTES + _SHARD_COUNT.size
    stop = start + count * SHARD_HEADER_BYTES
    if not count or stop > len(payload):
        raise CorruptData(f"an insert of {len(payload)} bytes cannot have {count} shards")
    return list(_SHARD_HEADER.iter_unpack(memoryview(payload)[start:stop]))


def decode_insert(payload: bytes, strict: bool = False) -> list[Block]:
    """Decode the blocks of an INSERT as views on `payload`. `strict` also validates each boolean and string.

    Raises CorruptData if lengths are inconsistent or a name is not UTF-8.
    """
    offset = HEADER_BYTES + _MARK.size if payload[1] == EntryKind.INSERT_MARKED else HEADER_BYTES
    return decode_blocks(payload, offset, strict)


def insert_mark(payload: bytes) -> int:
    """Return the mark of an INSERT_MARKED entry, or 0 for any other."""
    if payload[1] != EntryKind.INSERT_MARKED:
        return 0
    return int.from_bytes(payload[HEADER_BYTES : HEADER_BYTES + _MARK.size], "big")


def decode_points(kind: EntryKind, payload: bytes, strict: bool = False) -> list[list[Block]]:
    """Decode an insert of any kind into a list of blocks per shard, in the order of `shard_headers`."""
    if kind is not EntryKind.INSERT_SHARDS:
        return [decode_insert(payload, strict)]
    counts = [count for *_, count in _read_shards(payload)]
    blocks = decode_blocks(payload, HEADER_BYTES + _SHARD_COUNT.size + len(counts) * SHARD_HEADER_BYTES, strict)
    ends = list(accumulate(counts, initial=0))
    if ends[-1] != len(blocks) or not all(counts):
        raise CorruptData(f"an insert has {len(blocks)} blocks for {ends[-1]} of {len(counts)} shards")
    return [blocks[start:stop] for start, stop in pairwise(ends)]


def decode_body(kind: EntryKind, payload: bytes) -> EntryBody[object]:
    """Decode the JSON body of an entry other than an insert. Raises CorruptData."""
    return _decode_cached(kind, bytes(payload)) if kind is EntryKind.ENSURE_SETS else _decode_body(kind, payload)


def _decode_body(kind: EntryKind, payload: bytes) -> EntryBody[object]:
    try:
        value, buffers = unpack(memoryview(payload)[HEADER_BYTES:])
    except (ValueError, RecursionError) as error:
        raise CorruptData(f"the body of a {kind.name} entry is not valid JSON: {error}") from None
    body = BODY_TYPES[kind].from_json(value)
    return body.with_data(buffers) if isinstance(body, ImportPart) else body


_decode_cached = cached("decoded_sets", DECODED_SETS_MAX)(_decode_body)
