"""Long computations on worker threads: each ends soon after nobody waits for it any more, and few run at a time.

Whatever may take long calls `interruption_point` between its steps, which are to take milliseconds. There it is ended
where it was given up, and waits where others are to go first; so it must hold no lock.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from typing import Any, TypeVar

from iotdb_cluster.common.limits import INLINE_WAIT_MS_MAX

T = TypeVar("T")


class Abandoned(Exception):
    """Nobody waits for this work any more. Only its worker thread sees it."""


class _Thread(threading.local):
    work: Work | None = None


_thread = _Thread()


def interruption_point() -> None:
    """Raises Abandoned where the work of this thread was given up; does nothing outside of workers."""
    work = _thread.work
    if work is not None:
        work.pause()


def is_inline() -> bool:
    """Whether this is small work on the event loop, which leaves to other threads what takes milliseconds."""
    return isinstance(_thread.work, InlineWork)


def counter_lock() -> AbstractContextManager[Any]:
    """Return a lock for updates of counters, which are so short that even the event loop may wait for them.

    It is reentrant because the garbage collector may run a finalizer that updates the same counters.
    """
    return threading.RLock()


class OrderlyLock:
    """A lock for which small work on the event loop waits a moment only; then it is given up."""

    def __init__(self) -> None:
        self._lock = threading.Lock()

    def __enter__(self) -> None:
        if not self._lock.acquire(timeout=INLINE_WAIT_MS_MAX / 1_000 if is_inline() else -1):
            raise Abandoned

    def __exit__(self, *_: object) -> None:
        self._lock.release()


def interruptible(items: Iterable[T]) -> Iterator[T]:
    """The items, with an interruption point in front of each."""
    for item in items:
        interruption_point()
        yield item


def thread_seconds() -> float:
    """The CPU time of this thread: it does not depend on what else runs."""
    return time.thread_time()


class Work:
    """A call on a worker thread."""

    def __init__(self) -> None:
        self.abandoned = False

    def run(self, call: Callable[..., T], *args: Any) -> T:
        """Carry it out, on this thread."""
        before, _thread.work = _thread.work, self
        try:
            return call(*args)
        finally:
            _thread.work = before

    def abandon(self) -> None:
        """Have it end at its next interruption point; from any thread."""
        self.abandoned = True

    def pause(self) -> None:
        if self.abandoned:
            raise Abandoned


class InlineWork(Work):
    """Work on the event loop: it is given up at the first interruption point after `limit_ms` of CPU time.

    The CPU time costs a system call, so it is looked at only once half of the limit has passed on the clock: the other
    half is counted from there, so that work which was held up by other processes is not given up for it.
    """

    def __init__(self, limit_ms: float) -> None:
        super().__init__()
        self._half_s = limit_ms / 2_000
        self._until = time.perf_counter() + self._half_s
        self._cpu_until = 0.0

    def pause(self) -> None:
        if time.perf_counter() < self._until:
            return
        now = thread_seconds()
        if not self._cpu_until:
            self._cpu_until = now + self._half_s
        elif now > self._cpu_until:
            raise Abandoned


class Lane:
    """So many works at a time; the others wait in their order."""

    def __init__(self, size: int) -> None:
        self._free = size
        self._lock = threading.Lock()
        self._waiting: deque[SharedWork] = deque()

    @property
    def crowded(self) -> bool:
        """Whether anybody waits."""
        return bool(self._waiting)

    def enter(self, work: SharedWork) -> None:
        """Wait for a place; raises Abandoned, without one, where the work is given up meanwhile."""
        with self._lock:
            if work.abandoned:
                raise Abandoned
            if self._free:
                self._free -= 1
                return
            self._waiting.append(work)
        work.gate.acquire()  # opened by `leave`, which hands its place over, or by `wake`
        if work.woken:
            raise Abandoned

    def leave(self) -> None:
        with self._lock:
            if self._waiting:
                self._waiting.popleft().gate.release()
            else:
                self._free += 1

    def wake(self, work: SharedWork) -> None:
        """The work was given up: it waits no longer."""
        with self._lock:
            if work in self._waiting:
                self._waiting.remove(work)
                work.woken = True
                work.gate.release()


class SharedWork(Work):
    """Work that shares its threads: it begins in the first lane, and goes on in the other if it takes long.

    There works take turns. So what takes a moment never waits for what takes minutes.
    """

    def __init__(self, first: Lane, long: Lane, turn_ms: float) -> None:
        super().__init__()
        self.gate = threading.Lock()
        self.gate.acquire()
        self.woken = False  # by `Lane.wake`
        self._first, self._long, self._turn_s = first, long, turn_ms / 1000
        self._lane: Lane | None = None
        self._until = 0.0

    def run(self, call: Callable[..., T], *args: Any) -> T:
        self._enter(self._first)
        try:
            return super().run(call, *args)
        finally:
            if self._lane is not None:
                self._lane.leave()

    def abandon(self) -> None:
        super().abandon()
        self._first.wake(self)
        self._long.wake(self)

    def pause(self) -> None:
        super().pause()
        now = time.monotonic()
        if now < self._until:
            return
        if self._lane is self._long and not self._long.crowded:
            self._until = now + self._turn_s
        else:
            self._enter(self._long)

    def _enter(self, lane: Lane) -> None:
        if self._lane is not None:
            self._lane.leave()
            self._lane = None
        lane.enter(self)
        self._lane = lane
        self._until = time.monotonic() + self._turn_s
