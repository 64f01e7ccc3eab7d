"""A lightweight thread pool for one event loop.

Nearly every request hands work to a thread. That costs 70 us of CPU with the standard library's executor and 30 us
here, because a job has only one future, which belongs to the loop, and no locks of its own.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any, Generic, TypeVar

T = TypeVar("T")


class _Job(Generic[T]):
    """A call queued for a worker thread, with the future for its result."""

    __slots__ = ("call", "ended", "future", "loop", "unclaimed")

    def __init__(self, call: Callable[[], T]) -> None:
        self.call = call
        self.loop = asyncio.get_running_loop()
        self.future: asyncio.Future[T] = self.loop.create_future()
        # Popped atomically by either the thread that starts the job or the caller that cancels it.
        self.unclaimed = [True]
        self.ended = False

    def claim(self) -> bool:
        try:
            return self.unclaimed.pop()
        except IndexError:
            return False

    def run(self) -> None:
        """Run the call on this worker thread, and pass its result to the event loop."""
        result: Any = None
        failure: BaseException | None = None
        try:
            result = self.call()
        except BaseException as error:
            failure = error
        with suppress(RuntimeError):  # the loop is closed, so no caller is waiting
            self.loop.call_soon_threadsafe(self._end, result, failure)
        del self, failure  # the traceback has this frame: a cycle would keep the call's buffers until a collection

    def _end(self, result: T, failure: BaseException | None) -> None:
        self.ended = True
        if self.future.done():
            return
        if failure is None:
            self.future.set_result(result)
        else:
            self.future.set_exception(failure)


class Threads:
    """A pool of up to `size` threads, which are started on demand."""

    def __init__(self, size: int, name: str) -> None:
        self.open = 0  # jobs that wait or run
        self._size, self._name = size, name
        self._jobs: SimpleQueue[_Job[Any] | None] = SimpleQueue()
        self._threads: list[threading.Thread] = []

    async def run(self, call: Callable[[], T], abandon: Callable[[], None] | None = None) -> T:
        """Run a call on a worker thread and return its result.

        If the caller is cancelled, a queued call is dropped. A running call is awaited, after `abandon()` has been
        called to end it early.
        """
        job = _Job(call)
        self.open += 1
        if len(self._threads) < min(self.open, self._size):
            thread = threading.Thread(target=self._serve, name=f"{self._name}_{len(self._threads)}", daemon=True)
            self._threads.append(thread)
            thread.start()
        self._jobs.put(job)
        try:
            return await job.future
        except asyncio.CancelledError:
            if not job.claim() and not job.ended:
                if abandon is not None:
                    abandon()
                await _wait_until_ended(job)
            raise
        finally:
            self.open -= 1
            del job  # as in `_Job.run`

    def _serve(self) -> None:
        while (job := self._jobs.get()) is not None:
            if job.claim():
                job.run()
            del job  # frees the call's arguments

    def close(self) -> None:
        """Drop the queued calls, wait for the running ones, and stop the threads."""
        with suppress(Empty):
            while True:
                self._jobs.get_nowait()
        for _ in self._threads:
            self._jobs.put(None)
        for thread in self._threads:
            thread.join()


async def _wait_until_ended(job: _Job[Any]) -> None:
    """Wait until a job has ended, ignoring its result and any further cancellation of the caller."""
    while not job.ended:
        job.future = job.loop.create_future()
        with suppress(asyncio.CancelledError):
            await asyncio.wait([job.future])
        if job.future.done() and not job.future.cancelled():
            job.future.exception()
