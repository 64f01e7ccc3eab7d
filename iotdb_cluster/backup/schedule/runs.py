"""Runs the backup schedule on this node when the meta leader asks for it: a backup, and then a prune."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from msgspec import Struct

from iotdb_cluster.backup.capture import BARRIER_MS, Capturer
from iotdb_cluster.backup.creation import BackupCreation
from iotdb_cluster.backup.destinations import check_destination
from iotdb_cluster.backup.job_steps import (
    BRIEF_RETRIES,
    lock_holder,
    open_repository,
    reporting_faults,
    snapshots_in_use,
)
from iotdb_cluster.backup.jobs import Job, JobRunner
from iotdb_cluster.backup.repository.layout import Repository
from iotdb_cluster.backup.repository.pruning import Pruning, ScheduledPrune, index_cache
from iotdb_cluster.backup.repository.stores import RetryPolicy
from iotdb_cluster.backup.workers import blocking
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import BACKUP_SCHEDULED, RunProgress, RunSchedule
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.nodetool import BackupResult, PruneResult
from iotdb_cluster.coordinator.access.audit import AuditLog
from iotdb_cluster.meta import MetaState
from iotdb_cluster.meta.backup_schedule import BackupSchedule, ScheduledRun
from iotdb_cluster.runtime.tasks import watched

SCHEDULE_TASK = "backup schedule"
WAIT_MS = 10_000  # of one request for the end of a run, which may take hours
CHECK_MS = 500  # between two checks that a run is still wanted


def is_current(state: MetaState, revision: int) -> bool:
    """Return whether the schedule has neither changed nor recorded a run since a revision."""
    return state.backup_schedule is not None and state.backup_schedule.revision == revision


async def open_scheduled(node: NodeContext, schedule: BackupSchedule, retries: RetryPolicy) -> Repository:
    """Open the schedule's repository. Raises CallerError if this node has none or another at that location.

    A run never creates one: on a node's own disk or below an empty mount point, nobody would look for it.
    """
    repository = await open_repository(node, schedule.repository, retries)
    if await reporting_faults(blocking(node.world, repository.identity)) != schedule.repository_id:
        text = (
            f"{schedule.repository} on this node is not the repository for which the schedule was set: "
            "mount that one, or run `set-schedule --repository` to use this one"
        )
        raise CallerError(Status.QUERY_PROCESS_ERROR, text)
    return repository


class ScheduleRunner:
    """Serves `BACKUP_SCHEDULED`. Each revision runs once, however many leaders ask for it."""

    def __init__(self, node: NodeContext, capturer: Capturer, jobs: JobRunner, audit: AuditLog) -> None:
        self._node = node
        self._capturer = capturer
        self._jobs = jobs
        self._audit = audit
        self._latest: dict[int, asyncio.Task[RunProgress]] = {}  # only one run, by its revision
        self._indexes = index_cache()
        node.calls.serve(BACKUP_SCHEDULED, self._serve)

    async def _serve(self, request: RunSchedule, deadline: Deadline) -> RunProgress:
        node, revision = self._node, request.revision
        if revision not in self._latest:
            await node.meta.barrier(deadline)
        schedule = node.meta.state.backup_schedule
        if schedule is None or schedule.revision != revision:
            return RunProgress()
        if revision not in self._latest:
            self._latest = {revision: node.tasks.start(self._run(schedule, request.began_ms), SCHEDULE_TASK)}
        run = self._latest[revision]
        await asyncio.wait([run], timeout=WAIT_MS / 1000)
        return run.result() if run.done() and not run.cancelled() else RunProgress()

    async def _run(self, schedule: BackupSchedule, began_ms: int) -> RunProgress:
        outcome = partial(ScheduledRun, self._node.id, began_ms)
        try:
            await open_scheduled(self._node, schedule, BRIEF_RETRIES)
            backup = await self._run_job("backup", self._back_up, schedule)
            if backup.is_repository_silent:
                return RunProgress(outcome(error=backup.failure), found_repository=False)
            if not isinstance(backup.result, BackupResult):
                return RunProgress(outcome(error=f"node {self._node.id}: {backup.failure}"))
            snapshot_id = backup.result.snapshot or ""
            prune = await self._run_job("prune", partial(self._prune, snapshot_id), schedule)
        except CallerError as error:  # or the schedule has changed, and then nobody asks for the outcome
            return RunProgress(outcome(error=error.message), found_repository=False)
        return RunProgress(outcome(snapshot=snapshot_id, prune_error=prune.failure))

    async def _run_job(
        self, name: str, work: Callable[[BackupSchedule, Job], Awaitable[Struct]], schedule: BackupSchedule
    ) -> Job:
        """Run a job and return it. If the schedule changes, cancel it and raise CallerError."""
        arguments = {"repository": schedule.repository}

        def run(job: Job) -> Awaitable[Struct]:
            return self._audit.run_operation(
                "schedule", "this machine", f"{name} job", arguments, reporting_faults(work(schedule, job))
            )

        job = self._jobs.run_scheduled(name, run, **arguments)
        return await watched(job, partial(self._require_current, schedule), CHECK_MS)

    def _require_current(self, schedule: BackupSchedule) -> None:
        if not is_current(self._node.meta.state, schedule.revision):
            raise CallerError(Status.QUERY_PROCESS_ERROR, "the backup schedule has changed")

    async def _begin(self, schedule: BackupSchedule, job: Job) -> Repository:
        """Open the repository for a job, which may have waited for hours, unless the schedule has changed."""
        await self._node.meta.barrier(self._node.deadline(BARRIER_MS))
        self._require_current(schedule)
        return await open_scheduled(self._node, schedule, RetryPolicy(on_outage=job.report_outage))

    async def _back_up(self, schedule: BackupSchedule, job: Job) -> BackupResult:
        repository = await self._begin(schedule, job)
        await check_destination(self._node, repository.location)
        return await BackupCreation(self._node, self._capturer, job).add_snapshot(repository, lock_holder(self._node))

    async def _prune(self, snapshot_id: str, schedule: BackupSchedule, job: Job) -> PruneResult:
        repository = await self._begin(schedule, job)
        in_use = snapshots_in_use(self._node.meta.state)
        scheduled = ScheduledPrune(snapshot_id, self._indexes)
        pruning = Pruning(repository, schedule.retention, (), in_use, False, job, scheduled)
        return await pruning.run(lock_holder(self._node))
