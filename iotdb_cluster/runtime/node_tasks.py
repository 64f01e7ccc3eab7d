"""Runs a node's background tasks, and decides which failures stop the node. See docs/design/maintenance.md."""

from __future__ import annotations

import asyncio
import logging
import traceback
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from enum import StrEnum
from random import Random
from typing import Any, Final

from iotdb_cluster.common.backoff import Backoff
from iotdb_cluster.common.errors import CallerError, InvariantViolation, SystemFault, check
from iotdb_cluster.runtime.tasks import Tasks
from iotdb_cluster.runtime.world import Clock

logger = logging.getLogger(__name__)

RETRIES: Final = Backoff(1_000, 60_000)
STREAK_GAP_MS = 600_000  # a failure after this long without one begins a new streak
FAILED_TASKS_MAX = 1_000  # those that failed least recently are forgotten
REASON_CHARS_MAX = 300
_REPLICA_PACKAGES: Final = tuple(
    f"iotdb_cluster.{name}."
    for name in ("raft", "storage", "data", "cluster.log", "cluster.multiraft", "cluster.replicas")
)


class FatalTask(StrEnum):
    """The tasks that change a node's own log and replicas. After a failure, only a restart gives a known state."""

    LOG = "log writer"
    POSITIONS = "log positions"
    REPLICAS = "replica changes"
    SNAPSHOTS = "snapshot transfers"
    STAGING = "staging of slots"
    REPAIRS = "shard repairs"
    CHECKPOINTS = "checkpoints"
    COMPACTION = "compaction"
    SORTING = "memtable_sorting"
    UNDO_COPIES = "undo_copies"


_FATAL_NAMES: Final = frozenset(FatalTask)


def stops_node(task: str, error: BaseException) -> bool:
    """Return whether a task's error is a failure of the node's own consensus or storage."""
    if task in _FATAL_NAMES:
        return True
    if not isinstance(error, InvariantViolation):
        return False
    # Any task can call into a replica, for example to propose an entry, so the place of the violation decides.
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__) if frame.f_code is not check.__code__]
    return bool(frames) and frames[-1].f_globals["__name__"].startswith(_REPLICA_PACKAGES)


@dataclass(slots=True)
class TaskFailures:
    """The unexpected failures of one task. The times are monotonic."""

    count: int = 0
    streak: int = 0
    last_ms: float = 0.0
    retry_ms: float = 0.0
    reason: str = ""


class NodeTasks(Tasks):
    """A node's background tasks. A task fails alone, unless `is_fatal(name, error)`; then `stop(error)` is called."""

    def __init__(
        self,
        clock: Clock,
        random: Random,
        stop: Callable[[BaseException], None],
        is_fatal: Callable[[str, BaseException], bool] = stops_node,
    ) -> None:
        super().__init__(stop)
        self._clock = clock
        self._random = random
        self._is_fatal = is_fatal
        self.failures: dict[str, TaskFailures] = {}  # by task, the least recent first
        self.failure_count = 0

    def keep_running(self, name: str, run: Callable[[], Awaitable[object]]) -> None:
        """Run a loop in the background until it returns. After a failure, start it again after a growing pause."""
        self.start(self._repeat(name, run), name)

    async def _repeat(self, name: str, run: Callable[[], Awaitable[object]]) -> None:
        while True:
            try:
                await run()
                return
            except Exception as error:
                task = asyncio.current_task()
                if self._is_fatal(name, error) or (task is not None and task.cancelling()):  # its cleanup has failed
                    raise
                self.record_failure(name, error)
            await asyncio.sleep(self.pause_ms(name) / 1000)

    def _on_failure(self, name: str, error: BaseException) -> None:
        self.record_failure(name, error)

    def on_loop_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Report the exception of a callback, such as a timer, like that of a task. Other errors are only logged."""
        if "handle" in context and "exception" in context:
            self.record_failure("timers", context["exception"])
        else:
            loop.default_exception_handler(context)

    def record_failure(self, name: str, error: BaseException) -> None:
        """Log an error that a task did not expect and keep it for `iotdb doctor`, or stop the node if it is fatal."""
        if self._is_fatal(name, error):
            self._fault(error)
            return
        now_ms = self._clock.monotonic_ms()
        failures = self.failures[name] = self.failures.pop(name, TaskFailures())
        if len(self.failures) > FAILED_TASKS_MAX:
            del self.failures[next(iter(self.failures))]

        self.failure_count += 1
        failures.count += 1
        failures.streak = 1 + (failures.streak if now_ms - failures.last_ms < STREAK_GAP_MS else 0)
        failures.last_ms = now_ms
        failures.retry_ms = now_ms + RETRIES.pause_ms(failures.streak, self._random)
        failures.reason = _reason(error)
        if failures.streak.bit_count() == 1:  # a task that fails every second must not fill the log
            logger.error("the task '%s' failed (%d in a row), and is retried", name, failures.streak, exc_info=error)

    def pause_ms(self, name: str) -> float:
        """Return how long a task must still wait after its latest failure before it is started again."""
        failures = self.failures.get(name)
        return 0.0 if failures is None else max(0.0, failures.retry_ms - self._clock.monotonic_ms())


def _reason(error: BaseException) -> str:
    """Describe an error for reports that leave the node. The text of an unknown one may quote rows or secrets."""
    is_for_operators = isinstance(error, CallerError | SystemFault | OSError)
    return (is_for_operators and str(error)[:REASON_CHARS_MAX]) or type(error).__name__
