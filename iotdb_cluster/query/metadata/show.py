"""Plans SHOW and COUNT statements.

Each statement builds its rows once. The dialect names the columns, and decides whether a pattern is a glob or a prefix.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import Column, RowBatch
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, QUERY_IDS_PER_NODE
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.time_ranges import Intervals
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.dialects import Dialect
from iotdb_cluster.query import requests
from iotdb_cluster.query.devices.series_reads import read_points, read_states
from iotdb_cluster.query.functions.registry import list_functions
from iotdb_cluster.query.plan import QueryContext, QueryPlan, header_of, in_memory_plan
from iotdb_cluster.query.requests import ClusterInfo, DatabaseInfo, DeviceInfo, SeriesInfo, Steps
from iotdb_cluster.schema import ROOT, SeriesSpec, path_does_not_exist, split_path
from iotdb_cluster.schema.javatext import java_map_json, java_map_order
from iotdb_cluster.sql.ast import show as st
from iotdb_cluster.sql.ast.statements import Statement
from iotdb_cluster.sql.names import display_node, display_path

SERIES_PER_REQUEST = 1_000  # series per request that counts their points or reads their latest ones

ShowRows = list[tuple[Any, ...]]
# A series with its declaration, which prefix patterns do not return.
DescribedSeries = tuple[SeriesSpec | None, SeriesInfo]


def table_plan(
    statement: Statement,
    columns: Sequence[tuple[str, DataType]],
    rows: Sequence[Sequence[Any]],
    times: Sequence[int] | None = None,
) -> QueryPlan:
    """Return a plan whose result is these rows, without surplus cells. Without `times` it has no time column."""
    header = header_of(columns, statement.operation, ignore_time=times is None)
    timestamps = np.zeros(len(rows), np.int64) if times is None else np.array(times, np.int64)
    cells = [Column.of(kind, [row[index] for row in rows]) for index, (_, kind) in enumerate(columns)]
    return in_memory_plan(header, RowBatch(timestamps, cells))


def prepare_show(statement: Statement, context: QueryContext) -> Steps[QueryPlan] | None:
    """Return the steps of a SHOW or COUNT statement, or None for any other statement."""
    prepare = _STATEMENTS.get(type(statement))
    return None if prepare is None else prepare(statement, context)


def _result(
    statement: Statement, context: QueryContext, name: str, rows: ShowRows, times: Sequence[int] | None = None
) -> QueryPlan:
    """Return a plan for these rows with the columns that the dialect defines for the table `name`."""
    columns = context.dialect.columns_of(name)
    plan = table_plan(statement, [(title, kind.stored_type) for title, kind in columns], rows, times)
    if any(kind.name != kind.stored_type.name for _, kind in columns):
        plan.header = replace(plan.header, type_names=tuple(kind.name for _, kind in columns))
    return plan


def _display_path(context: QueryContext, path: str) -> str:
    return display_path(path) if context.dialect.backquoted_names else path


def _page_end(statement: st.ShowTimeseries | st.ShowDevices | st.ShowChildPaths) -> int | None:
    return None if statement.limit is None else min(statement.offset + statement.limit, INT64_MAX)


def _page[T](items: Sequence[T], statement: st.ShowTimeseries | st.ShowDevices | st.ShowChildPaths) -> Sequence[T]:
    return items[statement.offset : _page_end(statement)]


# --- series -----------------------------------------------------------------------------------------------------------
def _show_timeseries(statement: st.ShowTimeseries, context: QueryContext) -> Steps[QueryPlan]:
    needs_all = statement.latest or statement.times is not None or statement.tag is not None
    limit = None if needs_all else _page_end(statement)
    series: Sequence[DescribedSeries]
    if context.dialect.exact_patterns:
        series = yield requests.DescribeSeries(statement.path, statement.choice, limit)
    else:
        (matches,) = yield requests.MatchSeries((statement.path,), limit)
        series = [(None, info) for info in matches]
    if statement.tag is not None:
        series = yield from _with_tag(series, *statement.tag, statement.contains)
    if statement.times is not None:
        series = yield from _with_points(series, statement.times)
    if statement.latest:
        series = yield from _latest_first(series)
    rows = [_series_row(spec, info, context) for spec, info in _page(series, statement)]
    return _result(statement, context, "timeseries", rows)


def _with_tag(series: Sequence[DescribedSeries], key: str, value: str, contains: bool) -> Steps[list[DescribedSeries]]:
    tagged = [(item, text) for item in series for name, text in item[1].tags if name == key]
    if not tagged and not (yield requests.IsTag(key)):
        raise CallerError(Status.METADATA_ERROR, f"The key {key} is not a tag.")
    return [item for item, text in tagged if (value in text if contains else value == text)]


def _with_points(series: Sequence[DescribedSeries], times: Intervals) -> Steps[list[DescribedSeries]]:
    """Return the series that have a point in one of these ranges."""
    if not times:
        return []
    starts, ends = (np.array(bounds, np.int64) for bounds in zip(*times, strict=True))
    active: list[DescribedSeries] = []
    for first in range(0, len(series), SERIES_PER_REQUEST):
        chunk = series[first : first + SERIES_PER_REQUEST]
        infos = tuple(info for _, info in chunk)
        counts = yield from read_states(infos, (requests.Needs.COUNT,) * len(infos), starts, ends)
        active += [item for item, partials in zip(chunk, counts, strict=True) if partials.count.any()]
    return active


def _latest_first(series: Sequence[DescribedSeries]) -> Steps[list[DescribedSeries]]:
    times: list[int] = []
    for first in range(0, len(series), SERIES_PER_REQUEST):
        points = yield from read_points([info for _, info in series[first : first + SERIES_PER_REQUEST]])
        times += [INT64_MIN if point is None else point.time for point in points]
    return [series[index] for index in sorted(range(len(series)), key=lambda index: -times[index])]


def _series_row(spec: SeriesSpec | None, info: SeriesInfo, context: QueryContext) -> tuple[Any, ...]:
    spec = spec or SeriesSpec(info.path, info.type, info.encoding, info.compressor)
    deadband = spec.properties.get("loss")
    parameters = (f"{key}={value}" for key, value in spec.properties.items() if key.startswith("comp"))
    return (
        _display_path(context, info.path),
        display_node(info.alias) if info.alias and context.dialect.backquoted_names else info.alias,
        _display_path(context, info.database),
        spec.declared_type,
        spec.declared_encoding,
        spec.declared_compressor,
        java_map_json(dict(info.tags)),
        java_map_json(dict(info.attributes)),
        None if deadband is None else deadband.upper(),
        None if deadband is None else "{" + ", ".join(parameters) + "}",
        "BASE",
    )


def _count_timeseries(statement: st.CountTimeseries, context: QueryContext) -> Steps[QueryPlan]:
    counts = yield from _series_counts(statement, context)
    if statement.level is None:
        return _result(statement, context, "count timeseries", [(counts.get("", 0),)])
    rows = [(_display_path(context, path), count) for path, count in counts.items()]
    return _result(statement, context, "count by level", rows)


def _series_counts(statement: st.CountTimeseries, context: QueryContext) -> Steps[dict[str, int]]:
    """Count series by their ancestor at the statement's level, or all under the key "" if it has no level."""
    path, level = statement.path, statement.level
    if statement.times is not None:
        active = yield from _with_points((yield requests.DescribeSeries(path, statement.choice)), statement.times)
        if level is None:
            return {"": len(active)}
        paths = (split_path(info.path) for _, info in active)
        return Counter(".".join(nodes[: level + 1]) for nodes in paths if len(nodes) > level)
    counts = yield requests.CountSeries(path, context.dialect.exact_patterns, statement.choice, level)
    if counts is None:
        raise path_does_not_exist(path)
    return dict(counts)


# --- devices and nodes ------------------------------------------------------------------------------------------------
def _active_devices(path: str, times: Intervals) -> Steps[set[str]]:
    """Return the devices that have a point in one of these ranges."""
    active = yield from _with_points((yield requests.DescribeSeries(f"{path}.*")), times)
    return {info.device for _, info in active}


def _show_devices(statement: st.ShowDevices, context: QueryContext) -> Steps[QueryPlan]:
    limit = _page_end(statement) if statement.times is None and statement.template is None else None
    request = requests.MatchDevices(statement.path, context.dialect.exact_patterns, statement.named, limit)
    devices: list[DeviceInfo] = yield request
    if statement.times is not None:
        active = yield from _active_devices(statement.path, statement.times)
        devices = [device for device in devices if device.path in active]
    if statement.template is not None:
        devices = [device for device in devices if _has_template(device, statement.template)]
    rows: ShowRows = []
    for device in _page(devices, statement):
        database = (_display_path(context, device.database),) if statement.with_storage_group else ()
        aligned = str(device.aligned).lower()
        ttl = _ttl_text(device.ttl_ms)
        rows.append((_display_path(context, device.path), *database, aligned, device.template, ttl))
    return _result(statement, context, "devices with database" if statement.with_storage_group else "devices", rows)


def _has_template(device: DeviceInfo, template_filter: str) -> bool:
    """Test a device's template against a filter: a name, "!name" for any other, "" for none, or "!" for any."""
    if template_filter.startswith("!"):
        return device.template is not None and device.template != template_filter[1:]
    return (device.template or "") == template_filter


def _count_devices(statement: st.CountDevices, context: QueryContext) -> Steps[QueryPlan]:
    if statement.times is not None:
        count = len((yield from _active_devices(statement.path, statement.times)))
    else:
        count = yield requests.CountDevices(statement.path, context.dialect.exact_patterns)
    return _result(statement, context, "count devices", [(count,)])


def _show_child_paths(statement: st.ShowChildPaths, context: QueryContext) -> Steps[QueryPlan]:
    children = yield requests.MatchChildren(statement.path, context.dialect.exact_patterns, _page_end(statement))
    rows = [(_display_path(context, path), kind) for path, kind in _page(children, statement)]
    return _result(statement, context, "child paths", rows)


def _show_child_nodes(statement: st.ShowChildNodes, context: QueryContext) -> Steps[QueryPlan]:
    children = yield requests.MatchChildren(statement.path, context.dialect.exact_patterns)
    names = [split_path(path)[-1] for path, _ in children]
    if not context.dialect.exact_patterns:
        names = sorted(set(names))
    return _result(statement, context, "child nodes", [(_display_path(context, name),) for name in names])


def _count_nodes(statement: st.CountNodes, context: QueryContext) -> Steps[QueryPlan]:
    count = yield requests.CountNodes(statement.path, context.dialect.exact_patterns, statement.level)
    if count is None:
        *parent, child = split_path(statement.path)
        raise CallerError(Status.METADATA_ERROR, f"{'.'.join(parent) or child} does not have the child node {child}")
    return _result(statement, context, "count nodes", [(count,)])


# --- databases --------------------------------------------------------------------------------------------------------
def _show_databases(statement: st.ShowStorageGroups, context: QueryContext) -> Steps[QueryPlan]:
    databases = yield requests.ListDatabases(statement.path, context.dialect.exact_patterns)
    name = "database details" if statement.details else "databases"
    settings: tuple[int, ...] = ()
    if len(context.dialect.columns_of(name)) > 1:  # describing the cluster contacts every node
        cluster: ClusterInfo = yield requests.DescribeCluster()
        settings = (cluster.replication, cluster.replication, 0, cluster.interval, *[len(cluster.groups)] * 6)
    rows = [(_display_path(context, database.path), *settings) for database in databases]
    return _result(statement, context, name, rows)


def _count_databases(statement: st.CountStorageGroups, context: QueryContext) -> Steps[QueryPlan]:
    databases = yield requests.ListDatabases(statement.path, context.dialect.exact_patterns)
    return _result(statement, context, "count databases", [(len(databases),)])


def _ttl_text(ttl_ms: int | None) -> str:
    return "INF" if ttl_ms is None else str(ttl_ms)


def _show_ttl(statement: st.ShowTtl, context: QueryContext) -> Steps[QueryPlan]:
    if context.dialect.path_ttls:
        ttls = yield requests.ListTtls(statement.paths or ())
        rows = [(_display_path(context, path), _ttl_text(ttl)) for path, ttl in ttls]
        return _result(statement, context, "ttl", rows)
    databases: list[DatabaseInfo] = []
    for path in statement.paths or (ROOT,):
        databases += yield requests.ListDatabases(path, exact=False)
    by_path = {database.path: database.ttl_ms for database in databases}
    paths = _level_order(databases) if statement.paths is None else by_path
    return _result(statement, context, "ttl", [(path, by_path[path]) for path in paths])


def _level_order(databases: list[DatabaseInfo]) -> list[str]:
    """Order the paths as Apache IoTDB 0.12 does: level by level, and each node's children as in a Java hash map."""
    children: dict[tuple[str, ...], dict[str, None]] = {}
    leaves = {split_path(database.path) for database in databases}
    for database in sorted(databases, key=lambda database: database.id):
        nodes = split_path(database.path)
        for depth in range(1, len(nodes)):
            children.setdefault(nodes[:depth], {})[nodes[depth]] = None
    queue: list[tuple[str, ...]] = [("root",)]
    for nodes in queue:
        queue += [(*nodes, name) for name in java_map_order(children.get(nodes, ()))]
    return [".".join(nodes) for nodes in queue if nodes in leaves]


# --- the server -------------------------------------------------------------------------------------------------------
def _show_system(statement: Statement, context: QueryContext) -> Steps[QueryPlan]:
    name = statement.topic if isinstance(statement, st.ShowSystem) else "merges"
    if name not in context.dialect.show_columns:
        name = _SYNONYMS[name]
    rows: ShowRows = []
    match name:
        case "queries" | "query processlist":
            return (yield from _show_queries(statement, context, name))
        case "version":
            rows = [(context.dialect.server_version, context.dialect.build_info)]
        case "current_timestamp":
            rows = [(from_ms(context.now_ms, context.precision),)]
        case "current_user":
            rows = [(context.user,)]
        case "functions" if statement != st.ShowSystem("temporary functions"):
            rows = list_functions(legacy=not context.dialect.lists_all_functions)
        case "flush tasks":
            tasks = yield requests.FlushTasks()
            rows = [
                ("total number of flush tasks", str(tasks.total)),
                ("number of working flush tasks", str(tasks.working)),
                ("number of waiting flush tasks", str(tasks.waiting)),
            ]
        case "merges":
            merges = yield requests.MergeTasks()
            rows = [(job.database, job.task, _format_utc(job.created_ms), job.progress, False, False) for job in merges]
        case _ if name in _CLUSTER_TABLES:
            rows = _CLUSTER_TABLES[name]((yield requests.DescribeCluster()), context)
    return _result(statement, context, name, rows)


def _format_utc(wall_ms: int) -> str:
    return (datetime(1970, 1, 1) + timedelta(milliseconds=wall_ms)).isoformat(timespec="milliseconds") + "Z"


def _show_queries(statement: Statement, context: QueryContext, name: str) -> Steps[QueryPlan]:
    running = yield requests.ListQueries()
    rows: ShowRows = [
        (str(query.id), query.id // QUERY_IDS_PER_NODE, (context.now_ms - query.start_ms) / 1000, query.statement)
        if name == "queries"
        else (query.id, query.statement)
        for query in running
    ]
    return _result(statement, context, name, rows, [from_ms(query.start_ms, context.precision) for query in running])


def _status(alive: bool) -> str:
    return "Running" if alive else "Unknown"


def _variables(cluster: ClusterInfo, context: QueryContext) -> ShowRows:
    return [
        ("ClusterName", cluster.name),
        ("DataReplicationFactor", str(cluster.replication)),
        ("SchemaReplicationFactor", str(cluster.replication)),
        ("TimePartitionOrigin", "0"),
        ("TimePartitionInterval", str(cluster.interval)),
        ("ReadConsistencyLevel", cluster.consistency),
        ("TimestampPrecision", context.precision),
    ]


def member_rows(cluster: ClusterInfo, dialect: Dialect) -> ShowRows:
    """Return the rows of SHOW CLUSTER. Each node appears twice, as a ConfigNode and as a DataNode."""
    return [
        (node.id, kind, _status(node.alive), node.host, port, dialect.server_version, dialect.build_info)
        for kind in ("ConfigNode", "DataNode")
        for node in cluster.members
        for port in (node.meta_port if kind == "ConfigNode" else node.data_port,)
    ]


def _member_details(cluster: ClusterInfo, context: QueryContext) -> ShowRows:
    rows: ShowRows = []
    for identifier, kind, status, host, port, version, build in member_rows(cluster, context.dialect):
        member = next(node for node in cluster.members if node.id == identifier)
        data = str(member.data_port)
        if kind == "ConfigNode":
            ports: tuple[str, ...] = (str(port), "", "", "", "", "")
        else:
            ports = ("", member.client_host, str(member.client_port), data, data, data)
        rows.append((identifier, kind, status, host, port, *ports, version, build))
    return rows


def announces_nodes(statement: Statement) -> bool:
    """Return whether client libraries find nodes with this statement, which then needs `context.announced_nodes`."""
    return isinstance(statement, st.ShowSystem) and statement.topic in ("available urls", "datanodes")


def _available_urls(cluster: ClusterInfo, context: QueryContext) -> ShowRows:
    announced = context.announced_nodes
    return [announced[node.id] for node in cluster.members if node.alive and node.id in announced]


def _data_nodes(cluster: ClusterInfo, context: QueryContext) -> ShowRows:
    """Return a row for each node. An address that is withheld appears as 0.0.0.0, which client libraries skip."""
    addresses = {node.id: ("0.0.0.0", node.client_port) for node in cluster.members} | dict(context.announced_nodes)
    counts = {node.id: sum(node.id in group.members for group in cluster.groups) for node in cluster.members}
    return [
        (node.id, _status(node.alive), *addresses[node.id], counts[node.id], counts[node.id])
        for node in cluster.members
    ]


def _config_nodes(cluster: ClusterInfo, _: QueryContext) -> ShowRows:
    return [
        (node.id, _status(node.alive), node.host, node.meta_port, "Leader" if node.leads_meta else "Follower")
        for node in cluster.members
    ]


def _regions(cluster: ClusterInfo, _: QueryContext) -> ShowRows:
    """Return the rows of SHOW REGIONS: one for each replica of a data group, which holds parts of all databases."""
    nodes = {node.id: node for node in cluster.members}
    rows: ShowRows = []
    for group in cluster.groups:
        for node in (nodes[member] for member in group.members if member in nodes):
            role = "Leader" if node.id == group.leader else "Follower"
            address = (node.id, node.client_host, node.client_port, node.host)
            status = _status(node.alive)
            rows.append((group.id, "DataRegion", status, "root.**", group.slots, 0, *address, role, "", ""))
    return rows


_CLUSTER_TABLES: dict[str, Callable[[ClusterInfo, QueryContext], ShowRows]] = {
    "variables": _variables,
    "clusterid": lambda cluster, _: [(cluster.name,)],
    "cluster": lambda cluster, context: member_rows(cluster, context.dialect),
    "cluster details": _member_details,
    "datanodes": _data_nodes,
    "available urls": _available_urls,
    "confignodes": _config_nodes,
    "regions": _regions,
}
_SYNONYMS = {"data regions": "regions", "schema regions": "regions", "query processlist": "queries"}
_SYNONYMS |= {"temporary functions": "functions"}
_STATEMENTS: dict[type[Statement], Callable[[Any, QueryContext], Steps[QueryPlan]]] = {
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
    **dict.fromkeys((st.ShowSystem, st.ShowMerge), _show_system),
}
