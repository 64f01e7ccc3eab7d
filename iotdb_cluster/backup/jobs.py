"""Runs an operator's long commands, such as a backup, one at a time, and tracks their progress."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field

from msgspec import Struct

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, InvariantViolation, Status, SystemFault
from iotdb_cluster.common.nodetool import JobProgress
from iotdb_cluster.runtime.tasks import cancel_and_wait

logger = logging.getLogger("iotdb_cluster.cluster.backup.jobs")

JOBS_KEPT_MAX = 16  # a client may poll for its result after later jobs have started
JOB_NUMBER_BITS = 48  # exact in any JSON reader


@dataclass(slots=True)
class Job:
    """A job's phase, its progress in that phase (`done` of `total`, in `unit`), and its result."""

    number: int
    name: str
    since_ms: float
    arguments: Mapping[str, object] = field(default_factory=dict)
    phase: str = "begins"
    done: int = 0
    total: int = 0
    unit: str = "bytes"
    outage: str = ""  # why the job is waiting for its repository
    note: str = ""  # why the job is taking a slow way
    ended: bool = False
    failure: str = ""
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
    """Runs one job at a time, and keeps the latest ones. A job stops the node only if it violates an invariant."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._jobs = deque[Job](maxlen=JOBS_KEPT_MAX)
        self._task: asyncio.Task[None] | None = None

    def start(self, name: str, work: Callable[[Job], Awaitable[Struct]], /, **arguments: object) -> Job:
        """Start a job in the background. `arguments` appear in its progress. Raises 411 if another one is running."""
        if self._jobs and not self._jobs[-1].ended:
            raise CallerError(
                Status.QUERY_PROCESS_ERROR,
                f"a {self._jobs[-1].name} is already running on this node: "
                "wait for it with `iotdb nodetool job`, or stop it with `iotdb nodetool job --cancel`",
            )
        # The first number is random, because a client may still poll for a job of this node's previous process.
        number = 1 + (self._jobs[-1].number if self._jobs else self._node.world.random.getrandbits(JOB_NUMBER_BITS))
        job = Job(number, name, self._node.world.clock.monotonic_ms(), arguments)
        self._jobs.append(job)
        self._task = asyncio.get_running_loop().create_task(self._run(job, work))
        return job

    async def _run(self, job: Job, work: Callable[[Job], Awaitable[Struct]]) -> None:
        try:
            job.result = await work(job)
        except CallerError as error:
            job.failure = error.message
        except (SystemFault, OSError) as error:
            job.failure = str(error)
        except Exception as error:
            job.failure = f"internal error: {error!r}"
            logger.exception("%s failed unexpectedly", job.name)
            if isinstance(error, InvariantViolation):
                self._node.fault(error)
        except asyncio.CancelledError:
            job.failure = f"the {job.name} was cancelled, or the node is stopping"
            raise
        finally:
            job.ended = True
            if job.failure:
                logger.warning("%s failed: %s", job.name, job.failure)

    def progress(self, number: int | None = None) -> JobProgress:
        """Return the progress of a job, by default the latest. Raises 411 if there is no such job."""
        for job in reversed(self._jobs):
            if number in (None, job.number):
                return job.progress(self._node.world.clock.monotonic_ms())
        if number is None:
            raise CallerError(Status.QUERY_PROCESS_ERROR, "no job has been started on this node")
        raise CallerError(Status.QUERY_PROCESS_ERROR, "the result of the job is unknown: the node may have restarted")

    async def cancel(self) -> JobProgress:
        """Cancel the running job, and return its progress once it has released its resources."""
        if self._task is None or self._task.done():
            raise CallerError(Status.QUERY_PROCESS_ERROR, "no job is running on this node")
        job, task = self._jobs[-1], self._task
        await asyncio.sleep(0)  # a task that is cancelled before its first step would never mark its job as ended
        await cancel_and_wait(task)
        return job.progress(self._node.world.clock.monotonic_ms())

    async def close(self) -> None:
        if self._task is not None:
            await cancel_and_wait(self._task)
