"""Every call between nodes: its name, its question and its answer.

Names of calls and fields are part of the protocol: during an upgrade nodes of the previous release may be in the same
cluster. A new field therefore needs a default; unknown fields are ignored. If an older node would give a
wrong result by ignoring one, the method's `needs` must name the feature that introduced it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import NoneType
from typing import Any, TypeAlias

import msgspec

from iotdb_cluster.cluster.transport.methods import Message, Method, WithBuffers
from iotdb_cluster.data.set_lookups import SetLookup
from iotdb_cluster.meta import NodeAddress
from iotdb_cluster.partition.domains import Domain

Run: TypeAlias = tuple[int, int, int]  # a range of slots that have one epoch: first, last, epoch


class OfGroup(Message, frozen=True):
    """A question about one group."""

    group: int


class AtIndex(Message, frozen=True):
    """A question to a replica that must have applied `index`."""

    group: int
    index: int


class OfNode(Message, frozen=True):
    node: int


class Failure(Message, frozen=True, omit_defaults=True, rename={"kind": "class"}):
    """A `CallerError`; see `failures`."""

    kind: str
    code: int
    message: str
    leader: int | None = None
    unit_closed: bool | None = None
    number: int | None = None
    partitions: Sequence[int] | None = None
    parts: Sequence[Failure | None] = msgspec.field(default_factory=list)
    detailed_code: int = 0  # older releases ignore it


# --- writes and schema, at the leader of a group ----------------------------------------------------------------------


class LookUpSets(Message, frozen=True, omit_defaults=True):
    """Requests the types of series. `requests`: (measurements, the devices for which to look them up)."""

    group: int
    storage_group: int
    slot: int
    epoch: int
    requests: Sequence[tuple[Sequence[str], Sequence[str]]]
    waits: bool = True  # for deletes of these series, instead of raising Retiring; the previous release always waits


class PurgeColumns(Message, frozen=True):
    """Deletes the values of the dropped columns of the table with this id."""

    group: int
    database: str
    table: int


class Retired(Message, frozen=True):
    """Waits for a delete: answered once it has been carried out in all groups."""

    group: int
    storage_group: int
    slot: int
    epoch: int
    intent: int


# Question: `u32 group`, then the entry. Answer: the applied entry's value.
PROPOSE: Method[memoryview, Any] = Method("propose", memoryview, object)
# Question: `u32 group`, then a packed message with the entries. Answer: a value or a failure per entry.
PROPOSE_TOGETHER = Method("propose together", memoryview, list[tuple[Any, Failure | None]])
LOOK_UP_SETS = Method("look up sets", LookUpSets, SetLookup)
PURGE_COLUMNS = Method("purge columns", PurgeColumns, NoneType, needs=lambda features: features.cleanup)
RETIRED = Method("retired", Retired, NoneType)


# --- points, at the leader of a group ---------------------------------------------------------------------------------


class ReadPoints(WithBuffers, frozen=True, kw_only=True):
    """One buffer: the request as encoded by `query.codec`. `units`: key, slot and epoch of each shard."""

    group: int
    consistency: str
    storage_group: int
    schema_epoch: int
    units: Sequence[tuple[int, int, int]]
    interval: int
    client: str = ""  # the address of the client that the query is for


class Cursor(Message, frozen=True):
    cursor: int


class Cursors(Message, frozen=True):
    cursors: list[int]


# Raw answers are encoded by `query.codec`.
POINTS = Method("points", ReadPoints, memoryview, read=True)
SCAN_PULL = Method("scan pull", Cursor, memoryview, read=True)
SCAN_OPEN = Method("scan open", ReadPoints, Cursor, read=True)
SCAN_CLOSE = Method("scan close", Cursors, NoneType)


# --- copying files: repairs, moves, backups ---------------------------------------------------------------------------


class Listing(WithBuffers, frozen=True, kw_only=True):
    """Files pinned at their source under the id `copy`. `files`: place, name, size and CRC32C of each."""

    copy: int
    files: list[tuple[int, str, int, int]]


class Piece(Message, frozen=True):
    copy: int
    place: int
    file: str
    offset: int
    length: int
    urgent: bool


class EndOfCopy(Message, frozen=True):
    """`damaged`: place and name of a file whose content did not match the listing, or empty."""

    copy: int
    damaged: tuple[int | str, ...]


class OfUnit(Message, frozen=True):
    """`unit`: storage group and partition."""

    group: int
    unit: tuple[int, int]
    index: int


class OpenMove(Message, frozen=True):
    """`slower`: how many rounds so far copied hardly less than the round before."""

    group: int
    move: int
    slots: Sequence[Run]
    final: bool
    slower: int


class MovedUnits(Listing, frozen=True, kw_only=True):
    """One buffer per unit: its manifest. `units`: name of each, and the slot epoch that it will have at the target."""

    units: list[tuple[str, int]]
    fenced: bool


class SlotsOfMove(Message, frozen=True):
    group: int
    move: int
    slots: Sequence[Run]


class PartOfMove(Message, frozen=True):
    group: int
    move: int
    part: int


class ExportedPart(WithBuffers, frozen=True, kw_only=True):
    """One buffer: the entry for the target's log."""

    slots: Sequence[Run]
    export: int
    parts: int


class FetchRound(Message, frozen=True, array_like=True):
    """One round of a move, as requested by the leader of the target group; `node` is the node to copy from."""

    move: int
    term: int
    number: int
    source: int
    node: int
    final: bool
    slower: int = 0


class FetchMove(Message, frozen=True):
    group: int
    slots: Sequence[Run]
    round: FetchRound


class FetchProgress(Message, frozen=True):
    """Progress of one voter; `checksum` is that of the final manifests, once it is done."""

    done: bool = False
    bytes: int = 0
    missing: int = 0
    fetched: int = 0
    fenced: bool = False
    checksum: int | None = None


class StagedMove(Message, frozen=True):
    group: int
    move: int
    index: int


class MoveProgress(msgspec.Struct, rename={"source": "giver", "target": "receiver"}):
    """Progress of a move in this round, measured at the slowest voter of the target group.

    `bytes_done` of `bytes_total` have been copied; `left_s` is None while nothing is being copied.
    """

    move: int
    source: int
    target: int
    slots: int
    phase: str = "begins"
    round: int = 0
    bytes_done: int = 0
    bytes_total: int = 0
    bytes_per_s: float = 0.0
    left_s: float | None = None
    waits_for: str = ""
    since_ms: float = 0.0  # by the clock of the node that drives the move


class BackedUpGroup(Listing, frozen=True, kw_only=True):
    index: int
    term: int


COPY_PIECE = Method("copy piece", Piece, memoryview)  # a packed null, followed by the bytes
COPY_END = Method("copy end", EndOfCopy, NoneType)
MIRROR_OPEN = Method("mirror open", OfUnit, Listing)  # one buffer: the unit's manifest
DAMAGED_UNITS = Method("damaged units", OfGroup, list[tuple[int, int]])
MOVE_OPEN = Method("move open", OpenMove, MovedUnits)
MOVE_FENCE = Method("move fence", SlotsOfMove, NoneType)
MOVE_EXPORT = Method("move export", PartOfMove, ExportedPart)
MOVE_FETCH = Method("move fetch", FetchMove, FetchProgress)
MOVE_STAGED: Method[StagedMove, Any] = Method("move whole", StagedMove, object)  # the checksum, or null
MOVES = Method("moves", NoneType, list[MoveProgress])
BACKUP_OPEN = Method("backup open", OfGroup, BackedUpGroup)


# --- snapshots, pushed by the leader of a group -----------------------------------------------------------------------


class Snapshot(WithBuffers, frozen=True, kw_only=True):
    """The fields that every call of a transfer has."""

    group: int
    generation: int
    replica: int
    leader_term: int
    transfer: int
    index: int
    term: int


class SnapshotOffer(Snapshot, frozen=True, kw_only=True):
    """`files`: path, size and CRC32C of each."""

    files: list[tuple[str, int, int]]


class SnapshotWanted(Message, frozen=True):
    """`have`: how many bytes of each file the receiver has already."""

    wanted: bool
    have: Sequence[int] = ()


class SnapshotPiece(Snapshot, frozen=True, kw_only=True):
    """One buffer: bytes of a file; `file` is its place in the offer."""

    file: int
    offset: int
    crc: int


SNAPSHOT_OFFER = Method("snapshot offer", SnapshotOffer, SnapshotWanted)
SNAPSHOT_PIECE = Method("snapshot piece", SnapshotPiece, NoneType)
SNAPSHOT_FINISH = Method("snapshot finish", Snapshot, NoneType)


# --- status of nodes --------------------------------------------------------------------------------------------------


class GossipUpdate(Message, frozen=True):
    """`applied`: groups in which the sender has almost nothing left to apply. `water`: low-water marks of the groups
    that it leads, by group number as text."""

    wall_ms: int
    free_bytes: int
    node: int
    water: Mapping[str, tuple[int, int]]
    applied: Sequence[int] = ()


class GroupState(Message, frozen=True):
    """A replica, for nodetool. `damaged`: units with damaged files; `waits`: what a membership change waits for."""

    group: int
    role: str
    term: int
    commit: int
    applied: int
    first: int
    damaged: Sequence[str] = ()
    waits: str = ""


class SentSnapshot(Message, frozen=True):
    group: int
    to: int
    index: int
    done: int
    total: int
    bytes_per_s: int


class Activity(Message, frozen=True):
    """`queries`: start (Unix ms), id and statement of each; `flush`: number of total, working and waiting tasks."""

    queries: list[tuple[int, int, str]]
    flush: tuple[int, int, int]


class NodeLoad(Message, frozen=True):
    """Figures of a node by name; those whose names end in `_total` only grow while it runs.

    `took`: how long writes and queries took, as `durations.Durations.took`.
    """

    figures: Mapping[str, float]
    took: Mapping[str, Sequence[int]] = msgspec.field(default_factory=dict)


class Hottest(Message, frozen=True):
    """Devices that got most points through a node within the last `seconds`, with these points."""

    seconds: float
    devices: list[tuple[str, int]]


class CheckupReport(Message, frozen=True):
    """A node for `iotdb doctor`. `sync_ms`: the median time of a small synced write beside its log, None without one;
    `unreached`: members to which it has no connection; `settings`: by key, those that nodes usually have alike."""

    version: str
    sync_ms: float | None
    disk_free_bytes: int
    disk_reserve_bytes: int
    unreached: list[int]
    machine: Mapping[str, float]
    settings: Mapping[str, str]
    warnings: list[str]
    line_findings: Sequence[tuple[bool, str, str]] = ()  # see `LineCounters.findings`


class OfQuery(Message, frozen=True):
    """`id` None means all queries."""

    id: int | None


GOSSIP = Method("marks", GossipUpdate, NoneType)
PING = Method("ping", OfNode, NoneType)  # names the sender
STATE = Method("state", NoneType, list[GroupState])
SNAPSHOTS = Method("snapshots", NoneType, list[SentSnapshot])
ACTIVITY = Method("activity", NoneType, Activity)
LOAD = Method("load", NoneType, NodeLoad)
HOTTEST = Method("hottest", NoneType, Hottest)
CLOCK = Method("clock", NoneType, int)  # the node's Unix time in ms
CHECKUP = Method("checkup", NoneType, CheckupReport)
KILL_QUERY = Method("kill query", OfQuery, int)
DIGEST = Method("digest", AtIndex, tuple[int, str], read=True)  # the applied index, and the digest at that index
CONTENT: Method[OfGroup, Any] = Method("content", OfGroup, object, read=True)  # `data.Content`


# --- commands to every node -------------------------------------------------------------------------------------------


class Flush(Message, frozen=True):
    """Flush the memtables of these storage groups, or of all (None)."""

    storage_groups: list[int] | None


class Merge(Message, frozen=True):
    full: bool


class Tracing(Message, frozen=True):
    on: bool


class MetaIndex(Message, frozen=True):
    index: int


FLUSH = Method("flush", Flush, NoneType)
MERGE = Method("merge", Merge, NoneType)
CLEAR_CACHE = Method("clear cache", NoneType, NoneType)
TRACING = Method("tracing", Tracing, NoneType)
SCHEMA_SNAPSHOT = Method("schema snapshot", NoneType, NoneType)
CONFIGURATION = Method("configuration", dict[str, Any], list[str])  # new values by setting; the keys that changed
META_APPLIED = Method("meta applied", MetaIndex, NoneType)  # answered once the node has applied that meta entry


# --- membership -------------------------------------------------------------------------------------------------------


class NodeInfo(Message, frozen=True, omit_defaults=True):
    """A node's description of itself, for the first start and for peers that do not know it."""

    name: str
    address: NodeAddress
    incarnation: int
    agreement: dict[str, Any]  # settings that must be equal on all nodes
    formed: bool  # it belongs to a formed cluster; used by nodes that do not know `IsMember.current`
    incarnations: dict[str, int]  # by node name: the incarnations that the cluster has registered
    labels: Domain = Domain()
    guards_upgrades: bool = False  # its release can take part in the full restart of an old cluster


class Join(Message, frozen=True, omit_defaults=True):
    address: NodeAddress
    incarnation: int
    start: int
    level: int
    settings: dict[str, Any]
    replaces: int
    accept_loss: bool = False
    labels: Domain = Domain()


class Leave(Message, frozen=True):
    target: str
    accept_loss: bool = False


class IsMember(Message, frozen=True):
    """`current`: answer with the newest state of the meta group, not with what the asked node has applied."""

    node: int
    current: bool = False


class Members(Message, frozen=True):
    """`nodes`: identifier, incarnation, start and address of each. `generation`, `elected`: as in `Exile`."""

    removed: bool
    nodes: list[tuple[int, int, int, str, int, int, int]]
    current: bool = False
    generation: int = 0
    elected: int = 0


class Exile(Message, frozen=True):
    """Tells a node that it is no member. `generation`: that of the sender's meta group, 0 if not told; `elected`: the
    node with whose log that generation began."""

    node: int
    generation: int = 0
    elected: int = 0


class Whereabouts(Message, frozen=True):
    """Where nodes are by their own word; `nodes` as in `Members`."""

    nodes: list[tuple[int, int, int, str, int, int, int]]


class OfReplica(Message, frozen=True):
    """A replica in a generation of its group."""

    group: int
    generation: int
    replica: int


class Configured(Message, frozen=True):
    group: int
    replica: int
    index: int


class LogEnd(Message, frozen=True, array_like=True):
    """Where a survivor's log ends, for forced recovery. `elected`: the replica whose log was elected, if the new
    generation has begun already.

    `generation` is that of the log: a survivor that joined a generation only to be filled, and has not become a voter
    yet, still has the committed part of an earlier log.
    """

    generation: int
    term: int
    last: int
    elected: int = 0


class MetaLogEnd(Message, frozen=True):
    """`left_out`: whether the asking node is no longer a member."""

    end: LogEnd
    left_out: bool


class ForceMeta(Message, frozen=True):
    generation: int
    survivors: Sequence[int]
    left_out: Sequence[int]
    winner: int
    term: int
    last: int


NODE_INFO = Method("tale", NoneType, NodeInfo)
JOIN: Method[Join, Any] = Method("join", Join, object)  # the value of `join_node`, or {"busy": why not yet}
LEAVE: Method[Leave, Any] = Method("leave", Leave, object)
CHANGE: Method[None, Any] = Method("change", NoneType, object)  # progress of the membership change, for nodetool
IS_MEMBER = Method("is member", IsMember, Members)
WHEREABOUTS = Method("whereabouts", Whereabouts, Whereabouts)
IS_REACHED = Method("reach", OfNode, bool)
DECOMMISSION = Method("exile", Exile, NoneType)  # tells a node that it is no longer a member
SLOTS_HELD = Method("slots held", OfGroup, list[list[int]])
CONFIGURED = Method("configured", Configured, NoneType)  # answered once the replica has that configuration on disk
LOG_END = Method("log end", OfReplica, LogEnd)
META_LOG_END = Method("meta log end", OfNode, MetaLogEnd)
FOR_STRANGERS = frozenset((NODE_INFO.name, IS_MEMBER.name, JOIN.name))  # all others are for members, and their tools
FORCE_META = Method("force meta", ForceMeta, NoneType)
