"""The read indexes of a statement, with which it confirms each group's leader once instead of for every request.

A read index is requested after the statement has arrived, so it covers every write that was acknowledged before. Any
replica that has applied it may serve the statement, at any later time and whether it leads or not.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Iterable

from iotdb_cluster.cluster.replicas import NodeContext, has_applied, local_replica, wait_until_current
from iotdb_cluster.cluster.transport.messages import READ_INDEX, ConfirmedIndex, GroupRequest
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.runtime.tasks import completes_within, shielded

logger = logging.getLogger(__name__)

CONFIRM_MS_MAX = 500  # timeout for the leaders' responses; afterwards each request looks for its leader
CATCH_UP_MS_MAX = 10  # a local replica that applies its index this soon serves the schema, and lets results be cached
REMOTE_GROUPS_MAX = 4  # with more groups that have no replica here, most of their indexes would not be used


class ReadIndexes:
    """The read indexes that one statement has obtained, by group."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._known: dict[int, ConfirmedIndex] = {}
        self._requests: dict[int, asyncio.Task[None]] = {}

    def is_current(self, group_id: int) -> bool:
        """Return whether this node has a replica of a group that may serve the statement without a barrier."""
        driver = self._node.driver
        group = driver.groups.get(group_id)
        if has_applied(group, self._known.get(group_id)):
            return True
        if group is None or not driver.try_local_read(group):
            return False
        self._known[group_id] = ConfirmedIndex(group.generation, group.applied)
        return True

    def unconfirmed(self, group_ids: Iterable[int]) -> list[int]:
        """Return the groups that need a barrier before the statement reads this node's replicas of them."""
        if self._node.settings.consistency == "weak":
            return []
        return [group_id for group_id in group_ids if not self.is_current(group_id)]

    async def wait_until_current(self, group_ids: Collection[int]) -> None:
        """Bring this node's replicas of some groups up to date, in one round. Raises CallerError."""
        node = self._node
        for group_id in group_ids:
            await self.wait_for(group_id)
        groups = {each: local_replica(node.driver, each) for each in group_ids if not self.is_current(each)}
        await wait_until_current(node.driver, groups, node.patient_deadline(CONFIRM_MS_MAX))
        for group_id, group in groups.items():
            self._known[group_id] = ConfirmedIndex(group.generation, group.applied)

    def request_all(self) -> None:
        """Request the indexes of the data groups in the background, before it is known which ones will be read."""
        node, state = self._node, self._node.meta.state
        replicated = [record.id for record in state.groups if len(record.nodes) > 1 and record.id not in self._known]
        local = [group_id for group_id in replicated if node.leaders.leader(group_id)]
        asks_leaders = len(replicated) - len(local) <= REMOTE_GROUPS_MAX and not node.settings.leader_lease
        for group_id in replicated if asks_leaders else local:
            if group_id not in self._requests and not self.is_current(group_id):
                self._requests[group_id] = node.tasks.start(self._request(group_id), "read indexes")

    async def _request(self, group_id: int) -> None:
        node = self._node
        deadline = node.patient_deadline(CONFIRM_MS_MAX)
        try:
            if node.leaders.leader(group_id):
                group = local_replica(node.driver, group_id)
                async with deadline.timeout():
                    confirmed = ConfirmedIndex(group.generation, await node.driver.request_read_index(group))
                if group.applied < confirmed.index:
                    await completes_within(node.driver.wait_applied(group, confirmed.index), CATCH_UP_MS_MAX)
            else:
                confirmed = await node.send_to_leader(group_id, READ_INDEX, GroupRequest(group_id), deadline)
        except (CallerError, TimeoutError) as error:
            logger.debug("group %d gave no read index, so each read confirms its leader: %r", group_id, error)
        else:
            self._known[group_id] = confirmed

    async def wait_for(self, group_id: int) -> None:
        """Wait until a pending request for a group's index has ended."""
        if group_id in self._requests:
            await shielded(self._requests[group_id])

    def required_of(self, group_id: int) -> ConfirmedIndex | None:
        """Return the index that a replica must have applied to skip its barrier, or None if it may not skip it.

        It includes what this node's replica has applied, because the result may be cached under those versions.
        """
        confirmed, group = self._known.get(group_id), self._node.driver.groups.get(group_id)
        if confirmed is None:
            return None
        if group is None:
            return confirmed
        if group.generation != confirmed.generation:
            return None
        return ConfirmedIndex(confirmed.generation, max(confirmed.index, group.applied))
