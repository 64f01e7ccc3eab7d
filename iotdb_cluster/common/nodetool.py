"""The requests and responses of the nodetool port, for both the node and its clients (docs/design/nodetool.md).

The names and the order of fields are a released format. A new field needs a default, because an older node omits it.
`UNSET` marks a key that is absent. Every client imports this module when it starts, so it must import little.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Annotated, Any, ClassVar, NewType, Self, get_args

from msgspec import UNSET, Meta, Struct, UnsetType, field

from iotdb_cluster.common.findings import Finding, LocatedFinding, OutlierFinding
from iotdb_cluster.common.retention import Retention
from iotdb_cluster.common.warning_text import WarningText

Relayed = NewType("Relayed", dict[str, object])  # another node's response, which may have fields of a newer release
type Response = Struct | Relayed
type Command = tuple[type["Request[Any]"], Callable[[Any], Awaitable[Response]]]  # see `Request.served_by`
type _Number = Annotated[int, Meta(ge=-(1 << 63), le=(1 << 63) - 1)]
type _Count = Annotated[int, Meta(ge=1, le=(1 << 63) - 1)]
type _Duration = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]


class Request[ResponseT: Struct](Struct, tag_field="command"):
    """The base class of requests. The tag names the command, and the type argument is the class of its response.

    Every argument has a default, and the same type in all commands that have it.
    """

    __orig_bases__: ClassVar[tuple[object, ...]]

    @classmethod
    def command(cls) -> str:
        return str(cls.__struct_config__.tag)

    @classmethod
    def response_type(cls) -> type[ResponseT]:
        response_type: type[ResponseT] = get_args(cls.__orig_bases__[0])[0]
        return response_type

    @classmethod
    def served_by(cls, handler: Callable[[Self], Awaitable[ResponseT | Relayed]]) -> Command:
        """Pair this command with a node's handler, whose types must be those of the request and its response."""
        return cls, handler

    @classmethod
    def kinds(cls) -> Iterator[type[Request[Any]]]:
        """Yield all classes that derive from this one."""
        for kind in cls.__subclasses__():
            yield kind
            yield from kind.kinds()


class Failure(Struct):
    """The response to a request that failed. An internal error has no status code."""

    error: str
    code: int | UnsetType = UNSET


class Forming(Struct):
    """The response of a node that is starting, or whose cluster is being created."""

    forming: bool = True
    waits_for: str | UnsetType = UNSET


# --- the status of nodes and groups -----------------------------------------------------------------------------------


class ProcessFacts(Struct):
    """The description of a node's process. A simulated node has none."""

    pid: int | UnsetType = UNSET
    version: str | UnsetType = UNSET
    supervisor_pid: int | UnsetType = UNSET


class Health(ProcessFacts):
    """The state of the connected node. `state` is joining, normal or leaving, or empty before it is registered."""

    serving: bool = False
    node: int = 0
    state: str = ""
    client_port: int = 0


class RingNode(Struct, array_like=True):
    """A member and its membership state."""

    id: int
    address: str
    state: str


class Ring(Struct):
    """The members in ring order."""

    nodes: list[RingNode]


class NodeStatus(Struct, array_like=True):
    """A member that is on, off, joining or leaving."""

    address: str
    state: str


class ClusterStatus(Struct):
    """The members, and the connected node's warnings."""

    nodes: list[NodeStatus]
    warnings: Sequence[WarningText] = ()


class HostedGroup(Struct, array_like=True):
    """The addresses of a data group's members, and its number of slots."""

    members: list[str]
    slots: int


class HostedGroups(Struct):
    """Data groups, and their ids in the same order."""

    groups: list[HostedGroup]
    ids: Sequence[int] = ()


class GroupMember(Struct, array_like=True):
    """A member of a data group."""

    id: int
    address: str
    is_leader: bool


class GroupHeader(Struct):
    """The members of the data group that a node heads, in ring order."""

    known: bool
    group: int
    nodes: list[GroupMember] | UnsetType = UNSET


class PartitionOwners(Struct, array_like=True):
    """The time range of a shard, and the addresses of its group's members."""

    first_time: int
    last_time: int
    members: list[str]


class Partitions(Struct):
    """The shards of a path. `buckets` has the bucket of each, unless all are 0."""

    known: bool
    partitions: list[PartitionOwners] | UnsetType = UNSET
    buckets: list[int] | UnsetType = UNSET
    warning: WarningText | UnsetType = UNSET


class ReplicaReport(Struct, frozen=True, rename={"corrupt": "damaged"}):
    """The status of a replica, as its node reports it to others.

    `corrupt` lists the shards with corrupt files, and `waits` describes what a membership change waits for.
    """

    group: int
    role: str
    term: int
    commit: int
    applied: int
    first: int = 0
    corrupt: Sequence[str] = ()
    waits: str = ""


class ReplicaStatus(ReplicaReport, frozen=True, kw_only=True):
    """A replica, or with the group -1 a node that is off. `lag` counts the committed entries that it has to apply."""

    node: str
    lag: int


class Groups(Struct):
    """The replicas of all Raft groups."""

    groups: list[ReplicaStatus]


class SnapshotTransfer(Struct, rename={"source": "from", "target": "to"}):
    """A snapshot that is being sent. `done` and `total` are in bytes."""

    group: int
    target: str
    index: int
    done: int
    total: int
    bytes_per_s: int
    source: str


class SnapshotTransfers(Struct):
    """The snapshots that are being sent in the cluster."""

    snapshots: list[SnapshotTransfer]


class GroupDigest(Struct):
    """The digests of a group's replicas at one applied index, by address."""

    group: int
    applied: int
    digests: dict[str, str]
    equal: bool


class Digests(Struct):
    """The comparison of the replicas of each group."""

    groups: list[GroupDigest]


class GetHealth(Request[Health], tag="health"):
    """A request for the connected node's state, which it also serves while it starts."""


class GetRing(Request[Ring], tag="ring"):
    """A request for the members."""


class GetStatus(Request[ClusterStatus], tag="status"):
    """A request to probe the members."""


class GetHostedGroups(Request[HostedGroups], tag="host"):
    """A request for the data groups of the connected node, or for `all`."""

    all: bool | None = False


class GetHeader(Request[GroupHeader], tag="header"):
    """A request for the members of a data group, by default the one that the connected node heads."""

    group: _Number | None = 0


class GetPartitions(Request[Partitions], tag="partition"):
    """A request for the owners of a path's points or `metadata`. The node's time can replace `start` and `end`."""

    path: str = ""
    start: _Number | UnsetType = UNSET
    end: _Number | UnsetType = UNSET
    metadata: bool | None = False
    from_now: bool = False
    to_now: bool = False


class GetGroups(Request[Groups], tag="groups"):
    """A request for the state of every replica."""


class GetSnapshotTransfers(Request[SnapshotTransfers], tag="snapshots"):
    """A request for the progress of the snapshots that are being sent."""


class CompareData(Request[Digests], tag="digest"):
    """A request to compare the replicas of each data group."""


class CompareMeta(Request[Digests], tag="meta-digest"):
    """A request to compare the meta states of all nodes."""


# --- membership -------------------------------------------------------------------------------------------------------


class Member(RingNode):
    """A member during a membership change."""

    dead: bool


class MembershipChange(Struct):
    """The membership change in progress."""

    id: int
    kind: str
    node: int
    paused: bool = False


class SlotMove(Struct, kw_only=True, rename={"source": "giver", "target": "receiver"}):
    """A running move of `count` slots, as ranges. The optional fields are its `MoveProgress`, if that was reported."""

    move: int
    source: int
    target: int
    slots: list[tuple[int, int]]
    phase: str | UnsetType = UNSET
    round: int | UnsetType = UNSET
    bytes_done: int | UnsetType = UNSET
    bytes_total: int | UnsetType = UNSET
    bytes_per_s: float | UnsetType = UNSET
    left_s: float | UnsetType | None = UNSET
    waits_for: str | UnsetType = UNSET
    since_ms: float | UnsetType = UNSET
    count: int


class AcceptedLoss(Struct, array_like=True):
    """A loss of data that an operator has accepted, at an index of the meta log."""

    meta_index: int
    node: int
    groups: list[int]
    slots: int


class Migration(Struct, kw_only=True):
    """The progress of the membership change. The estimates are None while unknown; `slots` has each group's count."""

    leader: int = 0
    nodes: list[Member]
    replication: int
    change: MembershipChange | None
    slots_left: int
    bytes_left: int | None = None
    bytes_per_s: float | None = None
    left_s: float | None = None
    slots: Mapping[str, int] = field(default_factory=dict)
    steps: Sequence[str] = ()
    waiting: Sequence[str] = ()
    moves: Sequence[SlotMove] = ()
    losses: Sequence[AcceptedLoss] = ()


class PlacedNode(Struct):
    """A member's failure domain and its number of replicas."""

    id: int
    node: str
    host: str
    zone: str
    replicas: int
    meta_voter: bool


class Risk(Struct, frozen=True):
    """A host or zone whose loss would stop `groups` (0 is meta). It is `avoidable` if a rebalance would fix that."""

    scope: str
    name: str
    groups: tuple[int, ...]
    avoidable: bool


class Placement(Struct):
    """The failure domains. All nodes know them if `upgraded`, and a change is spreading replicas if `changing`."""

    nodes: list[PlacedNode]
    replication: int
    upgraded: bool
    changing: bool
    risks: Sequence[Risk]


class RemovedNode(Struct):
    """A member whose removal has started."""

    node: int
    name: str
    dead: bool


class Removal(RemovedNode, kw_only=True):
    """A removal that has started, and the slots and databases that it loses.

    The inherited fields describe the first node of `removed`. Older releases remove one node, and send only those.
    """

    removed: list[RemovedNode] | UnsetType = UNSET
    change: int
    lost: int = 0
    dropped: Sequence[str] = ()


class ChangeId(Struct):
    """The id of the membership change that a command has started or altered, or 0 if there was nothing to do."""

    change: int


class PlannedMove(Struct, rename={"source": "giver", "target": "receiver"}):
    """A number of slots that a rebalance moves between two groups."""

    source: int
    target: int
    slots: int


class RebalancePlan(Struct):
    """The moves and placement repairs of a rebalance. A dry run has all remaining `steps`, and starts no change."""

    moves: list[PlannedMove]
    repairs: Sequence[str] = ()
    steps: list[str] | UnsetType = UNSET
    change: int = 0


class ForcedGroup(Struct):
    """The new generation of a data group, the nodes whose replicas it lacks, and the ids of its replicas."""

    group: int
    generation: int
    left_out: list[int]
    survivors: Sequence[int] = ()


class ForcedMeta(Struct):
    """The new generation of the meta group. It begins with the log of `node`, which ends at the index `last`."""

    generation: int
    survivors: Sequence[int]
    left_out: Sequence[int]
    node: int
    term: int
    last: int


class GetMigration(Request[Migration], tag="migration"):
    """A request for the progress of the membership change."""


class GetPlacement(Request[Placement], tag="placement"):
    """A request for the hosts and zones of the members."""


class RemoveNode(Request[Removal], tag="remove-node"):
    """A request to remove the members that `target` names."""

    target: _Number | str = ""
    accept_loss: bool | None = False


class Rebalance(Request[RebalancePlan], tag="rebalance"):
    """A request to balance the groups `by` slots, bytes or points, and to spread their replicas."""

    by: str = "slots"
    dry_run: bool | None = False


class SetReplication(Request[ChangeId], tag="set-replication"):
    """A request to change the replication factor."""

    replication: _Number = 0


class PauseChange(Request[ChangeId], tag="pause"):
    """A request to begin no further steps of the membership change."""


class ResumeChange(Request[ChangeId], tag="resume"):
    """A request to continue a paused membership change."""


class ForceGroup(Request[ForcedGroup], tag="force-group"):
    """A request to recover a data group without its unreachable replicas."""

    group: _Number | None = 0
    accept_loss: bool | None = False


class ForceMeta(Request[ForcedMeta], tag="force-meta"):
    """A request to recover the meta group without its unreachable members."""

    accept_loss: bool | None = False


# --- load and checkups ------------------------------------------------------------------------------------------------


class MemberLoad(Struct):
    """A member's `NodeLoad`. It has no figures if it is off or too old to report any."""

    id: int
    node: str
    state: str
    figures: Mapping[str, int | float] = field(default_factory=dict)
    took: Mapping[str, Sequence[int]] = field(default_factory=dict)


class StorageSize(Struct):
    """The size of all replicas of a table, or of a tree database."""

    database: str
    table: str | None
    file_bytes: int
    memory_bytes: int


class RejectedWrites(Struct):
    """The failed writes of one interface and status code on all nodes. The last three fields describe the latest."""

    interface: str
    code: int
    requests: int
    last_ms: int
    sender: str
    message: str


class LastBackup(Struct):
    """The cluster's latest backup, without its location, which is only for administrators."""

    taken_ms: int
    bytes: int


class ClusterLoad(Struct):
    """The counters of all members, and the totals of the cluster."""

    nodes: list[MemberLoad]
    storage: Sequence[StorageSize] = ()
    rejected_writes: Sequence[RejectedWrites] = ()
    last_backup: LastBackup | None = None


class DeviceRate(Struct, array_like=True):
    """A device and the points per second that are written to it."""

    device: str
    points_per_s: float


class BusiestDevices(Struct):
    """The devices with the most writes, the busiest first."""

    devices: list[DeviceRate]


class CheckupReport(Struct, frozen=True, rename={"findings": "line_findings"}):
    """A node's health report for `iotdb doctor`.

    `sync_ms` is the median time of a small synced write next to its log, or None if not measured. `unreached` lists the
    members to which it has no connection, unless `findings` has the cause. `settings` has the settings that
    are usually equal on all nodes.
    """

    version: str
    sync_ms: float | None
    disk_free_bytes: int
    disk_reserve_bytes: int
    unreached: list[int]
    machine: Mapping[str, float]
    settings: Mapping[str, str]
    warnings: list[WarningText]  # the problems that `nodetool status` also shows, as sentences
    findings: Sequence[Finding] = ()
    zone_rules: str = ""  # the version of its time zone rules
    scrubbed_ms: int = 0  # the Unix time at which its last complete pass of scrubbing ended; 0 if there was none
    local_zone: str = ""  # the region that `localtime` stands for; 0.6.0 reports none
    outliers: Sequence[OutlierFinding] | UnsetType = UNSET
    shards: int | UnsetType = UNSET  # in all its replicas; 0.8.0 reports neither this nor the size of their files
    file_bytes: int | UnsetType = UNSET


class MemberCheckup(Struct):
    """A member's report, or the `failure` if it is unreachable or too old. `level` is its release's cluster level."""

    id: int
    node: str
    state: str
    level: int | UnsetType = UNSET
    clock_offset_ms: int | UnsetType = UNSET
    report: CheckupReport | UnsetType = UNSET
    failure: str | UnsetType = UNSET


class CreationGap(Struct):
    """A user who may write data but not create its schema, with the missing grants and the queries that need them."""

    user: str
    missing: list[str]
    continuous_queries: list[str]


class LinkEnd(Struct):
    """A link or site. The center has all changes before `complete_until_ms`, or None before the first copy ends."""

    name: str
    state: str
    lag_ms: int | None
    complete_until_ms: int | None
    held_deletes: int


class LinkCheckup(Struct):
    """The links and sites of a cluster, and the findings about them."""

    links: Sequence[LinkEnd] = ()
    sites: Sequence[LinkEnd] = ()
    findings: Sequence[LocatedFinding] = ()


class ClusterCheckup(Struct):
    """The data from which `iotdb doctor` derives its findings. `sickness` describes slow nodes and links."""

    nodes: list[MemberCheckup]
    creation_gaps: Sequence[CreationGap] = ()
    placement: Placement | None = None
    sickness: Sequence[LocatedFinding] = ()
    replication: LinkCheckup | UnsetType = UNSET
    backups: Sequence[LocatedFinding] = ()


class GracePeriod(Struct):
    """The grace period of a database or table. `cause` is "ttl" or "clock", and `ttl_ms` its shortest TTL."""

    name: str
    cause: str
    left_ms: int
    ttl_ms: int | None


class GracePeriods(Struct):
    """The grace periods that have ended or would end, and the cluster's time.

    Expired rows may still be kept for the undo of the statements `undo_numbers`.
    """

    pending: list[GracePeriod]
    clock_ms: int
    undo_numbers: list[int] | UnsetType = UNSET


class ConnectedClient(Struct, frozen=True, gc=False):
    """A client that logged in at the Unix time `since_ms`. Only MQTT clients have a `client_id`."""

    interface: str
    user: str
    client_id: str
    address: str
    since_ms: int


class RefusedClient(Struct, frozen=True):
    """The attempts of one client that failed for one reason. `message` and `last_ms` describe the latest."""

    interface: str
    user: str
    client_id: str
    reason: str
    address: str
    message: str
    attempts: int
    last_ms: int


class NodeClients(Struct, frozen=True):
    """The latest clients of a node that match a search. The totals include the matches that are not listed."""

    connected: list[ConnectedClient]
    connected_total: int
    refused: list[RefusedClient]
    refused_total: int


class MemberClients(Struct):
    """The clients of a member, or the reason why they are unknown."""

    id: int
    clients: NodeClients | None = None
    failure: str = ""


class ClusterClients(Struct):
    """The connected and refused clients of all members."""

    nodes: list[MemberClients]


class GetClients(Request[ClusterClients], tag="clients"):
    """A request for the clients whose interface, user, identifier or address contains a text."""

    containing: str = ""


class GetLoad(Request[ClusterLoad], tag="load"):
    """A request for the counters of all members."""


class GetBusiestDevices(Request[BusiestDevices], tag="hottest"):
    """A request for the busiest devices. The first one starts the counting, and its response lists none."""


class RunCheckup(Request[ClusterCheckup], tag="checkup"):
    """A request to examine every member."""


class EraseExpired(Request[GracePeriods], tag="erase-expired"):
    """A request to end the grace period of one database or table, or all of them including the clock's steps."""

    dry_run: bool | None = False
    path: str | UnsetType = UNSET


# --- backups ----------------------------------------------------------------------------------------------------------


class JobProgress(Struct, kw_only=True):
    """A job's phase and its progress in it. `outage` says why it waits for its repository.

    `arguments` has the fields of its request. The class of `result` depends on `name`, which is the command.
    """

    job: int
    name: str
    arguments: Mapping[str, object] = field(default_factory=dict)
    seconds: float
    phase: str
    done: int
    total: int
    unit: str
    outage: str = ""
    note: str = ""  # why it is taking a slow way
    ended: bool
    failure: str
    result: object


class BackupResult(Struct, kw_only=True):
    """A completed backup in either a `directory` or a `repository`, which it may have `created`."""

    directory: str | UnsetType = UNSET
    repository: str | UnsetType = UNSET
    created: bool | UnsetType = UNSET
    snapshot: str | UnsetType = UNSET
    groups: int
    bytes: int
    added_bytes: int | UnsetType = UNSET
    replicas_of: int | UnsetType = UNSET
    warnings: list[WarningText] | UnsetType = UNSET


class MissingItem(Struct, kw_only=True):
    """The metadata, schema or data that a damaged backup lacks. A verification adds the `snapshots` that lack it."""

    name: str
    kind: str
    first_time: int | UnsetType = UNSET
    last_time: int | UnsetType = UNSET
    partial: bool | UnsetType = UNSET
    text: str
    snapshots: list[str] | UnsetType = UNSET


class VerifyResult(Struct):
    """The outcome of a verification. Each count is the length of the list before it was shortened."""

    ok: bool
    snapshots: int
    objects: int
    bytes: int
    corrupt_snapshots: list[str]
    problems: list[str]
    problem_count: int
    missing: Sequence[MissingItem] = ()
    missing_count: int = 0


class PruneResult(Struct):
    """The snapshots that a pruning has kept and removed, and the objects that it has deleted."""

    kept: list[str]
    removed: list[str]
    objects: int
    freed_bytes: int


class ExpiredData(Struct):
    """The restored rows or points of a table or tree database that are older than its TTL."""

    name: str
    unit: str
    count: int
    total: int


class InsertedPoints(Struct):
    """The points that a restore has inserted as rows for one reason, instead of installing their files."""

    points: int
    reason: str


class RestoreResult(Struct, kw_only=True):
    """The totals of a restore. A full one has the fields from `users` to `databases`, a selective one `restored`."""

    ok: bool = True
    storage_groups: int
    series: int
    points: int
    rows: int = 0
    resumed_points: int = 0
    installed_points: int = 0  # as files
    inserted: Sequence[InsertedPoints] = ()
    equal: bool
    missing: Sequence[MissingItem] = ()
    expired: Sequence[ExpiredData] = ()
    left_out: Sequence[str] = ()
    left_out_count: int = 0
    users: int | UnsetType = UNSET
    roles: int | UnsetType = UNSET
    templates: int | UnsetType = UNSET
    ttl_rules: int | UnsetType = UNSET
    continuous_queries: int | UnsetType = UNSET
    databases: int | UnsetType = UNSET
    restored: list[str] | UnsetType = UNSET
    merged: list[str] | UnsetType = UNSET  # the tables or the database that now have the backup's `points`
    stopped_views: Sequence[str] = ()
    broken_views: list[str] | UnsetType = UNSET  # saved queries that lack a source or their owner
    snapshot: str | UnsetType = UNSET
    warnings: list[WarningText] | UnsetType = UNSET
    undo: str | UnsetType = UNSET  # how a merge can be undone


class AbortedRestores(Struct):
    """The databases and tables whose incomplete restores were discarded."""

    aborted: list[str]


class ListedSnapshot(Struct):
    """A snapshot in a backup repository."""

    id: str
    taken_ms: int
    cluster_id: str
    bytes: int
    added_bytes: int


class RepositoryListing(Struct):
    """The snapshots of a backup repository, oldest first."""

    snapshots: list[ListedSnapshot]
    corrupt_snapshots: Sequence[str] = ()


class ScheduleStatus(Struct, kw_only=True):
    """A backup schedule. `node` runs it while it can, and `retention` has the `keep_*` fields of its request.

    `snapshot` is its latest, and `failures` counts the attempts since then. Of these, `error` describes the last.
    """

    repository: str
    interval_ms: int
    retention: Mapping[str, int]
    node: int
    paused: bool
    overdue: bool
    due_in_ms: int
    waits_for: str
    snapshot: str
    snapshot_age_ms: int | None
    failures: int
    error: str
    prune_error: str


class ScheduleReport(Struct):
    """The cluster's backup schedule, if it has one. Setting it may have `created` the repository."""

    schedule: ScheduleStatus | None
    created: bool = False


class Contents(Struct, rename={"digests": "storage_groups"}):
    """The digest of each database's content, by path. `table_names` has the table that each hidden path stores."""

    digests: Mapping[str, str]
    table_names: Mapping[str, str] = {}


class JobRequest(Request[JobProgress], omit_defaults=True):
    """The base class of the requests that start a job."""

    repository: str | UnsetType = UNSET


class Backup(JobRequest, tag="backup"):
    """A request to back up to a repository, or else to a new directory.

    With `new_history`, the cluster takes a new label if the repository has the history of another copy of it.
    `new_repository` allows creating one where the cluster has had one before.
    """

    directory: str = ""
    local_replicas: bool = False
    new_history: bool = False
    new_repository: bool = False


class Restore(JobRequest, tag="restore"):
    """A request to restore everything, or one database or table, from a repository or else from a directory.

    `before_ms` selects the last snapshot before that Unix time.
    """

    directory: str = ""
    snapshot: str = ""
    database: str = ""
    table: str = ""
    new_database: str = ""
    without_ttl: bool = False
    salvage: bool = False
    insert_rows: bool = False
    before_ms: _Count = 0
    merge: bool = False
    ignore_undo: bool = False


class Verify(JobRequest, tag="verify"):
    """A request to verify one snapshot of a repository, or all."""

    snapshot: str = ""


class Prune(JobRequest, tag="prune"):
    """A request to remove the given `snapshots`, and those that no rule keeps."""

    keep_last: _Count = 0
    keep_daily: _Count = 0
    keep_weekly: _Count = 0
    keep_monthly: _Count = 0
    keep_yearly: _Count = 0
    snapshots: Sequence[str] = ()
    dry_run: bool | None = False
    keep_within_ms: _Duration | UnsetType = UNSET


class SetSchedule(Request[ScheduleReport], tag="set-schedule", omit_defaults=True):
    """A request to back up to a repository at an interval, and to prune it. Omitted options keep their values.

    `dropped_rules` names the `keep_*` fields to set to 0. A shorter retention must be `confirmed`.
    """

    repository: str | UnsetType = UNSET
    interval_ms: _Count = 0
    keep_last: _Count = 0
    keep_daily: _Count = 0
    keep_weekly: _Count = 0
    keep_monthly: _Count = 0
    keep_yearly: _Count = 0
    keep_within_ms: _Duration | UnsetType = UNSET
    dropped_rules: Sequence[str] = ()
    confirmed: bool = False
    new_repository: bool = False  # as for `Backup`


def requested_retention(request: Prune | SetSchedule) -> Retention:
    """Return the rules that a request gives."""
    counts = request.keep_last, request.keep_daily, request.keep_weekly, request.keep_monthly, request.keep_yearly
    return Retention(*counts, request.keep_within_ms or 0)


class GetSchedule(Request[ScheduleReport], tag="schedule"):
    """A request for the backup schedule and the outcome of its last run."""


class ResumeSchedule(Request[ScheduleReport], tag="resume-schedule"):
    """A request to start the backup schedule, if a restore has paused it."""


class EndSchedule(Request[ScheduleReport], tag="end-schedule"):
    """A request to remove the backup schedule, if there is one. The snapshots stay."""


class GetJob(Request[JobProgress], tag="job"):
    """A request for the progress of a job, by default the latest."""

    job: _Count | UnsetType = UNSET


class CancelJob(Request[JobProgress], tag="cancel-job"):
    """A request to stop the running job."""


class AbortRestore(Request[AbortedRestores], tag="abort-restore"):
    """A request to discard the incomplete restores of a database or table."""

    database: str = ""
    table: str = ""
    new_database: str | UnsetType = UNSET


class ListBackups(Request[RepositoryListing], tag="backups"):
    """A request for the snapshots of a repository."""

    repository: str = ""


class GetContents(Request[Contents], tag="content"):
    """A request for a digest of each database, for comparing clusters."""
