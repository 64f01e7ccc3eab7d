"""The transport of the fast path: reads run synchronously on this node's replicas, and nothing is encoded.

Groups whose replicas need a read barrier are collected in `unconfirmed`, and points are read only after `confirm`.
Schemas are read earlier, so that one round confirms all groups; `is_unchanged` checks that they are still valid.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Any, TypeAlias, TypeVar

from msgspec import structs

from iotdb_cluster.cluster.coordinator.read.dependencies import DependencyRecorder, SchemaVersion, ShardVersion
from iotdb_cluster.cluster.coordinator.read.shard_routes import Directory, Route
from iotdb_cluster.cluster.coordinator.schema.catalog import Catalog, Place
from iotdb_cluster.cluster.coordinator.write.resolved_series import StorageGroupRef
from iotdb_cluster.cluster.replicas import NodeContext, is_current
from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.limits import INLINE_CELLS_MAX, INLINE_PIECES_MAX
from iotdb_cluster.data.outcomes import NotReady
from iotdb_cluster.meta import META_GROUP
from iotdb_cluster.query.fragments import Unit
from iotdb_cluster.query.pushdown import execute, open_cursor
from iotdb_cluster.query.requests import PointRequest, Scan
from iotdb_cluster.query.schema_reads import SchemaRead
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.storage import UnitReader

T = TypeVar("T")
Shards: TypeAlias = list[tuple[int, int, Place]]  # (database id, shard key, location), in time order

CURSOR_SHARDS = 4  # number of shards that a cursor opens at a time
PAGE_BYTES_MAX = 8 * INLINE_CELLS_MAX


class NotHere(Exception):
    """Raised if this node cannot serve a request quickly from its own replicas."""


class Unconfirmed(Exception):
    """Raised if some groups need a read barrier before points are read. The request can be repeated afterwards."""


class LocalTransport:
    """The read transport of one fast-path statement. Its coroutines never suspend. Always call `close`."""

    counters: Mapping[str, int] = MappingProxyType({})  # only EXPLAIN needs them, and it takes the distributed path

    def __init__(self, node: NodeContext, catalog: Catalog, confirmed: set[int]) -> None:
        """Create the transport. It adds to `confirmed`, the groups confirmed up to date since the statement arrived."""
        self._node = node
        self._catalog = catalog
        self._weak = node.settings.consistency == "weak"
        self._units: dict[tuple[int, int], Unit | None] = {}
        self._readers: list[UnitReader] = []
        self._cursors: list[Iterator[RowBatch]] = []
        self._confirmed = confirmed
        self.unconfirmed: set[int] = set()
        self.recorder = DependencyRecorder(node)
        self.last_schemas: Sequence[SchemaVersion] = ()  # the schemas of the latest `read_schemas`
        self._need(META_GROUP)

    # --- replicas -----------------------------------------------------------------------------------------------------

    def _need(self, group: int) -> None:
        """Record whether a group needs a read barrier. Raises CallerError if this node has no replica of it."""
        if group in self._confirmed or self._weak:
            return
        if is_current(self._node.driver, group):
            self._confirmed.add(group)
        else:
            self.unconfirmed.add(group)

    def confirm(self) -> None:
        """Record that the unconfirmed groups are up to date."""
        self._confirmed |= self.unconfirmed
        self.unconfirmed = set()

    @property
    def is_unchanged(self) -> bool:
        """True if neither the meta state nor any schema has changed since the statement read it."""
        node, recorder = self._node, self.recorder
        return node.meta.index == recorder.index and all(
            schema.is_valid_at(node) for schema in recorder.schemas.values()
        )

    def close(self) -> None:
        self._cursors.clear()
        while self._readers:
            self._readers.pop().close()

    # --- schema -------------------------------------------------------------------------------------------------------

    async def read_schemas(self, databases: Sequence[StorageGroupRef], read: SchemaRead[T]) -> list[T]:
        schemas, results = [], []
        for database in databases:
            schema = SchemaVersion.read(self._node, database, self._catalog.schema_place(database))
            if schema is None:
                raise NotHere
            version = schema.state.version(schema.place.epoch, self._node.driver.groups[schema.place.group].generation)
            if not read.is_quick(schema.tree, version):
                raise NotHere
            schemas.append(schema)
            results.append(read.run(schema.tree, version))
            interruption_point()
        self.depend_on(schemas)
        return results

    def depend_on(self, schemas: Sequence[SchemaVersion]) -> None:
        """Record that the statement has read these schemas."""
        self.last_schemas = schemas
        for schema in schemas:
            self._need(schema.place.group)
            self.recorder.add_schema(schema)

    def directory(self, database: int) -> Directory:
        return Directory.of(self._node.meta.state.slot_map, self.recorder.schemas[database].state)

    # --- points -------------------------------------------------------------------------------------------------------

    def targets(self, database: int, route: Route) -> list[Shards]:
        if len(route.shards) > INLINE_PIECES_MAX:
            raise NotHere
        shards = [(database, key, self._catalog.place_of(slot)) for key, slot in route.shards]
        for _, _, place in shards:
            self._need(place.group)
        return [shards]

    def _admit(self, pieces: int) -> None:
        """Raise if a read of this size is too large for the fast path, or must wait for a barrier."""
        if pieces > INLINE_PIECES_MAX:
            raise NotHere
        if self.unconfirmed:
            raise Unconfirmed

    async def read_points(self, calls: Sequence[tuple[Shards, PointRequest]], merge: Callable[[list[Any]], T]) -> T:
        self._admit(sum([len(shards) * len(part.devices) for shards, request in calls for part in request.parts]))
        return merge([execute(self._open(shards), _limited(request)) for shards, request in calls])

    async def open_cursors(self, calls: Sequence[tuple[Shards, Scan]]) -> range:
        self._admit(sum([len(part.devices) for _, request in calls for part in request.parts]))
        self._cursors += [self._rows(shards, request) for shards, request in calls]
        return range(len(self._cursors) - len(calls), len(self._cursors))

    def _rows(self, shards: Shards, request: Scan) -> Iterator[RowBatch]:
        """Yield the batches of a cursor. Shards are opened only as the cursor reaches them."""
        columns = sum([len(part.devices) * len(part.measurements) for part in request.parts])
        request = structs.replace(request, batch_rows=min(request.batch_rows, INLINE_CELLS_MAX // columns or 1))
        starts = range(0, len(shards), CURSOR_SHARDS)
        for start in starts if request.ascending else reversed(starts):
            yield from open_cursor(self._open(shards[start : start + CURSOR_SHARDS]), request)
            interruption_point()

    async def pull(self, cursors: Sequence[int]) -> list[RowBatch | None]:
        return [next(self._cursors[cursor], None) for cursor in cursors]

    async def close_cursors(self, cursors: Sequence[int]) -> None:
        """Do nothing: `close` releases the shards."""

    def _open(self, shards: Shards) -> list[Unit]:
        """Pin the shards, and return those that have points."""
        return [unit for shard in shards if (unit := self._unit(*shard)) is not None]

    def _unit(self, database: int, key: int, place: Place) -> Unit | None:
        if (database, key) in self._units:
            return self._units[database, key]
        schema, unit, version = self.recorder.schemas[database], None, None
        try:
            reader = self._node.machines[place.group].data.reader(database, key, place.slot, place.epoch, schema.epoch)
        except NotReady as refusal:
            if not refusal.unit_closed:
                raise
        else:
            self._readers.append(reader)
            unit, version = Unit.of_shard(reader, key, self._node.partition_interval), reader.version
        self.recorder.shards[database, key] = ShardVersion(schema, key, place, version)
        self._units[database, key] = unit
        return unit

    async def offload(self, work: Callable[[], T], _: Pool) -> T:
        """Run the work inline. The fast path is abandoned if it takes too long."""
        interruption_point()
        return work()

    async def pause(self) -> None:
        interruption_point()


def _limited(request: PointRequest) -> PointRequest:
    if isinstance(request, Scan) and request.bytes_max > PAGE_BYTES_MAX:
        return structs.replace(request, bytes_max=PAGE_BYTES_MAX)
    return request
