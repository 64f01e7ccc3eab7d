"""Serves the reads of one statement on the event loop, from this node's own replicas.

No data comes from other nodes, and nothing is encoded. Groups whose replicas need a read barrier are collected in
`unconfirmed`, and points are read only after `confirm`. Schemas are read earlier, so that one round confirms all
groups; `is_unchanged` says whether they are still as they were read.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from operator import itemgetter
from typing import Any, TypeAlias, TypeVar

from msgspec import structs

from iotdb_cluster.cluster.coordinator.read.dependencies import Dependencies, SchemaRead, UnitRead
from iotdb_cluster.cluster.coordinator.read.shard_routes import Directory, Route
from iotdb_cluster.cluster.coordinator.schema.catalog import Catalog, Place, reference
from iotdb_cluster.cluster.coordinator.write.resolved_series import StorageGroupRef
from iotdb_cluster.cluster.replicas import NodeContext, is_current
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.limits import (
    INLINE_CELLS_MAX,
    INLINE_PIECES_MAX,
    INLINE_SERIES_MAX,
    INT64_MIN,
    MATCHED_SERIES_CACHED_MAX,
    MATCHES_CACHED_MAX,
)
from iotdb_cluster.data.outcomes import NotReady
from iotdb_cluster.data.state import StorageGroupState
from iotdb_cluster.meta import META_GROUP
from iotdb_cluster.query.device_pages import Page, merge_scans, parts_by_database
from iotdb_cluster.query.device_sets import (
    DatabaseSets,
    Fleet,
    are_plain_paths,
    fleet_of,
    is_empty_subtree,
    select_sets,
)
from iotdb_cluster.query.device_states import StatesByKind, merge_answers
from iotdb_cluster.query.device_subsets import Subset
from iotdb_cluster.query.fragments import Unit
from iotdb_cluster.query.pushdown import execute, open_cursor, scan_pages
from iotdb_cluster.query.requests import (
    Aggregate,
    CloseScan,
    Latest,
    MatchSeries,
    MatchSets,
    PointRequest,
    Pull,
    Request,
    Scan,
    SeriesInfo,
    Stream,
)
from iotdb_cluster.schema import Choice, Glob, PathPattern, Series, split_path
from iotdb_cluster.storage import UnitReader

T = TypeVar("T")

NODES_MAX = 500  # of a schema, looked at for one pattern

_Named: TypeAlias = tuple[SchemaRead, str, str]  # a path without wildcards: its schema, device and last node


class NotHere(Exception):
    """This node cannot answer the request itself, or not at once."""


class Unconfirmed(Exception):
    """Groups have to be confirmed before points are read."""


@dataclass(frozen=True, slots=True)
class _Match:
    """The answer to a `MatchSeries`, and what it rests on; `index` is that of meta."""

    index: int
    schemas: Sequence[SchemaRead]
    series: list[list[SeriesInfo]]


class Matches:
    """Answers to `MatchSeries` that are remembered while nothing they rest on changes."""

    def __init__(self) -> None:
        self._known = Cache[tuple[MatchSeries, str], _Match]("matched_series", entries_max=MATCHES_CACHED_MAX)

    def find(self, request: MatchSeries, reader: str, index: int) -> _Match | None:
        found = self._known.get((request, reader))
        return found if found is not None and found.index == index else None

    def keep(self, request: MatchSeries, reader: str, found: _Match) -> None:
        """Unless it is long, or a TTL makes it depend on the moment."""
        series = [one for some in found.series for one in some]
        if len(series) > MATCHED_SERIES_CACHED_MAX or any(one.visible_from != INT64_MIN for one in series):
            return
        self._known.put((request, reader), found)


class LocalReads:
    """See the module. `close` must be called in any case."""

    def __init__(
        self, node: NodeContext, catalog: Catalog, matches: Matches, now_ms: int, reader: str, confirmed: set[int]
    ) -> None:
        """`reader`: the user from whom patterns of the tree dialect hide what they may not read.

        `confirmed`: the groups that were confirmed since the statement arrived. This object adds to the set.
        """
        self._node = node
        self._catalog = catalog
        self._matches = matches
        self._now_ms = now_ms
        self._reader = reader
        self._weak = node.settings.consistency == "weak"
        self._index = node.meta.index
        self._schemas: dict[int, SchemaRead] = {}
        self._directories: dict[int, tuple[SchemaRead, tuple[int, int]]] = {}  # by storage group, as first read
        self._units: dict[tuple[int, int], Unit | None] = {}
        self._units_read: list[UnitRead] = []
        self._lasting = True  # no TTL makes the answers depend on the moment
        self._readers: list[UnitReader] = []
        self._streams: list[Iterator[RowBatch]] = []
        self._confirmed = confirmed
        self.unconfirmed: set[int] = set()
        self._need(META_GROUP)

    # --- replicas -----------------------------------------------------------------------------------------------------

    def _need(self, group: int) -> None:
        """Have the group confirmed; raises CallerError where this node has no replica."""
        if group in self._confirmed or self._weak:
            return
        if is_current(self._node.driver, group):
            self._confirmed.add(group)
        else:
            self.unconfirmed.add(group)

    def confirm(self) -> None:
        """The unconfirmed groups are known to be up to date."""
        self._confirmed |= self.unconfirmed
        self.unconfirmed = set()

    @property
    def is_unchanged(self) -> bool:
        """Whether meta and the schemas are as they were read."""
        return self._node.meta.index == self._index and all(
            schema.is_valid_at(self._node) for schema in self._schemas.values()
        )

    def dependencies(self) -> Dependencies | None:
        """What all answers rest on; None where that lasts for a moment only."""
        if not self._lasting:
            return None
        schemas, directories = tuple(self._schemas.values()), tuple(self._directories.values())
        return Dependencies(self._index, schemas, directories, tuple(self._units_read))

    def _state(self, group: StorageGroupRef, place: Place) -> StorageGroupState | None:
        return self._node.machines[place.group].data.schema(group.id, place.slot, place.epoch)

    def close(self) -> None:
        while self._readers:
            self._readers.pop().close()

    # --- requests -----------------------------------------------------------------------------------------------------

    def answer(self, request: Request) -> Any:
        """Raises NotHere, Unconfirmed, or as the replicas do (CallerError, CorruptData)."""
        handler: Callable[[LocalReads, Any], Any] | None = _HANDLERS.get(type(request))
        if handler is None:
            raise NotHere
        return handler(self, request)

    def _match(self, request: MatchSeries) -> list[list[SeriesInfo]]:
        known = self._matches.find(request, self._reader, self._index)
        if known is not None and all(schema.is_unchanged for schema in known.schemas):
            for schema in known.schemas:
                self._need(schema.place.group)
                self._schemas[schema.group.id] = schema
            return known.series
        named = self._named(request.patterns) if request.exact else None
        schemas, found = self._search(request) if named is None else self._look_up(named)
        if sum(map(len, found)) > INLINE_SERIES_MAX:
            raise NotHere
        found = found if request.limit is None else [some[: request.limit] for some in found]
        self._lasting &= all(one.visible_from == INT64_MIN for some in found for one in some)
        self._matches.keep(request, self._reader, _Match(self._index, schemas, found))
        return found

    def _search(self, request: MatchSeries) -> tuple[list[SchemaRead], list[list[SeriesInfo]]]:
        patterns = [Glob.parse(text) if request.exact else PathPattern.parse(text) for text in request.patterns]
        schemas = self._searchable(patterns)
        return schemas, [
            sorted((one for schema in schemas for one in self._found(schema, pattern, request.limit)), key=_path)
            for pattern in patterns
        ]

    def _searchable(self, patterns: Sequence[Glob | PathPattern]) -> list[SchemaRead]:
        """Return the schemas in which the patterns may match. Raises NotHere if a search would take long."""
        schemas = list(map(self._schema, self._catalog.touched(*patterns)))
        if any(not schema.tree.is_quick(pattern.reach, NODES_MAX) for schema in schemas for pattern in patterns):
            raise NotHere
        return schemas

    def _named(self, patterns: Sequence[str]) -> list[_Named] | None:
        """Locate paths that name one series each; None if any of them is a pattern or is outside of all databases."""
        if len(patterns) > INLINE_SERIES_MAX or not are_plain_paths(patterns):
            return None
        by_database: dict[int, SchemaRead] = {}
        named: list[_Named] = []
        for path in patterns:
            device, _, name = path.rpartition(".")
            if not named or named[-1][1] != device:
                database = self._node.meta.state.storage_group_of(device)
                if database is None or database.dropping:
                    return None
                if database.id not in by_database:
                    by_database[database.id] = self._schema(reference(database))
                schema = by_database[database.id]
            named.append((schema, device, name))
        return named

    def _look_up(self, named: Sequence[_Named]) -> tuple[list[SchemaRead], list[list[SeriesInfo]]]:
        choice, found = self._choice(), list[list[SeriesInfo]]()
        for (schema, device), items in groupby(named, itemgetter(0, 1)):
            oldest = self._node.oldest_of(self._now_ms, schema.group)(device)
            for series in schema.tree.resolve(device, [name for _, _, name in items]):
                if series is not None and (choice.readable is None or choice.covers(split_path(series.path))):
                    found.append([self._catalog.info(schema.group, series, oldest)])
                else:
                    found.append([])
        return _schemas_of(named), found

    def _choice(self) -> Choice:
        """Return the conditions that hide the series which the user may not read."""
        return Choice(
            readable=self._node.meta.state.auth.readable(self._reader, schema=False) if self._reader else None
        )

    def _match_sets(self, request: MatchSets) -> Fleet:
        if len(request.patterns) > INLINE_SERIES_MAX:
            raise NotHere
        patterns = request.patterns
        named = self._named([pattern.replace(".**", "", 1) for pattern in patterns])
        pairs = zip(named, patterns, strict=True) if named else ()
        if any("*" in pattern and not is_empty_subtree(schema.tree, pattern) for (schema, _, _), pattern in pairs):
            named = None
        schemas = self._searchable(list(map(Glob.parse, patterns))) if named is None else _schemas_of(named)
        state, choice, decimals = self._node.meta.state, self._choice(), self._node.settings.float_precision
        rules = [path for path, _ in state.ttl_rules]
        databases = [
            DatabaseSets(
                schema.group.path,
                schema.group.id,
                select_sets(schema.tree, request.groups, choice, decimals),
                self._node.oldest_of(self._now_ms, schema.group),
                rules,
            )
            for schema in schemas
        ]
        fleet = fleet_of(databases)
        self._lasting &= all(members.visible_from == INT64_MIN for members in fleet.sets)
        return fleet

    def _schema(self, group: StorageGroupRef) -> SchemaRead:
        place = self._catalog.schema_place(group)
        self._need(place.group)
        state = self._state(group, place)
        if state is None:
            raise NotHere
        self._schemas[group.id] = found = SchemaRead.of(group, place, state)
        return found

    def _found(self, schema: SchemaRead, pattern: Glob | PathPattern, limit: int | None) -> Iterator[SeriesInfo]:
        found: Iterator[Series] | list[Series]
        if isinstance(pattern, Glob):
            found = schema.tree.select(pattern, self._choice(), limit)
        else:
            found = schema.tree.match(pattern, limit=limit)
        oldest = self._node.oldest_of(self._now_ms, schema.group)
        for series in found:
            yield self._catalog.info(schema.group, series, oldest(series.device))

    # --- points -------------------------------------------------------------------------------------------------------

    def _directories_of(
        self, by_database: dict[int, list[int]], low: int, high: int, weight: int = 1
    ) -> Iterator[tuple[SchemaRead, list[int], Directory]]:
        """Yield the schema, the indexes and the directory of each database. Raises NotHere if there is much to read."""
        pieces = 0
        for database, indexes in by_database.items():
            schema = self._schemas[database]
            self._directories.setdefault(database, (schema, schema.directory_version))
            directory = schema.directory(self._node, low, high)
            pieces += len(directory.partitions) * len(indexes) * weight
            if pieces > INLINE_PIECES_MAX:
                raise NotHere
            yield schema, indexes, directory

    def _opened(self, routes: Sequence[tuple[T, SchemaRead, Route]]) -> list[tuple[T, list[Unit]]]:
        """Replace each schema and route with its units that have points. Raises Unconfirmed."""
        places = [[(key, self._catalog.place_of(slot)) for key, slot in route.shards] for _, _, route in routes]
        for own in places:
            for _, place in own:
                self._need(place.group)
        if self.unconfirmed:
            raise Unconfirmed
        return [
            (selection, [unit for key, place in own if (unit := self._unit(schema, key, place)) is not None])
            for (selection, schema, _), own in zip(routes, places, strict=True)
        ]

    def _unit(self, schema: SchemaRead, shard: int, place: Place) -> Unit | None:
        """Return the unit, or None if it has no points."""
        key = schema.group.id, shard
        if key not in self._units:
            data = self._node.machines[place.group].data
            self._units[key], version = None, None
            try:
                reader = data.reader(schema.group.id, shard, place.slot, place.epoch, schema.epoch)
            except NotReady as refusal:
                if not refusal.unit_closed:
                    raise
            else:
                self._readers.append(reader)
                self._units[key] = Unit.of_shard(reader, shard, self._node.partition_interval)
                version = reader.version
            self._units_read.append(UnitRead(schema, shard, place, version))
        return self._units[key]

    def _open_scan(self, request: Scan) -> list[Stream]:
        streams = []
        for subset, units in self._device_shares(request):
            columns = subset.columns(request.parts)
            rows = min(request.batch_rows, INLINE_CELLS_MAX // len(columns))
            self._streams.append(open_cursor(units, structs.replace(request, parts=subset.parts, batch_rows=rows)))
            streams.append(Stream(len(self._streams) - 1, columns))
        return streams

    def _pull(self, request: Pull) -> list[RowBatch | None]:
        return [next(self._streams[at], None) for at in request.streams]

    def _close_scan(self, request: CloseScan) -> None:
        """Units are given back by `close`."""

    def _device_shares(self, request: PointRequest) -> list[tuple[Subset, list[Unit]]]:
        """Return subsets of the devices, each with units that may hold them."""
        parts, weight = request.parts, max(len(part.devices) for part in request.parts)
        routes = [
            (Subset.of(parts, indexes, route.members), schema, route)
            for schema, indexes, directory in self._directories_of(parts_by_database(parts), *request.span, weight)
            for route in directory.part_routes(parts, indexes)
            if route.shards
        ]
        return self._opened(routes)

    def _scan_devices(self, request: Scan) -> list[Page] | list[Stream]:
        if request.batch_rows:
            return self._open_scan(request)
        bytes_max, pages = min(request.bytes_max, 8 * INLINE_CELLS_MAX), []
        for subset, units in self._device_shares(request):
            own = structs.replace(request, parts=subset.parts, bytes_max=bytes_max)
            pages.append(subset.restored(request.parts, scan_pages(units, own)))
        return merge_scans(request, pages)

    def _aggregate_devices(self, request: Aggregate | Latest) -> StatesByKind:
        shares = self._device_shares(request)
        return merge_answers([execute(units, structs.replace(request, parts=s.parts)) for s, units in shares])


def _schemas_of(named: Sequence[_Named]) -> list[SchemaRead]:
    """Return the distinct schemas in the order of their databases' paths."""
    by_path = {schema.group.path: schema for schema, _, _ in named}
    return [by_path[path] for path in sorted(by_path)]


def _path(series: SeriesInfo) -> str:
    return series.path


_HANDLERS: dict[type, Callable[[LocalReads, Any], Any]] = {
    MatchSeries: LocalReads._match,
    MatchSets: LocalReads._match_sets,
    Scan: LocalReads._scan_devices,
    Aggregate: LocalReads._aggregate_devices,
    Pull: LocalReads._pull,
    CloseScan: LocalReads._close_scan,
    Latest: LocalReads._aggregate_devices,
}
