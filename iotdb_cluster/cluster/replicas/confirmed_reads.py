"""Has replicas confirm their shards before a read whose result will overwrite or delete rows."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence

from iotdb_cluster.cluster.replicas.context import NodeContext
from iotdb_cluster.cluster.replicas.point_counts import COUNT_TIMEOUT_MS
from iotdb_cluster.cluster.transport import CONFIRM_SHARDS, ConfirmShards, Deadline
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.runtime.tasks import gather_all

logger = logging.getLogger(__name__)

LEADER_SEARCH_MS = 1_000  # a group without a leader serves no strong read either


class ReplicasDiffer(CallerError):
    """A replica that would serve a read may lack points."""

    def __init__(self, message: str) -> None:
        super().__init__(Status.CONSISTENCY_FAILURE, message)


async def confirm_databases(node: NodeContext, database_ids: Sequence[int], low: int, high: int) -> None:
    """Confirm the shards of some databases in a time range, in all groups. Raises ReplicasDiffer."""
    requests = [ConfirmShards(record.id, database_ids, low, high) for record in node.meta.state.groups]
    await gather_all(_confirm(node, request) for request in requests)


class ConfirmedReads:
    """Confirms the shards that one statement reads, each before its first read."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._partitions: dict[tuple[int, int], set[int]] = {}  # that are confirmed, by group and database

    async def confirm(self, group_id: int, database_id: int, shard_keys: Iterable[int]) -> None:
        """Confirm a group's shards in the time partitions that these span. Raises ReplicasDiffer."""
        confirmed = self._partitions.setdefault((group_id, database_id), set())
        if partitions := set(map(key_partition, shard_keys)) - confirmed:
            low, high = (max(INT64_MIN, end(partitions) * self._node.partition_interval) for end in (min, max))
            await _confirm(self._node, ConfirmShards(group_id, [database_id], low, high))
            confirmed |= partitions


async def _confirm(node: NodeContext, request: ConfirmShards) -> None:
    """Ask the replicas that can serve this node's strong reads. One that does not respond raises no objection."""

    async def attempt(target: int, deadline: Deadline) -> str:
        return await node.calls.call(target, CONFIRM_SHARDS, request, deadline)

    async def ask(*, is_local: bool) -> str:
        deadline = node.deadline(COUNT_TIMEOUT_MS)
        try:
            if is_local:
                return await attempt(node.id, deadline)
            return await node.leaders.run(request.group, attempt, deadline, repeatable=True, search_ms=LEADER_SEARCH_MS)
        except CallerError as error:
            logger.info("the replicas of group %d were not compared: %s", request.group, error.message)
            return ""

    record = node.meta.state.group(request.group)
    if record is None or len(record.nodes) <= 1:
        return
    asked = [ask(is_local=False)]
    if (replica := node.driver.groups.get(request.group)) is not None and not replica.leads:
        asked.append(ask(is_local=True))
    for objection in filter(None, await gather_all(asked)):
        raise ReplicasDiffer(objection)
