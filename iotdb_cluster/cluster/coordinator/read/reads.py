"""The reads of one statement: each request of a running query is sent to the leaders of the groups that have the data.

The storage groups, TTLs and slot owners are determined when the statement begins (one barrier on the meta group); the
series and partitions of a storage group with the first question to its schema slot.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from msgspec import structs

from iotdb_cluster.auth import AuthState
from iotdb_cluster.cluster.coordinator.read.live_devices import list_live_devices
from iotdb_cluster.cluster.coordinator.read.owners import MID_TIMEOUT_MS, SERIES_INLINE_MAX, Owners, Share
from iotdb_cluster.cluster.coordinator.read.scans import Scan as CursorScan
from iotdb_cluster.cluster.coordinator.read.scans import ScanContext, close_scans
from iotdb_cluster.cluster.coordinator.read.selections import HANDLERS as SELECTIONS
from iotdb_cluster.cluster.coordinator.read.shard_routes import Directory, Route
from iotdb_cluster.cluster.coordinator.schema.catalog import Catalog, Place, reference
from iotdb_cluster.cluster.coordinator.write.resolved_series import StorageGroupRef
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, messages
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.packing import typed
from iotdb_cluster.query import codec
from iotdb_cluster.query.device_pages import Page, merge_scans, parts_by_database
from iotdb_cluster.query.device_sets import DatabaseSets, Fleet, SelectedSets, flat_patterns, fleet_of
from iotdb_cluster.query.device_states import StatesByKind, merge_answers
from iotdb_cluster.query.device_subsets import Subset
from iotdb_cluster.query.requests import (
    Aggregate,
    CloseScan,
    CountNodes,
    CountSeries,
    CountSeriesByLevel,
    DeviceInfo,
    FlushTasks,
    FlushTasksInfo,
    IsTag,
    Latest,
    ListLiveDevices,
    ListQueries,
    ListStorageGroups,
    ListTableDevices,
    MatchChildren,
    MatchDevices,
    MatchSeries,
    MatchSets,
    MergeInfo,
    MergeTasks,
    PointRequest,
    Pull,
    ReadCounters,
    Request,
    RunningQuery,
    Scan,
    SeriesInfo,
    StorageGroupInfo,
    Stream,
    Write,
)
from iotdb_cluster.query.table_listing import TableListing
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.schema import Choice, Glob, PathPattern, Series, split_path

DECODE_INLINE_BYTES = 64 * 1024  # longer answers of other nodes are decoded on a worker thread
DEVICES_INLINE_MAX = 30_000  # of a match that is processed on the event loop, ...
SET_WEIGHT = 300  # ... where a set or TTL rule counts as so many devices
ROUTED_INLINE_MAX = 10_000  # devices that are divided by shard on the event loop, with the same weight of a set
PARTS_INLINE_MAX = 50  # pages that are decoded on the event loop
TABLE_LISTINGS_BYTES_MAX = 64 * MIB  # cached devices of tables, about 300,000
LISTING_PAGE_CHARS = 4 * MIB
TABLE_LISTINGS_MAX = 4_096
PATTERNS_INLINE_MAX = 200  # patterns that are looked up before yielding to the event loop


@dataclass(frozen=True, slots=True)
class ReadServices:
    """What reads need from their node."""

    node: NodeContext
    catalog: Catalog
    running: Callable[[Deadline], Awaitable[list[RunningQuery]]]  # of all nodes
    flushing: Callable[[Deadline], Awaitable[FlushTasksInfo]]  # of all nodes
    merging: Callable[[], list[MergeInfo]]  # of this node
    write: Callable[[Write, Deadline], Awaitable[None]]
    table_listings: Cache[tuple[int, tuple[str, ...], str], TableListing] = field(
        default_factory=lambda: Cache(
            "table_devices", entries_max=TABLE_LISTINGS_MAX, bytes_max=TABLE_LISTINGS_BYTES_MAX
        )
    )


class StatementReads:
    """Answers the requests of one statement. `close` must be called in any case."""

    def __init__(
        self, services: ReadServices, deadline: Deadline, now_ms: int, client: str = "", reader: str = ""
    ) -> None:
        """`reader`: the user from whom answers by patterns of the tree dialect keep what they may not see."""
        self._s = services
        self._reader = reader
        self._node = services.node
        self._now_ms = now_ms
        self._owners = Owners(services.node, deadline, client)
        self._directories: dict[int, Directory] = {}
        self._epochs: dict[int, int] = {}  # of the schemas, when the series were found
        self._groups: dict[int, StorageGroupRef] = {}
        self._scans: dict[int, CursorScan] = {}
        self._streams = 0
        self._counters = Counter[str]()

    def require_latest(self) -> None:
        """Read at strong consistency, whatever the configured level is, because a change depends on the result."""
        self._owners.consistency = "strong"

    @property
    def auth(self) -> AuthState:
        """Users and their privileges."""
        return self._node.meta.state.auth

    async def begin(self) -> None:
        """Bring this node's replica of meta up to date, as far as the consistency level demands."""
        consistency = self._owners.consistency
        if consistency != "weak":
            try:
                limit = self._node.settings.read_timeout_ms if consistency == "strong" else MID_TIMEOUT_MS
                await self._node.meta.barrier(self._owners.deadline.within(limit))
            except CallerError:
                if consistency == "strong":
                    raise

    def extend(self, limit_ms: float) -> None:
        """Set a new deadline: each fetch has its own timeout."""
        self._owners.deadline = self._node.deadline(limit_ms, self._owners.deadline.waits)

    async def answer(self, request: Request) -> Any:
        """The answer to a request; raises CallerError. If slots have moved, it is sent again to their new owners."""
        handler: Callable[[StatementReads, Any], Awaitable[Any]] = _HANDLERS[type(request)]
        return await self._s.catalog.following(lambda: handler(self, request), self._owners.deadline)

    # --- schema -------------------------------------------------------------------------------------------------------

    def _touched(self, *patterns: PathPattern | Glob) -> list[StorageGroupRef]:
        groups = self._s.catalog.touched(*patterns)
        for group in groups:
            self._groups[group.id] = group
        return groups

    def touched(self, *globs: Glob) -> list[StorageGroupRef]:
        """The storage groups in which patterns of the tree dialect can match, by path."""
        found = []
        for group in self._node.meta.state.storage_groups():
            nodes = split_path(group.path)
            if any(glob.touches(nodes) for glob in globs):
                found.append(self._groups.setdefault(group.id, reference(group)))
        return found

    @property
    def has_exact_patterns(self) -> bool:
        """Whether the statement's dialect has exact patterns."""
        return bool(self._reader)

    @property
    def node(self) -> NodeContext:
        return self._node

    def readable(self, *, schema: bool) -> tuple[str, ...] | None:
        """Patterns for the series whose schema, or data, the reader may see; None: all of them."""
        return self.auth.readable(self._reader, schema=schema) if self._reader else None

    def oldest(self, group: StorageGroupRef) -> Callable[[str], int]:
        """Gives the lowest time that the TTL leaves visible to a device."""
        return self._node.oldest_of(self._now_ms, group)

    async def ask(self, groups: Sequence[StorageGroupRef], question: str, **details: Any) -> list[Any]:
        """The answer for each storage group, with one call per data group."""
        by_owner: dict[int, list[tuple[StorageGroupRef, Place]]] = {}
        for group in groups:
            place = self._s.catalog.schema_place(group)
            by_owner.setdefault(place.group, []).append((group, place))
        answers: dict[int, Any] = {}

        async def ask(owner: int, members: list[tuple[StorageGroupRef, Place]]) -> None:
            items = [(group.id, group.path, place.slot, place.epoch) for group, place in members]

            async def attempt(node: int, within: Deadline, consistency: str) -> list[messages.SchemaAnswer]:
                asked = messages.SchemaQuestion(owner, consistency, question, items, **details)
                return await self._node.calls.call(node, messages.SCHEMA, asked, within)

            reply = await self._owners.at_leader(owner, attempt)
            for (group, _), item in zip(members, reply, strict=True):
                answers[group.id] = item.value
                # Keep the lowest epoch: points of series that were deleted and created again since must not be read.
                self._epochs[group.id] = min(self._epochs.get(group.id, item.epoch), item.epoch)
                slot_map = self._node.meta.state.slot_map
                self._directories[group.id] = Directory(group.path, slot_map, item.partitions, item.shards)

        await asyncio.gather(*(ask(owner, members) for owner, members in by_owner.items()))
        return [answers[group.id] for group in groups]

    async def _match_series(self, request: MatchSeries) -> list[list[SeriesInfo]]:
        texts = list(request.patterns)
        touched: dict[int, StorageGroupRef] = {}
        for at in range(0, len(texts), PATTERNS_INLINE_MAX):
            if at:
                await asyncio.sleep(0)
            read = Glob.parse if request.exact else PathPattern.parse
            patterns = [read(text) for text in texts[at : at + PATTERNS_INLINE_MAX]]
            touched |= {group.id: group for group in self._touched(*patterns)}
        groups = sorted(touched.values(), key=lambda group: group.path)
        if request.exact:
            choice = Choice(readable=self.readable(schema=False))
            found = await self.ask(groups, "selected series", patterns=texts, limit=request.limit, choice=choice)
        else:
            found = await self.ask(groups, "series", patterns=texts, limit=request.limit)
        if sum(len(items) for answer in found for items in answer) <= SERIES_INLINE_MAX:
            return self._matched(groups, found, request)
        return await self._node.world.workers.run(self._matched, groups, found, request, pool=Pool.LONG)

    def _matched(
        self, groups: Sequence[StorageGroupRef], found: Sequence[Any], request: MatchSeries
    ) -> list[list[SeriesInfo]]:
        result: list[list[SeriesInfo]] = []
        oldest = list(map(self.oldest, groups))
        for at in range(len(request.patterns)):
            series = [
                self.info(group, item, visible_from)
                for group, answer, visible_from in zip(groups, found, oldest, strict=True)
                for item in answer[at]
            ]
            series.sort(key=lambda one: one.path)
            result.append(series if request.limit is None else series[: request.limit])
        return result

    def info(self, group: StorageGroupRef, item: Any, oldest: Callable[[str], int]) -> SeriesInfo:
        series = Series.from_json(item)
        return self._s.catalog.info(group, series, oldest(series.device))

    async def _match_sets(self, request: MatchSets) -> Fleet:
        texts = request.patterns
        touched: dict[int, StorageGroupRef] = {}
        for first in range(0, len(texts), PATTERNS_INLINE_MAX):
            if first:
                await asyncio.sleep(0)
            globs = map(Glob.parse, texts[first : first + PATTERNS_INLINE_MAX])
            touched |= {group.id: group for group in self._touched(*globs)}
        groups = sorted(touched.values(), key=lambda group: group.path)
        choice = Choice(readable=self.readable(schema=False))
        answers = await self.ask(groups, "selected sets", patterns=flat_patterns(request.groups), choice=choice)
        rules = [path for path, _ in self._node.meta.state.ttl_rules]
        oldest = list(map(self.oldest, groups))

        def join() -> Fleet:
            selected = [typed(answer, SelectedSets) for answer in answers]
            described = zip(groups, selected, oldest, strict=True)
            return fleet_of([DatabaseSets(group.path, group.id, sets, ttl, rules) for group, sets, ttl in described])

        size = sum(len(devices) + SET_WEIGHT * len(sets) for devices, _, _, sets, _ in answers) + SET_WEIGHT * len(
            rules
        )
        return join() if size <= DEVICES_INLINE_MAX else await self._node.world.workers.run(join, pool=Pool.LONG)

    async def _list_table_devices(self, request: ListTableDevices) -> TableListing:
        group = self._s.catalog.table_storage(request.storage_path)
        self._groups[group.id] = group
        cache, key = self._s.table_listings, (group.id, request.prefixes, request.after)
        cached = None if request.named else cache.get(key)
        (response,) = await self.ask(
            [group],
            "named table devices" if request.named else "table devices",
            patterns=request.prefixes,
            key="" if cached is None else cached.version,
            **self._paging(request),
        )
        if cached is not None and response is None:
            return cached

        def decoded() -> TableListing:
            listing = TableListing.of(group.id, request, response)
            if not (request.named or listing.unlisted):
                cache.put(key, replace(listing, is_shared=True), listing.estimated_bytes())
            return listing

        is_small = isinstance(response, int) or sum(map(len, response[1])) <= DECODE_INLINE_BYTES
        return decoded() if is_small else await self._node.world.workers.run(decoded, pool=Pool.LONG)

    def _paging(self, request: ListTableDevices) -> dict[str, Any]:
        if not self._node.meta.state.features.paged_listings:
            return {}
        return {"pattern": request.after, "limit": LISTING_PAGE_CHARS, "level": request.counted_from}

    async def _list_live_devices(self, request: ListLiveDevices) -> tuple[list[str], bool] | None:
        route = self._directory(request.database_id, request.low, request.high).all()
        return await list_live_devices(self._node, self._owners, self._shares(request.database_id, route), request)

    async def _match_devices(self, request: MatchDevices) -> list[DeviceInfo]:
        groups = self._touched(PathPattern.parse(request.pattern))
        found = await self.ask(groups, "devices", pattern=request.pattern, limit=request.limit)
        devices = [DeviceInfo(path, group.path) for group, paths in zip(groups, found, strict=True) for path in paths]
        devices.sort(key=lambda device: device.path)
        return devices if request.limit is None else devices[: request.limit]

    async def _match_children(self, request: MatchChildren) -> list[str]:
        groups = self._touched(PathPattern.parse(request.pattern))
        found = await self.ask(groups, "children", pattern=request.pattern)
        return sorted({path for paths in found for path in paths})

    async def _count_series(self, request: CountSeries) -> int | None:
        pattern = PathPattern.parse(request.pattern, prefix_stars=False)
        groups = self._touched(pattern)
        found = await self.ask(groups, "count", pattern=request.pattern)
        if max((reached for _, reached in found), default=0) < len(pattern.literal_prefix) and len(pattern.nodes) > 1:
            return None
        return sum(int(count) for count, _ in found)

    async def _count_by_level(self, request: CountSeriesByLevel) -> list[tuple[str, int]]:
        groups = self._touched(PathPattern.parse(request.pattern, prefix_stars=False))
        counts: dict[str, int] = {}
        for answer in await self.ask(groups, "count by level", pattern=request.pattern, level=request.level):
            for path, count in answer.items():
                counts[path] = counts.get(path, 0) + count
        return sorted(counts.items())

    async def _count_nodes(self, request: CountNodes) -> int:
        pattern = PathPattern.parse(request.pattern)
        groups = self._touched(pattern)
        found = await self.ask(groups, "nodes", pattern=request.pattern, level=request.level)
        if max((reached for _, reached in found), default=0) < len(pattern.literal_prefix) and len(pattern.nodes) > 1:
            return -1
        return len({path for paths, _ in found for path in paths})

    async def _is_tag(self, request: IsTag) -> bool:
        groups = self._touched(PathPattern.parse("root"))
        return any(await self.ask(groups, "is tag", key=request.key))

    async def _list_storage_groups(self, request: ListStorageGroups) -> list[StorageGroupInfo]:
        state = self._node.meta.state
        found = [group for group in state.storage_groups(PathPattern.parse(request.pattern)) if not group.dropping]
        return [StorageGroupInfo(group.path, state.ttl_as_set(group.ttl_ms), group.id) for group in found]

    async def everything(self) -> list[Series]:
        """All series of the cluster, by path."""
        groups = self._touched(PathPattern.parse("root"))
        found = await self.ask(groups, "everything")
        series = [Series.from_json(item) for items in found for item in items]
        return sorted(series, key=lambda one: one.path)

    # --- points -------------------------------------------------------------------------------------------------------

    def _directory(self, database: int, low: int, high: int) -> Directory:
        return self._directories[database].between(low, high, self._node.partition_interval)

    def _shares(self, database: int, route: Route) -> list[Share]:
        """Divide the shards of a route by the data groups that own them."""
        owners: dict[int, list[tuple[int, int, int]]] = {}
        for key, slot in route.shards:
            place = self._s.catalog.place_of(slot)
            owners.setdefault(place.group, []).append((key, slot, place.epoch))
        group, epoch = self._groups[database], self._epochs[database]
        return [Share(group, epoch, owner, tuple(units)) for owner, units in owners.items()]

    async def _device_shares(self, request: PointRequest) -> list[tuple[Share, Subset]]:
        """Return the shards by owner, each with the devices that it may hold."""
        by_database = parts_by_database(request.parts)
        directories = {database: self._directory(database, *request.span) for database in by_database}

        def routed() -> list[tuple[int, Route, Subset]]:
            return [
                (database, route, Subset.of(request.parts, indexes, route.members))
                for database, indexes in by_database.items()
                for route in directories[database].part_routes(request.parts, indexes)
            ]

        size = sum(len(part.devices) + SET_WEIGHT for part in request.parts)
        inline = size <= ROUTED_INLINE_MAX or all(directory.shard_map is None for directory in directories.values())
        routes = routed() if inline else await self._node.world.workers.run(routed, pool=Pool.SHORT)
        return [(share, subset) for database, route, subset in routes for share in self._shares(database, route)]

    async def _open_scan(self, request: Scan) -> list[Stream]:
        context = ScanContext(self._node, self._s.catalog, self._owners)

        streams: list[Stream] = []
        for share, subset in await self._device_shares(request):
            self._streams += 1
            columns, own = subset.columns(request.parts), partial(structs.replace, request, parts=subset.parts)
            self._scans[self._streams] = CursorScan(context, share, own, len(columns))
            streams.append(Stream(self._streams, columns))
        # Wait for all, even if one fails: each has recorded what `close` must end.
        opening = (self._scans[stream.id].open() for stream in streams)
        for failure in await asyncio.gather(*opening, return_exceptions=True):
            if isinstance(failure, BaseException):
                raise failure
        return streams

    async def _pull(self, request: Pull) -> list[Any]:
        return list(await asyncio.gather(*(self._scans[stream].pull() for stream in request.streams)))

    async def _close_scan(self, request: CloseScan) -> None:
        scans = [self._scans.pop(stream) for stream in request.streams if stream in self._scans]
        await close_scans(self._node, scans)

    async def close(self) -> None:
        """Close the scans that are still open."""
        if self._scans:
            await self._close_scan(CloseScan(tuple(self._scans)))

    async def _scan(self, request: Scan) -> Any:
        return await (self._open_scan if request.batch_rows else self._read_devices)(request)

    async def _read_counters(self, _: ReadCounters) -> Counter[str]:
        return self._counters

    async def _read_devices(self, request: PointRequest) -> list[Page] | StatesByKind:
        """Send each owner of shards the devices that these may hold, and merge the responses."""
        jobs = await self._device_shares(request)
        total = sum(subset.share for _, subset in jobs)

        def send(share: Share, subset: Subset) -> Awaitable[tuple[int, memoryview]]:
            own = structs.replace(request, parts=subset.parts)
            if isinstance(own, Scan):
                own = structs.replace(own, bytes_max=int(own.bytes_max * subset.share / total))
            return self._owners.points(share, messages.POINTS, len(subset.parts), lambda: own)

        responses = [response for _, response in await asyncio.gather(*(send(*job) for job in jobs))]

        def merged() -> list[Page] | StatesByKind:
            answers = [codec.decode_answer(request, response, self._counters) for response in interruptible(responses)]
            if not isinstance(request, Scan):
                return merge_answers(answers)
            pages = [subset.restored(request.parts, own) for (_, subset), own in zip(jobs, answers, strict=True)]
            return merge_scans(request, pages)

        small = len(jobs) == 1 or sum(map(len, responses)) <= DECODE_INLINE_BYTES  # one response is only viewed
        if small and len(request.parts) * len(jobs) <= PARTS_INLINE_MAX:
            return merged()
        return await self._node.world.workers.run(merged, pool=Pool.LONG)

    async def _write(self, request: Write) -> None:
        await self._s.write(request, self._owners.deadline)

    # --- the node -----------------------------------------------------------------------------------------------------

    async def _flush_tasks(self, request: FlushTasks) -> FlushTasksInfo:
        del request
        return await self._s.flushing(self._owners.deadline)

    async def _merge_tasks(self, request: MergeTasks) -> list[MergeInfo]:
        del request
        return self._s.merging()

    async def _list_queries(self, request: ListQueries) -> list[RunningQuery]:
        del request
        return await self._s.running(self._owners.deadline)


_HANDLERS: dict[type, Any] = {
    **SELECTIONS,
    MatchSeries: StatementReads._match_series,
    MatchSets: StatementReads._match_sets,
    ListTableDevices: StatementReads._list_table_devices,
    ListLiveDevices: StatementReads._list_live_devices,
    Scan: StatementReads._scan,
    ReadCounters: StatementReads._read_counters,
    Latest: StatementReads._read_devices,
    Aggregate: StatementReads._read_devices,
    MatchDevices: StatementReads._match_devices,
    MatchChildren: StatementReads._match_children,
    CountSeries: StatementReads._count_series,
    CountSeriesByLevel: StatementReads._count_by_level,
    CountNodes: StatementReads._count_nodes,
    IsTag: StatementReads._is_tag,
    ListStorageGroups: StatementReads._list_storage_groups,
    Pull: StatementReads._pull,
    CloseScan: StatementReads._close_scan,
    Write: StatementReads._write,
    FlushTasks: StatementReads._flush_tasks,
    MergeTasks: StatementReads._merge_tasks,
    ListQueries: StatementReads._list_queries,
}
