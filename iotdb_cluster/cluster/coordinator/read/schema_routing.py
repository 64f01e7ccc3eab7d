"""Divides schema requests by database, and merges their results. Glob requests omit what the user may not read."""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable
from itertools import islice
from operator import attrgetter

from msgspec import structs

from iotdb_cluster.cluster.coordinator.read.routing import RoutingContext
from iotdb_cluster.cluster.coordinator.read.series_listing import DatabaseListing, SeriesListing
from iotdb_cluster.cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.query import requests
from iotdb_cluster.query.devices.sets import DatabaseSets, Fleet, fleet_of
from iotdb_cluster.query.metadata import schema_reads
from iotdb_cluster.query.requests import DatabaseInfo, DeviceInfo, SeriesInfo
from iotdb_cluster.runtime.offload import INLINE_ITEMS_MAX
from iotdb_cluster.schema import NO_FILTER, ROOT, AliasMatching, Glob, Series, SeriesFilter, join_path, split_path

DEVICES_INLINE_MAX = 30_000  # devices of measurement sets that are merged on the event loop, in about 2 ms
SET_WEIGHT = 300  # the cost of a set or a TTL rule, in devices
_PATH = attrgetter("path")


def _describer(routing: RoutingContext, database: DatabaseRef) -> Callable[[Series], SeriesInfo]:
    """Return a function, safe to call on a worker, that describes a series of this database."""
    oldest, info = routing.ttl_cutoff(database), routing.catalog.series_info
    return lambda series: info(database, series, oldest(series.device))


# --- the series that a query reads ------------------------------------------------------------------------------------


async def match_series(routing: RoutingContext, request: requests.MatchSeries) -> list[list[SeriesInfo]]:
    choice = SeriesFilter(readable=routing.readable(schema=False)) if request.exact else NO_FILTER
    read = schema_reads.FindSeries(request.patterns, request.limit, choice, request.exact)
    results = [(_describer(routing, database), matches) for database, matches in await routing.read_schemas(read)]

    def merge() -> list[list[SeriesInfo]]:
        merged: list[list[SeriesInfo]] = [[] for _ in request.patterns]
        for describe, matches in results:
            for described, series in zip(merged, matches, strict=True):
                described.extend(map(describe, series))
        return [sorted(series, key=_PATH)[: request.limit] if len(series) > 1 else series for series in merged]

    size = sum([sum(map(len, matches)) for _, matches in results])
    return await routing.compute(merge, cost=size / INLINE_ITEMS_MAX)


async def match_sets(routing: RoutingContext, request: requests.MatchSets) -> Fleet:
    choice, node = SeriesFilter(readable=routing.readable(schema=False)), routing.node
    results = await routing.read_schemas(schema_reads.FindSets(request.groups, choice, node.settings.float_precision))
    rules = [path for path, _ in node.meta.state.ttl_rules]
    databases = [
        DatabaseSets(database.path, database.id, sets, routing.ttl_cutoff(database), rules)
        for database, sets in results
    ]
    size = SET_WEIGHT * len(rules) + sum([len(sets.devices) + SET_WEIGHT * len(sets.sets) for _, sets in results])
    return await routing.compute(lambda: fleet_of(databases), cost=size / DEVICES_INLINE_MAX)


# --- SHOW and COUNT by glob -------------------------------------------------------------------------------------------


def _visible(routing: RoutingContext, choice: SeriesFilter = NO_FILTER) -> SeriesFilter:
    """Return the filter for SHOW and COUNT, which selects the readable series and also matches aliases."""
    return structs.replace(choice, aliases=AliasMatching.ALL, readable=routing.readable(schema=True))


async def describe_series(routing: RoutingContext, request: requests.DescribeSeries) -> SeriesListing:
    read = schema_reads.ListSeries(request.pattern, _visible(routing, request.choice), request.limit)
    results = sorted(await routing.read_schemas(read), key=lambda result: f"{result[0].path}.")  # in series order
    tables = [(table, _describer(routing, database)) for database, table in results]

    def merge() -> SeriesListing:
        return SeriesListing([DatabaseListing.from_response(*table) for table in tables])[: request.limit]

    return await routing.compute(merge, cost=sum(len(table[1]) for _, table in results) / INLINE_ITEMS_MAX)


async def _counts_by_path(routing: RoutingContext, read: schema_reads.SchemaRead[dict[str, int]]) -> dict[str, int]:
    results = await routing.read_schemas(read)

    def merge() -> dict[str, int]:
        totals: Counter[str] = Counter()
        for _, counts in results:
            totals.update(counts)
        return {path: totals[path] for path in sorted(totals)}

    return await routing.compute(merge, cost=sum(len(counts) for _, counts in results) / INLINE_ITEMS_MAX)


async def count_series(routing: RoutingContext, request: requests.CountSelected) -> dict[str, int]:
    choice = _visible(routing, request.choice)
    if request.level is not None:
        return await _counts_by_path(routing, schema_reads.SeriesCountByLevel(request.pattern, choice, request.level))
    return {
        "": sum(count for _, count in await routing.read_schemas(schema_reads.SeriesCount(request.pattern, choice)))
    }


async def select_devices(routing: RoutingContext, request: requests.SelectDevices) -> list[DeviceInfo]:
    read = schema_reads.ListDevices(
        request.pattern, _visible(routing, SeriesFilter(named=request.named)), request.limit
    )
    results = await routing.read_schemas(read)
    ttls = [routing.node.ttl_of(database) for database, _ in results]

    def merge() -> list[DeviceInfo]:
        described = [
            DeviceInfo(path, database.path, aligned, ttl_of(path), template)
            for (database, devices), ttl_of in zip(results, ttls, strict=True)
            for path, aligned, template in devices
        ]
        return sorted(described, key=_PATH)[: request.limit]

    return await routing.compute(merge, cost=sum(len(devices) for _, devices in results) / INLINE_ITEMS_MAX)


async def count_devices(routing: RoutingContext, request: requests.CountSelectedDevices) -> int:
    results = await routing.read_schemas(schema_reads.DeviceCount(request.pattern, _visible(routing)))
    return sum(count for _, count in results)


def _database_nodes(routing: RoutingContext, pattern: str) -> dict[str, str]:
    """Return the type of each matching node that is a database or lies above one."""
    glob, choice, types = Glob.parse(pattern), _visible(routing), dict[str, str]()
    for database in routing.node.meta.state.databases():
        nodes = split_path(database.path)
        for length in range(1, len(nodes) + 1):
            if glob.matches(nodes[:length]) and choice.is_visible(nodes[:length]):
                types[join_path(nodes[:length])] = "DATABASE" if length == len(nodes) else "SG INTERNAL"
    return types


async def select_nodes(routing: RoutingContext, request: requests.SelectNodes) -> list[tuple[str, str]]:
    above = sorted(_database_nodes(routing, request.pattern).items())
    read = schema_reads.ListNodes(request.pattern, _visible(routing), request.limit)
    below = [nodes for _, nodes in await routing.read_schemas(read)]
    merged = islice(heapq.merge(above, *below), request.limit)
    return await routing.compute(lambda: list(merged), cost=sum(map(len, below)) / INLINE_ITEMS_MAX)


async def count_nodes(routing: RoutingContext, request: requests.CountSelectedNodes) -> int:
    results = await routing.read_schemas(schema_reads.NodeCount(request.pattern, _visible(routing), request.level))
    length, below = request.level + 1, 0
    paths = map(split_path, _database_nodes(routing, request.pattern))
    above = {nodes[:length] for nodes in paths if len(nodes) >= length}
    for database, count in results:
        nodes = split_path(database.path)
        if len(nodes) < length:
            below += count
        elif count:
            above.add(nodes[:length])
    return len(above) + below


async def list_databases(routing: RoutingContext, request: requests.ListDatabases) -> list[str]:
    glob, choice = Glob.parse(request.pattern), _visible(routing)
    paths = [database.path for database in routing.node.meta.state.databases()]
    return [path for path in paths if glob.matches(split_path(path)) and choice.is_visible(split_path(path))]


async def list_ttls(routing: RoutingContext, request: requests.ListTtls) -> list[tuple[str, int | None]]:
    """List the TTL rules. A database's TTL is listed twice: for its path, and for all paths below it."""
    state, choice = routing.node.meta.state, _visible(routing)
    ttls: dict[str, int | None] = {f"{ROOT}.**": None}
    for database in state.databases():
        ttl_ms = state.ttl_as_set(database.ttl_ms)
        if ttl_ms is not None:
            ttls |= {database.path: ttl_ms, f"{database.path}.**": ttl_ms}
    ttls |= dict(state.ttl_rules)
    globs = [Glob.parse(text) for text in request.patterns]
    named = [(path, split_path(path)) for path in sorted(ttls)]
    return [
        (path, ttls[path])
        for path, nodes in named
        if (not globs or any(glob.matches(nodes) for glob in globs))
        and (len(nodes) == 2 or choice.is_visible(nodes[:-1] if nodes[-1] == "**" else nodes))
    ]


# --- SHOW and COUNT in the 0.12 dialect -------------------------------------------------------------------------------


async def prefix_devices(routing: RoutingContext, request: requests.MatchDevices) -> list[DeviceInfo]:
    results = await routing.read_schemas(schema_reads.PrefixDevices(request.pattern, request.limit))
    devices = (DeviceInfo(path, database.path) for database, paths in results for path in paths)
    size = sum(len(paths) for _, paths in results)
    return await routing.compute(lambda: sorted(devices, key=_PATH)[: request.limit], cost=size / INLINE_ITEMS_MAX)


async def prefix_children(routing: RoutingContext, request: requests.MatchChildren) -> list[str]:
    results = await routing.read_schemas(schema_reads.PrefixChildren(request.pattern))
    return sorted({path for _, paths in results for path in paths})


async def prefix_count(routing: RoutingContext, request: requests.CountSeries) -> int | None:
    read = schema_reads.PrefixCount(request.pattern)
    results = [result for _, result in await routing.read_schemas(read)]
    return sum(count for count, _ in results) if read.exists([depth for _, depth in results]) else None


async def prefix_count_by_level(routing: RoutingContext, request: requests.CountSeriesByLevel) -> list[tuple[str, int]]:
    counts = await _counts_by_path(routing, schema_reads.PrefixCountByLevel(request.pattern, request.level))
    return list(counts.items())


async def prefix_node_count(routing: RoutingContext, request: requests.CountNodes) -> int:
    read = schema_reads.PrefixNodes(request.pattern, request.level)
    results = [result for _, result in await routing.read_schemas(read)]
    return len({path for paths, _ in results for path in paths}) if read.exists([depth for _, depth in results]) else -1


async def prefix_databases(routing: RoutingContext, request: requests.ListStorageGroups) -> list[DatabaseInfo]:
    ttl_as_set, databases = routing.node.meta.state.ttl_as_set, routing.catalog.databases_at_or_below(request.pattern)
    return [DatabaseInfo(database.path, ttl_as_set(database.ttl_ms), database.id) for database in databases]


async def is_tag(routing: RoutingContext, request: requests.IsTag) -> bool:
    return any(has_tag for _, has_tag in await routing.read_schemas(schema_reads.HasTag(request.key)))
