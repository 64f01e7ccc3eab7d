"""Serves schema reads at the data group that owns the schema slot of a database."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import Any, NamedTuple
from weakref import ref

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
            return cls(SchemaTree(path), 0, [])
        version = state.version(epoch, generation)
        return cls(
            state.tree, state.epoch, state.partitions(), state.sharding.shard_map(), version, state.ledger.attributes
        )

    def logs_unchanged(self, read: ChangedAttributes) -> bool:
        """Return whether an undo must learn of this write of attributes, even if it has the stored values."""
        return self.watches is not None and self.watches.awaits(read.values)


class SchemaServing:
    """Serves `READ_SCHEMA`. Long searches run on a worker, over a snapshot of the schema."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._sets = Cache[tuple[str, FindSets], tuple[ref[SchemaView], Raw]](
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
        elif all(read.is_quick(schema.tree, schema.version) for schema in schemas):
            values = [_run_and_encode(read, schema.tree, schema.version) for schema in schemas]
        else:
            values = await self._search(read, schemas)
        return [
            SchemaResponse(schema.epoch, schema.partitions, value, schema.shards)
            for schema, value in zip(schemas, values, strict=True)
        ]

    async def _search(self, read: SchemaRead[Any], schemas: Sequence[_Schema]) -> list[Raw]:
        """Run a long read on a worker. The results of `FindSets` are cached until their schema changes."""
        views = [schema.tree.snapshot() for schema in schemas]
        values = {index: value for index, view in enumerate(views) if (value := self._cached(read, view)) is not None}
        if missing := [index for index in range(len(views)) if index not in values]:
            values |= await self._node.world.workers.run(
                lambda: {index: _run_and_encode(read, views[index], schemas[index].version) for index in missing},
                pool=Pool.LONG,
            )
        if isinstance(read, FindSets):
            for index in missing:
                view, value = views[index], values[index]
                self._sets.put((view.database, read), (ref(view), value), len(value))
        return [values[index] for index in range(len(views))]

    def _cached(self, read: SchemaRead[Any], view: SchemaView) -> Raw | None:
        cached = self._sets.get((view.database, read)) if isinstance(read, FindSets) else None
        return cached[1] if cached is not None and cached[0]() is view else None


def _run_and_encode(read: SchemaRead[Any], tree: SchemaView, version: str) -> Raw:
    return Raw(read.encode(read.run(tree, version)))
