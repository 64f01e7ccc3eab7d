"""The transport of the fast path: reads run synchronously on this node's replicas, and nothing is encoded.

Groups whose replicas need a read barrier are collected in `unconfirmed`, and points are read only after `confirm`.
Schemas are read earlier, so that one round confirms all groups; `is_unchanged` checks that they are still valid.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from msgspec import structs

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.limits import INLINE_CELLS_MAX, INLINE_PIECES_MAX
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.coordinator.read.dependencies import DependencyRecorder, SchemaVersion, ShardVersion
from iotdb_cluster.coordinator.read.read_indexes import ReadIndexes
from iotdb_cluster.coordinator.read.shard_routes import ShardDirectory, ShardRoute
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog, SlotLocation
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.data.outcomes import NotReady
from iotdb_cluster.meta import META_GROUP
from iotdb_cluster.query.metadata.schema_reads import SchemaRead
from iotdb_cluster.query.requests import OpenScan, ReadPages, RunFragment, SingleRead
from iotdb_cluster.query.shard_reads.cursors import ReadableShard, open_cursor
from iotdb_cluster.query.shard_reads.pushdown import execute
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.runtime.offload import NO_WORKERS, Offloader
from iotdb_cluster.storage import ScanCounters, ShardReader

type LocalShards = list[tuple[int, int, SlotLocation]]  # (database id, shard key, location), in time order

CURSOR_SHARDS = tunable(4, tests=(1,))  # number of shards that a cursor opens at a time
FILTERED_DEVICES_PER_PIECE = 10
PAGE_BYTES_MAX = 8 * INLINE_CELLS_MAX


class FastPathUnavailable(Exception):
    """Raised if this node cannot serve a request quickly from its own replicas."""


class BarrierNeeded(Exception):
    """Raised if some groups need a read barrier before points are read. The request can be repeated afterwards."""


class LocalTransport:
    """The read transport of one fast-path statement. Only `confirm` suspends. Always call `close`."""

    def __init__(self, node: NodeContext, catalog: SchemaCatalog, indexes: ReadIndexes) -> None:
        self._node = node
        self._catalog = catalog
        self._weak = node.settings.consistency == "weak"
        self._open_shards: dict[tuple[int, int], ReadableShard | None] = {}
        self._readers: list[ShardReader] = []
        self._cursors: list[Iterator[RowBatch]] = []
        self._indexes = indexes
        self._counters = ScanCounters()
        self.unconfirmed: set[int] = set()
        self.recorder = DependencyRecorder(node)
        self.last_schemas: Sequence[SchemaVersion] = ()  # the schemas of the latest `read_schemas`
        self._require_current(META_GROUP)

    # --- replicas -----------------------------------------------------------------------------------------------------

    def _require_current(self, group: int) -> None:
        """Record whether a group needs a read barrier. Raises FastPathUnavailable if it has no replica here."""
        if group not in self._node.driver.groups:
            raise FastPathUnavailable
        if not self._weak and not self._indexes.is_current(group):
            self.unconfirmed.add(group)

    async def confirm(self) -> None:
        """Wait for a read barrier in the groups that need one. Raises CallerError."""
        await self._indexes.wait_until_current(self.unconfirmed)
        self.unconfirmed = set()

    @property
    def is_unchanged(self) -> bool:
        """True if neither the meta state nor any schema has changed since the statement read it."""
        node, recorder = self._node, self.recorder
        return node.meta.state.decided == recorder.meta_index and all(
            schema.is_valid_at(node) for schema in recorder.schemas.values()
        )

    def close(self) -> None:
        self._cursors.clear()
        while self._readers:
            self._readers.pop().close()

    # --- schema -------------------------------------------------------------------------------------------------------

    async def read_schemas[T](self, databases: Sequence[DatabaseRef], read: SchemaRead[T]) -> list[T]:
        schemas, results = [], []
        for database in databases:
            schema = SchemaVersion.read(self._node, database, self._catalog.schema_location(database))
            if schema is None:
                raise FastPathUnavailable
            version = schema.state.version(
                schema.location.epoch, self._node.driver.groups[schema.location.group].generation
            )
            if not read.is_quick(schema.tree, version):
                raise FastPathUnavailable
            schemas.append(schema)
            results.append(read.run(schema.tree, version))
            interruption_point()
        self.depend_on(schemas)
        return results

    def depend_on(self, schemas: Sequence[SchemaVersion]) -> None:
        """Record that the statement has read these schemas."""
        self.last_schemas = schemas
        for schema in schemas:
            self._require_current(schema.location.group)
            self.recorder.add_schema(schema)

    def directory(self, database_id: int) -> ShardDirectory:
        schema = self.recorder.schemas[database_id]
        return ShardDirectory.of(schema.database, self._node.meta.state.slot_map, schema.state)

    # --- points -------------------------------------------------------------------------------------------------------

    def targets(self, database_id: int, route: ShardRoute) -> list[LocalShards]:
        if len(route.shards) > INLINE_PIECES_MAX:
            raise FastPathUnavailable
        shards = [(database_id, key, self._catalog.location_of(slot)) for key, slot in route.shards]
        for _, _, location in shards:
            self._require_current(location.group)
        return [shards]

    def _admit(self, pieces: int) -> None:
        """Raise if a read of this size is too large for the fast path, or must wait for a barrier."""
        if pieces > INLINE_PIECES_MAX:
            raise FastPathUnavailable
        if self.unconfirmed:
            raise BarrierNeeded

    async def read_points[T](
        self, calls: Sequence[tuple[LocalShards, SingleRead]], merge: Callable[[list[Any]], T]
    ) -> T:
        self._admit(sum([len(shards) * _device_cost(request) for shards, request in calls]))
        return merge([self._execute(self._open(shards), _limit_page_size(request)) for shards, request in calls])

    def _execute(self, shards: Sequence[ReadableShard], request: SingleRead) -> Any:
        if not isinstance(request, RunFragment):
            return execute(shards, request, self._counters)
        # Only table queries have fragments, and they have loaded these modules.
        from iotdb_cluster.table_sql.execute.engine import EngineNeededError
        from iotdb_cluster.table_sql.execute.fragment_execution import run_without_engine

        try:
            return run_without_engine(shards, request, self._counters)
        except EngineNeededError:
            raise FastPathUnavailable from None

    async def open_cursors(self, calls: Sequence[tuple[LocalShards, OpenScan]]) -> range:
        self._admit(sum([len(part.devices) for _, request in calls for part in request.parts]))
        self._cursors += [self._rows(shards, request) for shards, request in calls]
        return range(len(self._cursors) - len(calls), len(self._cursors))

    def _rows(self, shards: LocalShards, request: OpenScan) -> Iterator[RowBatch]:
        """Yield the batches of a cursor. Shards are opened only as the cursor reaches them."""
        columns = sum([len(part.devices) * len(part.measurements) for part in request.parts])
        request = structs.replace(request, batch_rows=min(request.batch_rows, INLINE_CELLS_MAX // columns or 1))
        starts = range(0, len(shards), CURSOR_SHARDS)
        for start in starts if request.ascending else reversed(starts):
            yield from open_cursor(self._open(shards[start : start + CURSOR_SHARDS]), request, self._counters)
            interruption_point()

    async def pull(self, cursors: Sequence[int]) -> list[RowBatch | None]:
        batches = [next(self._cursors[cursor], None) for cursor in cursors]
        self._counters.rows_read += sum(map(len, filter(None, batches)))
        return batches

    async def close_cursors(self, cursors: Sequence[int]) -> None:
        """Do nothing: `close` releases the shards."""

    def _open(self, shards: LocalShards) -> list[ReadableShard]:
        """Pin the shards, and return those that have points."""
        return [opened for shard in shards if (opened := self._open_shard(*shard)) is not None]

    def _open_shard(self, database_id: int, key: int, location: SlotLocation) -> ReadableShard | None:
        if (database_id, key) in self._open_shards:
            return self._open_shards[database_id, key]
        schema, shard, version = self.recorder.schemas[database_id], None, None
        try:
            reader = self._node.machines[location.group].data.reader(
                database_id, key, location.slot, location.epoch, schema.epoch
            )
        except NotReady as refusal:
            if not refusal.shard_closed:
                raise
        else:
            self._readers.append(reader)
            shard, version = ReadableShard.of_shard(reader, key, self._node.partition_interval), reader.version
        self.recorder.shards[database_id, key] = ShardVersion(schema, key, location, version)
        self._open_shards[database_id, key] = shard
        return shard

    @property
    def rows_read(self) -> int:
        return self._counters.rows_read

    @property
    def counters(self) -> Mapping[str, int]:
        return self._counters.by_name()

    @property
    def workers(self) -> Offloader:
        return NO_WORKERS

    async def pause(self) -> None:
        interruption_point()


def _device_cost(request: SingleRead) -> int:
    """Return the pieces that a request reads in each shard. A filter returns little of most devices."""
    if request.parts[0].is_whole_database:
        raise FastPathUnavailable
    devices = sum([len(part.devices) for part in request.parts])
    return 1 + devices // FILTERED_DEVICES_PER_PIECE if isinstance(request, RunFragment) else devices


def _limit_page_size(request: SingleRead) -> SingleRead:
    if isinstance(request, ReadPages | RunFragment) and request.bytes_max > PAGE_BYTES_MAX:
        return structs.replace(request, bytes_max=PAGE_BYTES_MAX)
    return request
