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
from typing import Any


class ThreadJob[T]:
    """A call queued for a worker thread, with the future for its result."""

    __slots__ = ("call", "ended", "future", "loop", "thread", "unclaimed")

    def __init__(self, call: Callable[[], T]) -> None:
        self.call = call
        self.loop = asyncio.get_running_loop()
        self.future: asyncio.Future[T] = self.loop.create_future()
        # Popped atomically by either the thread that starts the job or the caller that cancels it.
        self.unclaimed = [True]
        self.ended = False
        self.thread: threading.Thread | None = None  # that runs it; None again if the pool has left that behind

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
        self._jobs: SimpleQueue[ThreadJob[Any] | None] = SimpleQueue()
        self._threads: list[threading.Thread] = []

    async def run[T](self, call: Callable[[], T], abandon: Callable[[], None] | None = None) -> T:
        """Run a call on a worker thread and return its result.

        If the caller is cancelled, a queued call is dropped. A running call is awaited, after `abandon()` has been
        called to end it early.
        """
        job = self._submit(call)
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
            del job  # as in `ThreadJob.run`

    def _submit[T](self, call: Callable[[], T]) -> ThreadJob[T]:
        """Queue a call. The caller must decrement `open` when it stops waiting."""
        job = ThreadJob(call)
        if len(self._threads) < min(self.open + 1, self._size):
            self._add_thread()
        self.open += 1
        self._jobs.put(job)
        return job

    def _add_thread(self) -> None:
        thread = threading.Thread(target=self._serve, name=f"{self._name}_{len(self._threads)}", daemon=True)
        thread.start()
        self._threads.append(thread)

    def _replace_thread(self, job: ThreadJob[Any]) -> None:
        """Leave the thread of a running job behind, and start another. The former exits if the job ever ends."""
        self._threads = [thread for thread in self._threads if thread is not job.thread]
        job.thread = None
        self._add_thread()

    def _serve(self) -> None:
        thread = threading.current_thread()
        while (job := self._jobs.get()) is not None:
            if job.claim():
                job.thread = thread
                job.run()
                if job.thread is not thread:
                    return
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


async def _wait_until_ended(job: ThreadJob[Any]) -> None:
    """Wait until a job has ended, ignoring its result and any further cancellation of the caller."""
    while not job.ended:
        job.future = job.loop.create_future()
        with suppress(asyncio.CancelledError):
            await asyncio.wait([job.future])
        if job.future.done() and not job.future.cancelled():
            job.future.exception()
