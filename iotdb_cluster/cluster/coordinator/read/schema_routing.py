"""Divides schema requests by database, and merges their results. Glob requests omit what the user may not read."""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable
from itertools import islice
from operator import attrgetter

from msgspec import structs

from iotdb_cluster.cluster.coordinator.read.routing import Routing
from iotdb_cluster.cluster.coordinator.read.series_listing import DatabaseListing, SeriesListing
from iotdb_cluster.cluster.coordinator.write.resolved_series import StorageGroupRef
from iotdb_cluster.query import requests, schema_reads
from iotdb_cluster.query.device_sets import DatabaseSets, Fleet, fleet_of
from iotdb_cluster.query.requests import DeviceInfo, SeriesInfo, StorageGroupInfo
from iotdb_cluster.schema import EVERYTHING, ROOT, Aliases, Choice, Glob, Series, join_path, split_path

ITEMS_INLINE_MAX = 500  # up to this many series, devices or nodes are merged on the event loop, in about 2 ms
DEVICES_INLINE_MAX = 30_000  # the same limit for the devices of measurement sets
SET_WEIGHT = 300  # the cost of a set or a TTL rule, in devices
_PATH = attrgetter("path")


def _describer(routing: Routing, database: StorageGroupRef) -> Callable[[Series], SeriesInfo]:
    """Return a function, safe to call on a worker, that describes a series of this database."""
    oldest, info = routing.oldest(database), routing.catalog.info
    return lambda series: info(database, series, oldest(series.device))


# --- the series that a query reads ------------------------------------------------------------------------------------


async def match_series(routing: Routing, request: requests.MatchSeries) -> list[list[SeriesInfo]]:
    choice = Choice(readable=routing.readable(schema=False)) if request.exact else EVERYTHING
    read = schema_reads.FindSeries(request.patterns, request.limit, choice, request.exact)
    results = [(_describer(routing, database), matches) for database, matches in await routing.read_schemas(read)]

    def merge() -> list[list[SeriesInfo]]:
        merged: list[list[SeriesInfo]] = [[] for _ in request.patterns]
        for describe, matches in results:
            for described, series in zip(merged, matches, strict=True):
                described.extend(map(describe, series))
        return [sorted(series, key=_PATH)[: request.limit] if len(series) > 1 else series for series in merged]

    size = sum([sum(map(len, matches)) for _, matches in results])
    return await routing.compute(merge, inline=size <= ITEMS_INLINE_MAX)


async def match_sets(routing: Routing, request: requests.MatchSets) -> Fleet:
    choice, node = Choice(readable=routing.readable(schema=False)), routing.node
    results = await routing.read_schemas(schema_reads.FindSets(request.groups, choice, node.settings.float_precision))
    rules = [path for path, _ in node.meta.state.ttl_rules]
    databases = [
        DatabaseSets(database.path, database.id, sets, routing.oldest(database), rules) for database, sets in results
    ]
    size = SET_WEIGHT * len(rules) + sum([len(sets.devices) + SET_WEIGHT * len(sets.sets) for _, sets in results])
    return await routing.compute(lambda: fleet_of(databases), inline=size <= DEVICES_INLINE_MAX)


# --- SHOW and COUNT by glob -------------------------------------------------------------------------------------------


def _visible(routing: Routing, choice: Choice = EVERYTHING) -> Choice:
    """Return the filter for SHOW and COUNT, which selects the readable series and also matches aliases."""
    return structs.replace(choice, aliases=Aliases.ALL, readable=routing.readable(schema=True))


async def describe_series(routing: Routing, request: requests.DescribeSeries) -> SeriesListing:
    read = schema_reads.ListSeries(request.pattern, _visible(routing, request.choice), request.limit)
    results = sorted(await routing.read_schemas(read), key=lambda result: f"{result[0].path}.")  # in series order
    tables = [(table, _describer(routing, database)) for database, table in results]

    def merge() -> SeriesListing:
        return SeriesListing([DatabaseListing.of_table(*table) for table in tables])[: request.limit]

    return await routing.compute(merge, inline=sum(len(table[1]) for _, table in results) <= ITEMS_INLINE_MAX)


async def _counts_by_path(routing: Routing, read: schema_reads.SchemaRead[dict[str, int]]) -> dict[str, int]:
    results = await routing.read_schemas(read)

    def merge() -> dict[str, int]:
        totals: Counter[str] = Counter()
        for _, counts in results:
            totals.update(counts)
        return {path: totals[path] for path in sorted(totals)}

    return await routing.compute(merge, inline=sum(len(counts) for _, counts in results) <= ITEMS_INLINE_MAX)


async def count_series(routing: Routing, request: requests.CountSelected) -> dict[str, int]:
    choice = _visible(routing, request.choice)
    if request.level is not None:
        return await _counts_by_path(routing, schema_reads.SeriesCountByLevel(request.pattern, choice, request.level))
    return {
        "": sum(count for _, count in await routing.read_schemas(schema_reads.SeriesCount(request.pattern, choice)))
    }


async def select_devices(routing: Routing, request: requests.SelectDevices) -> list[DeviceInfo]:
    read = schema_reads.ListDevices(request.pattern, _visible(routing, Choice(named=request.named)), request.limit)
    results = await routing.read_schemas(read)
    ttls = [routing.node.ttl_of(database) for database, _ in results]

    def merge() -> list[DeviceInfo]:
        described = [
            DeviceInfo(path, database.path, aligned, ttl_of(path), template)
            for (database, devices), ttl_of in zip(results, ttls, strict=True)
            for path, aligned, template in devices
        ]
        return sorted(described, key=_PATH)[: request.limit]

    return await routing.compute(merge, inline=sum(len(devices) for _, devices in results) <= ITEMS_INLINE_MAX)


async def count_devices(routing: Routing, request: requests.CountSelectedDevices) -> int:
    results = await routing.read_schemas(schema_reads.DeviceCount(request.pattern, _visible(routing)))
    return sum(count for _, count in results)


def _database_nodes(routing: Routing, pattern: str) -> dict[str, str]:
    """Return the type of each matching node that is a database or lies above one."""
    glob, choice, types = Glob.parse(pattern), _visible(routing), dict[str, str]()
    for database in routing.node.meta.state.storage_groups():
        nodes = split_path(database.path)
        for length in range(1, len(nodes) + 1):
            if glob.matches(nodes[:length]) and choice.sees(nodes[:length]):
                types[join_path(nodes[:length])] = "DATABASE" if length == len(nodes) else "SG INTERNAL"
    return types


async def select_nodes(routing: Routing, request: requests.SelectNodes) -> list[tuple[str, str]]:
    above = sorted(_database_nodes(routing, request.pattern).items())
    read = schema_reads.ListNodes(request.pattern, _visible(routing), request.limit)
    below = [nodes for _, nodes in await routing.read_schemas(read)]
    merged = islice(heapq.merge(above, *below), request.limit)
    return await routing.compute(lambda: list(merged), inline=sum(map(len, below)) <= ITEMS_INLINE_MAX)


async def count_nodes(routing: Routing, request: requests.CountSelectedNodes) -> int:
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


async def list_databases(routing: Routing, request: requests.ListDatabases) -> list[str]:
    glob, choice = Glob.parse(request.pattern), _visible(routing)
    paths = [database.path for database in routing.node.meta.state.storage_groups()]
    return [path for path in paths if glob.matches(split_path(path)) and choice.sees(split_path(path))]


async def list_ttls(routing: Routing, request: requests.ListTtls) -> list[tuple[str, int | None]]:
    """List the TTL rules. A database's TTL is listed twice: for its path, and for all paths below it."""
    state, choice = routing.node.meta.state, _visible(routing)
    ttls: dict[str, int | None] = {f"{ROOT}.**": None}
    for database in state.storage_groups():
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
        and (len(nodes) == 2 or choice.sees(nodes[:-1] if nodes[-1] == "**" else nodes))
    ]


# --- SHOW and COUNT in the 0.12 dialect -------------------------------------------------------------------------------


async def prefix_devices(routing: Routing, request: requests.MatchDevices) -> list[DeviceInfo]:
    results = await routing.read_schemas(schema_reads.PrefixDevices(request.pattern, request.limit))
    devices = (DeviceInfo(path, database.path) for database, paths in results for path in paths)
    size = sum(len(paths) for _, paths in results)
    return await routing.compute(lambda: sorted(devices, key=_PATH)[: request.limit], inline=size <= ITEMS_INLINE_MAX)


async def prefix_children(routing: Routing, request: requests.MatchChildren) -> list[str]:
    results = await routing.read_schemas(schema_reads.PrefixChildren(request.pattern))
    return sorted({path for _, paths in results for path in paths})


async def prefix_count(routing: Routing, request: requests.CountSeries) -> int | None:
    read = schema_reads.PrefixCount(request.pattern)
    results = [result for _, result in await routing.read_schemas(read)]
    return sum(count for count, _ in results) if read.exists([depth for _, depth in results]) else None


async def prefix_count_by_level(routing: Routing, request: requests.CountSeriesByLevel) -> list[tuple[str, int]]:
    counts = await _counts_by_path(routing, schema_reads.PrefixCountByLevel(request.pattern, request.level))
    return list(counts.items())


async def prefix_node_count(routing: Routing, request: requests.CountNodes) -> int:
    read = schema_reads.PrefixNodes(request.pattern, request.level)
    results = [result for _, result in await routing.read_schemas(read)]
    return len({path for paths, _ in results for path in paths}) if read.exists([depth for _, depth in results]) else -1


async def prefix_databases(routing: Routing, request: requests.ListStorageGroups) -> list[StorageGroupInfo]:
    ttl_as_set, databases = routing.node.meta.state.ttl_as_set, routing.catalog.at_or_below(request.pattern)
    return [StorageGroupInfo(database.path, ttl_as_set(database.ttl_ms), database.id) for database in databases]


async def is_tag(routing: Routing, request: requests.IsTag) -> bool:
    return any(has_tag for _, has_tag in await routing.read_schemas(schema_reads.HasTag(request.key)))
