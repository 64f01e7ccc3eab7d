"""Forced recovery of a data group that has lost its majority: the survivors start a new generation.

The meta group raises the group's generation and names the survivors. Each survivor then leaves the old generation
permanently, so that its log no longer changes, and reports where the log ends. When all have reported, the whole log
with the highest (generation, last term, last index) is *elected*. It has everything that was acknowledged, as each
majority of the old group includes a survivor. The length of a log proves nothing: an isolated leader of an old term may
have many entries that were never committed.

The replica with the elected log applies all of it, and the others apply their committed entries. Each writes a
checkpoint, after which its log continues with the new members: the elected replica as the only voter, and the others as
learners. The learners catch up and are promoted like any new member. Until then the group accepts no writes, because
they would be on only one disk.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping

from iotdb_cluster.cluster.log import ConfigurationRecord, InstallRecord, ReplicaLog, StateRecord, submit_and_wait
from iotdb_cluster.cluster.replicas.context import NodeContext
from iotdb_cluster.cluster.replicas.data_replica import DataMachine
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import LOG_END, LogEnd, ReplicaRequest
from iotdb_cluster.common.errors import CallerError, Status, check
from iotdb_cluster.common.limits import APPLY_BYTES_MAX, APPLY_ENTRIES_MAX
from iotdb_cluster.meta import GroupRecord
from iotdb_cluster.raft import ConfState, HardState
from iotdb_cluster.runtime.turns import next_turn

logger = logging.getLogger(__name__)

REQUEST_TIMEOUT_MS = 2_000
RETRY_MS = 500


def most_current_replica(ends: Mapping[int, LogEnd]) -> int:
    """Return the id of the replica with the most up-to-date log. Ties go to the lowest id."""
    return min(ends, key=lambda member: (-ends[member].generation, -ends[member].term, -ends[member].last, member))


async def apply_up_to(end: int, view: ReplicaLog, machine: DataMachine) -> None:
    """Apply the log up to `end`, without its membership changes: the new generation has members of its own."""
    while (next_index := max(machine.data.applied + 1, view.first_index())) <= end:
        machine.apply(view.read(next_index, min(end, next_index + APPLY_ENTRIES_MAX - 1) + 1, APPLY_BYTES_MAX))
        await next_turn()


class ForcedRecovery:
    """Performs this node's steps as a survivor in the forced recovery of a data group.

    `checkpoint(group)` publishes the group's applied state, and returns False if it must be retried.
    """

    def __init__(self, node: NodeContext, checkpoint: Callable[[int], Awaitable[bool]]) -> None:
        self._node = node
        self._checkpoint = checkpoint
        self._stopped: dict[int, int] = {}  # by replica: the new generation for which it has stopped
        node.calls.serve(LOG_END, self._handle_log_end)

    async def start_generation(
        self, record: GroupRecord, view: ReplicaLog, machine: DataMachine, is_newest: Callable[[], bool]
    ) -> bool:
        """Move this node's replica into the group's new generation. The replica must be open, but not running.

        Returns False if the meta group has started a still newer generation, as reported by `is_newest()`. Unresponsive
        survivors are awaited until a newer generation excludes them.
        """
        replica, group_id = view.replica, record.id

        # All survivors must elect the same log, so this one's end is reported only after its queued writes are durable.
        await submit_and_wait(self._node.log)
        self._stopped[replica] = record.generation
        elected = await self._elect_log(record, is_newest)
        if not elected:
            return False

        # Any entry of the elected log may have been acknowledged. The uncommitted entries of another
        # log may contradict it.
        last, committed = view.last_index(), min(view.hard_state.commit, view.last_index())
        logger.warning(
            "group %d: starting generation %d with the log of replica %d; replica %d here applies %s, its log ends at "
            "entry %d of term %d",
            group_id,
            record.generation,
            elected,
            replica,
            "all entries" if elected == replica else "its committed entries",
            last,
            view.term(last),
        )
        await apply_up_to(last if elected == replica else committed, view, machine)

        # The InstallRecord discards all entries, so a checkpoint must have the applied ones first.
        data = machine.data
        while data.published < data.applied:
            if not await self._checkpoint(group_id) or data.published < data.applied:
                logger.warning("group %d: generation %d is waiting for a checkpoint", group_id, record.generation)
                await asyncio.sleep(RETRY_MS / 1000)
                if not is_newest():
                    return False

        # With the elected replica as the only voter, none that lacks entries can become the leader. One submission is
        # atomic, so a crash leaves this replica entirely in one generation or the other.
        others = tuple(sorted(member.id for member in record.replicas if member.id != elected))
        members = ConfState((elected,), others)
        index, term = max(1, data.applied), max(1, data.applied_term)
        hard_state = view.hard_state
        await submit_and_wait(
            self._node.log,
            InstallRecord(replica, index, term, members),
            ConfigurationRecord(replica, members, index, record.generation, elected if others else 0),
            StateRecord(
                replica, HardState(max(hard_state.term, term), hard_state.vote if hard_state.term >= term else 0, index)
            ),
        )
        return True

    async def _elect_log(self, record: GroupRecord, is_newest: Callable[[], bool]) -> int:
        """Poll the survivors for the ends of their logs, and return the id of the replica whose log is elected.

        Polling ends when all survivors have responded or one already has the result. Returns 0 if `is_newest()` becomes
        false.
        """
        logged = ""
        while is_newest():
            ends, missing = {}, ""
            for replica in record.replicas:
                request = ReplicaRequest(record.id, record.generation, replica.id)
                try:
                    ends[replica.id] = await self._node.send(replica.node, LOG_END, request, REQUEST_TIMEOUT_MS)
                except CallerError as error:
                    missing = f"node {replica.node} has not reported its last log index: {error.message}"

            # A survivor that is already in the new generation has discarded its old log, so the
            # election cannot be repeated.
            elected = {end.elected for end in ends.values() if end.generation == record.generation}
            if elected:
                check(
                    len(elected) == 1,
                    "group %d: generation %d has the logs of %s",
                    record.id,
                    record.generation,
                    elected,
                )
                return elected.pop()

            # A majority of the survivors is not enough: a silent one may have the only copy of an acknowledged entry.
            if not missing:
                return most_current_replica(ends)

            if logged != missing:
                logger.warning("group %d: generation %d is waiting: %s", record.id, record.generation, missing)
                logged = missing
            await asyncio.sleep(RETRY_MS / 1000)
        return 0

    async def _handle_log_end(self, request: ReplicaRequest, _: Deadline) -> LogEnd:
        """Return the end of a replica's log. Raises CallerError while it still runs in the old generation."""
        replica, generation = request.replica, request.generation
        if replica not in self._node.log.replicas():
            raise CallerError(Status.PARTITION_NOT_READY, f"this node has no replica {replica}")
        view = self._node.log.view(replica)
        voters = view.initial_state()[1].voters
        if view.generation == generation:
            return LogEnd(generation, 0, 0, view.elected or voters[0])
        if self._stopped.get(replica) != generation:
            raise CallerError(
                Status.PARTITION_NOT_READY, f"replica {replica} has not stopped for generation {generation} yet"
            )
        rank = view.generation - (replica not in voters)  # a learner ranks below the replicas it was to copy from
        return LogEnd(rank, view.term(view.last_index()), view.last_index())
