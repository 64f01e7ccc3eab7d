"""Runs the maintenance jobs of a node, each in rounds and within its share of the time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

from iotdb_cluster.common.errors import check
from iotdb_cluster.runtime.idle import IdleRounds, pause
from iotdb_cluster.runtime.job_activity import JobActivity, JobDelay
from iotdb_cluster.runtime.node_tasks import NodeTasks
from iotdb_cluster.runtime.time_share import TimeShare
from iotdb_cluster.runtime.world import Clock

PAUSE_MS_MAX = 30_000  # that a share adds between two rounds; they may have been slow only because the node was busy


@dataclass(slots=True)
class MaintenanceJob:
    """Recurring background work. Its name appears in metrics and in the manual, so it must not change."""

    name: str
    run_round: Callable[[], Awaitable[None]]
    interval_ms: float | Callable[[], float]  # the pause before each round, unless the node is idle
    share: float  # of the elapsed time; 1 for work that writes depend on
    paces_itself: bool = False  # the job applies its share to the costly parts of a round, instead of the whole
    wakeup: asyncio.Event | None = None  # ends the pause; the round must clear it
    retried: tuple[type[Exception], ...] = ()  # expected failures of a round; `NodeTasks` reports any other error


class MaintenanceRunner:
    """The maintenance jobs of a node and their activities, by name. Each has a task, so that none holds up another."""

    def __init__(self, clock: Clock, idle: IdleRounds | None = None) -> None:
        self._clock = clock
        self._pause = pause if idle is None else idle.pause
        self.jobs: dict[str, MaintenanceJob] = {}
        self.activities: dict[str, JobActivity] = {}

    def add(self, job: MaintenanceJob) -> JobActivity:
        """Register a job before `start`, and return the activity in which it records its attempts."""
        check(job.name not in self.jobs, "two maintenance jobs are named %s", job.name)
        self.jobs[job.name] = job
        self.activities[job.name] = JobActivity(job.name, self._clock)
        return self.activities[job.name]

    def start(self, tasks: NodeTasks) -> None:
        for name in self.jobs:
            tasks.keep_running(name, partial(self.run, name))

    def overdue(self, limit_ms: float | None = None) -> dict[str, list[JobDelay]]:
        """Return the jobs that have been blocked or failing for too long, or for `limit_ms`."""
        return {name: delays for name, activity in self.activities.items() if (delays := activity.delays(limit_ms))}

    async def run(self, name: str) -> None:
        """Run the rounds of one job, until cancelled."""
        job, activity = self.jobs[name], self.activities[name]
        share = TimeShare(self._clock, job.share, pause_ms_max=PAUSE_MS_MAX)
        while True:
            pause_ms = max(job.interval_ms() if callable(job.interval_ms) else job.interval_ms, share.pause_ms)
            await self._pause(pause_ms, job.wakeup)

            began_ms = self._clock.monotonic_ms()
            with activity.round(*job.retried):
                await job.run_round()
            if not job.paces_itself:
                share.charge_if_repeated(began_ms)
