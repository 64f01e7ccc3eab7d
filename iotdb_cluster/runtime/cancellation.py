"""Cooperative cancellation and time slicing of long computations on worker threads.

A long computation calls `interruption_point` between steps that take milliseconds. There it stops if it has been
abandoned, and waits if other work must run first, so it must not hold a lock at that point.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from typing import Any

from iotdb_cluster.common.limits import INLINE_WAIT_MS_MAX


class Abandoned(Exception):
    """Raised inside a computation that was cancelled, or that took too long to run on the event loop."""


class _Thread(threading.local):
    work: Work | None = None


_thread = _Thread()


def interruption_point() -> None:
    """Let other work run, and raise Abandoned if this thread's work was cancelled. Does nothing outside a `Work`."""
    work = _thread.work
    if work is not None:
        work.pause()


def current_work() -> Work | None:
    """Return the work that this thread is running, if it is cancellable."""
    return _thread.work


def is_inline() -> bool:
    """Return whether the current work runs inline on the event loop, where it must not take milliseconds."""
    return isinstance(_thread.work, InlineWork)


def counter_lock() -> AbstractContextManager[Any]:
    """Return a lock for updates of counters, which are so short that even the event loop may wait for them.

    It is reentrant because the garbage collector may run a finalizer that updates the same counters.
    """
    return threading.RLock()


class InlineAwareLock:
    """A lock that inline work on the event loop waits for only briefly, before raising Abandoned."""

    def __init__(self) -> None:
        self._lock = threading.Lock()

    def __enter__(self) -> None:
        if not self._lock.acquire(timeout=INLINE_WAIT_MS_MAX / 1_000 if is_inline() else -1):
            raise Abandoned

    def __exit__(self, *_: object) -> None:
        self._lock.release()


def interruptible[T](items: Iterable[T]) -> Iterator[T]:
    """Yield the items, with an interruption point before each."""
    for item in items:
        interruption_point()
        yield item


def thread_seconds() -> float:
    """Return the CPU time of this thread, which does not depend on what else is running."""
    return time.thread_time()


class Work:
    """A cancellable computation, which `interruption_point` finds through the current thread."""

    def __init__(self) -> None:
        self.abandoned = False

    def run[T](self, call: Callable[..., T], *args: Any) -> T:
        """Run `call` on the current thread, with its interruption points controlled by this `Work` object."""
        before, _thread.work = _thread.work, self
        try:
            return call(*args)
        finally:
            _thread.work = before

    def abandon(self) -> None:
        """Make the work stop at its next interruption point. Safe to call from any thread."""
        self.abandoned = True

    def pause(self) -> None:
        """Act on an interruption point: raise Abandoned if the work was cancelled."""
        if self.abandoned:
            raise Abandoned


class InlineWork(Work):
    """Work on the event loop, which is abandoned at the first interruption point after `limit_ms` of CPU time.

    Waits for other threads and processes do not count. Reading the CPU time costs a system call, so it is read again
    only when enough wall time has passed to use up the rest.
    """

    def __init__(self, limit_ms: float) -> None:
        super().__init__()
        self._check_at = time.perf_counter() + limit_ms / 1_000
        self._cpu_until = thread_seconds() + limit_ms / 1_000

    def pause(self) -> None:
        if (now := time.perf_counter()) < self._check_at:
            return
        if (remaining_s := self._cpu_until - thread_seconds()) < 0:
            raise Abandoned
        self._check_at = now + remaining_s


class WorkSlots:
    """A FIFO semaphore that limits how many computations run at a time."""

    def __init__(self, size: int) -> None:
        self._free = size
        self._lock = threading.Lock()
        self._waiting: deque[SharedWork] = deque()

    @property
    def has_waiters(self) -> bool:
        """Whether any work is waiting for a slot."""
        return bool(self._waiting)

    def enter(self, work: SharedWork) -> None:
        """Wait for a permit. Raises Abandoned, without taking one, if the work is cancelled meanwhile."""
        with self._lock:
            if work.abandoned:
                raise Abandoned
            if self._free:
                self._free -= 1
                return
            self._waiting.append(work)
        work.gate.acquire()  # released by `leave`, which hands over its permit, or by `wake`
        if work.woken:
            raise Abandoned

    def leave(self) -> None:
        with self._lock:
            if self._waiting:
                self._waiting.popleft().gate.release()
            else:
                self._free += 1

    def wake(self, work: SharedWork) -> None:
        """Wake a cancelled work that is waiting for a permit."""
        with self._lock:
            if work in self._waiting:
                self._waiting.remove(work)
                work.woken = True
                work.gate.release()


class SharedWork(Work):
    """Time-sliced work. It starts in a slot of `first`, and moves to one of `long` after one time slice.

    Long computations take turns there, so that short work never waits for work that takes minutes.
    """

    def __init__(self, first: WorkSlots, long: WorkSlots, turn_ms: float) -> None:
        super().__init__()
        self.gate = threading.Lock()
        self.gate.acquire()
        self.woken = False  # by `WorkSlots.wake`
        self._first, self._long, self._turn_s = first, long, turn_ms / 1000
        self._slots: WorkSlots | None = None
        self._until = 0.0

    def run[T](self, call: Callable[..., T], *args: Any) -> T:
        self._enter(self._first)
        try:
            return super().run(call, *args)
        finally:
            if self._slots is not None:
                self._slots.leave()

    def abandon(self) -> None:
        super().abandon()
        self._first.wake(self)
        self._long.wake(self)

    def pause(self) -> None:
        super().pause()
        now = time.monotonic()
        if now < self._until:
            return
        if self._slots is self._long and not self._long.has_waiters:
            self._until = now + self._turn_s
        else:
            self._enter(self._long)

    def _enter(self, slots: WorkSlots) -> None:
        if self._slots is not None:
            self._slots.leave()
            self._slots = None
        slots.enter(self)
        self._slots = slots
        self._until = time.monotonic() + self._turn_s
