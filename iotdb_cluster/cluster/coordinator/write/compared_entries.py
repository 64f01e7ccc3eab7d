"""Sends rows with truncated timestamps to their shards' leaders, which compare them with the stored rows."""

from __future__ import annotations

import asyncio
from functools import partial

import numpy as np

from iotdb_cluster.cluster.coordinator.schema.catalog import Place
from iotdb_cluster.cluster.coordinator.write.parts import Part
from iotdb_cluster.cluster.coordinator.write.shared_entries import OpenUnit, Placed, Written
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import INSERT_COMPARED, Deadline, ProposedEntry
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.data.cutting import as_tablet
from iotdb_cluster.data.entries import Header, encode_insert
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables.errors import time_collision

SHARDS_AT_ONCE = 32  # shards of one call that are written concurrently


class ComparedEntries:
    """Proposes rows that the leader must compare with stored rows.

    Unlike `SharedEntries`, it gives each block its own entry, since blocks of one entry are not compared with each
    other.
    """

    def __init__(self, node: NodeContext, open_unit: OpenUnit) -> None:
        self._node = node
        self._open_unit = open_unit

    async def write(self, placed: Placed, deadline: Deadline) -> Written:
        """Write the parts, and return their rows regrouped by outcome. The blocks of a shard are written in order."""
        by_shard: dict[tuple[int, int], list[tuple[Part, Place]]] = {}
        for part, place in placed:
            by_shard.setdefault((part.group.id, part.partition), []).extend(
                (part.with_rows([piece], part.partition), place) for piece in part.batch
            )
        pending, written = iter(by_shard.values()), Written()

        async def write_pending() -> None:
            for parts in pending:
                for part, place in parts:
                    written.extend(await self._write_block(part, place, deadline))

        if len(by_shard) == 1:
            await write_pending()
        else:
            await asyncio.gather(*(write_pending() for _ in range(min(len(by_shard), SHARDS_AT_ONCE))))
        return written

    async def _write_block(self, part: Part, place: Place, deadline: Deadline) -> Written:
        block = part.batch[0].block

        def payload(request: RequestId) -> bytes:
            header = Header(
                request, part.group.id, place.slot, place.epoch, part.epoch, part.partition, part.generation
            )
            return encode_insert(
                header, [block if self._node.meta.state.features.packed_comparisons else as_tablet(block)]
            )

        open_unit = partial(self._open_unit, part, deadline)
        entry = ProposedEntry(payload, open_unit, method=INSERT_COMPARED)
        try:
            collisions = await self._node.proposals.propose_once(lambda: place.group, entry, deadline)
        except CallerError as error:
            return [(part, error)]
        if not collisions:
            return [(part, None)]
        return await self._node.world.workers.run(_split, part, collisions, pool=Pool.SHORT)


def _split(part: Part, collisions: list[int]) -> Written:
    """Split a part into its stored rows and the rows that were rejected for a timestamp collision."""
    rejected = np.array(collisions, np.int64)
    stored = np.delete(np.arange(len(part.batch[0].block)), rejected)
    outcomes = (stored, None), (rejected, time_collision())
    return [
        (part.with_rows([part.batch[0].take(rows)], part.partition), outcome) for rows, outcome in outcomes if len(rows)
    ]
