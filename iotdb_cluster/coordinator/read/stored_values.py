"""Finds out what the rows of a load would overwrite, without writing any; see docs/design/bulk-writes.md."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import READ_SCHEMA, Deadline, ReadSchema
from iotdb_cluster.cluster.transport.load_messages import COMPARE_LOAD, CompareLoad
from iotdb_cluster.cluster.transport.messages import LIVE_DEVICES, DevicePage, FindLiveDevices
from iotdb_cluster.common.blocks import Tablet, device_numbers, span_of
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.coordinator.read.shard_routes import ShardDirectory
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.data.blocks import encode_blocks
from iotdb_cluster.data.splitting import BlockPiece, split_by_partition
from iotdb_cluster.query.metadata.schema_reads import HasTag
from iotdb_cluster.query.metadata.table_listing import split_lines
from iotdb_cluster.runtime.offload import run_by_cost
from iotdb_cluster.runtime.tasks import gather_all

LISTED_DEVICES_MAX = tunable(20_000, tests=(2,))  # of one data group; if it has more, rows are compared instead
INLINE_CELLS_MAX = 50_000  # more are divided and encoded on a worker thread
SHARDS_PER_CALL_MAX = 200


class Overwrites(NamedTuple):
    """What some rows would do to stored values. `colliding_row` is the index of one whose original time differs."""

    changes_values: bool = False
    colliding_row: int | None = None


class _ShardRows(NamedTuple):
    key: int
    slot: int
    piece: BlockPiece


class StoredValues:
    """The points of one database, in the shards that it had when it was opened. Methods raise CallerError."""

    def __init__(
        self, node: NodeContext, catalog: SchemaCatalog, database: DatabaseRef, directory: ShardDirectory
    ) -> None:
        self._node = node
        self._catalog = catalog
        self._directory = directory
        self.database = database

    @classmethod
    async def open(cls, node: NodeContext, catalog: SchemaCatalog, database: DatabaseRef) -> StoredValues:
        deadline = node.write_deadline()

        async def list_shards() -> ShardDirectory:
            location = catalog.schema_location(database)
            item = database.id, database.path, location.slot, location.epoch
            request = ReadSchema.of(location.group, "strong", [item], HasTag(""))  # any response lists the shards
            (response,) = await node.send_to_leader(location.group, READ_SCHEMA, request, deadline)
            return ShardDirectory(database, node.meta.state.slot_map, response.partitions, response.shards)

        return cls(node, catalog, database, await catalog.retry_on_move(list_shards, deadline))

    def has_shards(self, low: int, high: int) -> bool:
        """Return whether a time range overlaps a partition that has a shard."""
        return bool(self._between(low, high).partitions)

    def _between(self, low: int, high: int) -> ShardDirectory:
        return self._directory.between(low, high, self._node.partition_interval)

    async def devices_between(self, low: int, high: int) -> set[str] | None:
        """Return at least the devices of a table that have rows in a time range, or None if they cannot be listed."""

        async def list_devices(
            group: int, shards: list[tuple[int, int, int]], _: object, deadline: Deadline
        ) -> DevicePage:
            request = FindLiveDevices(group, self.database.id, shards, "strong", low, high, (), "", LISTED_DEVICES_MAX)
            return await self._node.send_to_leader(group, LIVE_DEVICES, request, deadline)

        try:
            pages = await self._call_owners(self._between(low, high).all().shards, list_devices)
        except CallerError:  # for example for lack of query memory, which the comparison of rows does not need
            return None
        if any(page.has_enough or page.more for page in pages):
            return None
        return {device for page in pages for device in split_lines(page.lines)}

    async def compare(self, tablet: Tablet, *, finds_changes: bool) -> Overwrites:
        """Compare rows with the stored ones. Collisions are found if the tablet has the remainders of its times."""
        workers, cost = self._node.world.workers, len(tablet) * len(tablet.columns) / INLINE_CELLS_MAX

        async def compare_at(
            group: int, shards: list[tuple[int, int, int]], members: Sequence[_ShardRows], deadline: Deadline
        ) -> Overwrites:
            buffer = await run_by_cost(workers, cost, _encode, members)
            request = CompareLoad(group, self.database.id, shards, finds_changes, buffers=[buffer])
            conflicts = await self._node.send_to_leader(group, COMPARE_LOAD, request, deadline)
            if conflicts.collision is None:
                return Overwrites(conflicts.changes_values)
            number, row = conflicts.collision
            rows = members[number].piece.rows
            return Overwrites(colliding_row=row if rows is None else int(rows[row]))

        results = await self._call_owners(await run_by_cost(workers, cost, self._divide, tablet), compare_at)
        collisions = [result.colliding_row for result in results if result.colliding_row is not None]
        return Overwrites(any(result.changes_values for result in results), min(collisions, default=None))

    def _divide(self, tablet: Tablet) -> list[_ShardRows]:
        """Return the rows for each existing shard."""
        names, numbers = device_numbers(tablet)
        shards = []
        for route in self._between(*span_of(tablet)).routes(lambda: names):
            piece = BlockPiece(tablet, 0)
            if route.members is not None:
                piece = piece.take(np.flatnonzero(np.isin(numbers, route.members)))
            by_partition = split_by_partition([piece], self._node.partition_interval) if route.shards else {}
            for key, slot in route.shards:
                shards += [_ShardRows(key, slot, rows) for rows in by_partition.get(key_partition(key), ())]
        return shards

    async def _call_owners[Shard: (tuple[int, int], _ShardRows), T](
        self,
        shards: Sequence[Shard],
        call: Callable[[int, list[tuple[int, int, int]], Sequence[Shard], Deadline], Awaitable[T]],
    ) -> list[T]:
        """Call each group that owns some of these shards, with their keys, slots and epochs, and the shards."""
        results: list[T] = []

        async def call_all(some: Sequence[Shard], deadline: Deadline) -> list[T]:
            by_group: dict[int, tuple[list[tuple[int, int, int]], list[Shard]]] = {}
            for shard in some:
                location = self._catalog.location_of(shard[1])
                places, members = by_group.setdefault(location.group, ([], []))
                places.append((shard[0], location.slot, location.epoch))
                members.append(shard)
            return await gather_all(call(group, *owned, deadline) for group, owned in by_group.items())

        for start in range(0, len(shards), SHARDS_PER_CALL_MAX):
            deadline = self._node.write_deadline()
            attempt = partial(call_all, shards[start : start + SHARDS_PER_CALL_MAX], deadline)
            results += await self._catalog.retry_on_move(attempt, deadline)
        return results


def _encode(shards: Sequence[_ShardRows]) -> bytes:
    parts: list[Any] = []
    encode_blocks([shard.piece.block for shard in shards], parts)
    return b"".join(parts)
