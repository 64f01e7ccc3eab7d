"""Answers to requests by patterns of the tree dialect, without what the user may not read."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from msgspec import structs

from iotdb_cluster.cluster.coordinator.known import StorageGroupRef
from iotdb_cluster.cluster.coordinator.owners import SERIES_INLINE_MAX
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
from iotdb_cluster.schema import EVERYTHING, ROOT, Aliases, Choice, Glob, Series, join_path, split_path
from iotdb_cluster.world import Pool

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

    def info(self, group: StorageGroupRef, item: Any, oldest: Callable[[str], int]) -> SeriesInfo:
        """A series from the answer of its storage group."""
        ...

    async def ask(self, groups: Sequence[StorageGroupRef], question: str, **details: Any) -> list[Any]:
        """The answer of each storage group."""
        ...


def _schema_choice(reads: Reads, choice: Choice = EVERYTHING) -> Choice:
    """SHOW and COUNT find series by their aliases, too."""
    return structs.replace(choice, aliases=Aliases.ALL, readable=reads.readable(schema=True))


async def _describe_series(reads: Reads, request: DescribeSeries) -> list[tuple[Series, SeriesInfo]]:
    groups = reads.touched(Glob.parse(request.pattern))
    choice = _schema_choice(reads, request.choice)
    found = await reads.ask(groups, "selected series", patterns=[request.pattern], limit=request.limit, choice=choice)

    def described() -> list[tuple[Series, SeriesInfo]]:
        series = [
            (Series.from_json(item), reads.info(group, item, oldest))
            for group, (items,) in zip(groups, found, strict=True)
            for oldest in (reads.oldest(group),)
            for item in items
        ]
        return sorted(series, key=lambda one: one[0].path)[: request.limit]

    if sum(len(items) for (items,) in found) <= SERIES_INLINE_MAX:
        return described()
    return await reads.node.world.workers.run(described, pool=Pool.LONG)


async def _count(reads: Reads, request: CountSelected) -> dict[str, int]:
    groups = reads.touched(Glob.parse(request.pattern))
    choice = _schema_choice(reads, request.choice)
    if request.level is None:
        return {"": sum(await reads.ask(groups, "selected count", pattern=request.pattern, choice=choice))}
    counts: Counter[str] = Counter()
    for answer in await reads.ask(
        groups, "selected count by level", pattern=request.pattern, choice=choice, level=request.level
    ):
        counts.update(answer)
    return dict(sorted(counts.items()))


async def _select_devices(reads: Reads, request: SelectDevices) -> list[DeviceInfo]:
    groups = reads.touched(Glob.parse(request.pattern))
    choice = _schema_choice(reads, Choice(named=request.named))
    found = await reads.ask(groups, "selected devices", pattern=request.pattern, limit=request.limit, choice=choice)
    devices = [
        DeviceInfo(path, group.path, aligned, ttl_of(path), template)
        for group, answer in zip(groups, found, strict=True)
        for ttl_of in (reads.node.ttl_of(group),)
        for path, aligned, template in answer
    ]
    return sorted(devices, key=lambda device: device.path)[: request.limit]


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
    found = _above_series(reads, glob)
    for answer in await reads.ask(
        reads.touched(glob),
        "selected nodes",
        pattern=request.pattern,
        limit=request.limit,
        choice=_schema_choice(reads),
    ):
        found |= dict(answer)
    return sorted(found.items())[: request.limit]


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
