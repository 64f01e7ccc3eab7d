"""The calls between nodes: the name, request type and response type of each.

Names of calls and fields are part of the protocol: during an upgrade nodes of the previous release may be in the same
cluster. A new field therefore needs a default; unknown fields are ignored. If an older node would give a
wrong result by ignoring one, the method's `needs` must name the feature that introduced it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import NoneType
from typing import Any

import msgspec

from iotdb_cluster.cluster.transport.methods import PeerMessage, PeerMethod, WithBuffers
from iotdb_cluster.common.nodetool import CheckupReport, NodeClients, Removal, ReplicaReport
from iotdb_cluster.common.positions import LogPosition
from iotdb_cluster.common.postgres.queries import BackendActivity
from iotdb_cluster.data.correction_entries import PartialCorrection
from iotdb_cluster.data.moves import SlotRun
from iotdb_cluster.data.schema_outcomes import SetLookup
from iotdb_cluster.data.shards import ShardMap
from iotdb_cluster.meta import NodeAddress
from iotdb_cluster.meta.backup_schedule import ScheduledRun
from iotdb_cluster.partition.domains import Domain
from iotdb_cluster.rpc.published_messages import RejectedTopic, RuleCounts
from iotdb_cluster.rpc.rejected_writes import RejectedKind
from iotdb_cluster.storage.types import ShardId


class GroupRequest(PeerMessage, frozen=True):
    """A request about one group."""

    group: int


class AppliedIndexRequest(PeerMessage, frozen=True):
    """A request to a replica that must have applied `index`."""

    group: int
    index: int


class DatabaseRequest(PeerMessage, frozen=True, rename={"database_id": "storage_group"}):
    """A request about one database in one data group."""

    group: int
    database_id: int


class NodeRequest(PeerMessage, frozen=True):
    """A request that names one node."""

    node: int


class RemoteFailure(
    PeerMessage, frozen=True, omit_defaults=True, rename={"kind": "class", "shard_closed": "unit_closed"}
):
    """The wire form of a `CallerError`; see `failures`."""

    kind: str
    code: int
    message: str
    leader: int | None = None
    shard_closed: bool | None = None
    number: int | None = None
    partitions: Sequence[int] | None = None
    parts: Sequence[RemoteFailure | None] = msgspec.field(default_factory=list)
    detailed_code: int = 0  # older releases ignore it


# --- writes and schema, at the leader of a group ----------------------------------------------------------------------


class LookUpSets(DatabaseRequest, frozen=True, omit_defaults=True):
    """A request for the types of series. Each item of `requests` is (measurements, devices to look them up in)."""

    slot: int
    epoch: int
    requests: Sequence[tuple[Sequence[str], Sequence[str]]]
    # wait for deletes of these series instead of raising Retiring
    waits: bool = True


class PurgeColumns(PeerMessage, frozen=True):
    """A request to delete the values of a table's dropped columns. `table` is the table's id."""

    group: int
    database: str
    table: int


class Widening(PeerMessage, frozen=True):
    """The announcement that a field is about to get a wider type, which is the code of a `ClientType`."""

    database: str
    table: str
    column: str
    type: int


OPEN_DELETES = 0  # since cluster level 8, stands for all deletes and statements that have begun and not ended


class AwaitDelete(DatabaseRequest, frozen=True):
    """A request to wait until a delete, or all `OPEN_DELETES`, has been carried out in all groups."""

    slot: int
    epoch: int
    intent: int


# Request: `u32 group`, then the entry. Response: the applied entry's value.
PROPOSE: PeerMethod[memoryview, Any] = PeerMethod("propose", memoryview, object)
# Request: `u32 group`, then a packed message with the entries. Response: a value or a failure per entry.
PROPOSE_TOGETHER = PeerMethod("propose together", memoryview, list[tuple[Any, RemoteFailure | None]])
LOOK_UP_SETS = PeerMethod("look up sets", LookUpSets, SetLookup)
PURGE_COLUMNS = PeerMethod("purge columns", PurgeColumns, NoneType)
ANNOUNCE_WIDENING = PeerMethod("announce widening", Widening, NoneType)
AWAIT_DELETE = PeerMethod("retired", AwaitDelete, NoneType)


# --- points, at the leader of a group ---------------------------------------------------------------------------------


class ConfirmedIndex(PeerMessage, frozen=True, array_like=True):
    """A position in a group's log that includes every write acknowledged before a statement arrived."""

    generation: int
    index: int


class ReadPoints(WithBuffers, frozen=True, kw_only=True, rename={"database_id": "storage_group", "shards": "units"}):
    """A request for points. Its one buffer is encoded by `query.codec`; `shards` has (key, slot, epoch) tuples."""

    group: int
    consistency: str
    database_id: int
    schema_epoch: int
    shards: Sequence[tuple[int, int, int]]
    interval: int
    client: str = ""  # the address of the client that the query is for
    confirmed: ConfirmedIndex | None = None
    coordinator: int = 0  # the only node that may use the cursor that this request opens
    is_inline: bool = False  # only in a node's call to itself: read on the event loop, or raise Abandoned


class CursorId(PeerMessage, frozen=True, omit_defaults=True):
    """The id of an open scan on another node. A pull also names its sender, as in `ReadPoints`."""

    cursor: int
    coordinator: int = 0


class StartedScan(WithBuffers, frozen=True, kw_only=True):
    """A new scan. Its one buffer is the response to the first pull, and `cursor` is None if no rows follow."""

    cursor: int | None


class CursorIds(PeerMessage, frozen=True, omit_defaults=True):
    """The ids of several open scans on another node, and the node that opened them."""

    cursors: list[int]
    coordinator: int = 0


# Raw responses are encoded by `query.codec`.
POINTS = PeerMethod("points", ReadPoints, memoryview, read=True)
SCAN_PULL = PeerMethod("scan pull", CursorId, memoryview, read=True)
SCAN_OPEN = PeerMethod("scan open", ReadPoints, CursorId, read=True)
SCAN_START = PeerMethod("scan start", ReadPoints, StartedScan, read=True)
READ_INDEX = PeerMethod("read index", GroupRequest, ConfirmedIndex)
SCAN_CLOSE = PeerMethod("scan close", CursorIds, NoneType)


# --- copying files: repairs, moves, backups ---------------------------------------------------------------------------


class FileListing(WithBuffers, frozen=True, kw_only=True):
    """A list of files pinned at their source under the id `copy`. Each is (directory index, name, size, CRC32C)."""

    copy: int
    files: list[tuple[int, str, int, int]]


class FileRangeRequest(PeerMessage, frozen=True, rename={"directory_index": "place"}):
    """A request for a byte range of a file in a `FileListing`."""

    copy: int
    directory_index: int
    file: str
    offset: int
    length: int
    urgent: bool


class EndOfCopy(PeerMessage, frozen=True, rename={"corrupt": "damaged"}):
    """A request to unpin the files of a copy.

    `corrupt` is the (directory index, name) of a file that did not match the listing, or empty.
    """

    copy: int
    corrupt: tuple[int | str, ...]


class ShardCopyRequest(PeerMessage, frozen=True, rename={"shard": "unit"}):
    """A request to pin a shard's files for a repair. `shard` is (database id, shard key)."""

    group: int
    shard: tuple[int, int]
    index: int


class OpenMove(PeerMessage, frozen=True):
    """A request to pin the source's files for one round of a slot move.

    `slower` counts the rounds so far that copied almost as much as the round before.
    """

    group: int
    move: int
    slots: Sequence[SlotRun]
    final: bool
    slower: int


class MovedShards(FileListing, frozen=True, kw_only=True, rename={"shards": "units"}):
    """The files of a slot move, with one manifest buffer per shard.

    `shards` has each shard's name and the slot epoch that it will have at the target.
    """

    shards: list[tuple[str, int]]
    fenced: bool


class FenceRequest(PeerMessage, frozen=True):
    """A request to fence the slots of a move in the source group."""

    group: int
    move: int
    slots: Sequence[SlotRun]


class ExportRequest(PeerMessage, frozen=True):
    """A request for one part of the source group's export for a move."""

    group: int
    move: int
    part: int


class ExportedPart(WithBuffers, frozen=True, kw_only=True):
    """One part of a move's export. Its one buffer is the entry for the target's log."""

    slots: Sequence[SlotRun]
    export: int
    parts: int


class FetchRound(PeerMessage, frozen=True, array_like=True):
    """One round of a move, as requested by the leader of the target group; `node` is the node to copy from."""

    move: int
    term: int
    number: int
    source: int
    node: int
    final: bool
    slower: int = 0


class FetchMove(PeerMessage, frozen=True):
    """A request that a voter of the target group copy the files of one round of a move."""

    group: int
    slots: Sequence[SlotRun]
    round: FetchRound


class FetchProgress(PeerMessage, frozen=True):
    """One voter's progress in copying a move's files. Once it is done, `checksum` covers the final manifests."""

    done: bool = False
    bytes: int = 0
    missing: int = 0
    fetched: int = 0
    fenced: bool = False
    checksum: int | None = None


class StagedMove(PeerMessage, frozen=True):
    """A request for the checksum of the files that a replica has staged for a move."""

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


class ListedSection(PeerMessage, frozen=True, array_like=True):
    """The key and digest of a section of a pinned group. Its index is its position in the list, counted from 1."""

    database_id: int
    number: int
    digest: bytes


class SectionRequest(PeerMessage, frozen=True):
    """A request about one section of the group that is pinned as `copy`."""

    copy: int
    index: int


class SectionsRequest(PeerMessage, frozen=True):
    """A request about several sections of the group that is pinned as `copy`."""

    copy: int
    indexes: Sequence[int]


class BackedUpGroup(FileListing, frozen=True, kw_only=True, omit_defaults=True):
    """The files of a group's backup, as of log position (index, term), and its corrections that were half done."""

    index: int
    term: int
    corrections: tuple[PartialCorrection, ...] = ()
    shard_maps: dict[int, ShardMap] = msgspec.field(default_factory=dict)  # by database with buckets; since level 9
    sections: list[ListedSection]  # `files` has only those of the checkpoint


class OpenBackup(PeerMessage, frozen=True, omit_defaults=True):
    """A request to pin a group's files. It releases the group's earlier copy for the same `coordinator`."""

    group: int
    coordinator: int = 0
    in_sections: bool = False  # always set, because 0.9.0 would otherwise list all files
    allows_follower: bool = False  # since level 11


class RunSchedule(PeerMessage, frozen=True):
    """A request to run a revision of the backup schedule, or to wait a little for that run if it has begun."""

    revision: int
    began_ms: int


class RunProgress(PeerMessage, frozen=True):
    """The state of a run of the backup schedule. Another node may take over a run that has not `found_repository`."""

    outcome: ScheduledRun | None = None  # None until it has ended
    found_repository: bool = True


class StoreObject(PeerMessage, frozen=True):
    """A request to store a range of a file that is pinned on node `source` in a backup repository.

    `crc32c` covers the file before the range. `candidates` are existing objects that may have the same content.
    """

    location: str
    lock: str
    generation: int
    source: int
    piece: FileRangeRequest
    crc32c: int
    candidates: Sequence[str]


class StoredObject(PeerMessage, frozen=True):
    """The object that holds a range of a file. `crc32c` covers the file up to the end of the range."""

    name: str
    crc32c: int
    added_bytes: int


class ChecksumRequest(PeerMessage, frozen=True):
    """A request for checksums of a database: of its shards in an inclusive range of partitions, else of its schema."""

    group: int
    database_id: int
    partitions: tuple[int, int] | None


COPY_PIECE = PeerMethod("copy piece", FileRangeRequest, memoryview)  # a packed null, followed by the bytes
COPY_END = PeerMethod("copy end", EndOfCopy, NoneType)
MIRROR_OPEN = PeerMethod("mirror open", ShardCopyRequest, FileListing)  # one buffer: the shard's manifest
CORRUPT_SHARDS = PeerMethod("damaged units", GroupRequest, list[tuple[int, int]])
MOVE_OPEN = PeerMethod("move open", OpenMove, MovedShards)
MOVE_FENCE = PeerMethod("move fence", FenceRequest, NoneType)
MOVE_EXPORT = PeerMethod("move export", ExportRequest, ExportedPart)
MOVE_FETCH = PeerMethod("move fetch", FetchMove, FetchProgress)
MOVE_STAGED: PeerMethod[StagedMove, Any] = PeerMethod("move whole", StagedMove, object)  # the checksum, or null
MOVES = PeerMethod("moves", NoneType, list[MoveProgress])
BACKUP_OPEN = PeerMethod("backup open", OpenBackup, BackedUpGroup)
BACKUP_SECTION = PeerMethod("backup section", SectionRequest, memoryview)
BACKUP_WITHOUT_OVERWRITES = PeerMethod("backup without overwrites", SectionsRequest, tuple[ShardId, ...])
# The response has the inode number of a file in each data directory, by which a copy of the directory is recognized.
BACKUP_INODES = PeerMethod("backup inodes", NoneType, list[int], needs=lambda flags: flags.backup_histories)
BACKUP_STORE = PeerMethod("backup store", StoreObject, StoredObject)
BACKUP_SCHEDULED = PeerMethod("backup scheduled", RunSchedule, RunProgress)
# The response has (shard key, checksum) pairs. A schema has key 0.
RESTORE_CHECKSUMS = PeerMethod("restore checksums", ChecksumRequest, list[tuple[int, int]], read=True)


# --- snapshots, pushed by the leader of a group -----------------------------------------------------------------------


class SnapshotCall(WithBuffers, frozen=True, kw_only=True):
    """The fields that identify a snapshot transfer in each of its calls."""

    group: int
    generation: int
    replica: int
    leader_term: int
    transfer: int
    index: int
    term: int


class SnapshotOffer(SnapshotCall, frozen=True, kw_only=True):
    """A leader's offer to send a snapshot, with the (path, size, CRC32C) of each file."""

    files: list[tuple[str, int, int]]


class SnapshotOfferResponse(PeerMessage, frozen=True):
    """The response to a snapshot offer. `have` is how many bytes of each file the receiver already has."""

    wanted: bool
    have: Sequence[int] = ()


class SnapshotPiece(SnapshotCall, frozen=True, kw_only=True):
    """A byte range of a snapshot file, in one buffer. `file` is the file's index in the offer."""

    file: int
    offset: int
    crc: int


SNAPSHOT_OFFER = PeerMethod("snapshot offer", SnapshotOffer, SnapshotOfferResponse)
SNAPSHOT_PIECE = PeerMethod("snapshot piece", SnapshotPiece, NoneType)
SNAPSHOT_FINISH = PeerMethod("snapshot finish", SnapshotCall, NoneType)


# --- status of nodes --------------------------------------------------------------------------------------------------


class ClientLoad(PeerMessage, frozen=True):
    """A node's client requests in the last second, as (count, latency as a multiple of the usual one).

    `disturbs` is set if the node's transfers may have slowed down the clients of any node.
    """

    writes: tuple[int, float] = (0, 1.0)
    queries: tuple[int, float] = (0, 1.0)
    disturbs: bool = False


class NodeVitals(PeerMessage, frozen=True, omit_defaults=True):
    """The speed of a node: its log's sync latency, its event loop's lag, and its round-trip time to each peer.

    Fast links are omitted. `cut` lists the peers that it cannot reach. `data_stall_ms` is 0 unless its flushes hang.
    """

    sync_ms: int = 0
    lag_ms: int = 0
    round_trips_ms: Mapping[int, int] = {}
    cut: Sequence[int] = ()
    data_stall_ms: int = 0


class GossipUpdate(PeerMessage, frozen=True, omit_defaults=True):
    """The status that a node periodically sends to its peers.

    `applied` lists the groups in which the sender has almost nothing left to apply. `water` has the low-water marks of
    the groups that it leads, keyed by the group id as a string.
    """

    wall_ms: int
    free_bytes: int
    node: int
    water: Mapping[str, tuple[int, int]]
    applied: Sequence[int] = ()
    load: ClientLoad | None = None
    vitals: NodeVitals | None = None


class SentSnapshot(PeerMessage, frozen=True):
    """The progress of an outgoing snapshot transfer."""

    group: int
    to: int
    index: int
    done: int
    total: int
    bytes_per_s: int


class StatementTotals(PeerMessage, frozen=True):
    """The totals of one user's queries of one shape, on the node that coordinated them."""

    user: str
    database: str | None
    shape: str
    calls: int
    total_ms: float
    max_ms: float
    rows_read: int
    rows_returned: int
    last_call_ms: int


class ConnectionsRequest(PeerMessage, frozen=True):
    """A request for the client sessions of a user, or of all users if `user` is None."""

    user: str | None


class ClientConnection(PeerMessage, frozen=True):
    """A session of the client port or the PostgreSQL port, with the wall time of its last request."""

    session: str
    user: str
    address: str
    active_ms: int


class PartitionSizesRequest(PeerMessage, frozen=True):
    """A request for the sizes of a node's data files in these databases."""

    database_ids: list[int]


class PartitionSize(PeerMessage, frozen=True):
    """The size of one replica's data files in a time partition of a database."""

    database_id: int
    group: int
    partition: int
    bytes: int


class ActivityReport(PeerMessage, frozen=True):
    """A node's running queries, as (start in Unix ms, id, statement), and flush tasks, as (total, working, waiting)."""

    queries: list[tuple[int, int, str]]
    flush: tuple[int, int, int]


class NodeLoad(PeerMessage, frozen=True, omit_defaults=True):
    """A node's load metrics by name. Those that end in `_total` are counters since the node's start.

    `took` has the latency histograms of writes and queries (see `Durations`). `file_bytes` and `memory_bytes` have the
    size of the node's data files and memtables by database id.
    """

    figures: Mapping[str, float]
    took: Mapping[str, Sequence[int]] = msgspec.field(default_factory=dict)
    file_bytes: Mapping[int, int] = msgspec.field(default_factory=dict)
    memory_bytes: Mapping[int, int] = msgspec.field(default_factory=dict)
    rejected_writes: Sequence[RejectedKind] = msgspec.field(default_factory=list)


class HottestDevices(PeerMessage, frozen=True):
    """The devices that received the most points through a node in the last `seconds`, with their point counts."""

    seconds: float
    devices: list[tuple[str, int]]


class RelayedCall(WithBuffers, frozen=True, kw_only=True):
    """A call that the receiver makes on behalf of a node that cannot reach `node`. Its one buffer is the request."""

    node: int
    channel: str
    method: str


class SignalBackend(PeerMessage, frozen=True):
    """A request to cancel the statement of a PostgreSQL session, or to end the session.

    It comes from `user` or, if that is None, from a client that must have the session's `secret`.
    """

    pid: int
    secret: int
    user: str | None = None
    terminates: bool = False


class ListBackends(PeerMessage, frozen=True):
    """A request for the PostgreSQL sessions of a user, or of all users if `user` is None."""

    user: str | None


class ClientsRequest(PeerMessage, frozen=True):
    """A request for the connected and refused clients whose description contains a text."""

    containing: str


class KillQueryRequest(PeerMessage, frozen=True):
    """A request to kill the query with this id, or all queries if `id` is None."""

    id: int | None


GOSSIP = PeerMethod("marks", GossipUpdate, NoneType)
PING = PeerMethod("ping", NodeRequest, NoneType)  # names the sender
# Only sent to nodes that gossip their vitals. Cancelling it cancels the relayed call only if that is a read.
RELAY = PeerMethod("relay", RelayedCall, memoryview, read=True)
STATE = PeerMethod("state", NoneType, list[ReplicaReport])
SNAPSHOTS = PeerMethod("snapshots", NoneType, list[SentSnapshot])
ACTIVITY = PeerMethod("activity", NoneType, ActivityReport)
STATEMENTS = PeerMethod("statements", NoneType, list[StatementTotals])
CONNECTIONS = PeerMethod("connections", ConnectionsRequest, list[ClientConnection])
# The ids of the open sessions that have sent tablets to the table with an id.
TABLET_SENDERS = PeerMethod("tablet senders", int, list[int], needs=lambda flags: flags.tablet_senders)
PARTITION_SIZES = PeerMethod("partition sizes", PartitionSizesRequest, list[PartitionSize])
CLIENTS = PeerMethod("clients", ClientsRequest, NodeClients)
LOAD = PeerMethod("load", NoneType, NodeLoad)
HOTTEST = PeerMethod("hottest", NoneType, HottestDevices)
CLOCK = PeerMethod("clock", NoneType, int)  # the node's Unix time in ms
CLUSTER_TIME = PeerMethod("cluster_time", NoneType, int)  # the same, corrected if it knows its clock is wrong
CHECKUP = PeerMethod("checkup", NoneType, CheckupReport)
SIGNAL_BACKEND = PeerMethod("signal backend", SignalBackend, bool)
LIST_BACKENDS = PeerMethod("list backends", ListBackends, list[BackendActivity])
KILL_QUERY = PeerMethod("kill query", KillQueryRequest, int)
# the applied index, and the digest at that index
DIGEST = PeerMethod("digest", AppliedIndexRequest, tuple[int, str], read=True)
# a `ContentHashes` as JSON
CONTENT: PeerMethod[GroupRequest, Any] = PeerMethod("content", GroupRequest, object, read=True)


# --- commands to every node -------------------------------------------------------------------------------------------


class FlushRequest(PeerMessage, frozen=True, rename={"database_ids": "storage_groups"}):
    """A request to flush the memtables of these databases, or of all if None."""

    database_ids: list[int] | None


class CompactionRequest(PeerMessage, frozen=True):
    full: bool


class ErasureStatus(PeerMessage, frozen=True):
    """How far a node is with the FULL MERGE whose meta index is `request`."""

    request: int
    stage: str


class TracingRequest(PeerMessage, frozen=True):
    on: bool


class LoginCoverage(PeerMessage, frozen=True):
    """The time before which a node knows logins to be forgotten, and how long it has not heard from each peer."""

    forgotten_until_ms: int
    unheard_ms: dict[int, int]


class MetaIndex(PeerMessage, frozen=True):
    index: int


FLUSH = PeerMethod("flush", FlushRequest, NoneType)
MERGE = PeerMethod("merge", CompactionRequest, NoneType)
ERASURE_STATUS = PeerMethod("erasure status", NoneType, ErasureStatus)  # also makes the node begin; since level 12
CLEAR_CACHE = PeerMethod("clear cache", NoneType, NoneType)
TRACING = PeerMethod("tracing", TracingRequest, NoneType)
SCHEMA_SNAPSHOT = PeerMethod("schema snapshot", NoneType, NoneType)
CONFIGURATION = PeerMethod("configuration", dict[str, Any], list[str])  # new values by setting; the keys that changed
# makes the node read its own files, and returns a summary
RELOAD = PeerMethod("reload", NoneType, str)
# for each of these users, the time in ms of the last login by the hash of its secret, or ""; since level 10
LAST_LOGINS = PeerMethod("last logins", list[str], list[dict[str, int]])
LOGIN_COVERAGE = PeerMethod("login coverage", NoneType, LoginCoverage)
# whether the node's certificate for clients lists the node's host
HOST_IS_CERTIFIED = PeerMethod("host is certified", NoneType, bool)
CERTIFICATE_WARNINGS = PeerMethod("certificate warnings", NoneType, list[str])
MQTT_RULE_COUNTS = PeerMethod("mqtt rule counts", NoneType, list[RuleCounts])
MQTT_REJECTIONS = PeerMethod("mqtt rejections", NoneType, list[RejectedTopic])
MQTT_DRAINING = PeerMethod("mqtt draining", NoneType, bool)
# Since level 10: how often a node has kept messages since its start, and the notice that some were removed.
MQTT_KEPT_WRITES = PeerMethod("mqtt kept writes", NoneType, int)
MQTT_RECOUNT = PeerMethod("mqtt recount", NoneType, NoneType)
BACKUP_IS_PINNING = PeerMethod("backup is pinning", NoneType, bool)  # since level 10; asked by MQTT replays
META_APPLIED = PeerMethod("meta applied", MetaIndex, NoneType)  # returns once the node has applied that meta entry


# --- membership -------------------------------------------------------------------------------------------------------


class NodeInfo(PeerMessage, frozen=True, omit_defaults=True):
    """A node's description of itself, for the first start and for peers that do not know it."""

    name: str
    address: NodeAddress
    incarnation: int
    agreement: dict[str, Any]  # settings that must be equal on all nodes
    formed: bool  # it belongs to a bootstrapped cluster; for nodes without `IsMember.current`
    incarnations: dict[str, int]  # by node name: the incarnations that the cluster has registered
    labels: Domain = Domain()
    level: int = 0  # the level of its release; reported from 0.5.0 on
    node: int = 0  # its id, if it has one; reported from 0.6.0 on
    positions: dict[int, LogPosition] = msgspec.field(default_factory=dict)  # by node id: where it last saw its peers


class AnnouncedStart(PeerMessage, frozen=True):
    """A node's report of its current start and position to a peer, which remembers it."""

    node: int
    position: LogPosition


class JoinRequest(PeerMessage, frozen=True, omit_defaults=True):
    """A new node's request to join the cluster."""

    address: NodeAddress
    incarnation: int
    start: int
    level: int
    settings: dict[str, Any]
    replaces: int
    accept_loss: bool = False
    labels: Domain = Domain()


class LeaveRequest(PeerMessage, frozen=True):
    """A request to remove a node from the cluster."""

    target: str
    accept_loss: bool = False


class IsMember(PeerMessage, frozen=True):
    """A request to check a node's membership. `current` demands the latest meta state instead of the local one."""

    node: int
    current: bool = False


class MemberList(PeerMessage, frozen=True):
    """The response to `IsMember`, with the identifier, incarnation, start number and address of each member.

    `generation` and `elected` are as in `RemovalNotice`.
    """

    removed: bool
    nodes: list[tuple[int, int, int, str, int, int, int]]
    current: bool = False
    generation: int = 0
    elected: int = 0


class RemovalNotice(PeerMessage, frozen=True):
    """A notice to a node that it is no longer a member.

    `generation` is that of the sender's meta group, or 0 if not sent. `elected` is the node from whose log that
    generation started.
    """

    node: int
    generation: int = 0
    elected: int = 0


class AnnouncedAddresses(PeerMessage, frozen=True):
    """The addresses that nodes have announced for themselves. `nodes` is as in `MemberList`."""

    nodes: list[tuple[int, int, int, str, int, int, int]]


class ReplicaRequest(PeerMessage, frozen=True):
    """A request about one replica in one generation of its group."""

    group: int
    generation: int
    replica: int


class AwaitConfiguration(PeerMessage, frozen=True):
    """A request to wait until a replica has stored the configuration at `index`."""

    group: int
    replica: int
    index: int


class LogEnd(PeerMessage, frozen=True, array_like=True):
    """The end of a surviving replica's log, for forced recovery.

    `elected` is the replica whose log was chosen, if the new generation has already begun. `generation` is that of the
    log: a survivor that joined a generation as a learner, and is not a voter yet, still has the committed part of an
    earlier log.
    """

    generation: int
    term: int
    last: int
    elected: int = 0


class MetaLogEnd(PeerMessage, frozen=True):
    """The end of a node's meta log. `left_out` is true if the requesting node is no longer a member."""

    end: LogEnd
    left_out: bool


class ForceMeta(PeerMessage, frozen=True):
    """A request to start a new generation of the meta group from the log of `winner`."""

    generation: int
    survivors: Sequence[int]
    left_out: Sequence[int]
    winner: int
    term: int
    last: int


NODE_INFO = PeerMethod("tale", NoneType, NodeInfo)
# the value of `join_node`, or {"busy": why not yet}
JOIN: PeerMethod[JoinRequest, Any] = PeerMethod("join", JoinRequest, object)
LEAVE = PeerMethod("leave", LeaveRequest, Removal)
# The response is a `nodetool.Migration`. It is not decoded, so that a node can relay fields that it does not know.
CHANGE: PeerMethod[None, Any] = PeerMethod("change", NoneType, object)
IS_MEMBER = PeerMethod("is member", IsMember, MemberList)
EXCHANGE_ADDRESSES = PeerMethod("whereabouts", AnnouncedAddresses, AnnouncedAddresses)
ANNOUNCE_START = PeerMethod("announce start", AnnouncedStart, NoneType)
IS_REACHED = PeerMethod("reach", NodeRequest, bool)
DECOMMISSION = PeerMethod("exile", RemovalNotice, NoneType)
SLOTS_HELD = PeerMethod("slots held", GroupRequest, list[list[int]])
# returns (shards, unflushed shards, bytes) by non-empty slot
MOVE_LOADS = PeerMethod("move loads", GroupRequest, dict[int, tuple[int, int, int]])
# returns once the replica has that configuration on disk
AWAIT_CONFIGURATION = PeerMethod("configured", AwaitConfiguration, NoneType)
LOG_END = PeerMethod("log end", ReplicaRequest, LogEnd)
META_LOG_END = PeerMethod("meta log end", NodeRequest, MetaLogEnd)
# all other calls are restricted to members and their tools
OPEN_TO_NON_MEMBERS = frozenset((NODE_INFO.name, IS_MEMBER.name, JOIN.name))
FORCE_META = PeerMethod("force meta", ForceMeta, NoneType)


# --- shards of a time partition ---------------------------------------------------------------------------------------


class ReadDigestPage(DatabaseRequest, frozen=True):
    """A request for the digest records of a shard's devices whose names sort after `after`."""

    shard: int
    after: str


class DigestPage(PeerMessage, frozen=True):
    """A page of (device, digest record) pairs, sorted by device. `more` is true if further pages may follow."""

    records: list[tuple[str, bytes]]
    more: bool


class ShardSurvey(PeerMessage, frozen=True, rename={"shards": "units", "first_devices": "roster"}):
    """A group's open shards of one database, by shard key, each encoded by `ShardState.to_json`.

    The owner of the schema slot adds the keys in the directory, the layouts and the list of first devices.
    """

    shards: dict[int, list[int]]
    listed: list[int]
    layouts: dict[int, tuple[int, int]]
    first_devices: bytes
    last_cleanup: int = 0
    generations: dict[int, int] = msgspec.field(default_factory=dict)  # by listed shard; zeros are omitted


class ShardRequest(DatabaseRequest, frozen=True):
    """A request for the hashes of the devices that have points in a shard."""

    shard: int


SHARD_SURVEY = PeerMethod("shard survey", DatabaseRequest, ShardSurvey, read=True)
SHARD_DEVICES = PeerMethod("shard devices", ShardRequest, list[int], read=True)
DIGEST_PAGE = PeerMethod("digest page", ReadDigestPage, DigestPage, read=True)
# Request: as for `PROPOSE`, with an INSERT of one tablet. Response: the rows that collide; all others are stored.
INSERT_COMPARED = PeerMethod("insert compared", memoryview, list[int])
# The same request, in which remainders are optional. A row also collides if one of its cells has another value.
INSERT_GUARDED = PeerMethod("insert guarded", memoryview, list[int], needs=lambda flags: flags.guarded_inserts)
# The same request, which is stored only in empty cells. Response: the rows in which a cell has another value. Level 10.
FILL_CELLS = PeerMethod("fill cells", memoryview, list[int])
# Like `PROPOSE` and `PROPOSE_TOGETHER`, for CHANGE_ROWS entries with pairs of blocks: rows of a correction's step,
# and the values that its query has seen. Cells that have changed since then stay as they are. Level 12.
CHANGE_UNCHANGED = PeerMethod("change unchanged", memoryview, NoneType)
CHANGE_UNCHANGED_TOGETHER = PeerMethod("change unchanged together", memoryview, list[tuple[None, RemoteFailure | None]])


# --- which shards and devices have points -----------------------------------------------------------------------------


class LastDeletions(PeerMessage, frozen=True):
    """A leader's term and, by database, the last log index since its start at which points may have been deleted."""

    term: int
    indexes: dict[int, int]


class ShardsRequest(DatabaseRequest, frozen=True):
    """A request about shards of one database in one data group. Each shard is (key, slot, slot epoch)."""

    shards: Sequence[tuple[int, int, int]]


class FindLiveDevices(ShardsRequest, frozen=True):
    """A request for a table's devices that have rows in [low, high], start with a prefix, and sort after `after`.

    The search may stop when it has found `enough` of them.
    """

    consistency: str
    low: int
    high: int
    prefixes: tuple[str, ...]
    after: str
    enough: int | None


class DevicePage(PeerMessage, frozen=True):
    """A page of sorted device names, packed one per line into strings. It is empty if the search `has_enough`."""

    lines: list[str]
    more: bool
    has_enough: bool = False


DELETIONS = PeerMethod("deletions", GroupRequest, LastDeletions, read=True)
EMPTY_SHARDS = PeerMethod("empty shards", ShardsRequest, list[int], read=True)
# Response: the distinct `hash_devices` of the devices that have points.
LIVE_HASHES = PeerMethod("live hashes", ShardsRequest, memoryview, read=True)
LIVE_DEVICES = PeerMethod("live devices", FindLiveDevices, DevicePage, read=True)
