"""The requests that a running query yields, and their responses.

Planning and execution are generators (`Steps`): they yield a request, are sent its response, and return a result. If a
request fails, the driver throws the error into the generator. Each request's docstring begins with its response type.

Points are read by `Scan`, `Aggregate` and `Latest`. They name devices and measurements by `DevicePart`, which has all
that a data group needs to read them without the schema.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeAlias, TypeVar

import msgspec

from iotdb_cluster.common.columns import Compressor, DataType, Encoding, Int64Array, Tablet
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.schema import EVERYTHING, Choice
from iotdb_cluster.schema.series import HIDDEN_TYPE
from iotdb_cluster.storage.statistics.states import Needs as Needs

T = TypeVar("T")
Pairs: TypeAlias = tuple[tuple[str, str], ...]
_TYPE_NAMES = {data_type: data_type.name for data_type in DataType}


class SeriesInfo(msgspec.Struct, frozen=True, array_like=True):
    """A series as a query sees it; equal for equal series throughout one statement.

    `decimals`: FLOAT and DOUBLE declared RLE or TS_2DIFF are read rounded to this many (MAX_POINT_NUMBER, else 2); None
    reads exactly. `visible_from`: lowest time that the storage group's TTL leaves visible at the statement's instant,
    INT64_MIN without one. `tags` and `attributes` are (key, value) pairs in the order in which they are shown.
    `hidden`: what else was declared of it, see `schema.declaration`.
    """

    path: str
    measurement: str
    type: DataType
    storage_group: str
    storage_group_id: int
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
        """The type by the name that the client declared: TIMESTAMP is kept as INT64, DATE as INT32."""
        return dict(self.hidden).get(HIDDEN_TYPE, self.type.name) if self.hidden else _TYPE_NAMES[self.type]

    @property
    def device(self) -> str:
        return self.path[: -len(self.measurement) - 1]


# --- schema -----------------------------------------------------------------------------------------------------------
@dataclass(frozen=True, slots=True)
class MatchSeries:
    """-> list[list[SeriesInfo]]: for each pattern the series that it matches, sorted by path, each once.

    A pattern matches a series whose first nodes it matches node by node (`*` any node, `d*` a node that begins so): a
    shorter pattern takes everything below it. The last node of a pattern may be a series' alias instead of its
    measurement, if it is written out and the lengths are equal. `limit`: at most so many a pattern, lowest paths first.
    A first node other than `root` matches nothing. `exact`: the patterns are those of the tree dialect, `schema.Glob`;
    series that the user may not read are left out.
    """

    patterns: tuple[str, ...]
    limit: int | None = None
    exact: bool = False


class Measurement(msgspec.Struct, frozen=True, array_like=True):
    """What a query needs to know of a measurement that many devices share; see `SeriesInfo`."""

    name: str
    type: DataType
    declared_type: str
    alias: str | None = None
    decimals: int | None = None


@dataclass(frozen=True, slots=True)
class MatchSets:
    """-> `device_sets.Fleet`: the devices, sorted by path, in which these `schema.Glob`s match readable series.

    Devices share a set if each group of patterns matches the same measurements in them.
    """

    groups: tuple[tuple[str, ...], ...]

    @property
    def patterns(self) -> tuple[str, ...]:
        return tuple(pattern for group in self.groups for pattern in group)


@dataclass(frozen=True, slots=True)
class ListTableDevices:
    """-> `table_listing.TableListing`: a page of the devices at or below these disjoint paths of a table.

    It starts after the device `after` of the first path. If there may be `counted_from` or more devices, and that is
    not 0, the response may have only their count. With `named`, the paths are the devices, and the page has the first.
    """

    storage_path: str
    prefixes: tuple[str, ...]
    after: str = ""
    counted_from: int = 0
    named: bool = False


@dataclass(frozen=True, slots=True)
class ListLiveDevices:
    """-> (devices, whether more follow): a sorted page of those after `after` that have rows in [low, high].

    It follows a `ListTableDevices` with the same prefixes. The response is None if there are about `enough` or more.
    """

    database_id: int
    prefixes: tuple[str, ...]
    low: int
    high: int
    after: str
    enough: int | None


@dataclass(frozen=True, slots=True)
class DeviceInfo:
    path: str
    storage_group: str
    aligned: bool = False
    ttl_ms: int | None = None
    template: str | None = None


@dataclass(frozen=True, slots=True)
class MatchDevices:
    """-> list[DeviceInfo] sorted by path: devices (nodes with a series as direct child) that begin as the pattern."""

    pattern: str
    limit: int | None = None


@dataclass(frozen=True, slots=True)
class StorageGroupInfo:
    """`id` grows with the order of creation."""

    path: str
    ttl_ms: int | None = None
    id: int = 0


@dataclass(frozen=True, slots=True)
class ListStorageGroups:
    """-> list[StorageGroupInfo] sorted by path: those whose path begins as the pattern (at it or below it)."""

    pattern: str


@dataclass(frozen=True, slots=True)
class MatchChildren:
    """-> list[str] sorted: full paths of the children of the nodes that the pattern matches at its own length."""

    pattern: str


@dataclass(frozen=True, slots=True)
class CountSeries:
    """-> int, or None where the pattern's nodes before its first `*` do not exist. Only a bare `*` is a wildcard."""

    pattern: str


@dataclass(frozen=True, slots=True)
class CountSeriesByLevel:
    """-> list[(prefix, count)] sorted: series below the pattern by their first `level` + 1 nodes (root is level 0)."""

    pattern: str
    level: int


@dataclass(frozen=True, slots=True)
class CountNodes:
    """-> int: nodes of this level (root is 0) whose path begins as the pattern; -1 where no node is at the pattern."""

    pattern: str
    level: int


@dataclass(frozen=True, slots=True)
class IsTag:
    """-> bool: whether any series has this key among its tags."""

    key: str


# --- schema, by patterns of the tree dialect (`schema.Glob`), without what the user may not read ----------------------
@dataclass(frozen=True, slots=True)
class DescribeSeries:
    """-> list[tuple[Series, SeriesInfo]]: all that is declared of the series that match, by path."""

    pattern: str
    choice: Choice = EVERYTHING
    limit: int | None = None


@dataclass(frozen=True, slots=True)
class CountSelected:
    """-> dict[str, int]: the number of series by their first `level` + 1 nodes; {"": number} without a level."""

    pattern: str
    choice: Choice = EVERYTHING
    level: int | None = None


@dataclass(frozen=True, slots=True)
class SelectDevices:
    """-> list[DeviceInfo] by path. `named`: a part of their paths."""

    pattern: str
    named: str = ""
    limit: int | None = None


@dataclass(frozen=True, slots=True)
class CountSelectedDevices:
    """-> int."""

    pattern: str


@dataclass(frozen=True, slots=True)
class SelectNodes:
    """-> list[tuple[str, str]]: paths with what they are: TIMESERIES, DEVICE, INTERNAL, DATABASE or SG INTERNAL."""

    pattern: str
    limit: int | None = None


@dataclass(frozen=True, slots=True)
class CountSelectedNodes:
    """-> int: the nodes of a level (root is 0) that match, or have a matching one below them."""

    pattern: str
    level: int


@dataclass(frozen=True, slots=True)
class ListDatabases:
    """-> list[str]: the storage groups whose own path matches, in order."""

    pattern: str


@dataclass(frozen=True, slots=True)
class ListTtls:
    """-> list[tuple[str, int | None]]: paths with their TTL in ms, None for no end. Without patterns all of them."""

    patterns: tuple[str, ...]


# --- points -----------------------------------------------------------------------------------------------------------
@dataclass(frozen=True, slots=True)
class Stream:
    """`columns[i]`: the column of the scan that column i of the stream's batches holds."""

    id: int
    columns: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Pull:
    """-> list[RowBatch | None]: the next batch (never empty) of each stream at the same time, None at its end.

    A stream that gave None is closed and is not named again.
    """

    streams: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class CloseScan:
    """-> None: the query is done with these streams, some of which may have ended."""

    streams: tuple[int, ...]


class Output(NamedTuple):
    """The states of the measurement at `position`; those of group g are returned in slot `slot` + g."""

    position: int
    needs: Needs
    slot: int


class DevicePart(msgspec.Struct, frozen=True, array_like=True):
    """Distinct devices of one database that have these measurements.

    `where` is a condition on their rows (`conditions.expression_to_json`), and `paths` has the positions of the
    measurements that each path in it matches. A scan returns the first `returned` measurements. An aggregation returns
    `outputs`; device i is in group `groups[i]`, or without that list in group i * `stride`.

    `computed` are row-wise expressions in the form of `where`. Their positions follow those of the measurements.
    """

    database_id: int
    visible_from: int
    devices: list[str]
    measurements: tuple[Measurement, ...]
    where: Any = None
    paths: dict[str, tuple[int, ...]] = {}
    returned: int = 0
    outputs: tuple[Output, ...] = ()
    groups: list[int] | None = None
    stride: int = 1
    computed: tuple[Any, ...] = ()


class _OfDevices(msgspec.Struct, frozen=True, eq=False, array_like=True, tag=str.lower):
    """A request for points. Values are rounded to `Measurement.decimals`; points before `visible_from` are hidden."""

    parts: tuple[DevicePart, ...]


class Scan(_OfDevices, frozen=True):
    """-> list[`device_pages.Page`]: for each part, the rows of as many of its first devices as fit in `bytes_max`.

    `intervals` is not empty. `rows_each`, unless it is 0: only so many first rows of each device are needed, or last
    rows if it is negative. No cursor stays open: the next request names the remaining devices.

    With `batch_rows` -> list[Stream]: cursors over the rows of one interval, joined by time and without a condition.
    Columns are numbered by part, then device, then measurement. Streams that share a column have disjoint times.

    With `fragment` -> list[bytes]: the response of each data group to a `tables.fragments.FragmentRequest`.
    """

    intervals: tuple[tuple[int, int], ...]
    bytes_max: int = 0
    rows_each: int = 0
    batch_rows: int = 0
    ascending: bool = True
    fragment: bytes = b""

    @property
    def span(self) -> tuple[int, int]:
        return self.intervals[0][0], self.intervals[-1][1]


class Aggregate(_OfDevices, frozen=True):
    """-> `device_states.StatesByKind`, with the key slot * w + window, over w > 0 ascending, disjoint windows.

    Window i holds starts[i] <= time <= ends[i]. Without `with_times` the first and last times are meaningless.
    """

    with_times: bool
    starts: Int64Array
    ends: Int64Array

    @property
    def span(self) -> tuple[int, int]:
        return int(self.starts[0]), int(self.ends[-1])


class Latest(_OfDevices, frozen=True):
    """-> `device_states.StatesByKind` keyed by slot: the latest point of each series with low <= time <= high.

    Each series has its own slot and needs `ENDS`. The point is the state's last one, or its first with `earliest`.
    """

    low: int = INT64_MIN
    high: int = INT64_MAX
    earliest: bool = False

    @property
    def span(self) -> tuple[int, int]:
        return self.low, self.high


PointRequest: TypeAlias = Scan | Aggregate | Latest


@dataclass(frozen=True, slots=True)
class ReadCounters:
    """-> Counter[str]: what the statement has read and skipped so far, by names such as `pages_skipped`."""


@dataclass(frozen=True, slots=True, eq=False)
class Write:
    """-> None, once the rows are stored: what SELECT INTO writes. `aligned`: of the device, where it is new."""

    tablet: Tablet
    aligned: bool = False
    user: str = ""  # whose privileges the write needs


# --- the node ---------------------------------------------------------------------------------------------------------
@dataclass(frozen=True, slots=True)
class FlushTasksInfo:
    total: int
    working: int
    waiting: int


@dataclass(frozen=True, slots=True)
class FlushTasks:
    """-> FlushTasksInfo."""


@dataclass(frozen=True, slots=True)
class MergeInfo:
    """A merge of chunk files: its storage group's path, a name, when it began (Unix ms), how far it is."""

    storage_group: str
    task: str
    created_ms: int
    progress: str


@dataclass(frozen=True, slots=True)
class MergeTasks:
    """-> list[MergeInfo]: what this node merges, and what waits."""


@dataclass(frozen=True, slots=True)
class MemberInfo:
    """A node. `alive`: it answers."""

    id: int
    host: str
    meta_port: int
    data_port: int
    client_port: int
    alive: bool
    leads_meta: bool


@dataclass(frozen=True, slots=True)
class GroupInfo:
    """A data group: its members, the one that leads it (0: unknown), and how many slots it owns."""

    id: int
    members: tuple[int, ...]
    leader: int
    slots: int


@dataclass(frozen=True, slots=True)
class ClusterInfo:
    """`interval`: of time partitions, in the unit of the timestamps."""

    name: str
    replication: int
    interval: int
    consistency: str
    members: tuple[MemberInfo, ...]
    groups: tuple[GroupInfo, ...]


@dataclass(frozen=True, slots=True)
class DescribeCluster:
    """-> ClusterInfo."""


@dataclass(frozen=True, slots=True)
class RunningQuery:
    start_ms: int
    id: int
    statement: str


@dataclass(frozen=True, slots=True)
class ListQueries:
    """-> list[RunningQuery] in order of id, without the one that asks."""


Request: TypeAlias = (
    MatchSeries
    | MatchSets
    | ListTableDevices
    | ListLiveDevices
    | MatchDevices
    | ListStorageGroups
    | MatchChildren
    | CountSeries
    | CountSeriesByLevel
    | CountNodes
    | IsTag
    | DescribeSeries
    | CountSelected
    | SelectDevices
    | CountSelectedDevices
    | SelectNodes
    | CountSelectedNodes
    | ListDatabases
    | ListTtls
    | DescribeCluster
    | PointRequest
    | Pull
    | CloseScan
    | ReadCounters
    | Write
    | FlushTasks
    | MergeTasks
    | ListQueries
)

Steps: TypeAlias = Generator[Request, Any, T]
"""A computation that yields requests, is sent their answers, and returns a T."""
