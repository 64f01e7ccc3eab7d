"""Sends replayed rows and those with truncated timestamps to the leaders, which compare them with the stored rows."""

from __future__ import annotations

import asyncio
from functools import partial

import numpy as np

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, ProposedEntry
from iotdb_cluster.cluster.transport.messages import FILL_CELLS, INSERT_COMPARED, INSERT_GUARDED
from iotdb_cluster.cluster.transport.undo_messages import CONFIRM_CELLS, RESTORE_CELLS, RESTORE_TOGETHER
from iotdb_cluster.common.blocks import Block, device_numbers
from iotdb_cluster.common.columns import pick
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.coordinator.schema.catalog import SlotLocation
from iotdb_cluster.coordinator.schema.resolved_series import WriteOptions
from iotdb_cluster.coordinator.write.parts import PartOutcomes, WritePart
from iotdb_cluster.coordinator.write.shared_entries import LocatedParts, OpenShardCallback
from iotdb_cluster.data.entries import EntryHeader, encode_insert
from iotdb_cluster.data.splitting import as_tablet
from iotdb_cluster.runtime.tasks import gather_all
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables.errors import TimeCollision

CONCURRENT_SHARDS_MAX = 32  # shards of one call that are written concurrently


class ComparedEntries:
    """Proposes rows that the leader must compare with stored rows.

    Unlike `SharedEntries`, it gives each block its own entry, since blocks of one entry are not compared with each
    other.
    """

    def __init__(self, node: NodeContext, open_shard: OpenShardCallback) -> None:
        self._node = node
        self._open_shard = open_shard
        self.superseded_rows: list[tuple[str, int]] = []  # devices and times; a replay takes them after each round

    async def write(self, located: LocatedParts, options: WriteOptions, deadline: Deadline) -> PartOutcomes:
        """Write the parts, and return their rows regrouped by outcome. The blocks of a shard are written in order.

        If the write `fills`, it leaves out the values whose cells have one, which is no failure.
        """
        if options.is_undo and not options.confirms and self._node.meta.state.features.exact_undo:
            return await self._restore(located, options, deadline)
        by_shard: dict[tuple[int, int], list[tuple[WritePart, SlotLocation]]] = {}
        for part, location in located:
            by_shard.setdefault((part.database.id, part.partition), []).extend(
                (part.with_rows([piece], part.partition), location) for piece in part.batch
            )
        pending, results = iter(by_shard.values()), PartOutcomes()

        async def write_pending() -> None:
            for parts in pending:
                for part, location in parts:
                    results.extend(await self._write_block(part, location, options, deadline))

        if len(by_shard) == 1:
            await write_pending()
        else:
            await asyncio.gather(*(write_pending() for _ in range(min(len(by_shard), CONCURRENT_SHARDS_MAX))))
        return results

    async def _restore(self, located: LocatedParts, options: WriteOptions, deadline: Deadline) -> PartOutcomes:
        """Write the parts of one block, which have no cell in common, with few calls to each group."""
        by_owner: dict[int, list[tuple[WritePart, SlotLocation]]] = {}
        for part, location in located:
            by_owner.setdefault(location.group, []).extend(
                (part.with_rows([piece], part.partition), location) for piece in part.batch
            )
        outcomes: PartOutcomes = []

        async def write_to(owner: int, parts: LocatedParts) -> None:
            for first in range(0, len(parts), CONCURRENT_SHARDS_MAX):
                together = parts[first : first + CONCURRENT_SHARDS_MAX]
                entries = [self._entry(part, location, options, deadline) for part, location in together]
                results = await self._node.proposals.propose_together(lambda: owner, entries, deadline)
                for (part, _), result in zip(together, results, strict=True):
                    outcomes.append((part, result if isinstance(result, CallerError) else None))

        await gather_all(write_to(owner, parts) for owner, parts in by_owner.items())
        return outcomes

    def _entry(
        self, part: WritePart, location: SlotLocation, options: WriteOptions, deadline: Deadline
    ) -> ProposedEntry:
        def payload(request: RequestId) -> bytes:
            header = EntryHeader(
                request, part.database.id, location.slot, location.epoch, part.epoch, part.partition, part.generation
            )
            return encode_insert(header, [part.batch[0].block], options.undo)

        open_shard = partial(self._open_shard, part, deadline)
        insert = INSERT_GUARDED if options.keeps_values else INSERT_COMPARED
        restore = CONFIRM_CELLS if options.confirms else RESTORE_CELLS
        method = restore if options.is_undo else FILL_CELLS if options.fills else insert
        return ProposedEntry(payload, open_shard, method=method, joint_method=RESTORE_TOGETHER)

    async def _write_block(
        self, part: WritePart, location: SlotLocation, options: WriteOptions, deadline: Deadline
    ) -> PartOutcomes:
        block = part.batch[0].block
        fills = options.fills
        entry = self._entry(part, location, options, deadline)
        try:
            collisions = await self._node.proposals.propose_once(lambda: location.group, entry, deadline)
        except CallerError as error:
            return [(part, error)]
        if fills and collisions:
            rows = await self._node.world.workers.run(_devices_and_times, block, collisions, pool=Pool.SHORT)
            self.superseded_rows += rows
        if collisions and not fills:
            return await self._node.world.workers.run(_split, part, collisions, pool=Pool.SHORT)
        return [(part, None)]


def _devices_and_times(block: Block, rows: list[int]) -> list[tuple[str, int]]:
    names, numbers = device_numbers(block)
    return list(zip(pick(names, numbers[rows]), as_tablet(block).times[rows].tolist(), strict=True))


def _split(part: WritePart, collisions: list[int]) -> PartOutcomes:
    """Split a part into its stored rows and the rows that were rejected for a timestamp collision."""
    rejected = np.array(collisions, np.int64)
    stored = np.delete(np.arange(len(part.batch[0].block)), rejected)
    outcomes = (stored, None), (rejected, TimeCollision())
    return [
        (part.with_rows([part.batch[0].take(rows)], part.partition), outcome) for rows, outcome in outcomes if len(rows)
    ]
