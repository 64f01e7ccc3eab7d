"""Sends reads to the data groups that own the shards, choosing a member according to the consistency level."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from typing import TypeVar

from iotdb_cluster.cluster.coordinator.read.revalidation import is_still_valid
from iotdb_cluster.cluster.coordinator.write.resolved_series import StorageGroupRef
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Answer, Deadline, Method, messages, packed
from iotdb_cluster.common.errors import CallerError, StaleSchema, Status
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.compat import point_requests
from iotdb_cluster.query import codec
from iotdb_cluster.query.budget import shortage_key
from iotdb_cluster.query.requests import PointRequest
from iotdb_cluster.runtime.world import Pool

T = TypeVar("T")

SERIES_INLINE_MAX = 500  # up to this many series are processed on the event loop, in about 2 ms
MID_TIMEOUT_MS = 1_000  # at consistency `mid`, other members are read if no leader is found within this time
SHORTAGE_PAUSES_MS = (20, 50, 100, 200, 400, 800, 1_600)  # delays between retries while a node lacks memory
LOST_CODES = (Status.NO_CONNECTION, Status.NO_LEADER, Status.QUERY_ID_NOT_EXIST)


@dataclass(frozen=True, slots=True)
class Share:
    """The shards of one database that one data group owns, with the schema epoch at which the query was planned."""

    group: StorageGroupRef
    schema_epoch: int
    owner: int
    units: tuple[tuple[int, int, int], ...]  # (shard key, slot, slot epoch), in order of time and not overlapping


class Owners:
    """Sends the reads of one statement to the leaders of data groups. `deadline` is that of the current fetch."""

    def __init__(self, node: NodeContext, deadline: Deadline, client: str) -> None:
        self._node = node
        self._client = client
        self.consistency = node.settings.consistency
        self.deadline = deadline

    async def at_leader(self, owner: int, attempt: Callable[[int, Deadline, str], Awaitable[T]]) -> T:
        """Run a read on the leader of group `owner`, or on another member if the consistency level allows it.

        At `weak` the fastest member responds from its applied state. At `mid` that happens only if there is no leader.
        """

        async def read(node: int, within: Deadline) -> T:
            return await attempt(node, within, "strong" if self.consistency == "mid" else self.consistency)

        if self.consistency == "weak":
            return await self._node.leaders.nearest(owner, read, self.deadline)
        if self.consistency == "strong":
            return await self._node.leaders.run(owner, read, self.deadline, repeatable=True)
        try:
            return await self._node.leaders.run(owner, read, self.deadline, repeatable=True, search_ms=MID_TIMEOUT_MS)
        except CallerError as error:
            if error.code not in (*LOST_CODES, Status.CONSISTENCY_FAILURE, Status.TIME_OUT):
                raise

        async def read_any(node: int, within: Deadline) -> T:
            return await attempt(node, within, "mid")

        return await self._node.leaders.nearest(owner, read_any, self.deadline)

    async def points(
        self, share: Share, method: Method[messages.ReadPoints, Answer], request: PointRequest
    ) -> tuple[int, Answer]:
        """Send a point request to the owner of the shards. Return the node that responded, and its response."""

        async def attempt(node: int, within: Deadline, consistency: str) -> tuple[int, Answer]:
            if len(request.parts) > SERIES_INLINE_MAX:
                body = await self._node.world.workers.run(self._packed, share, request, consistency, pool=Pool.SHORT)
            else:
                body = self._packed(share, request, consistency)
            return node, await self._node.calls.call(node, method, body, within)

        try:
            return await self.when_memory_allows(share.owner, attempt)
        except StaleSchema:
            share = replace(share, schema_epoch=INT64_MAX)
            node, response = await self.when_memory_allows(share.owner, attempt)
            if await is_still_valid(self._node, share.group, request, self.deadline):
                return node, response
            if isinstance(response, messages.Cursor):
                await self._node.calls.ask_each(
                    [node], messages.SCAN_CLOSE, messages.Cursors([response.cursor]), self.deadline
                )
            raise

    async def when_memory_allows(self, owner: int, attempt: Callable[[int, Deadline, str], Awaitable[T]]) -> T:
        """Run a read like `read`, retrying a few times while the serving node is short of query memory."""
        for pause_ms in SHORTAGE_PAUSES_MS:
            try:
                return await self.at_leader(owner, attempt)
            except CallerError as error:
                if not shortage_key(error):
                    raise
            await asyncio.sleep(pause_ms / 1000)
        return await self.at_leader(owner, attempt)

    def _packed(self, share: Share, request: PointRequest, consistency: str) -> bytes:
        encode = codec.encode_request if self._node.meta.state.features.unified_reads else point_requests.encode_request
        asked = messages.ReadPoints(
            group=share.owner,
            consistency=consistency,
            storage_group=share.group.id,
            schema_epoch=share.schema_epoch,
            units=share.units,
            interval=self._node.partition_interval,
            client=self._client,
            buffers=[encode(request)],
        )
        return bytes(packed(asked))
