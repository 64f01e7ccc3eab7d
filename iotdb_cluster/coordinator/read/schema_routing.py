"""Divides schema requests by database, and merges their results. Listings omit what the user may not read."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence, Sized
from operator import attrgetter

from msgspec import structs

from iotdb_cluster.coordinator.read.routing import RoutingContext
from iotdb_cluster.coordinator.read.series_listing import DatabaseListing, SeriesListing
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.query import requests
from iotdb_cluster.query.devices.sets import DatabaseSets, DeviceSelection, selection_of
from iotdb_cluster.query.metadata import schema_reads
from iotdb_cluster.query.requests import DatabaseInfo, DeviceInfo, SeriesInfo
from iotdb_cluster.runtime.offload import INLINE_ITEMS_MAX
from iotdb_cluster.schema import (
    NO_FILTER,
    ROOT,
    AliasMatching,
    Glob,
    PathPattern,
    Series,
    SeriesFilter,
    join_path,
    split_path,
)
from iotdb_cluster.schema.globs import glob_at_level, is_glob_node, prefix_globs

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


async def match_sets(routing: RoutingContext, request: requests.MatchSets) -> DeviceSelection:
    node = routing.node
    auth = node.meta.state.auth
    readable = auth.readable(request.reader, schema=False) if request.reader else routing.readable(schema=False)
    choice = SeriesFilter(readable=readable)
    results = await routing.read_schemas(schema_reads.FindSets(request.groups, choice, node.settings.float_precision))
    rules = [path for path, _ in node.meta.state.ttl_rules]
    databases = [
        DatabaseSets(database.path, database.id, sets, routing.ttl_cutoff(database), rules)
        for database, sets in results
    ]
    size = SET_WEIGHT * len(rules) + sum([len(sets.devices) + SET_WEIGHT * len(sets.sets) for _, sets in results])
    return await routing.compute(lambda: selection_of(databases), cost=size / DEVICES_INLINE_MAX)


# --- SHOW and COUNT ---------------------------------------------------------------------------------------------------


def _visible(routing: RoutingContext, choice: SeriesFilter = NO_FILTER, *, by_alias: bool = True) -> SeriesFilter:
    """Return the filter for SHOW and COUNT, which selects the readable series."""
    aliases = AliasMatching.ALL if by_alias else AliasMatching.NONE
    return structs.replace(choice, aliases=aliases, readable=routing.readable(schema=True))


def _globs(pattern: str, exact: bool, *, prefix_stars: bool = True) -> list[str]:
    """Return disjoint globs that together match what the pattern of a request matches."""
    return [pattern] if exact else prefix_globs(PathPattern.parse(pattern, prefix_stars=prefix_stars))


async def _read_merged[R](
    routing: RoutingContext, read: schema_reads.MergeableRead[R], globs: Sequence[str], *known: R
) -> R:
    """Run a read for each glob in place of its own pattern, and merge the results with the `known` ones."""
    results = list(known)
    for glob in globs:
        results += [result for _, result in await routing.read_schemas(structs.replace(read, pattern=glob))]
    size = sum(len(result) for result in results if isinstance(result, Sized))
    return await routing.compute(lambda: read.merge(results), cost=size / INLINE_ITEMS_MAX)


async def _is_missing(routing: RoutingContext, prefix: PathPattern) -> bool:
    """Return whether the path before a prefix's first wildcard is missing. A restricted user cannot find that out."""
    if len(prefix.nodes) == 1 or routing.readable(schema=True) is not None:
        return False
    nodes = prefix.literal_prefix
    if any(len(split_path(database.path)) >= len(nodes) for database in routing.catalog.databases_touched(prefix)):
        return False
    if any(map(is_glob_node, nodes)):  # no name ends with a star
        return True
    read = schema_reads.ListNodes(join_path(nodes), _visible(routing, by_alias=False), 1)
    return not await _read_merged(routing, read, [read.pattern])


async def describe_series(routing: RoutingContext, request: requests.DescribeSeries) -> SeriesListing:
    read = schema_reads.ListSeries(request.pattern, _visible(routing, request.choice), request.limit)
    results = sorted(await routing.read_schemas(read), key=lambda result: f"{result[0].path}.")  # in series order
    tables = [(table, _describer(routing, database)) for database, table in results]

    def merge() -> SeriesListing:
        return SeriesListing([DatabaseListing.from_response(*table) for table in tables])[: request.limit]

    return await routing.compute(merge, cost=sum(len(table[1]) for _, table in results) / INLINE_ITEMS_MAX)


async def count_series(routing: RoutingContext, request: requests.CountSeries) -> dict[str, int] | None:
    pattern, level = request.pattern, request.level
    globs = _globs(pattern, request.exact, prefix_stars=False)
    choice = _visible(routing, request.choice, by_alias=request.exact)
    aliased: list[str] = []
    if not request.exact and globs and choice.readable is None and not pattern.endswith("*"):
        results = await routing.read_schemas(schema_reads.PrefixAliases(pattern))
        aliased = [path for _, paths in results for path in paths]
    if level is not None:
        paths = (nodes[: level + 1] for nodes in map(split_path, aliased) if len(nodes) > level)
        counts = await routing.compute(lambda: Counter(map(join_path, paths)), cost=len(aliased) / INLINE_ITEMS_MAX)
        return await _read_merged(routing, schema_reads.SeriesCountByLevel(pattern, choice, level), globs, counts)
    count = await _read_merged(routing, schema_reads.SeriesCount(pattern, choice), globs)
    if not count and not request.exact and await _is_missing(routing, PathPattern.parse(pattern, prefix_stars=False)):
        return None
    return {"": count + len(aliased)}


async def is_tag(routing: RoutingContext, request: requests.IsTag) -> bool:
    return any(has_tag for _, has_tag in await routing.read_schemas(schema_reads.HasTag(request.key)))


async def match_devices(routing: RoutingContext, request: requests.MatchDevices) -> list[DeviceInfo]:
    choice = _visible(routing, SeriesFilter(named=request.named))
    results = []
    for glob in _globs(request.pattern, request.exact):
        results += await routing.read_schemas(schema_reads.ListDevices(glob, choice, request.limit))
    ttls = [routing.node.ttl_of(database) for database, _ in results]

    def merge() -> list[DeviceInfo]:
        described = [
            DeviceInfo(path, database.path, aligned, ttl_of(path), template)
            for (database, devices), ttl_of in zip(results, ttls, strict=True)
            for path, aligned, template in devices
        ]
        return sorted(described, key=_PATH)[: request.limit]

    return await routing.compute(merge, cost=sum(len(devices) for _, devices in results) / INLINE_ITEMS_MAX)


async def count_devices(routing: RoutingContext, request: requests.CountDevices) -> int:
    globs = _globs(request.pattern, request.exact, prefix_stars=False)
    return await _read_merged(routing, schema_reads.DeviceCount(request.pattern, _visible(routing)), globs)


def _database_nodes(routing: RoutingContext, pattern: str) -> dict[str, str]:
    """Return the type of each matching node that is a database or lies above one."""
    glob, choice, types = Glob.parse(pattern), _visible(routing), dict[str, str]()
    for database in routing.node.meta.state.databases():
        nodes = split_path(database.path)
        for length in range(1, len(nodes) + 1):
            if glob.matches(nodes[:length]) and choice.is_visible(nodes[:length]):
                types[join_path(nodes[:length])] = "DATABASE" if length == len(nodes) else "SG INTERNAL"
    return types


async def match_children(routing: RoutingContext, request: requests.MatchChildren) -> list[tuple[str, str]]:
    glob: str | None = f"{request.pattern}.*"
    if not request.exact:
        prefix = PathPattern.parse(request.pattern)
        glob = glob_at_level(prefix, len(prefix.nodes))
    if glob is None:
        return []
    read = schema_reads.ListNodes(glob, _visible(routing), request.limit)
    return await _read_merged(routing, read, [glob], sorted(_database_nodes(routing, glob).items()))


async def count_nodes(routing: RoutingContext, request: requests.CountNodes) -> int | None:
    choice = _visible(routing, by_alias=request.exact)
    if request.exact:
        return await _count_nodes(routing, schema_reads.NodeCount(request.pattern, choice, request.level))
    prefix = PathPattern.parse(request.pattern)
    glob = glob_at_level(prefix, request.level)
    if glob is None:
        count = 0
    elif choice.readable is None:
        count = await _count_nodes(routing, schema_reads.NodeCount(glob, choice, request.level))
    else:  # only the nodes that have a readable series
        read = schema_reads.SeriesCountByLevel(glob, choice, request.level)
        counts = await _read_merged(routing, read, prefix_globs(prefix))
        count = len(counts)
    return None if not count and await _is_missing(routing, prefix) else count


async def _count_nodes(routing: RoutingContext, read: schema_reads.NodeCount) -> int:
    """Add up the counts of the databases. A node that lies above several of them counts once."""
    results = await routing.read_schemas(read)
    length = read.level + 1
    below = 0
    paths = map(split_path, _database_nodes(routing, read.pattern))
    above = {nodes[:length] for nodes in paths if len(nodes) >= length}
    for database, count in results:
        nodes = split_path(database.path)
        if len(nodes) < length:
            below += count
        elif count:
            above.add(nodes[:length])
    return len(above) + below


async def list_databases(routing: RoutingContext, request: requests.ListDatabases) -> list[DatabaseInfo]:
    state = routing.node.meta.state
    choice = _visible(routing)
    pattern = Glob.parse(request.pattern) if request.exact else PathPattern.parse(request.pattern)
    return [
        DatabaseInfo(database.path, state.ttl_as_set(database.ttl_ms), database.id)
        for database in state.databases()
        if pattern.matches(nodes := split_path(database.path)) and choice.is_visible(nodes)
    ]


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
