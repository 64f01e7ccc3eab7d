"""Records the progress, failures and busy time of a maintenance job. See docs/design/maintenance.md."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import NamedTuple

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.wording import rounded_duration
from iotdb_cluster.runtime.node_tasks import stops_node
from iotdb_cluster.runtime.world import Clock

logger = logging.getLogger(__name__)

OVERDUE_MS = 900_000  # far longer than an election, a restart, or the timeout of any step
FORGET_MS = 120_000  # a subject that is not attempted again for this long is gone, or has another leader
FAILING_SUBJECTS_MAX = 1_000  # for each job; further failures are only counted


class JobDelay(NamedTuple):
    """Work that has made no progress or, if there is an `error`, has failed each time. `subject` may be empty."""

    subject: str
    duration_ms: float
    error: str = ""


@dataclass(slots=True, eq=False)
class _Attempt:
    """A running round of a job, or its work on one subject."""

    activity: JobActivity
    subject: str
    parent: _Attempt | None
    progress_ms: float
    error: str = ""


@dataclass(slots=True)
class _FailureStreak:
    """The failures of a subject since its last success."""

    first_ms: float
    last_ms: float
    needed_ms: float  # when the job last attempted or postponed the subject
    error: str


_current_attempt = ContextVar[_Attempt | None]("maintenance_attempt", default=None)


def note_progress() -> None:
    """Record that the calling job has finished a piece of long work. Outside a job, this does nothing."""
    if (attempt := _current_attempt.get()) is not None:
        attempt.activity.advance(attempt)


def note_failure(reason: str) -> None:
    """Make the calling job's attempt count as failed, although it continues. Outside a job, this does nothing."""
    if (attempt := _current_attempt.get()) is not None:
        attempt.error = reason


class JobActivity:
    """What a job is doing, and how that has gone since the node started. All times are monotonic."""

    def __init__(self, name: str, clock: Clock) -> None:
        self._name = name
        self._clock = clock
        self._attempts: list[_Attempt] = []  # those that are running, the oldest first
        self._round: _Attempt | None = None
        self._round_task: asyncio.Task[object] | None = None
        self._unexpected: Exception | None = None  # of a subject in the running round
        self._streaks: dict[str, _FailureStreak] = {}  # by subject, the oldest first
        self._is_paused = False
        self._busy_ms = 0.0
        self._changed_ms = clock.monotonic_ms()  # when an attempt or a pause last began or ended
        self.failures = 0
        self.success_ms: float | None = None  # when a round last ended with nothing failing or blocked

    # --- for the job --------------------------------------------------------------------------------------------------

    @contextmanager
    def round(self, *retried: type[Exception]) -> Iterator[None]:
        """Record one round of the job, as an attempt without a subject."""
        began_ms = self._clock.monotonic_ms()
        with self.attempt("", *retried):
            self._round = self._attempts[-1]
            self._round_task = asyncio.current_task()
            yield
        unexpected, self._unexpected = self._unexpected, None
        if unexpected is not None:
            raise unexpected

        # Only a whole round that has passed over a subject shows that it needs no more work.
        for subject, streak in list(self._streaks.items()):
            if began_ms - streak.needed_ms > FORGET_MS and all(item.subject != subject for item in self._attempts):
                del self._streaks[subject]
        if not self._streaks and not self.delays():
            self.success_ms = self._clock.monotonic_ms()

    @contextmanager
    def attempt(self, subject: str, *retried: type[Exception]) -> Iterator[None]:
        """Record the work on one subject, such as a group. A `retried` error ends it as failed, and is not raised.

        If some errors are `retried`, the others are raised only at the end of the round, after the remaining subjects.
        """
        self._count_busy_time()
        attempt = _Attempt(self, subject, _current_attempt.get(), self._changed_ms)
        self._attempts.append(attempt)
        _current_attempt.set(attempt)
        level = logging.INFO
        try:
            yield
        except retried as error:
            attempt.error = str(error) or type(error).__name__
            level = logging.INFO if isinstance(error, CallerError) else logging.WARNING
        except Exception as error:
            attempt.error = type(error).__name__
            is_in_round = attempt.parent is self._round and asyncio.current_task() is self._round_task
            if not (retried and subject and is_in_round) or stops_node(self._name, error):
                self._record_failure(attempt, logging.DEBUG)  # `NodeTasks` logs it
                raise
            self._unexpected = error
        finally:
            if _current_attempt.get() is attempt:  # an abandoned coroutine is closed in the context of another task
                _current_attempt.set(attempt.parent)
            self.advance(attempt)
            self._count_busy_time()
            self._attempts.remove(attempt)

        if attempt.error:
            self._record_failure(attempt, level)
        else:
            self._streaks.pop(subject, None)

    def postpone(self, subject: str) -> None:
        """Keep the failures of a subject that still needs work, although this round does not attempt it."""
        if (streak := self._streaks.get(subject)) is not None:
            streak.needed_ms = self._clock.monotonic_ms()

    def advance(self, attempt: _Attempt) -> None:
        """Record the progress of an attempt, and of those that wait for it."""
        if attempt not in self._attempts:  # a task that the attempt has started can outlive it
            return
        now_ms = self._clock.monotonic_ms()
        enclosing: _Attempt | None = attempt
        while enclosing is not None:
            enclosing.progress_ms = now_ms
            enclosing = enclosing.parent
        if self._round is not None:  # it may be waiting for an attempt that an earlier round began
            self._round.progress_ms = now_ms

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Count a deliberate, limited wait of the whole job as neither busy nor blocked."""
        self._count_busy_time()
        self._is_paused = True
        try:
            yield
        finally:
            self._count_busy_time()
            self._is_paused = False
        note_progress()

    async def pause(self, pause_ms: float) -> None:
        with self.paused():
            await asyncio.sleep(pause_ms / 1000)

    async def limit_rate(self, size: int, bytes_per_s: float) -> None:
        """Pause as a rate limit requires, after `size` bytes since the last pause or the start of the attempt."""
        await self.pause(max(0.0, self._changed_ms + 1000 * size / bytes_per_s - self._clock.monotonic_ms()))

    def _count_busy_time(self) -> None:
        self._busy_ms = self.busy_ms
        self._changed_ms = self._clock.monotonic_ms()

    def _record_failure(self, attempt: _Attempt, level: int) -> None:
        """Count a failure. Log the first of a streak at `level`, and then a warning once in every `OVERDUE_MS`."""
        self.failures += 1
        now_ms = self._clock.monotonic_ms()
        label = f"{self._name} ({attempt.subject})" if attempt.subject else self._name
        if (streak := self._streaks.get(attempt.subject)) is None:
            if len(self._streaks) < FAILING_SUBJECTS_MAX:
                self._streaks[attempt.subject] = _FailureStreak(now_ms, now_ms, now_ms, attempt.error)
                logger.log(level, "the maintenance job %s failed, and will try again: %s", label, attempt.error)
            return

        if (now_ms - streak.first_ms) // OVERDUE_MS > (streak.last_ms - streak.first_ms) // OVERDUE_MS:
            duration = rounded_duration(now_ms - streak.first_ms)
            logger.warning("the maintenance job %s has kept failing for %s: %s", label, duration, attempt.error)
        streak.last_ms = streak.needed_ms = now_ms
        streak.error = attempt.error

    # --- for reports --------------------------------------------------------------------------------------------------

    @property
    def busy_ms(self) -> float:
        """The time for which the job has worked, or has waited for workers, disks or other nodes."""
        is_busy = self._attempts and not self._is_paused
        return self._busy_ms + (self._clock.monotonic_ms() - self._changed_ms if is_busy else 0)

    def delays(self, limit_ms: float | None = None) -> list[JobDelay]:
        """Return the work that has been blocked or failing for `limit_ms`, by default `OVERDUE_MS`."""
        now_ms = self._clock.monotonic_ms()
        limit_ms = OVERDUE_MS if limit_ms is None else limit_ms
        blocked = [item for item in self._attempts if now_ms - item.progress_ms >= limit_ms and not self._is_paused]
        waiting = [item.parent for item in blocked] + ([self._round] if len(blocked) > 1 else [])
        delays = [JobDelay(item.subject, now_ms - item.progress_ms) for item in blocked if item not in waiting]
        for subject, streak in self._streaks.items():
            if streak.last_ms - streak.first_ms >= limit_ms:
                delays.append(JobDelay(subject, streak.last_ms - streak.first_ms, streak.error))
        return delays
