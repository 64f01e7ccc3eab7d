"""The context in which the requests of one statement are divided among databases and shards."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, NamedTuple

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.coordinator.read.remote_transport import RemoteTransport
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog, database_ref
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.query.metadata.schema_reads import PATTERNS_INLINE_MAX, SchemaRead
from iotdb_cluster.runtime.offload import run_by_cost
from iotdb_cluster.runtime.turns import next_turn
from iotdb_cluster.runtime.world import Pool


class UnreadShards(NamedTuple):
    """The (key, slot) of the shards that a cursor has not reached; the next one is last."""

    database_id: int
    shards: list[tuple[int, int]]
    ascending: bool


class RoutingContext:
    """The context for routing one statement's requests. Glob matches omit what the user `reader` may not read."""

    def __init__(
        self, node: NodeContext, catalog: SchemaCatalog, transport: RemoteTransport, now_ms: int, reader: str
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
        return run_by_cost(self.node.world.workers, cost, work, pool=pool)

    def require_complete_data(self) -> None:
        """Raise a retryable CallerError during a full restore, when a search for series or devices would miss some."""
        self.node.meta.state.check_admits_writers()

    async def read_schemas[T](self, read: SchemaRead[T]) -> list[tuple[DatabaseRef, T]]:
        """Run a read in each database in which its patterns can match. The results are sorted by database."""
        self.require_complete_data()
        patterns, by_path = read.scope, dict[str, DatabaseRef]()
        for start in range(0, len(patterns), PATTERNS_INLINE_MAX):
            if start:
                await next_turn()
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
