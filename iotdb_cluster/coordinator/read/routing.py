"""The router's per-statement context, and the interface of the transport through which it reads."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.coordinator.read.dependencies import DependencyRecorder
from iotdb_cluster.coordinator.read.shard_routes import ShardDirectory, ShardRoute
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog, database_ref
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.query.metadata.schema_reads import PATTERNS_INLINE_MAX, SchemaRead
from iotdb_cluster.query.requests import OpenScan, SingleRead
from iotdb_cluster.runtime.offload import Offloader, run_by_cost
from iotdb_cluster.runtime.world import Pool


class ReadTransport[Target](Protocol):
    """Executes the reads that the router has divided. A `Target` is a set of shards that one call can read."""

    @property
    def recorder(self) -> DependencyRecorder | None:
        """The recorder of the versions that were read, or None if the result cannot be cached."""

    @property
    def counters(self) -> Mapping[str, int]:
        """Statistics on the data that the data groups have read and skipped."""

    async def read_schemas[T](self, databases: Sequence[DatabaseRef], read: SchemaRead[T]) -> list[T]:
        """Run a schema read in each database, and return the results in the same order."""

    def directory(self, database_id: int) -> ShardDirectory:
        """Return the shards of a database whose schema was read."""

    def targets(self, database_id: int, route: ShardRoute) -> list[Target]:
        """Split the shards of a non-empty route into targets that one call each can read."""

    async def read_points[T](self, calls: Sequence[tuple[Target, SingleRead]], merge: Callable[[list[Any]], T]) -> T:
        """Execute the calls, of which there may be none, and return `merge` of their results."""

    async def open_cursors(self, calls: Sequence[tuple[Target, OpenScan]]) -> Sequence[int]:
        """Open a cursor for each call, and return their ids."""

    async def pull(self, cursors: Sequence[int]) -> list[RowBatch | None]:
        """Return the next batch of each cursor, or None at its end."""

    async def close_cursors(self, cursors: Sequence[int]) -> None: ...

    @property
    def workers(self) -> Offloader:
        """The executor that runs the statement's long computations."""

    async def pause(self) -> None:
        """Let other tasks run."""


class UnreadShards(NamedTuple):
    """The (key, slot) of the shards that a cursor has not reached; the next one is last."""

    database_id: int
    shards: list[tuple[int, int]]
    ascending: bool


class RoutingContext:
    """The context for routing one statement's requests. Glob matches omit what the user `reader` may not read."""

    def __init__(
        self, node: NodeContext, catalog: SchemaCatalog, transport: ReadTransport[Any], now_ms: int, reader: str
    ) -> None:
        self.node = node
        self.catalog = catalog
        self.transport = transport
        self.reader = reader
        self.shards_read: dict[int, set[tuple[int, int]]] = {}  # by database
        self.unread_shards: dict[int, UnreadShards] = {}  # by open cursor
        self.declined_fragments = 0
        self._now_ms = now_ms

    def readable(self, *, schema: bool) -> tuple[str, ...] | None:
        """Return patterns for the series whose schema, or data, the reader may see; None for all series."""
        return self.node.meta.state.auth.readable(self.reader, schema=schema) if self.reader else None

    def ttl_cutoff(self, database: DatabaseRef) -> Callable[[str], int]:
        """Return a function that maps a device to its oldest timestamp that has not expired."""
        return self.node.valid_from_by_device(self._now_ms, database)

    def compute[T](self, work: Callable[[], T], *, cost: float, pool: Pool = Pool.LONG) -> Awaitable[T]:
        return run_by_cost(self.transport.workers, cost, work, pool=pool)

    def require_complete_data(self) -> None:
        """Raise a retryable CallerError during a full restore, when a search for series or devices would miss some."""
        self.node.meta.state.check_admits_writers()

    async def read_schemas[T](self, read: SchemaRead[T]) -> list[tuple[DatabaseRef, T]]:
        """Run a read in each database in which its patterns can match. The results are sorted by database."""
        self.require_complete_data()
        patterns, by_path = read.scope, dict[str, DatabaseRef]()
        for start in range(0, len(patterns), PATTERNS_INLINE_MAX):
            if start:
                await self.transport.pause()
            self._add_databases(by_path, read, patterns[start : start + PATTERNS_INLINE_MAX])
        databases = [by_path[path] for path in sorted(by_path)]
        return list(zip(databases, await self.transport.read_schemas(databases, read), strict=True))

    def _add_databases(self, by_path: dict[str, DatabaseRef], read: SchemaRead[Any], patterns: Sequence[str]) -> None:
        # Databases do not nest and have no wildcard in their names, so a pattern within one needs no search.
        prefix = None
        for pattern in patterns:
            if prefix and pattern.startswith(prefix):
                continue
            database = self.node.meta.state.live_database_of(pattern)
            if database is None:
                by_path |= {touched.path: touched for touched in self.catalog.databases_touched(read.parse(pattern))}
            else:
                by_path[database.path], prefix = database_ref(database), f"{database.path}."
