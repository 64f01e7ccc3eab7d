"""Sorts and merges the memtables that queries read, so that small queries on the event loop find little to do."""

from __future__ import annotations

import asyncio
import logging

from iotdb_cluster.cluster.replicas import NodeContext

logger = logging.getLogger(__name__)

ROUND_MS = 500


async def sort_memtables(node: NodeContext) -> None:
    """Tidy the memtables of all replicas on a worker, until cancelled."""
    while True:
        await asyncio.sleep(ROUND_MS / 1000)
        due = [memtable for machine in node.machines.values() for memtable in machine.data.store.untidy_memtables()]
        while due:
            try:
                await node.world.workers.run(due.pop().tidy)
            except MemoryError:  # the rows stay as they are
                logger.warning("there is not enough memory to sort a memtable, so queries may be slower")
