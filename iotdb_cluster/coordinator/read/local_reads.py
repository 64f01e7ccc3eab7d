"""Serves the requests of a small query on the event loop, with the router and the local transport."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import chain
from typing import Any, NamedTuple

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import InvariantViolation
from iotdb_cluster.common.limits import INLINE_SERIES_MAX, INT64_MIN, MATCHED_SERIES_CACHED_MAX
from iotdb_cluster.coordinator.read.dependencies import SchemaVersion
from iotdb_cluster.coordinator.read.local_transport import BarrierNeeded, FastPathUnavailable, LocalTransport
from iotdb_cluster.coordinator.read.read_indexes import ReadIndexes
from iotdb_cluster.coordinator.read.router import HANDLERS
from iotdb_cluster.coordinator.read.routing import RoutingContext
from iotdb_cluster.coordinator.read.statement_reads import ReadServices
from iotdb_cluster.coordinator.read.table_listings import list_table_devices
from iotdb_cluster.query.devices.sets import DeviceSelection
from iotdb_cluster.query.requests import Concurrent, ListTableDevices, MatchSeries, MatchSets, Request, SeriesInfo

MATCH_BYTES = 600  # estimated memory of a cached match, ...
ITEM_BYTES = 350  # ... and of each of its patterns, schemas and series


class _CachedMatch(NamedTuple):
    """A cached match of series, which is valid while meta is at `meta_index` and the schemas are unchanged."""

    meta_index: int
    schemas: Sequence[SchemaVersion]
    result: list[list[SeriesInfo]] | DeviceSelection


MatchCache = Cache[tuple[MatchSeries | MatchSets, str], _CachedMatch]  # by request and reader


class LocalReads:
    """Serves the read requests of one statement on the fast path. The caller must always close its `transport`."""

    def __init__(
        self,
        services: ReadServices,
        matches: MatchCache,
        now_ms: int,
        reader: str,
        indexes: ReadIndexes,
    ) -> None:
        node, catalog = services.node, services.catalog
        self._listings = services.table_listings
        self._responses: dict[Request, Any] = {}  # to the parts of a `Concurrent` that waits for a barrier
        self.transport = LocalTransport(node, catalog, indexes)
        self._routing = RoutingContext(node, catalog, self.transport, now_ms, reader)
        self._matches = matches
        self._node = node

    def execute(self, request: Request) -> Any:
        """Return the result of a request. Raises FastPathUnavailable, BarrierNeeded, CallerError or CorruptData."""
        if isinstance(request, Concurrent):
            return self._execute_all(request.requests)
        return self._match(request) if isinstance(request, (MatchSeries, MatchSets)) else self._route(request)

    def _execute_all(self, requests: Sequence[Request]) -> list[Any]:
        """Serve several requests. All are tried before BarrierNeeded is raised, so that they share its round."""
        for request in requests:
            if request not in self._responses:
                with suppress(BarrierNeeded):
                    self._responses[request] = self.execute(request)
        if not self._responses.keys() >= set(requests):
            raise BarrierNeeded
        responses, self._responses = self._responses, {}
        return [responses[request] for request in requests]

    def _route(self, request: Request) -> Any:
        if (handler := HANDLERS.get(type(request))) is not None:
            routed = handler(self._routing, request)
        elif isinstance(request, ListTableDevices):
            routed = list_table_devices(self._routing, self._listings, request)
        else:
            raise FastPathUnavailable
        try:
            routed.send(None)
        except StopIteration as stop:
            return stop.value
        raise InvariantViolation(f"the router suspended on the fast path for {type(request).__name__}")

    def _are_current(self, schemas: Sequence[SchemaVersion]) -> bool:
        """Return whether the replicas still have these schemas. One that a snapshot has replaced never changes."""
        return all(schema.is_valid_at(self._node) for schema in schemas)

    def _match(self, request: MatchSeries | MatchSets) -> list[list[SeriesInfo]] | DeviceSelection:
        """Return the series that match the request, caching the result unless it is large or depends on a TTL."""
        key, index = (request, self._routing.reader), self.transport.recorder.meta_index
        cached = self._matches.get(key)
        if cached is not None and cached.meta_index == index and self._are_current(cached.schemas):
            self.transport.depend_on(cached.schemas)
            return cached.result
        result: list[list[SeriesInfo]] | DeviceSelection = self._route(request)
        if isinstance(result, DeviceSelection):
            oldest = [members.visible_from for members in result.sets]
            size = len(result.devices) + sum([len(members.measurements) for members in result.sets])
        else:
            oldest = [series.visible_from for matched in result for series in matched]
            size = len(oldest)
            if size > INLINE_SERIES_MAX:
                raise FastPathUnavailable
        if size <= MATCHED_SERIES_CACHED_MAX and max(oldest, default=INT64_MIN) == INT64_MIN:
            patterns = request.patterns if isinstance(request, MatchSeries) else [*chain(*request.groups)]
            items = size + len(patterns) + len(self.transport.last_schemas)
            self._matches.put(
                key, _CachedMatch(index, self.transport.last_schemas, result), MATCH_BYTES + ITEM_BYTES * items
            )
        return result
