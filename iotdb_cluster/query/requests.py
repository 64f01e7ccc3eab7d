"""The requests that a running query yields, and their responses.

Planning and execution are generators (`Steps`): they yield a request, are sent its response, and return a result. If a
request fails, the driver throws the error into the generator. Each request's docstring describes its response. The
class names of requests appear in query traces, where all kinds of `Scan` have that name.

Points are read by a `Scan`, `Aggregate` or `Latest`. They name devices and measurements by `DevicePart`, which has all
that a data group needs to read them without the schema.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec

from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.value_types import Compressor, DataType, Encoding
from iotdb_cluster.schema import NO_FILTER, SeriesFilter
from iotdb_cluster.schema.series import HIDDEN_TYPE
from iotdb_cluster.storage.statistics.states import Needs as Needs

type Pairs = tuple[tuple[str, str], ...]
EVERY_DEVICE = "**"  # in place of a path: all devices of a database, as if they were one
_TYPE_NAMES = {data_type: data_type.name for data_type in DataType}


class SeriesInfo(msgspec.Struct, frozen=True, array_like=True):
    """The schema of one series as a query needs it. Records of the same series are equal throughout a statement.

    * `decimals`: the digits to which reads round a FLOAT or DOUBLE declared RLE or TS_2DIFF (MAX_POINT_NUMBER, by
      default 2), or None to read exact values.
    * `visible_from`: the lowest timestamp that the TTL leaves visible to the statement; INT64_MIN without a TTL.
    * `tags`, `attributes`: (key, value) pairs in display order.
    * `hidden`: internal properties of the declaration, such as `HIDDEN_TYPE`.
    """

    path: str
    measurement: str
    type: DataType
    database: str
    database_id: int
    encoding: Encoding = Encoding.PLAIN
    compressor: Compressor = Compressor.SNAPPY
    alias: str | None = None
    decimals: int | None = None
    visible_from: int = INT64_MIN
    tags: Pairs = ()
    attributes: Pairs = ()
    hidden: Pairs = ()

    @property
    def declared_type(self) -> str:
        """The type name that the client declared, such as TIMESTAMP (stored as INT64) or DATE (stored as INT32)."""
        return dict(self.hidden).get(HIDDEN_TYPE, self.type.name) if self.hidden else _TYPE_NAMES[self.type]

    @property
    def device(self) -> str:
        return self.path[: -len(self.measurement) - 1]


# --- schema -----------------------------------------------------------------------------------------------------------
@dataclass(frozen=True, slots=True)
class MatchSeries:
    """Requests the series that match each pattern. Response: a list[SeriesInfo] per pattern, distinct and sorted.

    By default a pattern is a prefix: it is compared node by node (`*` matches any node, `d*` any that begins with d),
    and matches everything below it. Its last node may be a series' alias, if it has no wildcard and the lengths are
    equal. A first node other than `root` matches nothing. `limit` keeps the lowest paths of each pattern.

    With `exact`, the patterns are `schema.Glob`s, and series that the user may not read are left out. With
    `are_targets`, they are paths, and the request fails unless the user may write all of them.
    """

    patterns: tuple[str, ...]
    limit: int | None = None
    exact: bool = False
    are_targets: bool = False


class MeasurementInfo(msgspec.Struct, frozen=True, array_like=True):
    """The schema of a measurement that many devices share. The fields are those of `SeriesInfo`."""

    name: str
    type: DataType
    declared_type: str
    alias: str | None = None
    decimals: int | None = None


@dataclass(frozen=True, slots=True)
class MatchSets:
    """Requests the devices in which groups of `schema.Glob`s match readable series. Response: a `DeviceSelection`.

    Devices share a set if each group of patterns matches the same measurements in them. `reader` is the user whose
    privileges apply, if that is not the user of the statement.
    """

    groups: tuple[tuple[str, ...], ...]
    reader: str = ""

    @property
    def patterns(self) -> tuple[str, ...]:
        return tuple(pattern for group in self.groups for pattern in group)


@dataclass(frozen=True, slots=True)
class ListTableDevices:
    """Requests a page of a table's devices at or below the disjoint `prefixes`. Response: a `TableListing`.

    It starts after the device `after` of the first path. If there may be `counted_from` or more devices, and that is
    not 0, the response may have only their count. With `named`, the paths are the devices, and the page has the first.
    If it `prefers_cached`, a page that the node has cached is returned in place of a count while it is current.
    `is_long` says that the whole list is too long to be held as strings. `tags` has path nodes by the position of a
    tag; devices with other ones may be left out. If it `is_sample`, the page has only a few hundred devices.
    """

    storage_path: str
    prefixes: tuple[str, ...]
    after: str = ""
    counted_from: int = 0
    named: bool = False
    prefers_cached: bool = False
    is_long: bool = False
    tags: tuple[tuple[int, tuple[str, ...]], ...] = ()
    is_sample: bool = False


@dataclass(frozen=True, slots=True)
class ListLiveDevices:
    """Requests a sorted page of the devices after `after` that have rows in [low, high].

    It follows a `ListTableDevices` with the same prefixes. Response: (devices, whether more follow), or None if there
    are about `enough` devices or more.
    """

    database_id: int
    prefixes: tuple[str, ...]
    low: int
    high: int
    after: str
    enough: int | None


# --- SHOW and COUNT, limited to what the user may read ----------------------------------------------------------------
# A pattern is a `schema.Glob`. Without `exact` it is a 0.12 prefix, which also matches everything below it.
@dataclass(frozen=True, slots=True)
class DescribeSeries:
    """Requests the full declarations of the matching series. Response: (Series, SeriesInfo) pairs, sorted by path."""

    pattern: str
    choice: SeriesFilter = NO_FILTER
    limit: int | None = None


@dataclass(frozen=True, slots=True)
class CountSeries:
    """Requests the number of matching series, grouped by their ancestor at `level` (root is 0).

    Response: a sorted dict from ancestor path to count. Without a level it is {"": total}, or None for a prefix that
    does not exist. In a prefix, only a bare `*` is a wildcard.
    """

    pattern: str
    exact: bool
    choice: SeriesFilter = NO_FILTER
    level: int | None = None


@dataclass(frozen=True, slots=True)
class IsTag:
    """Tests whether any series has a tag with this key. Response: a bool."""

    key: str


@dataclass(frozen=True, slots=True)
class DeviceInfo:
    """A device as SHOW DEVICES lists it."""

    path: str
    database: str
    aligned: bool = False
    ttl_ms: int | None = None
    template: str | None = None


@dataclass(frozen=True, slots=True)
class MatchDevices:
    """Requests the matching devices whose path contains `named`. Response: list[DeviceInfo], sorted by path."""

    pattern: str
    exact: bool
    named: str = ""
    limit: int | None = None


@dataclass(frozen=True, slots=True)
class CountDevices:
    """Requests the number of matching devices. Response: an int. In a prefix, only a bare `*` is a wildcard."""

    pattern: str
    exact: bool


@dataclass(frozen=True, slots=True)
class MatchChildren:
    """Requests the children of the nodes that a pattern matches at its own depth.

    Response: sorted (path, node type) pairs. The types are TIMESERIES, DEVICE, INTERNAL, DATABASE and SG INTERNAL.
    """

    pattern: str
    exact: bool
    limit: int | None = None


@dataclass(frozen=True, slots=True)
class CountNodes:
    """Requests the number of nodes at `level` (root is 0) that match. A glob also counts the ancestors of its matches.

    Response: an int, or None for a prefix that does not exist.
    """

    pattern: str
    exact: bool
    level: int


@dataclass(frozen=True, slots=True)
class DatabaseInfo:
    """A database with its TTL. Ids increase in order of creation."""

    path: str
    ttl_ms: int | None = None
    id: int = 0


@dataclass(frozen=True, slots=True)
class ListDatabases:
    """Requests the databases whose own path matches. Response: list[DatabaseInfo], sorted by path."""

    pattern: str
    exact: bool


@dataclass(frozen=True, slots=True)
class ListTtls:
    """Requests the TTLs that match the patterns (none: all). Response: (path, TTL in ms or None if infinite) pairs."""

    patterns: tuple[str, ...]


# --- points -----------------------------------------------------------------------------------------------------------
@dataclass(frozen=True, slots=True)
class ScanStream:
    """An open cursor of a scan. Column i of its batches is column `columns[i]` of the scan."""

    id: int
    columns: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Pull:
    """Requests the next batch of several streams at once. Response: for each a non-empty RowBatch, or None at its end.

    A stream that has returned None is closed and must not be pulled again.
    """

    streams: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class CloseScan:
    """Closes the streams of a scan, some of which may have ended already. Response: None."""

    streams: tuple[int, ...]


class AggregateOutput(NamedTuple):
    """One aggregated column of a `DevicePart`: the statistics that are needed of the measurement at `position`.

    The states of device group g are returned at `output_index` + g.
    """

    position: int
    needs: Needs
    output_index: int


class DevicePart(msgspec.Struct, frozen=True, array_like=True):
    """One part of a point request: distinct devices of one database, and the measurements to read from each.

    `where` is a condition on their rows (see `expression_to_json`), and `paths` has the positions of the measurements
    that each path in it matches. A scan returns the first `returned` measurements. An aggregation returns `outputs`;
    device i is in group `groups[i]`, or without that list in group i * `stride`.

    `computed` are row-wise expressions in the form of `where`. Their positions follow those of the measurements.

    Each item of `layers` has the positions of several measurements. In a row, an aggregation ignores their values after
    the first that is not null.

    From cluster level 9, `Aggregate` and `Latest` accept `EVERY_DEVICE` as the only device of their only part, without
    a condition, expressions or layers.
    """

    database_id: int
    visible_from: int
    devices: list[str]
    measurements: tuple[MeasurementInfo, ...]
    where: Any = None
    paths: dict[str, tuple[int, ...]] = {}
    returned: int = 0
    outputs: tuple[AggregateOutput, ...] = ()
    groups: list[int] | None = None
    stride: int = 1
    computed: tuple[Any, ...] = ()
    layers: tuple[tuple[int, ...], ...] = ()

    @property
    def is_whole_database(self) -> bool:
        return self.devices == [EVERY_DEVICE]


class _PointRequestBase(msgspec.Struct, frozen=True, eq=False, array_like=True, tag=str.lower):
    """A request for points, rounded to `MeasurementInfo.decimals`. Points before `visible_from` are hidden."""

    parts: tuple[DevicePart, ...]


class Scan(_PointRequestBase, frozen=True):
    """The base of the requests that read rows within some `intervals`, which must not be empty."""

    intervals: tuple[tuple[int, int], ...]

    @property
    def span(self) -> tuple[int, int]:
        return self.intervals[0][0], self.intervals[-1][1]


class ReadPages(Scan, frozen=True):
    """Requests raw rows. Response: a `ScanPage` per part, with as many leading devices as fit in `bytes_max`.

    A positive `rows_per_device` requests only that many first rows of each device, and a negative one the last rows.
    No cursor stays open: the next request names the remaining devices. With `keeps_sparse`, which needs cluster level
    8, columns that are mostly null may be returned as `SparseColumn`, and their nulls do not count.
    """

    bytes_max: int
    rows_per_device: int = 0
    keeps_sparse: bool = False


class OpenScan(Scan, frozen=True):
    """Opens cursors over the rows of one interval, joined by time and without a condition. Response: list[ScanStream].

    `batch_rows` is positive. Columns are numbered by part, then device, then measurement. Streams that share a column
    have disjoint times.
    """

    batch_rows: int
    ascending: bool = True


DECLINED = b""  # the result of a fragment whose conditions do not hold


class RunFragment(Scan, frozen=True):
    """Runs an encoded `FragmentRequest` of a table query. Response: list[bytes], with each data group's result.

    It is declined without being sent if it covers more than `shards_max` shards.
    """

    bytes_max: int
    fragment: bytes
    shards_max: int | None = None


class Aggregate(_PointRequestBase, frozen=True):
    """Requests aggregation states over w > 0 ascending, disjoint windows.

    Response: a `StatesByKind` keyed by output index * w + window.

    Window i holds starts[i] <= time <= ends[i]. Without `with_times` the first and last times are meaningless.
    """

    with_times: bool
    starts: Int64Array
    ends: Int64Array

    @property
    def span(self) -> tuple[int, int]:
        return int(self.starts[0]), int(self.ends[-1])


class Latest(_PointRequestBase, frozen=True):
    """Requests each series' latest point with low <= time <= high. Response: a `StatesByKind` keyed by output index.

    Each series has its own output index and needs `ENDS`. The point is the state's last one, or its first with
    `earliest`. If `any_series` suffices, the search may end at the first partition in which one has a point.
    """

    low: int = INT64_MIN
    high: int = INT64_MAX
    earliest: bool = False
    any_series: bool = False

    @property
    def span(self) -> tuple[int, int]:
        return self.low, self.high


SingleRead = ReadPages | RunFragment | Aggregate | Latest  # leaves no cursor open
PointRequest = SingleRead | OpenScan


@dataclass(frozen=True, slots=True)
class FindPartitions:
    """Requests the first and last time of the partitions of some databases that overlap [low, high].

    It follows a read of their schemas, and needs no message. Response: (first, last), or None without partitions.
    """

    database_ids: frozenset[int]
    low: int
    high: int


@dataclass(frozen=True, slots=True)
class ReadCounters:
    """Requests what the statement has read and skipped so far. Response: a Counter with keys like `pages_skipped`."""


@dataclass(frozen=True, slots=True, eq=False)
class Write:
    """Writes rows for SELECT INTO. `aligned` applies if the device is new. Response: None, once the rows are stored."""

    tablet: Tablet
    aligned: bool = False
    user: str = ""  # whose privileges the write needs


@dataclass(frozen=True, slots=True)
class FindTargets:
    """Tests whether any target of a SELECT INTO exists. Each has its path and its `ClientType`. Response: a bool."""

    targets: list[tuple[str, int]]


@dataclass(frozen=True, slots=True, eq=False)
class FindChange:
    """Tests whether rows for those targets would change a stored value. Response: a bool.

    If they would, the statement's writes can be undone.
    """

    tablet: Tablet


# --- the node ---------------------------------------------------------------------------------------------------------
@dataclass(frozen=True, slots=True)
class FlushTasksInfo:
    """The numbers of a node's flush tasks."""

    total: int
    working: int
    waiting: int


@dataclass(frozen=True, slots=True)
class FlushTasks:
    """Requests the numbers of this node's flush tasks. Response: a `FlushTasksInfo`."""


@dataclass(frozen=True, slots=True)
class MergeInfo:
    """A merge of chunk files: the database's path, the task's name, its start (Unix ms) and its progress."""

    database: str
    task: str
    created_ms: int
    progress: str


@dataclass(frozen=True, slots=True)
class MergeTasks:
    """Requests this node's running and waiting merges. Response: list[MergeInfo]."""


@dataclass(frozen=True, slots=True)
class MemberInfo:
    """A node of the cluster as SHOW CLUSTER lists it. It is `alive` if it responds."""

    id: int
    host: str
    meta_port: int
    data_port: int
    client_host: str
    client_port: int
    alive: bool
    leads_meta: bool


@dataclass(frozen=True, slots=True)
class GroupInfo:
    """A data group: its members, its leader (0 if unknown), and the number of slots that it owns."""

    id: int
    members: tuple[int, ...]
    leader: int
    slots: int


@dataclass(frozen=True, slots=True)
class ClusterInfo:
    """The cluster's settings, nodes and data groups. `interval` is the time partition length, in timestamp units."""

    name: str
    replication: int
    interval: int
    consistency: str
    members: tuple[MemberInfo, ...]
    groups: tuple[GroupInfo, ...]


@dataclass(frozen=True, slots=True)
class DescribeCluster:
    """Requests the cluster's settings, nodes and data groups. Response: a `ClusterInfo`."""


@dataclass(frozen=True, slots=True)
class RunningQuery:
    """A query as SHOW QUERIES lists it."""

    start_ms: int
    id: int
    statement: str


@dataclass(frozen=True, slots=True)
class ListQueries:
    """Requests the running queries, except the requesting one. Response: list[RunningQuery], ordered by id."""


@dataclass(frozen=True, slots=True)
class ListStatements:
    """Requests the totals of each query shape from all nodes. Response: list[tuple[node id, StatementTotals]]."""


@dataclass(frozen=True, slots=True)
class ListConnections:
    """Requests the sessions of one user or of all, from all nodes. Response: list[tuple[node id, ClientConnection]]."""

    user: str | None


@dataclass(frozen=True, slots=True)
class ListPartitionSizes:
    """Requests the sizes of some databases' files from all nodes. Response: list[tuple[node id, PartitionSize]]."""

    database_ids: list[int]


@dataclass(frozen=True, slots=True)
class ListDerivedTables:
    """Requests the states of all derived tables from the meta leader. Response: list[DerivedTableStatus]."""


@dataclass(frozen=True, slots=True, eq=False)
class Concurrent:
    """Sends independent requests of a table query at the same time. Response: the list of their responses."""

    requests: list[Request]


type Request = (
    Concurrent
    | MatchSeries
    | MatchSets
    | ListTableDevices
    | ListLiveDevices
    | DescribeSeries
    | CountSeries
    | IsTag
    | MatchDevices
    | CountDevices
    | MatchChildren
    | CountNodes
    | ListDatabases
    | ListTtls
    | DescribeCluster
    | PointRequest
    | Pull
    | CloseScan
    | FindPartitions
    | ReadCounters
    | Write
    | FindTargets
    | FindChange
    | FlushTasks
    | MergeTasks
    | ListQueries
    | ListDerivedTables
    | ListStatements
    | ListConnections
    | ListPartitionSizes
)

type Steps[T] = Generator[Request, Any, T]
"""A computation that yields requests, is sent their responses, and returns a T."""
