"""Answers to requests by patterns of the tree dialect, without what the user may not read."""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Any, Protocol, TypeVar

from msgspec import structs

from iotdb_cluster.cluster.coordinator.read.owners import SERIES_INLINE_MAX
from iotdb_cluster.cluster.coordinator.read.series_listing import DatabaseListing, SeriesListing
from iotdb_cluster.cluster.coordinator.schema.catalog import Catalog
from iotdb_cluster.cluster.coordinator.write.resolved_series import StorageGroupRef
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import messages
from iotdb_cluster.query.requests import (
    ClusterInfo,
    CountSelected,
    CountSelectedDevices,
    CountSelectedNodes,
    DescribeCluster,
    DescribeSeries,
    DeviceInfo,
    GroupInfo,
    ListDatabases,
    ListTtls,
    MemberInfo,
    SelectDevices,
    SelectNodes,
    SeriesInfo,
)
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.schema import EVERYTHING, ROOT, Aliases, Choice, Glob, Series, join_path, split_path

T = TypeVar("T")
ALIVE_MS = 1_000  # a node that does not answer within this time is shown as unknown


class Reads(Protocol):
    """What the answers need of the statement's reads (`StatementReads`)."""

    @property
    def node(self) -> NodeContext: ...

    def touched(self, *globs: Glob) -> list[StorageGroupRef]:
        """The storage groups in which something can match."""
        ...

    def readable(self, *, schema: bool) -> tuple[str, ...] | None:
        """Patterns for the series whose schema, or data, the user may see; None: all of them."""
        ...

    def oldest(self, group: StorageGroupRef) -> Callable[[str], int]:
        """Gives the lowest time that the TTL leaves visible to a device."""
        ...

    async def ask(self, groups: Sequence[StorageGroupRef], question: str, **details: Any) -> list[Any]:
        """The answer of each storage group."""
        ...


def _schema_choice(reads: Reads, choice: Choice = EVERYTHING) -> Choice:
    """SHOW and COUNT find series by their aliases, too."""
    return structs.replace(choice, aliases=Aliases.ALL, readable=reads.readable(schema=True))


async def _off_loop_if_large(reads: Reads, size: int, work: Callable[[], T]) -> T:
    return work() if size <= SERIES_INLINE_MAX else await reads.node.world.workers.run(work, pool=Pool.LONG)


async def _describe_series(reads: Reads, request: DescribeSeries) -> Sequence[tuple[Series, SeriesInfo]]:
    groups = sorted(reads.touched(Glob.parse(request.pattern)), key=lambda group: f"{group.path}.")  # as their series
    details = {"limit": request.limit, "choice": _schema_choice(reads, request.choice)}
    responses = await reads.ask(groups, "selected series table", pattern=request.pattern, **details)
    read, size = DatabaseListing.of_table, sum(len(numbers) for _, numbers, _ in responses)

    catalog = Catalog(reads.node)

    def describer(group: StorageGroupRef) -> Callable[[Series], SeriesInfo]:
        oldest = reads.oldest(group)
        return lambda series: catalog.info(group, series, oldest(series.device))

    def listing() -> SeriesListing:
        return SeriesListing(list(map(read, responses, map(describer, groups))))[: request.limit]

    return await _off_loop_if_large(reads, size, listing)


async def _count(reads: Reads, request: CountSelected) -> dict[str, int]:
    groups = reads.touched(Glob.parse(request.pattern))
    choice = _schema_choice(reads, request.choice)
    if request.level is None:
        return {"": sum(await reads.ask(groups, "selected count", pattern=request.pattern, choice=choice))}
    responses = await reads.ask(
        groups, "selected count by level", pattern=request.pattern, choice=choice, level=request.level
    )

    def merged() -> dict[str, int]:
        counts: Counter[str] = Counter()
        for response in responses:
            counts.update(response)
        return {path: counts[path] for path in sorted(counts)}

    return await _off_loop_if_large(reads, sum(map(len, responses)), merged)


async def _select_devices(reads: Reads, request: SelectDevices) -> list[DeviceInfo]:
    groups = reads.touched(Glob.parse(request.pattern))
    choice = _schema_choice(reads, Choice(named=request.named))
    found = await reads.ask(groups, "selected devices", pattern=request.pattern, limit=request.limit, choice=choice)

    def merged() -> list[DeviceInfo]:
        devices = [
            DeviceInfo(path, group.path, aligned, ttl_of(path), template)
            for group, ttl_of, response in zip(groups, ttls, found, strict=True)
            for path, aligned, template in response
        ]
        return sorted(devices, key=lambda device: device.path)[: request.limit]

    ttls = list(map(reads.node.ttl_of, groups))
    return await _off_loop_if_large(reads, sum(map(len, found)), merged)


async def _count_devices(reads: Reads, request: CountSelectedDevices) -> int:
    groups = reads.touched(Glob.parse(request.pattern))
    choice = _schema_choice(reads)
    return sum(await reads.ask(groups, "selected devices' count", pattern=request.pattern, choice=choice))


def _above_series(reads: Reads, glob: Glob) -> dict[str, str]:
    """The nodes of the storage groups' own paths that match, with what they are."""
    found: dict[str, str] = {}
    choice = _schema_choice(reads)
    for group in reads.node.meta.state.storage_groups():
        nodes = split_path(group.path)
        for length in range(1, len(nodes) + 1):
            if glob.matches(nodes[:length]) and choice.sees(nodes[:length]):
                found[join_path(nodes[:length])] = "DATABASE" if length == len(nodes) else "SG INTERNAL"
    return found


async def _select_nodes(reads: Reads, request: SelectNodes) -> list[tuple[str, str]]:
    glob = Glob.parse(request.pattern)
    above, choice = _above_series(reads, glob), _schema_choice(reads)
    groups = reads.touched(glob)
    responses = await reads.ask(groups, "selected nodes", pattern=request.pattern, limit=request.limit, choice=choice)

    def merged() -> list[tuple[str, str]]:
        nodes = (((path, kind) for path, kind in response) for response in responses)
        return list(islice(heapq.merge(sorted(above.items()), *nodes), request.limit))

    return await _off_loop_if_large(reads, sum(map(len, responses)), merged)


async def _count_nodes(reads: Reads, request: CountSelectedNodes) -> int:
    glob, length = Glob.parse(request.pattern), request.level + 1
    groups = reads.touched(glob)
    counts = await reads.ask(
        groups, "selected nodes' count", pattern=request.pattern, level=request.level, choice=_schema_choice(reads)
    )
    above = {nodes[:length] for nodes in map(split_path, _above_series(reads, glob)) if len(nodes) >= length}
    below = 0
    for group, count in zip(groups, counts, strict=True):
        nodes = split_path(group.path)
        if len(nodes) < length:
            below += count
        elif count:
            above.add(nodes[:length])
    return len(above) + below


async def _list_databases(reads: Reads, request: ListDatabases) -> list[str]:
    glob, choice = Glob.parse(request.pattern), _schema_choice(reads)
    paths = [group.path for group in reads.node.meta.state.storage_groups()]
    return [path for path in paths if glob.matches(split_path(path)) and choice.sees(split_path(path))]


async def _list_ttls(reads: Reads, request: ListTtls) -> list[tuple[str, int | None]]:
    """The TTL of a storage group stands for two paths."""
    state, choice = reads.node.meta.state, _schema_choice(reads)
    found: dict[str, int | None] = {f"{ROOT}.**": None}
    for group in state.storage_groups():
        ttl_ms = state.ttl_as_set(group.ttl_ms)
        if ttl_ms is not None:
            found |= {group.path: ttl_ms, f"{group.path}.**": ttl_ms}
    found |= dict(state.ttl_rules)
    globs = [Glob.parse(text) for text in request.patterns]
    named = [(path, split_path(path)) for path in sorted(found)]
    return [
        (path, found[path])
        for path, nodes in named
        if (not globs or any(glob.matches(nodes) for glob in globs))
        and (len(nodes) == 2 or choice.sees(nodes[:-1] if nodes[-1] == "**" else nodes))
    ]


async def _describe_cluster(reads: Reads, _: DescribeCluster) -> ClusterInfo:
    node, state = reads.node, reads.node.meta.state
    alive = await node.calls.ask_each(node.registered, messages.ACTIVITY, None, node.deadline(ALIVE_MS))
    leader, slots = node.leaders.guess(0), Counter(state.table.owners)
    members = [MemberInfo(one.id, *one.address, one.id in alive, one.id == leader) for one in state.nodes]
    groups = [GroupInfo(one.id, one.nodes, node.leaders.guess(one.id), slots[one.id]) for one in state.groups]
    return ClusterInfo(
        node.settings.cluster_name,
        state.replication,
        state.partition_interval,
        node.settings.consistency,
        tuple(members),
        tuple(groups),
    )


HANDLERS: dict[type, Any] = {
    DescribeSeries: _describe_series,
    CountSelected: _count,
    SelectDevices: _select_devices,
    CountSelectedDevices: _count_devices,
    SelectNodes: _select_nodes,
    CountSelectedNodes: _count_nodes,
    ListDatabases: _list_databases,
    ListTtls: _list_ttls,
    DescribeCluster: _describe_cluster,
}
