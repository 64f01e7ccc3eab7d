"""Runs an operator's long commands, such as a backup, one at a time, and tracks their progress."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field

from msgspec import Struct

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, Status, SystemFault
from iotdb_cluster.common.nodetool import JobProgress
from iotdb_cluster.runtime.tasks import cancel_and_wait

logger = logging.getLogger(__name__)

JOBS_KEPT_MAX = 16  # a client may poll for its result after later jobs have started
JOB_NUMBER_BITS = 48  # exact in any JSON reader
_WAITING = "waiting for a job of the backup schedule; `iotdb nodetool end-schedule` would stop that"


class SilentRepository(CallerError):
    """A job's repository has stopped responding to this node. Another node may still reach it."""


@dataclass(slots=True)
class Job:
    """A job's phase, its progress in that phase (`done` of `total`, in `unit`), and its result."""

    number: int
    name: str
    since_ms: float
    arguments: Mapping[str, object] = field(default_factory=dict)
    is_scheduled: bool = False  # started by the backup schedule, not by an operator
    phase: str = "begins"
    done: int = 0
    total: int = 0
    unit: str = "bytes"
    outage: str = ""  # why the job is waiting for its repository
    note: str = ""  # why the job is taking a slow way
    ended: bool = False
    failure: str = ""
    is_repository_silent: bool = False
    result: Struct | None = None

    def begin_phase(self, phase: str, total: int, unit: str) -> None:
        """Begin a new phase of the job that has `total` units of work."""
        self.phase, self.done, self.total, self.unit = phase, 0, total, unit

    def report_outage(self, reason: str) -> None:
        """Record why the job is waiting for its repository, or "" if it no longer is. May be called on any thread."""
        self.outage = reason

    def progress(self, now_ms: float) -> JobProgress:
        return JobProgress(
            job=self.number,
            name=self.name,
            arguments=self.arguments,
            seconds=round((now_ms - self.since_ms) / 1000, 3),
            phase=self.phase,
            done=self.done,
            total=self.total,
            unit=self.unit,
            outage=self.outage,
            note=self.note,
            ended=self.ended,
            failure=self.failure,
            result=self.result,
        )


class JobRunner:
    """Runs one job at a time, and keeps the latest ones.

    An operator cannot know when the schedule runs, so one job may wait behind a scheduled one.
    """

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._jobs = deque[Job](maxlen=JOBS_KEPT_MAX)
        self._started: list[tuple[Job, asyncio.Task[None]]] = []  # the latest job, and the one that it has waited for

    def _unfinished(self) -> list[tuple[Job, asyncio.Task[None]]]:
        return [(job, task) for job, task in self._started if not task.done()]

    def start(self, name: str, work: Callable[[Job], Awaitable[Struct]], /, **arguments: object) -> Job:
        """Start an operator's job in the background. `arguments` appear in its progress.

        Raises 411 if another such job is running.
        """
        for other, _ in self._unfinished():
            if not other.is_scheduled:
                raise CallerError(
                    Status.QUERY_PROCESS_ERROR,
                    f"a {other.name} is already running on this node: "
                    "wait for it with `iotdb nodetool job`, or stop it with `iotdb nodetool job --cancel`",
                )
        return self._add(name, work, arguments, is_scheduled=False)[0]

    async def run_scheduled(self, name: str, work: Callable[[Job], Awaitable[Struct]], /, **arguments: object) -> Job:
        """Run a job once no other is running, and return it when it has ended. It is cancelled with the caller."""
        while unfinished := self._unfinished():
            await asyncio.wait([task for _, task in unfinished])
        job, task = self._add(name, work, arguments, is_scheduled=True)
        try:
            await asyncio.wait([task])
        finally:
            await _stop(task)
        return job

    def _add(
        self,
        name: str,
        work: Callable[[Job], Awaitable[Struct]],
        arguments: Mapping[str, object],
        *,
        is_scheduled: bool,
    ) -> tuple[Job, asyncio.Task[None]]:
        # The first number is random, because a client may still poll for a job of this node's previous process.
        number = 1 + (self._jobs[-1].number if self._jobs else self._node.world.random.getrandbits(JOB_NUMBER_BITS))
        job = Job(number, name, self._node.world.clock.monotonic_ms(), arguments, is_scheduled)
        self._jobs.append(job)
        earlier = self._unfinished()
        task = asyncio.get_running_loop().create_task(self._run(job, work, [task for _, task in earlier]))
        self._started = [*earlier, (job, task)]
        return job, task

    async def _run(self, job: Job, work: Callable[[Job], Awaitable[Struct]], earlier: list[asyncio.Task[None]]) -> None:
        try:
            if earlier:
                job.note = _WAITING
                await asyncio.wait(earlier)
                job.note = ""
            job.result = await work(job)
        except CallerError as error:
            job.failure = error.message
            job.is_repository_silent = isinstance(error, SilentRepository)
        except (SystemFault, OSError) as error:
            job.failure = str(error)
        except Exception as error:
            job.failure = f"internal error: {error!r}"
            self._node.tasks.record_failure(job.name, error)
        except asyncio.CancelledError:
            job.failure = f"the {job.name} was cancelled, or the node is stopping"
            raise
        finally:
            job.ended = True
            if job.failure:
                logger.warning("%s failed: %s", job.name, job.failure)

    def progress(self, number: int | None = None) -> JobProgress:
        """Return the progress of a job, or raise 411. The default is a running job, else the operator's latest."""
        matching = [job for job in reversed(self._jobs) if number in (None, job.number)]
        if matching:
            job = min(matching, key=lambda job: (job.ended, job.is_scheduled))
            return job.progress(self._node.world.clock.monotonic_ms())
        if number is None:
            raise CallerError(Status.QUERY_PROCESS_ERROR, "no job has been started on this node")
        raise CallerError(Status.QUERY_PROCESS_ERROR, "the result of the job is unknown: the node may have restarted")

    async def cancel(self) -> JobProgress:
        """Cancel the latest job that has not ended, and return its progress once it has released its resources."""
        if not (unfinished := self._unfinished()):
            raise CallerError(Status.QUERY_PROCESS_ERROR, "no job is running on this node")
        job, task = unfinished[-1]
        await _stop(task)
        return job.progress(self._node.world.clock.monotonic_ms())

    async def close(self) -> None:
        await cancel_and_wait(*(task for _, task in self._started))


async def _stop(task: asyncio.Task[None]) -> None:
    await asyncio.sleep(0)  # a task that is cancelled before its first step would never mark its job as ended
    await cancel_and_wait(task)
