"""Blocking calls to places outside the node, such as a backup repository, which may never return.

A thread cannot be interrupted, so the thread of a call that hangs is left behind, and another takes its place. If the
call returns after all, it raises `Abandoned`, so that the work does not touch what its caller has released.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from iotdb_cluster.runtime.cancellation import Abandoned, Work, current_work
from iotdb_cluster.runtime.threads import ThreadJob, Threads

SILENCE_S_MAX = 180.0  # of one call; file servers take about 90 s to recover from a restart
CANCEL_GRACE_S = 2.0  # the same, after the caller was cancelled
CHECK_S = 0.5
HUNG_CALLS_PER_PLACE_MAX = 16  # so that one dead place cannot take the threads of the others
HUNG_CALLS_MAX = 256


class NoResponse(OSError):
    """A place outside the node has not answered a call."""


class _OutsideWork(Work):
    """Work on a thread that records its current outside call. `hung` counts the abandoned calls of a pool by place."""

    def __init__(self, hung: Counter[str], lock: threading.Lock) -> None:
        super().__init__()
        self._hung = hung
        self._lock = lock
        self.since_s = 0.0
        self.limit_s = math.inf
        self.is_left = False
        self.place = ""

    def pause(self) -> None:
        self.since_s = time.monotonic()  # a call that retries, or waits for its turn, has its own limit
        super().pause()

    def admit(self, place: str) -> None:
        """Raise unless this work may begin something new at a place."""
        with self._lock:
            if self.is_left:
                raise Abandoned
            if self._hung[place] >= HUNG_CALLS_PER_PLACE_MAX:
                raise _no_response(place, f"{self._hung[place]} earlier calls still wait for it")
            if self._hung.total() >= HUNG_CALLS_MAX:
                raise NoResponse(f"{HUNG_CALLS_MAX} calls to other places have never returned: restart the node")

    def call[T](self, place: str, call: Callable[[], T], extra_s: float) -> T:
        with self._lock:
            self.place = place
            self.since_s = time.monotonic()
            self.limit_s = SILENCE_S_MAX + extra_s
        try:
            return call()
        finally:
            with self._lock:
                self.place = ""
                if self.is_left:
                    self._hung -= Counter([place])
                    raise Abandoned


def _no_response(place: str, evidence: str) -> NoResponse:
    return NoResponse(f"{place} does not respond ({evidence}): check its server, and the mount or the network")


def call_outside[T](place: str, call: Callable[..., T], *args: Any, extra_s: float = 0.0) -> T:
    """Make a blocking call to a place, which errors name. A large transfer may take `extra_s` longer than others.

    On the threads of an `OutsideThreads`, the work's caller gets `NoResponse` if the call hangs. Until it returns, the
    call may use nothing that the caller releases.
    """
    work = current_work()
    if isinstance(work, _OutsideWork) and not work.place:
        work.admit(place)
        return work.call(place, partial(call, *args), extra_s)
    return call(*args)


def clean_up_outside(place: str, call: Callable[[], None]) -> None:
    """Like `call_outside`, for a call that releases something, such as a file, and is therefore never refused."""
    work = current_work()
    if isinstance(work, _OutsideWork) and not (work.place or work.is_left):
        work.call(place, call, 0.0)
    else:
        call()


class OutsideThreads(Threads):
    """A pool of threads for work that uses `call_outside`."""

    def __init__(self, size: int, name: str) -> None:
        super().__init__(size, name)
        self._hung = Counter[str]()
        self._lock = threading.Lock()

    async def run_watched[T](self, call: Callable[[], T]) -> T:
        """Run a call on a worker thread and return its result. Raises NoResponse if an outside call hangs.

        A cancelled caller waits until the work has stopped, or is in an outside call that does not return promptly.
        """
        work = _OutsideWork(self._hung, self._lock)
        job = self._submit(partial(work.run, call))
        try:
            while not (await asyncio.wait([job.future], timeout=CHECK_S))[0]:
                if error := self._leave_if_silent(job, work):
                    raise error
            return job.future.result()
        except asyncio.CancelledError:
            if not job.claim():
                work.abandon()
                await self._wait_or_leave(job, work)
            raise
        finally:
            self.open -= 1
            if not job.future.cancel():
                job.future.exception()  # a cancelled caller has not retrieved it
            del job  # as in `ThreadJob.run`

    async def _wait_or_leave(self, job: ThreadJob[Any], work: _OutsideWork) -> None:
        while not job.ended:
            if self._leave_if_silent(job, work, CANCEL_GRACE_S):
                return
            with suppress(asyncio.CancelledError):
                await asyncio.wait([job.future], timeout=CHECK_S)

    def _leave_if_silent(self, job: ThreadJob[Any], work: _OutsideWork, limit_s: float = math.inf) -> NoResponse | None:
        """Give up a job whose call has exceeded its own limit or `limit_s`, and return the error for its caller."""
        with self._lock:  # the call cannot return meanwhile
            silence_s = time.monotonic() - work.since_s
            if not work.place or silence_s < min(limit_s, work.limit_s):
                return None
            work.is_left = True
            work.abandon()
            self._hung[work.place] += 1
            self._replace_thread(job)
            return _no_response(work.place, f"a call has not returned for {silence_s:.0f} s")
