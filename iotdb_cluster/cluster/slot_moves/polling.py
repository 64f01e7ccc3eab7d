"""The polling interval of the slot move services, which is long while no slots are moving."""

from __future__ import annotations

import asyncio

from iotdb_cluster.cluster.replicas import NodeContext

IDLE_ROUND_MS = 1_000


async def next_round(node: NodeContext, round_ms: float, *, busy: bool = False) -> None:
    """Wait until the next iteration of a polling loop.

    The wait is `round_ms` if slots are moving or the caller is `busy`. Otherwise it lasts until the meta state changes,
    but at most `IDLE_ROUND_MS`.
    """
    if busy or node.meta.state.cluster.moves:
        await asyncio.sleep(round_ms / 1000)
    else:
        await node.driver.idle.pause(IDLE_ROUND_MS, node.meta.changed)
