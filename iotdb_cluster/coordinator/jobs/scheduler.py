"""Runs continuous queries, refreshes of materialized views, links and scheduled backups on the meta leader."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable, Iterable
from typing import NamedTuple

from iotdb_cluster.cluster.replicas import NodeContext, leader_replica
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.compat.upgrades import needs_full_restart
from iotdb_cluster.coordinator.read.remote_cursors import QueryInterrupted
from iotdb_cluster.dialects.write_outcomes import WriteOutcome, outcome_of
from iotdb_cluster.meta import META_GROUP
from iotdb_cluster.query.budget import is_over_budget
from iotdb_cluster.runtime.tasks import completes_within

POLL_INTERVAL_MS = 1_000  # longest interval between two checks for leadership and due jobs
SCHEDULER_TASK = "job scheduler"


def is_permanent(error: CallerError) -> bool:
    """Return whether repeating a job with the same data and definitions would cause this error again."""
    return (
        outcome_of(error) is WriteOutcome.REJECTED
        and not isinstance(error, QueryInterrupted)
        and not is_over_budget(error)
    )


class RecurringJob(NamedTuple):
    """Work that is due in `delay_ms`. Only one job with the same `key` runs at a time.

    Unless it `writes` rows in this cluster, it also runs in read-only mode. Reports call it `title`, or by its key.
    """

    key: Hashable
    delay_ms: float
    run: Callable[[], Awaitable[None]]
    writes: bool = True
    title: str = ""

    @property
    def name(self) -> str:
        return self.title or (" ".join(map(str, self.key)) if isinstance(self.key, tuple) else str(self.key))


class JobScheduler:
    """Starts the jobs that its `sources` list as they become due, while this node leads the meta group."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._running: set[Hashable] = set()
        self.sources: list[Callable[[], Iterable[RecurringJob]]] = []
        self.reporters: list[Callable[[], Iterable[Finding]]] = []  # of the jobs that wait for a user's action

    @property
    def is_active(self) -> bool:
        """Whether all jobs may run on this node now."""
        return self.may_read and not self._node.meta.state.read_only

    @property
    def may_read(self) -> bool:
        """Whether the jobs that write no rows may run on this node now.

        After a full restart they wait until a registration has raised the level, so they need no flags of older levels.
        """
        state = self._node.meta.state
        return self._node.meta.leads and not state.restoring and not needs_full_restart(state)

    async def require_leadership(self, deadline: Deadline) -> None:
        """Raise CallerError unless this node leads the meta group, and then start the jobs that are due."""
        group = leader_replica(self._node.driver, META_GROUP)
        await self._node.meta.barrier(deadline)
        if not self._node.meta.leads:
            raise group.not_leader()
        self.start_due()

    async def run(self) -> None:
        while True:
            if (wait_ms := self.start_due()) is None:
                await self._node.meta.wait_for_change()
            else:
                await completes_within(self._node.meta.wait_for_change(), wait_ms)

    def start_due(self) -> float | None:
        """Start the jobs that are due. Return the delay until the next check in ms, or None if there are no jobs."""
        tasks, wait_ms = self._node.tasks, float(POLL_INTERVAL_MS)
        jobs: list[RecurringJob] = []
        is_complete = True
        for source in self.sources:
            try:
                jobs += source()
            except Exception as error:  # the jobs of the other sources must still run
                tasks.record_failure(SCHEDULER_TASK, error)
                is_complete = False

        for job in jobs:
            if not (self.is_active if job.writes else self.may_read):
                continue
            delay_ms = max(job.delay_ms, tasks.pause_ms(job.name)) if tasks.failures else job.delay_ms
            if delay_ms > 0:
                wait_ms = min(wait_ms, max(delay_ms, 1.0))
            elif job.key not in self._running:
                self._running.add(job.key)
                tasks.start(self._run_job(job), job.name)
        return wait_ms if jobs or not is_complete else None

    async def _run_job(self, job: RecurringJob) -> None:
        try:
            await job.run()
        except Exception as error:  # recorded before the job can start again, so that it waits
            self._node.tasks.record_failure(job.name, error)
        finally:
            self._running.discard(job.key)
