"""Reads the rows that a group's leader has buffered for a link, and stops buffering when the reads stop."""

from __future__ import annotations

import asyncio

from iotdb_cluster.cluster.replicas.barriers import barrier_at_leader
from iotdb_cluster.cluster.replicas.context import NodeContext
from iotdb_cluster.cluster.transport import Deadline, ReadBuffer
from iotdb_cluster.data.link_buffers import BufferedRows, RowBuffer


async def read_buffer(node: NodeContext, request: ReadBuffer, deadline: Deadline) -> BufferedRows:
    """Return the rows that this node has buffered for a link, or a gap. Raises NotLeader."""
    await barrier_at_leader(node.driver, request.group, "strong", deadline)
    data = node.machines[request.group].data
    idle_at_ms = node.world.clock.monotonic_ms() + request.keep_ms
    buffer = data.links.buffers.get(request.link)
    if buffer is None:
        buffer = node.link_buffers.open(node.memory.buffers, data.links.buffers, request.link, data.applied)
        asyncio.get_running_loop().call_later(request.keep_ms / 1000, _close_if_idle, node, buffer)
    buffer.idle_at_ms = idle_at_ms
    if request.after is None or not buffer.start <= request.after <= data.applied:
        return BufferedRows(data.applied, True, {}, False)
    return buffer.read(request.after, data.applied)


def _close_if_idle(node: NodeContext, buffer: RowBuffer) -> None:
    left_ms = buffer.idle_at_ms - node.world.clock.monotonic_ms()
    if left_ms < 1:
        buffer.close()
    else:
        asyncio.get_running_loop().call_later(left_ms / 1000, _close_if_idle, node, buffer)
