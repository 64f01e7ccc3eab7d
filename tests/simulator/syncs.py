"""Slow and stalled syncs of a simulated node's disk.

A worker's job runs in one step of the loop, so it cannot wait in the middle. A job that may sync waits before it starts
instead. If the node crashes meanwhile, the job runs up to its first sync, which leaves its writes on the disk unsynced.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from contextvars import Context, copy_context
from dataclasses import dataclass
from typing import Any, Final

from iotdb_cluster.runtime.world import Pool
from tests.simulator.disk import SimulatedDisk
from tests.simulator.loop import VirtualLoop

# The pools that sync, by the directories that are slow. The log may have a device of its own.
SYNCING_POOLS: Final = {
    "all": (Pool.LOG, Pool.UPKEEP, Pool.SYNC, Pool.BACKUP),
    "log": (Pool.LOG,),
    "data": (Pool.UPKEEP, Pool.SYNC, Pool.BACKUP),
}
STARTED_SHARE: Final = 0.75  # fraction of the waiting jobs that have reached their sync when the node crashes


@dataclass(slots=True, eq=False)
class _Job:
    work: Callable[[], Any]
    start: Callable[[], None]  # runs `work` and reports its result
    context: Context


class SlowSyncs:
    """The delay of one node's syncs. Like the disk, it outlasts restarts.

    Each job that syncs in `directories` waits for a time in the range `delay_ms`, and then for a stall to end.
    """

    def __init__(self, loop: VirtualLoop, disk: SimulatedDisk, rng: random.Random) -> None:
        self._loop = loop
        self._disk = disk
        self._random = rng
        self.directories = "all"
        self.delay_ms: tuple[float, float] | None = None
        self._is_stalled = False
        self._waiting: list[_Job] = []
        self._due: list[_Job] = []  # those that wait only for the stall to end

    @property
    def is_slow(self) -> bool:
        return self._is_stalled or self.delay_ms is not None

    def delays(self, pool: Pool) -> bool:
        """Return whether the jobs of this pool must be passed to `schedule`."""
        return self.is_slow and pool in SYNCING_POOLS[self.directories]

    def stall(self) -> None:
        """Let no job start until `resume`."""
        self._is_stalled = True

    def resume(self) -> None:
        """End a stall, and start the jobs that it held in their order."""
        self._is_stalled = False
        due, self._due = self._due, []
        for job in due:
            self._loop.call_soon(self._start, job, context=job.context)

    def schedule(self, work: Callable[[], Any], delay_s: float, start: Callable[[], None]) -> None:
        """Call `start`, which runs `work`, after `delay_s` and the duration of a sync."""
        job = _Job(work, start, copy_context())
        self._waiting.append(job)
        sync_ms = 0.0 if self.delay_ms is None else self._random.uniform(*self.delay_ms)
        self._loop.call_later(delay_s + sync_ms / 1000, self._start, job)

    def _start(self, job: _Job) -> None:
        if self._is_stalled and job in self._waiting:
            self._due.append(job)
            return
        if job in self._waiting:
            self._waiting.remove(job)
        job.start()

    def write_unsynced(self) -> None:
        """Run most waiting jobs up to their first sync. The node must crash immediately afterwards."""
        for job in self._waiting:
            if self._random.random() < STARTED_SHARE:
                job.context.copy().run(self._disk.run_until_sync, job.work)

    def forget(self) -> None:
        """Drop the waiting jobs of a node that has crashed."""
        self._waiting = []
        self._due = []
