"""Digests of the content of each storage group; they are equal for equal contents, however many nodes hold them."""

from __future__ import annotations

import asyncio
from typing import Any

from iotdb_cluster.cluster.replicas import NodeContext, barrier_at_leader, read_pinned
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import CONTENT, OfGroup
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.data import Content, PinnedContent, merged_digests

CONTENT_MS = 3_600_000  # a digest reads all data


class Contents:
    """Combines the digests of all groups' leaders, and computes those of groups that this node leads."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        node.calls.serve(CONTENT, self._content)

    async def digests(self) -> dict[str, str]:
        """A digest per storage group, by path. Groups are not read at a common instant: there should be no writes."""
        deadline = self._node.deadline(CONTENT_MS)
        await self._node.meta.barrier(deadline)
        state = self._node.meta.state
        found = await asyncio.gather(*(self._ask(group.id, deadline) for group in state.groups))
        return merged_digests(found, {one.id: one.path for one in state.storage_groups()})

    async def _ask(self, group: int, deadline: Deadline) -> Content:
        return Content.from_json(
            await self._node.ask_leader(group, CONTENT, OfGroup(group), deadline, repeatable=False)
        )

    async def _content(self, asked: OfGroup, deadline: Deadline) -> Any:
        group = await barrier_at_leader(self._node.driver, asked.group, "strong", deadline)
        try:
            content = PinnedContent(self._node.machines[group.id].data)
            return (await read_pinned(self._node.world.workers, content, content.digests)).to_json()
        except CorruptData as error:
            raise damaged_replica(self._node.id, group.id, error) from None


def damaged_replica(node: int, group: int, error: CorruptData) -> CallerError:
    """The answer if a node's replica of a group cannot be read."""
    return CallerError(Status.INTERNAL_SERVER_ERROR, f"group {group} is damaged on node {node}: {error}")
