"""Serves a data group's link trackers and buffered rows, on its leader."""

from __future__ import annotations

import asyncio

from iotdb_cluster.cluster.replicas import NodeContext, barrier_at_leader, leader_replica, read_buffer
from iotdb_cluster.cluster.transport import (
    AWAIT_BUFFER,
    READ_BUFFER,
    READ_LINK_TRACKERS,
    AwaitBuffer,
    Deadline,
    EncodedRows,
    GroupPending,
    ReadBuffer,
    ReadLinkTrackers,
    encode_body,
)
from iotdb_cluster.common.packing import Buffer
from iotdb_cluster.data.blocks import encode_blocks
from iotdb_cluster.data.link_buffers import WAKE_BYTES, BufferedRows
from iotdb_cluster.runtime.tasks import completes_within


def _encode_rows(rows: BufferedRows) -> Buffer:
    buffers = []
    for blocks in rows.blocks.values():
        parts: list[bytes] = []
        encode_blocks(blocks, parts)
        buffers.append(b"".join(parts))
    return encode_body(EncodedRows(rows.end, rows.is_gap, list(rows.blocks), rows.has_more, buffers=buffers))


class LinkChangeServing:
    """Serves the calls with which a link's sender learns of a group's changes."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        node.calls.serve(READ_LINK_TRACKERS, self._read_trackers)
        node.calls.serve(READ_BUFFER, self._read_buffer)
        node.calls.serve(AWAIT_BUFFER, self._await_buffer)

    async def _read_trackers(self, request: ReadLinkTrackers, deadline: Deadline) -> GroupPending:
        await barrier_at_leader(self._node.driver, request.group, "strong", deadline)
        data = self._node.machines[request.group].data
        trackers = [data.links.trackers.get((request.link, table.table)) for table in request.tables]
        pending = {tracker.source.table: tracker.pending for tracker in trackers if tracker and tracker.pending}
        is_current = tuple(tracker.source for tracker in trackers if tracker) == request.tables
        return GroupPending(pending, is_current, data.is_receiving)

    async def _read_buffer(self, request: ReadBuffer, deadline: Deadline) -> Buffer:
        rows = await read_buffer(self._node, request, deadline)
        return await self._node.world.workers.run(_encode_rows, rows) if rows.blocks else _encode_rows(rows)

    async def _await_buffer(self, request: AwaitBuffer, _: Deadline) -> bool:
        group = leader_replica(self._node.driver, request.group)
        buffer = self._node.machines[group.id].data.links.buffers.get(request.link)
        if buffer is None:
            return False
        wanted = buffer.size_up_to(request.after) + WAKE_BYTES
        filled = asyncio.Event()
        buffer.watchers[filled.set] = wanted
        try:
            return buffer.size >= wanted or await completes_within(filled.wait(), request.wait_ms)
        finally:
            del buffer.watchers[filled.set]
