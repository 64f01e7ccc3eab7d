"""Counts the points of shards on several replicas, at equal log indexes. See docs/design/damage.md.

Each other replica counts at an index of its own choice. This one keeps the states through which its shards pass
meanwhile, and then counts those at the same indexes.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Sequence
from functools import partial
from typing import NamedTuple

from iotdb_cluster.cluster.multiraft import RaftGroup
from iotdb_cluster.cluster.replicas.barriers import local_replica, wait_until_applied, wait_until_current
from iotdb_cluster.cluster.replicas.context import NodeContext
from iotdb_cluster.cluster.replicas.links import PeerLinks
from iotdb_cluster.cluster.replicas.local_counts import LocalCounter, ShardAt
from iotdb_cluster.cluster.transport import (
    COUNT_CURRENT_POINTS,
    CountPoints,
    Deadline,
    PeerMethod,
    PointCounts,
)
from iotdb_cluster.cluster.transport.messages import ConfirmedIndex
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.data.outcomes import NotReady
from iotdb_cluster.runtime.tasks import cancel_and_wait, watched
from iotdb_cluster.storage import ShardId
from iotdb_cluster.storage.shard_history import ShardHistory

logger = logging.getLogger(__name__)

COUNT_TIMEOUT_MS = 60_000  # for one batch
CATCH_UP_MS = 2_000  # how long a replica may take to apply the index of a request
GRACE_MS = 1_000  # how long the slower replicas may take once a majority has responded
LINK_CHECK_MS = 250


class CountPair(NamedTuple):
    """The numbers of a shard's points on this replica and on another one, as of the same log index."""

    own: int
    other: int


async def caught_up_replica(
    node: NodeContext, group_id: int, position: ConfirmedIndex, deadline: Deadline
) -> DataGroup:
    """Return this node's replica of a group once it has applied a position. Raises CallerError if it lags."""
    group = local_replica(node.driver, group_id)
    if group.generation != position.generation:
        raise NotReady(f"node {node.id} has another generation of group {group_id}")
    await wait_until_applied(node.driver, group, position.index, deadline.within(node.calls.patience_ms(CATCH_UP_MS)))
    return node.machines[group_id].data


class PointCounter:
    """Requests counts of points from other replicas, and serves their requests."""

    def __init__(self, node: NodeContext, links: PeerLinks, local: LocalCounter) -> None:
        self._node = node
        self._local = local
        self._links = links
        node.calls.serve(COUNT_CURRENT_POINTS, self._handle_count)

    async def count_pairs(
        self, group: RaftGroup, history: ShardHistory, silent: set[int]
    ) -> dict[ShardId, dict[int, CountPair]]:
        """Count the shards of a history that has just begun, and return the comparable counts by shard and node.

        Asks the voters that are not `silent`, and adds those that do not respond to that set. Raises CallerError if
        this replica cannot catch up with the others.
        """
        node = self._node
        data = node.machines[group.id].data
        request = CountPoints(group.id, ConfirmedIndex(group.generation, data.applied), history.shards)
        others = [voter for voter in group.voter_nodes() if voter != node.id and voter not in silent]
        responses = await self._collect(others, request, len(group.raw.configuration.voters) // 2)
        silent.update(voter for voter in others if voter not in responses)

        indexes = {voter: max(response.index, request.position.index) for voter, response in responses.items()}
        deadline = node.patient_deadline(CATCH_UP_MS)
        await wait_until_applied(node.driver, group, max(indexes.values(), default=0), deadline)
        samples = [
            (ShardAt(shard, indexes[voter]), voter, count)
            for voter, response in responses.items()
            for shard, count in zip(history.shards, response.counts, strict=True)
            if count is not None
        ]
        own_counts = await self._count(group, data, history, dict.fromkeys(state for state, _, _ in samples))

        pairs: dict[ShardId, dict[int, CountPair]] = {shard: {} for shard in filter(history.covers, history.shards)}
        for state, voter, count in samples:
            if state.shard in pairs and (own := own_counts.get(state)) is not None:
                pairs[state.shard][voter] = CountPair(own, count)
        return pairs

    async def _count(
        self, group: RaftGroup, data: DataGroup, history: ShardHistory, wanted: Collection[ShardAt]
    ) -> dict[ShardAt, int]:
        return await self._local.count(data.store, history, wanted, partial(self._check_unreplaced, group, data))

    def _check_unreplaced(self, group: RaftGroup, data: DataGroup) -> None:
        if group.closed or self._node.machines[group.id].data is not data:
            raise NotReady(f"the replica of group {group.id} on node {self._node.id} has been replaced")

    async def _collect(self, nodes: Sequence[int], request: CountPoints, enough: int) -> dict[int, PointCounts]:
        """Return the responses by node. Once there are `enough`, the others get a short time to follow."""
        deadline = self._node.deadline(COUNT_TIMEOUT_MS)
        responses: dict[int, PointCounts] = {}

        async def ask(node: int) -> None:
            try:
                responses[node] = await self.call(node, COUNT_CURRENT_POINTS, request, deadline)
            except CallerError as error:
                logger.info("node %d did not count the points of group %d: %s", node, request.group, error.message)

        calls = [asyncio.get_running_loop().create_task(ask(node)) for node in nodes]
        try:
            while (running := [call for call in calls if not call.done()]) and len(responses) < enough:
                await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
            if running:
                await asyncio.wait(running, timeout=(GRACE_MS + deadline.elapsed_ms) / 1000)
            for call in filter(asyncio.Task.done, calls):
                call.result()
        finally:
            await cancel_and_wait(*calls)
        return dict(sorted(responses.items()))

    async def call[RequestT, ResponseT](
        self, node: int, method: PeerMethod[RequestT, ResponseT], request: RequestT, deadline: Deadline
    ) -> ResponseT:
        """Call a node. A count may take long, so a dead node is recognized by its link instead of by a timeout."""

        def check_link() -> None:
            if self._links.is_cut(node) and node not in self._node.calls.relays:
                raise CallerError(Status.NO_CONNECTION, f"node {node} does not respond")

        return await watched(self._node.calls.call(node, method, request, deadline), check_link, LINK_CHECK_MS)

    async def _handle_count(self, request: CountPoints, deadline: Deadline) -> PointCounts:
        """Count shards as of exactly the returned index.

        After a restart, a repair or a snapshot, files can be ahead of the applied index. They only have committed
        changes, so a read barrier ends that for the shards that were loaded before it, here and on the calling node.
        """
        node = self._node
        data = await caught_up_replica(node, request.group, request.position, deadline)
        group = local_replica(node.driver, request.group)
        shards = [ShardId(*shard) for shard in request.shards]
        instances = [data.store.instance_id(shard) for shard in shards]
        await wait_until_current(node.driver, [group.id], deadline.within(node.calls.patience_ms(CATCH_UP_MS)))
        self._check_unreplaced(group, data)

        index = data.applied
        loaded = zip(shards, instances, strict=True)
        kept = [shard for shard, old in loaded if data.store.instance_id(shard) == old and shard in data.shards()]
        with ShardHistory(data.store, kept) as history:
            counts = await self._count(group, data, history, [ShardAt(shard, index) for shard in history.shards])
        return PointCounts(index, [counts.get(ShardAt(shard, index)) for shard in shards])
