"""SHOW and COUNT for clients from release 0.13 on, who name series by patterns of the tree dialect."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from iotdb_cluster.columns import ClientType
from iotdb_cluster.limits import QUERY_IDS_PER_NODE
from iotdb_cluster.precision import from_ms
from iotdb_cluster.query.functions.registry import list_functions
from iotdb_cluster.query.plan import Plan, QueryContext
from iotdb_cluster.query.requests import (
    Aggregate,
    ClusterInfo,
    CountSelected,
    CountSelectedDevices,
    CountSelectedNodes,
    DescribeCluster,
    DescribeSeries,
    DeviceInfo,
    ListDatabases,
    ListQueries,
    ListTtls,
    Needs,
    SelectDevices,
    SelectNodes,
    SeriesInfo,
    Steps,
)
from iotdb_cluster.query.show import latest_first, table
from iotdb_cluster.releases import BUILD_INFO, Release
from iotdb_cluster.schema import Series, java_map_json, split_path
from iotdb_cluster.sql import show_statements as st
from iotdb_cluster.sql import tree
from iotdb_cluster.sql.statements import Statement

# The columns of each table: for 0.13, and for 1.0 and later. A column without a type is text. Where a release has
# fewer columns, these are the first ones.
_SERIES = "Timeseries, Alias, Database, DataType, Encoding, Compression, Tags, Attributes"
_DATABASES = "Database, SchemaReplicationFactor:INT32, DataReplicationFactor:INT32, TimePartitionOrigin:INT64"
_REGIONS = "SchemaRegionGroupNum:INT32, MinSchemaRegionGroupNum:INT32, MaxSchemaRegionGroupNum:INT32"
_NODE = "NodeID:INT32, Status"
_PIPE = "ID, CreationTime, State, PipeSource, PipeProcessor, PipeSink, ExceptionMessage, RemainingEventCount"
COLUMNS: dict[str, tuple[str, str]] = {
    "timeseries": (
        "timeseries, alias, storage group, dataType, encoding, compression, tags, attributes",
        f"{_SERIES}, Deadband, DeadbandParameters, ViewType",
    ),
    "count timeseries": ("count:INT32", "count(timeseries):INT64"),
    "count by level": ("column, count:INT32", "Column, count(timeseries):INT64"),
    "devices": ("devices, isAligned", "Device, IsAligned, Template, TTL(ms)"),
    "devices with database": ("devices, storage group, isAligned", "Device, Database, IsAligned, Template, TTL(ms)"),
    "count devices": ("devices:INT32", "count(devices):INT64"),
    "child paths": ("child paths", "ChildPaths, NodeTypes"),
    "child nodes": ("child nodes", "ChildNodes"),
    "count nodes": ("count:INT32", "count(nodes):INT64"),
    "databases": ("storage group", f"{_DATABASES}, TimePartitionInterval:INT64"),
    "database details": (
        "storage group",
        f"{_DATABASES}, TimePartitionInterval:INT64, {_REGIONS}, DataRegionGroupNum:INT32, "
        "MinDataRegionGroupNum:INT32, MaxDataRegionGroupNum:INT32",
    ),
    "count databases": ("storage group:INT32", "count:INT32"),
    "ttl": ("", "Device, TTL(ms)"),
    "version": ("", "Version, BuildInfo"),
    "current_timestamp": ("", "CurrentTimestamp:TIMESTAMP"),
    "current_user": ("", "CurrentUser"),
    "variables": ("", "Variable, Value"),
    "clusterid": ("", "ClusterId"),
    "cluster": ("", "NodeID:INT32, NodeType, Status, InternalAddress, InternalPort:INT32, Version, BuildInfo"),
    "cluster details": (
        "",
        "NodeID:INT32, NodeType, Status, InternalAddress, InternalPort:INT32, ConfigConsensusPort, RpcAddress, "
        "RpcPort, MppPort, SchemaConsensusPort, DataConsensusPort, Version, BuildInfo",
    ),
    "datanodes": ("", f"{_NODE}, RpcAddress, RpcPort:INT32, DataRegionNum:INT32, SchemaRegionNum:INT32"),
    "confignodes": ("", f"{_NODE}, InternalAddress, InternalPort:INT32, Role"),
    "ainodes": ("", f"{_NODE}, RpcAddress, RpcPort:INT32"),
    "regions": (
        "",
        "RegionId:INT32, Type, Status, Database, SeriesSlotNum:INT32, TimeSlotNum:INT64, DataNodeId:INT32, "
        "RpcAddress, RpcPort:INT32, InternalAddress, Role, CreateTime, TsFileSize",
    ),
    "functions": ("", "FunctionName, FunctionType, ClassName(UDF), State"),
    "queries": ("", "QueryId, DataNodeId:INT32, ElapsedTime:FLOAT, Statement"),
    # what this server never has
    "triggers": ("", "TriggerName, Event, Type, State, PathPattern, ClassName, NodeID"),
    "view": ("", "Timeseries, Database, DataType, Tags, Attributes, ViewType, Source"),
    "pipes": ("", f"{_PIPE}, EstimatedRemainingSeconds"),
    "pipeplugins": ("", "PluginName, PluginType, ClassName, PluginJar"),
    "topics": ("", "TopicName, TopicConfigs"),
    "subscriptions": ("", "TopicName, ConsumerGroupName, SubscribedConsumers"),
    "models": ("", "ModelId, ModelType, State, Configs, Notes"),
}
_SERIES_TOGETHER = 1_000  # whose points are counted by one request

Rows = list[tuple[Any, ...]]
Ranges = tuple[tuple[int, int], ...]


def _shown(context: QueryContext, path: str) -> str:
    """A path as that release shows it."""
    return tree.shown_path(path) if context.release >= Release.V1_0 else path


def _table(
    statement: Statement, context: QueryContext, name: str, rows: Sequence[Sequence[Any]], times: Any = None
) -> Plan:
    """The table of that name; a release with fewer columns shows the first cells of the rows."""
    columns = []
    for column in COLUMNS[name][context.release >= Release.V1_0].split(", "):
        title, _, kind = column.partition(":")
        columns.append((title, ClientType[kind or "TEXT"]))
    plan = table(
        statement, [(title, kind.kept) for title, kind in columns], [row[: len(columns)] for row in rows], times
    )
    if any(kind.name != kind.kept.name for _, kind in columns):
        plan.header = replace(plan.header, type_names=tuple(kind.name for _, kind in columns))
    return plan


def prepare_later_show(statement: Statement, context: QueryContext) -> Steps[Plan] | None:
    """The steps of a SHOW or COUNT statement, None where it is none of these."""
    make: Callable[[Any, QueryContext], Steps[Plan]] | None = _STATEMENTS.get(type(statement))
    if isinstance(statement, st.ShowTtl) and context.release < Release.V1_0:
        return None  # TTLs of storage groups, as in 0.12
    return None if make is None else make(statement, context)


def _page(rows: Sequence[Any], limit: int | None, offset: int) -> Sequence[Any]:
    return rows[offset : None if limit is None else offset + limit]


def _end(limit: int | None, offset: int) -> int | None:
    return None if limit is None else offset + limit


# --- series -----------------------------------------------------------------------------------------------------------
def _with_points(series: Sequence[SeriesInfo], times: Ranges) -> Steps[set[str]]:
    """The paths of those that have a point within one of these ranges."""
    found: set[str] = set()
    if not times:
        return found
    starts, ends = (np.array(bounds, np.int64) for bounds in zip(*times, strict=True))
    for begin in range(0, len(series), _SERIES_TOGETHER):
        some = tuple(series[begin : begin + _SERIES_TOGETHER])
        counts = yield Aggregate(some, (Needs.COUNT,) * len(some), starts, ends)
        found.update(one.path for one, partials in zip(some, counts, strict=True) if partials.count.any())
    return found


def _show_timeseries(statement: st.ShowTimeseries, context: QueryContext) -> Steps[Plan]:
    whole = statement.latest or statement.times is not None
    end = None if whole else _end(statement.limit, statement.offset)
    found: list[tuple[Series, SeriesInfo]] = yield DescribeSeries(statement.path, statement.choice, end)
    if statement.times is not None:
        filled = yield from _with_points([info for _, info in found], statement.times)
        found = [one for one in found if one[0].path in filled]
    if statement.latest:
        places = {info.path: at for at, (_, info) in enumerate(found)}
        found = [found[places[one.path]] for one in (yield from latest_first([info for _, info in found]))]
    rows = [_series_row(one, info, context) for one, info in _page(found, statement.limit, statement.offset)]
    return _table(statement, context, "timeseries", rows)


def _series_row(series: Series, info: SeriesInfo, context: QueryContext) -> tuple[Any, ...]:
    loss = {key: value for key, value in series.properties.items() if key.startswith("comp")}
    deadband = series.properties.get("loss")
    return (
        _shown(context, series.path),
        series.alias,
        _shown(context, info.storage_group),
        series.declared_type,
        series.declared_encoding,
        series.declared_compressor,
        java_map_json(series.tags),
        java_map_json(series.attributes),
        None if deadband is None else deadband.upper(),
        None if deadband is None else "{" + ", ".join(f"{key}={value}" for key, value in loss.items()) + "}",
        "BASE",
    )


def _count_timeseries(statement: st.CountTimeseries, context: QueryContext) -> Steps[Plan]:
    if statement.times is not None:
        found: list[tuple[Series, SeriesInfo]] = yield DescribeSeries(statement.path, statement.choice)
        filled = yield from _with_points([info for _, info in found], statement.times)
        counts: dict[str, int] = {}
        for path in sorted(filled):
            nodes = split_path(path)
            if statement.level is None or len(nodes) > statement.level:
                prefix = "" if statement.level is None else ".".join(nodes[: statement.level + 1])
                counts[prefix] = counts.get(prefix, 0) + 1
    else:
        counts = yield CountSelected(statement.path, statement.choice, statement.level)
    if statement.level is None:
        return _table(statement, context, "count timeseries", [(counts.get("", 0),)])
    rows = [(_shown(context, path), count) for path, count in counts.items()]
    return _table(statement, context, "count by level", rows)


# --- devices, nodes, databases ----------------------------------------------------------------------------------------
def _devices_with_points(path: str, times: Ranges) -> Steps[set[str]]:
    """The devices one of whose series has a point between these times."""
    found = yield DescribeSeries(f"{path}.*")
    filled = yield from _with_points([info for _, info in found], times)
    return {info.device for _, info in found if info.path in filled}


def _show_devices(statement: st.ShowDevices, context: QueryContext) -> Steps[Plan]:
    whole = statement.times is not None or statement.template is not None
    end = None if whole else _end(statement.limit, statement.offset)
    found: list[DeviceInfo] = yield SelectDevices(statement.path, statement.named, end)
    if statement.times is not None:
        filled = yield from _devices_with_points(statement.path, statement.times)
        found = [one for one in found if one.path in filled]
    if statement.template is not None:
        found = [one for one in found if _has_template(one, statement.template)]
    rows: Rows = []
    for one in _page(found, statement.limit, statement.offset):
        database = (_shown(context, one.storage_group),) if statement.with_storage_group else ()
        ttl = "INF" if one.ttl_ms is None else str(one.ttl_ms)
        rows.append((_shown(context, one.path), *database, str(one.aligned).lower(), one.template, ttl))
    name = "devices with database" if statement.with_storage_group else "devices"
    return _table(statement, context, name, rows)


def _has_template(device: DeviceInfo, wanted: str) -> bool:
    """`wanted`: a name, !name for any other one, "" for none, ! for any."""
    if wanted.startswith("!"):
        return device.template is not None and device.template != wanted[1:]
    return (device.template or "") == wanted


def _count_devices(statement: st.CountDevices, context: QueryContext) -> Steps[Plan]:
    if statement.times is None:
        count = yield CountSelectedDevices(statement.path)
    else:
        count = len((yield from _devices_with_points(statement.path, statement.times)))
    return _table(statement, context, "count devices", [(count,)])


def _show_child_paths(statement: st.ShowChildPaths, context: QueryContext) -> Steps[Plan]:
    found: list[tuple[str, str]] = yield SelectNodes(f"{statement.path}.*", _end(statement.limit, statement.offset))
    rows = [(_shown(context, path), kind) for path, kind in _page(found, statement.limit, statement.offset)]
    return _table(statement, context, "child paths", rows)


def _show_child_nodes(statement: st.ShowChildNodes, context: QueryContext) -> Steps[Plan]:
    found: list[tuple[str, str]] = yield SelectNodes(f"{statement.path}.*")
    rows = [(_shown(context, split_path(path)[-1]),) for path, _ in found]
    return _table(statement, context, "child nodes", rows)


def _count_nodes(statement: st.CountNodes, context: QueryContext) -> Steps[Plan]:
    count = yield CountSelectedNodes(statement.path, statement.level)
    return _table(statement, context, "count nodes", [(count,)])


def _show_databases(statement: st.ShowStorageGroups, context: QueryContext) -> Steps[Plan]:
    found: list[str] = yield ListDatabases(statement.path)
    cluster: ClusterInfo = yield DescribeCluster()
    copies, groups = cluster.replication, len(cluster.groups)
    facts = (copies, copies, 0, cluster.interval, groups, groups, groups, groups, groups, groups)
    name = "database details" if statement.details else "databases"
    return _table(statement, context, name, [(_shown(context, path), *facts) for path in found])


def _count_databases(statement: st.CountStorageGroups, context: QueryContext) -> Steps[Plan]:
    found: list[str] = yield ListDatabases(statement.path)
    return _table(statement, context, "count databases", [(len(found),)])


def _show_ttl(statement: st.ShowTtl, context: QueryContext) -> Steps[Plan]:
    found: list[tuple[str, int | None]] = yield ListTtls(statement.paths or ())
    rows = [(_shown(context, path), "INF" if ttl is None else str(ttl)) for path, ttl in found]
    return _table(statement, context, "ttl", rows)


# --- the server -------------------------------------------------------------------------------------------------------
def _show_system(statement: tree.ShowSystem, context: QueryContext) -> Steps[Plan]:
    name = {"data regions": "regions", "schema regions": "regions", "query processlist": "queries"}.get(
        statement.what, statement.what
    )
    if name == "queries":
        return (yield from _queries(statement, context))
    rows: Rows = []
    if name in _OF_CLUSTER:
        rows = _OF_CLUSTER[name]((yield DescribeCluster()), context)
    elif name == "version":
        rows = [(context.release.version, BUILD_INFO)]
    elif name == "current_timestamp":
        rows = [(from_ms(context.now_ms, context.precision),)]
    elif name == "current_user":
        rows = [(context.user,)]
    elif name == "functions":
        rows = list_functions(legacy=False)
    return _table(statement, context, name, rows)


def _queries(statement: tree.ShowSystem, context: QueryContext) -> Steps[Plan]:
    running = yield ListQueries()
    rows = [
        (str(one.id), one.id // QUERY_IDS_PER_NODE, (context.now_ms - one.start_ms) / 1000, one.statement)
        for one in running
    ]
    return _table(statement, context, "queries", rows, [from_ms(one.start_ms, context.precision) for one in running])


def _status(alive: bool) -> str:
    return "Running" if alive else "Unknown"


def _variables(cluster: ClusterInfo, context: QueryContext) -> Rows:
    return [
        ("ClusterName", cluster.name),
        ("DataReplicationFactor", str(cluster.replication)),
        ("SchemaReplicationFactor", str(cluster.replication)),
        ("TimePartitionOrigin", "0"),
        ("TimePartitionInterval", str(cluster.interval)),
        ("ReadConsistencyLevel", cluster.consistency),
        ("TimestampPrecision", context.precision),
    ]


def _members(cluster: ClusterInfo, context: QueryContext) -> Rows:
    """Every node has both roles of the original's nodes."""
    return [
        (one.id, kind, _status(one.alive), one.host, port, context.release.version, BUILD_INFO)
        for kind in ("ConfigNode", "DataNode")
        for one in cluster.members
        for port in (one.meta_port if kind == "ConfigNode" else one.data_port,)
    ]


def _member_details(cluster: ClusterInfo, context: QueryContext) -> Rows:
    rows: Rows = []
    for identifier, kind, status, host, port, version, build in _members(cluster, context):
        member = next(one for one in cluster.members if one.id == identifier)
        data = str(member.data_port)
        if kind == "ConfigNode":
            ports: tuple[str, ...] = (str(port), "", "", "", "", "")
        else:
            ports = ("", host, str(member.client_port), data, data, data)
        rows.append((identifier, kind, status, host, port, *ports, version, build))
    return rows


def _data_nodes(cluster: ClusterInfo, _: QueryContext) -> Rows:
    counts = {one.id: sum(one.id in group.members for group in cluster.groups) for one in cluster.members}
    return [
        (one.id, _status(one.alive), one.host, one.client_port, counts[one.id], counts[one.id])
        for one in cluster.members
    ]


def _config_nodes(cluster: ClusterInfo, _: QueryContext) -> Rows:
    return [
        (one.id, _status(one.alive), one.host, one.meta_port, "Leader" if one.leads_meta else "Follower")
        for one in cluster.members
    ]


def _regions(cluster: ClusterInfo, _: QueryContext) -> Rows:
    """The replicas of the data groups, which hold parts of all databases."""
    nodes = {one.id: one for one in cluster.members}
    rows: Rows = []
    for group in cluster.groups:
        for one in (nodes[member] for member in group.members if member in nodes):
            role = "Leader" if one.id == group.leader else "Follower"
            place = (one.id, one.host, one.client_port, one.host)
            rows.append((group.id, "DataRegion", _status(one.alive), "root.**", group.slots, 0, *place, role, "", ""))
    return rows


_OF_CLUSTER: dict[str, Callable[[ClusterInfo, QueryContext], Rows]] = {
    "variables": _variables,
    "clusterid": lambda cluster, _: [(cluster.name,)],
    "cluster": _members,
    "cluster details": _member_details,
    "datanodes": _data_nodes,
    "confignodes": _config_nodes,
    "regions": _regions,
}
_STATEMENTS: dict[type[Statement], Callable[[Any, QueryContext], Steps[Plan]]] = {
    st.ShowTimeseries: _show_timeseries,
    st.CountTimeseries: _count_timeseries,
    st.ShowDevices: _show_devices,
    st.CountDevices: _count_devices,
    st.ShowChildPaths: _show_child_paths,
    st.ShowChildNodes: _show_child_nodes,
    st.CountNodes: _count_nodes,
    st.ShowStorageGroups: _show_databases,
    st.CountStorageGroups: _count_databases,
    st.ShowTtl: _show_ttl,
    tree.ShowSystem: _show_system,
}
