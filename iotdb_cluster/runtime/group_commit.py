"""Group commit: schedules concurrent writes so that they start together, in batches called rounds.

A round costs messages, syncs and wake-ups almost regardless of its size. A write without concurrent ones starts at
once. Writes that arrive during a round wait for its end and form the next one.

Clients that send a request as soon as they have the previous response would then alternate in half-empty rounds. So the
next round may also *gather*: wait for as many writes as were in progress at the same time during the previous one.
Gathering is suspended while it keeps timing out, as it does if writes arrive independently of each other.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

# The round in progress may be waiting for a lost leader. The next one waits for it twice as long as the previous round
# took, within these limits.
WAIT_MS_MIN, WAIT_MS_MAX = 10.0, 50.0
GATHER_MS_MAX = 20.0
GATHER_WRITES_MAX = 16  # a round of this size has little left to gain
IDLE_MS = 50.0  # this long after a round has ended, its writers are no longer expected
# Gathering needs a positive credit. It continues if at most one attempt in five times out; otherwise it is only tried
# in every sixteenth round.
CREDIT_MAX, ROUND_CREDIT, GATHERED_CREDIT, TIMEOUT_CREDIT = 64, 1, 4, -15


class Round:
    """Writes that start together; `unfinished` counts those that have not called `GroupCommit.finish`."""

    __slots__ = ("started_ms", "unfinished")

    def __init__(self, unfinished: int = 0) -> None:
        self.unfinished = unfinished
        self.started_ms = 0.0


class GroupCommit[T]:
    """A scheduler that batches concurrent writes into rounds.

    A write calls `start_alone`, then `enqueue` if that returned None, and `finish` in either case.
    """

    def __init__(
        self,
        now_ms: Callable[[], float],
        start: Callable[[list[T]], None],
        bytes_max: int,
        gather_rounds: Callable[[], float],
        *,
        merges: bool,
    ) -> None:
        """Create a scheduler that calls `start(writes)` for queued writes, at the latest when they reach `bytes_max`.

        `start` must not raise. `gather_rounds()` returns how long a round may gather, in durations of the previous
        round, or 0 for never. If `start` `merges` writes, waiting always pays off. Otherwise writes wait only in a
        steady flow that can be gathered.
        """
        self._loop = asyncio.get_running_loop()
        self._now_ms = now_ms
        self._start_writes = start
        self._bytes_max = bytes_max
        self._gather_rounds = gather_rounds
        self._merges = merges
        self._current = Round()  # earlier, overdue rounds do not delay new writes
        self._next = Round()
        self._queue: list[T] = []
        self._bytes = 0
        self._timer: asyncio.TimerHandle | None = None
        self._concurrent = 0  # the most writes in progress or queued at a time, since the current round started
        self._expected = 0  # writes that the next round gathers
        self._credit = CREDIT_MAX
        self._ended_ms, self._took_ms = -math.inf, 0.0  # end time and duration of the last finished round

    def start_alone(self) -> Round | None:
        """Start a round for one write, unless the write has to wait."""
        if self._queue:
            return None
        now_ms = self._now_ms()
        is_flowing = now_ms - self._ended_ms < IDLE_MS
        if self._current.unfinished:
            if self._merges or (is_flowing and self._credit > 0):
                return None
        elif self._expected and is_flowing:
            return None
        self._begin(Round(1), now_ms, ROUND_CREDIT)
        return self._current

    def enqueue(self, write: T, size: int) -> Round:
        """Add a write of `size` bytes to the next round, which may start before this returns."""
        write_round, in_progress = self._next, self._current.unfinished
        write_round.unfinished += 1
        self._queue.append(write)
        self._bytes += size
        self._concurrent = max(self._concurrent, in_progress + len(self._queue))
        if self._bytes >= self._bytes_max:
            self._start()
        elif not in_progress:
            self._gather()
        elif self._timer is None:
            wait_ms = min(max(WAIT_MS_MIN, 2 * self._took_ms), WAIT_MS_MAX)
            self._timer = self._loop.call_later(wait_ms / 1000, self._start)
        return write_round

    def finish(self, write_round: Round) -> None:
        """Report that a write has ended, or that its caller has stopped waiting."""
        write_round.unfinished -= 1
        if write_round.unfinished or write_round is self._next:
            return
        self._ended_ms = self._now_ms()
        self._took_ms = self._ended_ms - write_round.started_ms
        if write_round is not self._current:
            return
        if self._concurrent > 1 and self._credit > 0 and self._gather_rounds():
            self._expected = min(self._concurrent, GATHER_WRITES_MAX)
        if self._queue:
            self._cancel_timer()
            self._gather()

    def _gather(self) -> None:
        if len(self._queue) >= self._expected:
            self._start(GATHERED_CREDIT if self._expected else ROUND_CREDIT)
        elif self._timer is None:
            gather_ms = min(self._took_ms * self._gather_rounds(), GATHER_MS_MAX)
            self._timer = self._loop.call_later(gather_ms / 1000, self._start, TIMEOUT_CREDIT)

    def _start(self, credit: int = ROUND_CREDIT) -> None:
        self._cancel_timer()
        writes, self._queue, self._bytes = self._queue, [], 0
        self._begin(self._next, self._now_ms(), credit)
        self._next = Round()
        self._start_writes(writes)

    def _begin(self, new_round: Round, now_ms: float, credit: int) -> None:
        new_round.started_ms = now_ms
        self._current, self._concurrent, self._expected = new_round, new_round.unfinished, 0
        self._credit = min(self._credit + credit, CREDIT_MAX)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
