"""Tests whether a node can serve requests: it must reach a leader with a quorum in every group that it depends on."""

from __future__ import annotations

import asyncio

from iotdb_cluster.cluster.multiraft import Channel
from iotdb_cluster.cluster.replicas import NodeContext, PeerLinks, wait_until_current
from iotdb_cluster.cluster.transport import READ_SCHEMA, Deadline, ReadSchema
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.meta import META_GROUP, NodeState
from iotdb_cluster.query.metadata.schema_reads import HasTag

READY_MS_MAX = 2_000  # for one check
SILENT_MS_MAX = 1_500  # longer than the interval of pings, but short enough to notice a crash within one check


class Readiness:
    """Decides whether a node is ready.

    One slow member can keep a group from confirming its leader within a check, although requests only wait. That would
    fail the check on all nodes at once. A ready node therefore stays ready for as long as a write would wait, provided
    that a majority of the group still responds to pings.
    """

    def __init__(self, node: NodeContext, links: PeerLinks) -> None:
        self._node = node
        self._links = links
        self._patient_until_ms: float | None = 0.0  # None while the checks succeed
        self._has_caught_up = False

    async def unready_reason(self) -> str:
        """Return why reads and writes would fail now, or an empty string."""
        unconfirmed = await self._unconfirmed_groups()
        if not unconfirmed:
            self._patient_until_ms = None
            return ""
        now_ms = self._node.world.clock.monotonic_ms()
        if self._patient_until_ms is None:
            self._patient_until_ms = now_ms + self._node.settings.write_timeout_ms
        if now_ms < self._patient_until_ms and all(map(self._majority_responds, unconfirmed)):
            return ""
        self._patient_until_ms = 0.0
        if META_GROUP in unconfirmed:
            return "the node cannot reach a quorum of the meta group"
        return f"the node cannot reach a quorum of these data groups: {', '.join(map(str, unconfirmed))}"

    async def catch_up_reason(self) -> str:
        """Return why the node's replicas cannot yet stand in for those of another node, or an empty string.

        Once they can, they are not tested again: under load, all nodes may lag at once, and must keep their clients.
        """
        if self._has_caught_up:
            return ""
        node = self._node
        record = node.meta.state.node(node.id)
        if record is None or record.state is NodeState.JOINING:
            return "the node is joining the cluster; see iotdb nodetool migration"

        deadline = node.patient_deadline(READY_MS_MAX)
        groups = [group.id for group in node.meta.state.groups if node.id in group.nodes]
        are_current = await asyncio.gather(*(self._is_current(group, deadline) for group in groups))
        if behind := [str(group) for group, is_current in zip(groups, are_current, strict=True) if not is_current]:
            return f"the node's replicas of these data groups are catching up: {', '.join(behind)}"
        self._has_caught_up = True
        return ""

    async def _is_current(self, group: int, deadline: Deadline) -> bool:
        try:
            await wait_until_current(self._node.driver, [group], deadline)
        except CallerError:
            return False
        return True

    def groups_without_quorum(self) -> list[int]:
        """Return the groups that requests depend on, and of which no majority responds to this node's pings."""
        groups = META_GROUP, *self._node.meta.state.table.counts()
        return [group for group in groups if not self._majority_responds(group)]

    async def _unconfirmed_groups(self) -> list[int]:
        """Return the groups that did not confirm a leader in time. Without the meta group, that is all of them."""
        node = self._node
        deadline = node.patient_deadline(READY_MS_MAX)
        try:
            await node.meta.barrier(deadline)
        except CallerError:
            return [META_GROUP, *node.meta.state.table.counts()]
        groups = list(node.meta.state.table.counts())
        confirmed = await asyncio.gather(*(self._confirms_leader(group, deadline) for group in groups))
        return [group for group, is_confirmed in zip(groups, confirmed, strict=True) if not is_confirmed]

    async def _confirms_leader(self, group: int, deadline: Deadline) -> bool:
        # A strong read of no databases costs only the leader's barrier.
        request = ReadSchema.of(group, "strong", [], HasTag(""))
        try:
            async with deadline.timeout():
                await self._node.send_to_leader(group, READ_SCHEMA, request, deadline)
        except CallerError, TimeoutError:
            return False
        return True

    def _majority_responds(self, group: int) -> bool:
        node = self._node
        limit_ms = node.calls.patience_ms(SILENT_MS_MAX)
        members = node.leaders.members(group)
        responding = sum(each == node.id or self._links.silent_ms(each, Channel.DATA) <= limit_ms for each in members)
        return 2 * responding > len(members)
