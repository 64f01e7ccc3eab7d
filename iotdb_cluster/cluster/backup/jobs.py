"""Runs an operator's long commands, such as a backup, one at a time, and tracks their progress."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, InvariantViolation, Status, SystemFault
from iotdb_cluster.runtime.tasks import cancel_and_wait

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class Job:
    """A job's phase, its progress in that phase (`done` of `total`, in `unit`), and its result."""

    number: int
    name: str
    since_ms: float
    phase: str = "begins"
    done: int = 0
    total: int = 0
    unit: str = "bytes"
    ended: bool = False
    failure: str = ""
    result: dict[str, Any] | None = None

    def begin_phase(self, phase: str, total: int, unit: str) -> None:
        """Begin a new phase of the job that has `total` units of work."""
        self.phase, self.done, self.total, self.unit = phase, 0, total, unit

    def dump(self, now_ms: float) -> dict[str, Any]:
        """Return the job's progress and result as a JSON-compatible dict."""
        return {
            "job": self.number,
            "name": self.name,
            "seconds": round((now_ms - self.since_ms) / 1000, 3),
            "phase": self.phase,
            "done": self.done,
            "total": self.total,
            "unit": self.unit,
            "ended": self.ended,
            "failure": self.failure,
            "result": self.result,
        }


class JobRunner:
    """Runs one job at a time, and keeps the last one. A failed job stops the node only if it violated an invariant."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._job: Job | None = None
        self._task: asyncio.Task[None] | None = None

    def start(self, name: str, work: Callable[[Job], Awaitable[dict[str, Any]]]) -> Job:
        """Start a job in the background. Raises 411 if another one is running."""
        if self._job is not None and not self._job.ended:
            raise CallerError(
                Status.QUERY_PROCESS_ERROR,
                f"a {self._job.name} is already running on this node: wait until it finishes",
            )
        number = 1 if self._job is None else self._job.number + 1
        job = self._job = Job(number, name, self._node.world.clock.monotonic_ms())
        self._task = asyncio.get_running_loop().create_task(self._run(job, work))
        return job

    async def _run(self, job: Job, work: Callable[[Job], Awaitable[dict[str, Any]]]) -> None:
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
            job.failure = "the node stopped"
            raise
        finally:
            job.ended = True
            if job.failure:
                logger.warning("%s failed: %s", job.name, job.failure)

    def progress(self) -> dict[str, Any]:
        """Return the progress of the running or last job. Raises 411 if there was none."""
        if self._job is None:
            raise CallerError(Status.QUERY_PROCESS_ERROR, "no job has been started on this node")
        return self._job.dump(self._node.world.clock.monotonic_ms())

    async def close(self) -> None:
        if self._task is not None:
            await cancel_and_wait(self._task)
