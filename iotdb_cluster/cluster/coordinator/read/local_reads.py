"""Serves the requests of a small query on the event loop, with the router and the local transport."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple, TypeAlias

from iotdb_cluster.cluster.coordinator.read.dependencies import SchemaVersion
from iotdb_cluster.cluster.coordinator.read.local_transport import FastPathUnavailable, LocalTransport
from iotdb_cluster.cluster.coordinator.read.router import HANDLERS
from iotdb_cluster.cluster.coordinator.read.routing import RoutingContext
from iotdb_cluster.cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import InvariantViolation
from iotdb_cluster.common.limits import INLINE_SERIES_MAX, INT64_MIN, MATCHED_SERIES_CACHED_MAX
from iotdb_cluster.query.devices.sets import Fleet
from iotdb_cluster.query.requests import MatchSeries, MatchSets, Request, SeriesInfo


class _CachedMatch(NamedTuple):
    """A cached match of series, which is valid while meta is at `meta_index` and the schemas are unchanged."""

    meta_index: int
    schemas: Sequence[SchemaVersion]
    result: list[list[SeriesInfo]] | Fleet


MatchCache: TypeAlias = Cache[tuple[MatchSeries | MatchSets, str], _CachedMatch]  # by request and reader


class LocalReads:
    """Serves the read requests of one statement on the fast path. The caller must always close its `transport`."""

    def __init__(
        self,
        node: NodeContext,
        catalog: SchemaCatalog,
        matches: MatchCache,
        now_ms: int,
        reader: str,
        confirmed: set[int],
    ) -> None:
        self.transport = LocalTransport(node, catalog, confirmed)
        self._routing = RoutingContext(node, catalog, self.transport, now_ms, reader)
        self._matches = matches
        self._node = node

    def execute(self, request: Request) -> Any:
        """Return the result of a request. Raises FastPathUnavailable, BarrierNeeded, CallerError or CorruptData."""
        return self._match(request) if isinstance(request, (MatchSeries, MatchSets)) else self._route(request)

    def _route(self, request: Request) -> Any:
        handler = HANDLERS.get(type(request))
        if handler is None:
            raise FastPathUnavailable
        try:
            handler(self._routing, request).send(None)
        except StopIteration as stop:
            return stop.value
        raise InvariantViolation(f"the router suspended on the fast path for {type(request).__name__}")

    def _are_current(self, schemas: Sequence[SchemaVersion]) -> bool:
        """Return whether the replicas still have these schemas. One that a snapshot has replaced never changes."""
        return all(schema.is_valid_at(self._node) for schema in schemas)

    def _match(self, request: MatchSeries | MatchSets) -> list[list[SeriesInfo]] | Fleet:
        """Return the series that match the request, caching the result unless it is large or depends on a TTL."""
        key, index = (request, self._routing.reader), self.transport.recorder.meta_index
        cached = self._matches.get(key)
        if cached is not None and cached.meta_index == index and self._are_current(cached.schemas):
            self.transport.depend_on(cached.schemas)
            return cached.result
        result: list[list[SeriesInfo]] | Fleet = self._route(request)
        if isinstance(result, Fleet):
            oldest = [members.visible_from for members in result.sets]
            size = len(result.devices) + sum([len(members.measurements) for members in result.sets])
        else:
            oldest = [series.visible_from for matched in result for series in matched]
            size = len(oldest)
            if size > INLINE_SERIES_MAX:
                raise FastPathUnavailable
        if size <= MATCHED_SERIES_CACHED_MAX and max(oldest, default=INT64_MIN) == INT64_MIN:
            self._matches.put(key, _CachedMatch(index, self.transport.last_schemas, result))
        return result
