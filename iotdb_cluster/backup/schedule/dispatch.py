"""On the meta leader, passes each due run of the backup schedule to a node, and records its outcome."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from functools import partial

from msgspec import structs

from iotdb_cluster.backup.capture import BARRIER_MS
from iotdb_cluster.backup.schedule import timing
from iotdb_cluster.backup.schedule.runs import SCHEDULE_TASK, WAIT_MS, is_current
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport.messages import BACKUP_SCHEDULED, RunProgress, RunSchedule
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.jobs.scheduler import POLL_INTERVAL_MS, RecurringJob
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.backup_schedule import BackupSchedule, ScheduledRun

logger = logging.getLogger(__name__)

ERROR_CHARS_MAX = 1_000  # in the meta state


class ScheduleDispatcher:
    """The source of the backup schedule's job for the `JobScheduler`."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node

    def jobs(self) -> Iterator[RecurringJob]:
        state = self._node.meta.state
        if (schedule := state.backup_schedule) and not schedule.is_paused and not timing.obstacle(state):
            delay_ms = timing.delay_ms(schedule, self._node.world.clock.wall_ms())
            yield RecurringJob(SCHEDULE_TASK, delay_ms, partial(self._dispatch, schedule), writes=False)

    async def _dispatch(self, schedule: BackupSchedule) -> None:
        node = self._node
        if (run := await self._run_on_any_node(schedule)) is None:
            return
        if run.error or run.prune_error:
            logger.warning(
                "the scheduled %s failed: %s", "backup" if run.error else "prune", run.error or run.prune_error
            )
        run = structs.replace(run, error=run.error[:ERROR_CHARS_MAX], prune_error=run.prune_error[:ERROR_CHARS_MAX])
        is_changing = node.meta.state.change is not None
        due_ms = timing.next_due_ms(
            schedule, run, node.world.clock.wall_ms(), node.world.random, is_changing=is_changing
        )
        try:
            await node.meta.propose(
                commands.RecordScheduledRun(schedule.revision, run, due_ms), node.deadline(BARRIER_MS)
            )
        except CallerError as error:  # the run stays due, and its node reports the same outcome again
            logger.warning("cannot record a run of the backup schedule: %s", error.message)

    async def _run_on_any_node(self, schedule: BackupSchedule) -> ScheduledRun | None:
        """Return the outcome on the first node that finds the repository, or None if this node must not record one.

        Every leader asks in the same order, so a new one finds the run that its predecessor has started.
        """
        request = RunSchedule(schedule.revision, self._node.world.clock.wall_ms())
        refusals = []
        for member in sorted(self._node.registered, key=lambda member: (member != schedule.node, member)):
            try:
                progress = await self._follow(member, request)
            except CallerError as error:
                refusals.append(f"node {member}: {error.message}")
                continue
            except Exception as error:  # of this node's own run, which would otherwise never get an outcome
                self._node.tasks.record_failure(SCHEDULE_TASK, error)
                refusals.append(f"node {member}: internal error: {type(error).__name__}")
                continue
            if progress.outcome is None or progress.found_repository:
                return progress.outcome
            refusals.append(f"node {member}: {progress.outcome.error}")
        return ScheduledRun(schedule.node, request.began_ms, error="; ".join(refusals))

    async def _follow(self, member: int, request: RunSchedule) -> RunProgress:
        """Start a run on a member and wait for its end, for as long as this node leads and the run is wanted."""
        node = self._node
        while node.meta.leads and is_current(node.meta.state, request.revision):
            progress = await node.send(member, BACKUP_SCHEDULED, request, WAIT_MS + BARRIER_MS)
            if progress.outcome is not None:
                return progress
            await asyncio.sleep(POLL_INTERVAL_MS / 1000)
        return RunProgress()
