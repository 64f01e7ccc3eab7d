"""Returns freed memory to the system, which the allocator would keep."""

from __future__ import annotations

import asyncio
from functools import partial

from iotdb_cluster.cluster.replicas import NodeContext

URGENT_DELAY_MS = 50  # lets a cancelled query free its buffers first
REUSE_DELAY_MS = 3_000  # the next scan reuses the pages meanwhile; mapping them again can cost more than the scan


class FreedMemory:
    """Trims the heap some seconds after large queries, and at once if the node is short of memory."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._pending_delays: set[int] = set()
        node.query_budget.on_drop = partial(self._schedule, REUSE_DELAY_MS)
        node.query_budget.on_pressure = partial(self._schedule, URGENT_DELAY_MS)

    def _schedule(self, delay_ms: int) -> None:
        if delay_ms not in self._pending_delays:
            self._pending_delays.add(delay_ms)
            self._node.tasks.start(self._trim(delay_ms))

    async def _trim(self, delay_ms: int) -> None:
        await asyncio.sleep(delay_ms / 1000)
        self._pending_delays.remove(delay_ms)
        await self._node.world.workers.run(self._node.world.release_memory)
