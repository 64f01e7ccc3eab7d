"""When those that serve moves of slots look around again: seldom while no slots move."""

from __future__ import annotations

import asyncio

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.runtime.tasks import completes

IDLE_ROUND_MS = 1_000


async def next_round(node: NodeContext, round_ms: float, *, busy: bool = False) -> None:
    """Wait between two rounds: shortly where slots move or the caller is `busy`, else until meta decides something."""
    if busy or node.meta.state.cluster.moves:
        await asyncio.sleep(round_ms / 1000)
    else:
        await completes(node.meta.change(), IDLE_ROUND_MS)
