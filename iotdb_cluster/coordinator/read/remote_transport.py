"""The transport of the distributed path: each read is a call to the data group that owns its slots."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from itertools import count
from typing import Any, NamedTuple

from msgspec import Raw

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import READ_SCHEMA, Deadline, ReadSchema, SchemaResponse, messages
from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.coordinator.read.dependencies import DependencyRecorder
from iotdb_cluster.coordinator.read.group_reader import GroupReader, OwnedShards
from iotdb_cluster.coordinator.read.remote_cursors import RemoteCursor, ScanContext, close_scans
from iotdb_cluster.coordinator.read.shard_routes import ShardDirectory, ShardRoute
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.query import codec
from iotdb_cluster.query.metadata.schema_reads import SchemaRead
from iotdb_cluster.query.operators.basic import TEXT_STREAMS_MAX
from iotdb_cluster.query.requests import OpenScan, PointRequest, SingleRead
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.runtime.offload import INLINE_MESSAGE_BYTES_MAX, fits_inline, run_by_cost
from iotdb_cluster.runtime.tasks import concurrently, gather_all
from iotdb_cluster.runtime.world import Pool

PARTS_INLINE_MAX = tunable(50, tests=(1,))  # responses with more parts are decoded on a worker


class _Database(NamedTuple):
    """A database's schema epoch and shard directory, as reported by the owner of its schema slot."""

    reference: DatabaseRef
    schema_epoch: int
    directory: ShardDirectory


class RemoteTransport:
    """The read transport of one statement on the distributed path. Always call `close`."""

    def __init__(self, node: NodeContext, catalog: SchemaCatalog, group_reader: GroupReader) -> None:
        self._node = node
        self._catalog = catalog
        self._group_reader = group_reader
        self._databases: dict[int, _Database] = {}
        self._cursors: dict[int, RemoteCursor] = {}
        self._cursor_ids = count(1)
        self.counters: Counter[str] = Counter()
        self.recorder: DependencyRecorder | None = None  # set while the result may still be cached

    async def read_schemas[T](self, databases: Sequence[DatabaseRef], read: SchemaRead[T]) -> list[T]:
        """Run a schema read in each database, and return the results in the same order."""
        by_owner: dict[int, list[tuple[int, str, int, int]]] = {}
        for database in databases:
            location = self._catalog.schema_location(database)
            await self._group_reader.wait_for_index(location.group)
            by_owner.setdefault(location.group, []).append((database.id, database.path, location.slot, location.epoch))
            if self.recorder is not None:
                self.recorder.record_schema(database, location)
        responses: dict[int, SchemaResponse] = {}

        async def call(owner: int, items: list[tuple[int, str, int, int]]) -> None:
            async def attempt(node: int, deadline: Deadline, consistency: str) -> list[SchemaResponse]:
                request = ReadSchema.of(owner, consistency, items, read, self._group_reader.confirmed(owner))
                return await self._node.calls.call(node, READ_SCHEMA, request, deadline)

            received = await self._group_reader.read_nearby(owner, attempt)
            responses.update(zip([item[0] for item in items], received, strict=True))

        await concurrently(map(call, by_owner, by_owner.values()))
        values = [self._accept(database, responses[database.id]) for database in databases]
        cost = sum(map(len, values)) / read.decoded_inline_bytes
        if not fits_inline(cost):
            self._group_reader.inline_steps.end()
        return await run_by_cost(
            self._node.world.workers, cost, lambda: list(map(read.decode, interruptible(values))), pool=Pool.LONG
        )

    def _accept(self, database: DatabaseRef, response: SchemaResponse) -> Raw:
        """Record the epoch and shard directory of a schema response, and return its encoded result."""
        # Keep the lowest epoch: points of series that were deleted and created again since must not be read.
        earlier = self._databases.get(database.id)
        epoch = response.epoch if earlier is None else min(earlier.schema_epoch, response.epoch)
        directory = ShardDirectory(database, self._node.meta.state.slot_map, response.partitions, response.shards)
        self._databases[database.id] = _Database(database, epoch, directory)
        return response.value

    def directory(self, database_id: int) -> ShardDirectory:
        """Return the shards of a database whose schema was read."""
        return self._databases[database_id].directory

    def targets(self, database_id: int, route: ShardRoute) -> list[OwnedShards]:
        """Split the shards of a non-empty route into targets that one call each can read."""
        by_owner: dict[int, list[tuple[int, int, int]]] = {}
        owner_of = self._node.meta.state.table.owner
        for key, slot in route.shards:
            owner, epoch = owner_of(slot)
            by_owner.setdefault(owner, []).append((key, slot, epoch))
        reference, epoch, _ = self._databases[database_id]
        return [OwnedShards(reference, epoch, owner, tuple(shards)) for owner, shards in by_owner.items()]

    async def _record_versions(self, calls: Sequence[tuple[OwnedShards, PointRequest]]) -> None:
        """Record the local versions of the shards that are about to be read, if the result may be cached."""
        recorder = self.recorder
        if recorder is not None and recorder.admit_shards(sum([len(target.shards) for target, _ in calls])):
            for target, _ in calls:
                await self._group_reader.wait_for_index(target.owner)
                for key, slot, _ in target.shards:
                    recorder.record_shard(target.database.id, key, self._catalog.location_of(slot))

    async def read_points[T](
        self, calls: Sequence[tuple[OwnedShards, SingleRead]], merge: Callable[[list[Any]], T]
    ) -> T:
        """Execute the calls, of which there may be none, and return `merge` of their results."""
        await self._record_versions(calls)
        sent = await concurrently(
            self._group_reader.read_points(target, messages.POINTS, request) for target, request in calls
        )
        responses = [(request, response) for (_, request), (_, response) in zip(calls, sent, strict=True)]

        def decode_and_merge() -> T:
            return merge([codec.decode_response(*response, self.counters) for response in interruptible(responses)])

        # A single response is only viewed, not copied.
        copied_bytes = 0 if len(calls) == 1 else sum(len(response) for _, response in responses)
        parts = sum(len(request.parts) for _, request in calls)
        cost = max(copied_bytes / INLINE_MESSAGE_BYTES_MAX, parts / PARTS_INLINE_MAX)
        return await run_by_cost(self._node.world.workers, cost, decode_and_merge, pool=Pool.LONG)

    async def open_cursors(self, calls: Sequence[tuple[OwnedShards, OpenScan]]) -> list[int]:
        """Open a cursor for each call, and return their ids."""
        await self._record_versions(calls)
        context = ScanContext(self._node, self._catalog, self._group_reader, self.counters)
        cursors = {next(self._cursor_ids): RemoteCursor(context, target, request) for target, request in calls}
        self._cursors |= cursors
        types = (item.type for _, request in calls for part in request.parts for item in part.measurements)
        pulls_all = len(calls) <= TEXT_STREAMS_MAX or DataType.TEXT not in types  # as the scan is about to do
        begin = RemoteCursor.start if pulls_all else RemoteCursor.open
        # After an error, wait for the others, so that `close` sees each.
        await (gather_all if len(cursors) > 1 else concurrently)(map(begin, cursors.values()))
        return list(cursors)

    async def pull(self, cursors: Sequence[int]) -> list[RowBatch | None]:
        """Return the next batch of each cursor, or None at its end."""
        batches = await concurrently(self._cursors[cursor].pull() for cursor in cursors)
        self.counters["rows_read"] += sum(map(len, filter(None, batches)))
        return batches

    async def close_cursors(self, cursors: Sequence[int]) -> None:
        await close_scans(self._node, [self._cursors.pop(cursor) for cursor in cursors if cursor in self._cursors])

    async def close(self) -> None:
        if self._cursors:
            await self.close_cursors(list(self._cursors))
