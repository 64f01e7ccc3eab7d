"""A node's access to the meta group: its state, barriers, proposals, and waiting for changes."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass
from typing import Any

from iotdb_cluster.cluster.multiraft import RaftDriver, RaftGroup
from iotdb_cluster.cluster.replicas.meta_replica import MetaMachine
from iotdb_cluster.cluster.transport import GROUP_PREFIX, Calls, Deadline, Leaders, RequestIds, messages
from iotdb_cluster.common.errors import CallerError, OutcomeUnknown, Status
from iotdb_cluster.meta import META_GROUP, MetaState, command_codec, commands

logger = logging.getLogger(__name__)

MOVED_WAIT_MS = 1_000  # how long to wait for the new owner of moving slots before retrying a request
SETTLE_MS = 1_000  # how long to wait for other nodes to apply a decision; slower ones are isolated or down


@dataclass(eq=False, repr=False)
class MetaAccess:
    """Reads the meta group's state on this node, and proposes commands to the group."""

    _driver: RaftDriver
    _last_group: RaftGroup
    _machine: MetaMachine
    _calls: Calls
    _leaders: Leaders
    _requests: RequestIds

    def __post_init__(self) -> None:
        self.changed = asyncio.Event()  # set, and replaced, at the next change
        self._calls.serve(messages.META_APPLIED, self._handle_applied)

    @property
    def _group(self) -> RaftGroup:
        """The local replica of the meta group; during a forced recovery, the stopped one until it is replaced."""
        self._last_group = self._driver.groups.get(META_GROUP, self._last_group)
        return self._last_group

    @property
    def state(self) -> MetaState:
        """The state that this node's replica has applied; at least as new as the last barrier."""
        return self._machine.state

    @property
    def index(self) -> int:
        """Log index of the last command that `state` includes."""
        return self._machine.index

    @property
    def leads(self) -> bool:
        """Whether this node leads the meta group, and `state` includes everything that was decided before."""
        group = self._group
        return group.leads_applied and not group.closed

    @property
    def has_live_leader(self) -> bool:
        """Whether this node leads the meta group, or has recently received a message from its leader.

        A known leader is not enough: a removed replica holds no elections, so it keeps its last leader forever.
        """
        leader = self._group.leader_node
        return self._group.leads or (leader != 0 and self._driver.is_recently_active(leader))

    @property
    def begins_generation(self) -> bool:
        """Whether a forced recovery of the meta group is not recorded in meta's own state yet."""
        record = self.state.meta_group
        return record is not None and record.generation < self._group.generation

    async def barrier(self, deadline: Deadline) -> None:
        """Wait until `state` includes every decision acknowledged before the call. Raises CallerError (705)."""
        left_ms = deadline.left_ms
        try:
            async with deadline.timeout():
                await self._driver.read_barrier(self._group)
        except TimeoutError:
            raise CallerError(
                Status.CONSISTENCY_FAILURE, "timed out waiting for a leader of the meta group: try again"
            ) from None
        finally:
            deadline.waits.add("the meta group's barrier", left_ms - deadline.left_ms)

    async def wait_for_slot_table(self, seen: int, deadline: Deadline) -> None:
        """Wait for a newer slot table, after a group has rejected a request with `Moved`.

        `seen` is the `members_changed` of the state that routed the request. The new owner may not be decided yet, so
        the wait is short, and the caller retries either way.
        """
        limit = deadline.within(self._calls.patience_ms(MOVED_WAIT_MS))
        began_ms = limit.left_ms
        try:
            await self.barrier(limit)
            async with limit.timeout():
                while self.state.members_changed <= seen:
                    await self.wait_for_change()
        except (CallerError, TimeoutError) as error:
            logger.debug("slots are moving, and the meta group has not decided their owner yet: %s", error)
        finally:
            deadline.waits.add("slots move", began_ms - limit.left_ms)

    async def wait_for_change(self) -> None:
        """Wait until the local replica of the meta group applies a command."""
        await self.changed.wait()

    def notify_change(self) -> None:
        """Wake the tasks that are waiting for the meta state to change."""
        changed, self.changed = self.changed, asyncio.Event()
        changed.set()

    async def settle(self, deadline: Deadline) -> None:
        """Wait until every reachable node's meta state is as new as this node's."""
        others = [node.id for node in self.state.nodes if node.registered and node.id != self._calls.node]
        request = messages.MetaIndex(self._machine.index)
        limit = deadline.within(self._calls.patience_ms(SETTLE_MS))
        await self._calls.collect_responses(others, messages.META_APPLIED, request, limit)

    async def _handle_applied(self, request: messages.MetaIndex, deadline: Deadline) -> None:
        try:
            async with deadline.timeout():
                await self._driver.wait_applied(self._group, request.index)
        except TimeoutError:
            raise CallerError(
                Status.TIME_OUT, f"timed out before entry {request.index} of the meta group was applied on this node"
            ) from None

    async def propose(self, command: commands.Command, deadline: Deadline) -> Any:
        """Propose a command, and return its value, after this node has applied it if possible.

        Raises the command's error, or OutcomeUnknown if the command may still be committed.
        """
        request = self._requests.take()
        body = GROUP_PREFIX.pack(0) + command_codec.encode(command, request)

        async def attempt(node: int, attempt_deadline: Deadline) -> Any:
            return await self._calls.call(node, messages.PROPOSE, body, attempt_deadline)

        try:
            value = await self._leaders.run(0, attempt, deadline, repeatable=True)
        except CallerError as error:
            if type(error) is CallerError and error.code == Status.TIME_OUT:
                raise OutcomeUnknown(error.message) from None
            raise
        finally:
            self._requests.finish(request)
        try:
            await self.barrier(deadline)
        except CallerError as error:  # the command is committed anyway, and strong reads have their own barrier
            logger.debug("a committed meta command is not applied on this node yet: %s", error.message)
        return value
