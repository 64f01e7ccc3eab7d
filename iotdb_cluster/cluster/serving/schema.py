"""Serves schema reads at the data group that owns the schema slot of a database."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import Any, NamedTuple

from msgspec import Raw

from iotdb_cluster.cluster.replicas import NodeContext, barrier_at_leader
from iotdb_cluster.cluster.transport import READ_SCHEMA, Deadline, ReadSchema, SchemaResponse
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.data.shards import ShardMap
from iotdb_cluster.data.undo_attributes import AttributeWatches
from iotdb_cluster.query.metadata.schema_reads import FindSets, SchemaRead
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.schema import SchemaTree, SchemaView
from iotdb_cluster.tables.scans.schema_reads import ChangedAttributes

SETS_CACHE_BYTES = 32 << 20  # limits of the cache of encoded `FindSets` results
SETS_CACHE_ENTRIES = 256


class _Schema(NamedTuple):
    """The state of one database when a read begins."""

    database_id: int
    tree: SchemaTree
    epoch: int
    partitions: list[int]
    shards: ShardMap | None = None
    version: str = "empty"
    watches: AttributeWatches | None = None

    @classmethod
    def of(cls, data: DataGroup, generation: int, database_id: int, path: str, slot: int, epoch: int) -> _Schema:
        state = data.schema(database_id, slot, epoch)
        if state is None:
            return cls(database_id, SchemaTree(path), 0, [])
        version = state.version(epoch, generation)
        shards = state.sharding.shard_map()
        return cls(database_id, state.tree, state.epoch, state.partitions(), shards, version, state.ledger.attributes)

    def logs_unchanged(self, read: ChangedAttributes) -> bool:
        """Return whether an undo must learn of this write of attributes, even if it has the stored values."""
        return self.watches is not None and self.watches.awaits(read.values)


class SchemaServing:
    """Serves `READ_SCHEMA`. Long searches run on a worker, over a snapshot of the schema."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._sets = Cache[tuple[int, FindSets], tuple[str, Raw]](
            "selected_sets", entries_max=SETS_CACHE_ENTRIES, bytes_max=SETS_CACHE_BYTES, grows=True
        )
        node.calls.serve(READ_SCHEMA, self._serve)

    async def _serve(self, request: ReadSchema, deadline: Deadline) -> list[SchemaResponse]:
        node = self._node
        group = request.group
        read: SchemaRead[Any] = request.read
        await barrier_at_leader(
            node.driver, group, request.consistency, deadline, node.settings.read_lag_max, request.confirmed
        )
        data, generation = node.machines[group].data, node.driver.groups[group].generation
        schemas = [_Schema.of(data, generation, *database) for database in request.databases]
        if isinstance(read, ChangedAttributes) and any(schema.logs_unchanged(read) for schema in schemas):
            devices = list(dict.fromkeys(chain.from_iterable(read.values.values())))
            values = [Raw(read.encode((schema.version, devices))) for schema in schemas]
        elif isinstance(read, FindSets):
            values = await self._find_sets(read, schemas)
        else:
            values = await self._search(read, schemas)
        return [
            SchemaResponse(schema.epoch, schema.partitions, value, schema.shards)
            for schema, value in zip(schemas, values, strict=True)
        ]

    async def _search(self, read: SchemaRead[Any], schemas: Sequence[_Schema]) -> list[Raw]:
        """Run a read in each schema, and a long one on a worker."""
        if all(read.is_quick(schema.tree, schema.version) for schema in schemas):
            return [_run_and_encode(read, schema.tree, schema.version) for schema in schemas]
        views = [(schema.tree.snapshot(), schema.version) for schema in schemas]
        return await self._node.world.workers.run(
            lambda: [_run_and_encode(read, *view) for view in views], pool=Pool.LONG
        )

    async def _find_sets(self, read: FindSets, schemas: Sequence[_Schema]) -> list[Raw]:
        """Return the results of `_search`, which are cached until their schema changes."""
        values = {}
        for schema in schemas:
            if (cached := self._sets.get((schema.database_id, read))) is not None and cached[0] == schema.version:
                values[schema.database_id] = cached[1]
        missing = [schema for schema in schemas if schema.database_id not in values]
        for schema, value in zip(missing, await self._search(read, missing), strict=True):
            values[schema.database_id] = value
            self._sets.put((schema.database_id, read), (schema.version, value), len(value))
        return [values[schema.database_id] for schema in schemas]


def _run_and_encode(read: SchemaRead[Any], tree: SchemaView, version: str) -> Raw:
    return Raw(read.encode(read.run(tree, version)))
