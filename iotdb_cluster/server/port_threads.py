"""Runs a port on its own thread and event loop, and passes its work to the node's loop."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from functools import partial
from typing import Any

import uvloop

from iotdb_cluster.runtime.tasks import cancel_and_wait
from iotdb_cluster.runtime.turns import next_turn

logger = logging.getLogger(__name__)

STOP_S_MAX = 2  # time for responses in progress to finish when the node stops
STUCK_S = 60  # how long the node's loop may leave a probe unanswered
QUERIES_PER_TURN = 8  # of one port; a small query runs to its end without letting other tasks run


class _Job:
    """A coroutine for the node's loop. `task` belongs to that loop, and `waiter` to the port's."""

    __slots__ = ("is_done", "is_query", "task", "waiter", "work")
    task: asyncio.Task[Any]

    def __init__(self, work: Coroutine[Any, Any, Any], waiter: asyncio.Future[None], is_query: bool) -> None:
        self.work = work
        self.is_query = is_query
        self.waiter = waiter
        self.is_done = False


class NodeLoop:
    """Runs coroutines on the node's event loop for one port's loop.

    Waking another thread costs more than a small write, so the jobs of one loop iteration cross together, and so do
    their results.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._submitted: list[_Job] = []  # used by the port's thread
        self._running: dict[asyncio.Task[Any], _Job] = {}  # used by the node's thread, as are the next three
        self._finished: list[_Job] = []
        self._waiting_queries = deque[_Job]()
        self._starting_queries = 0  # whose first step is in the next turn
        self._probed_s: float | None = None  # when the unanswered probe was sent

    def is_stuck(self) -> bool:
        """Return whether the node's loop has not run since a call of this method `STUCK_S` ago. Never waits."""
        if (probed_s := self._probed_s) is not None:
            return time.monotonic() - probed_s > STUCK_S
        self._probed_s = time.monotonic()
        self.notify(self._answer_probe)
        return False

    def _answer_probe(self) -> None:
        self._probed_s = None

    async def run[T](self, work: Coroutine[Any, Any, T], *, interruptible: bool = True, is_query: bool = False) -> T:
        """Run a coroutine on the node's loop and return its result. Raises RuntimeError if the node has stopped.

        Cancelling the caller cancels interruptible work. Other work finishes first, so the caller keeps its permits.
        Only a few queries start in each turn, so that a flood of them does not delay other work.
        """
        port_loop = asyncio.get_running_loop()
        job = _Job(work, port_loop.create_future(), is_query)
        if not self._submitted:
            port_loop.call_soon(self._send_jobs)
        self._submitted.append(job)
        try:
            await job.waiter
        except asyncio.CancelledError:
            if interruptible:
                self._send_jobs()  # the job must arrive before its cancellation
                self.notify(partial(self._cancel, job))
            elif not job.is_done:
                job.waiter = port_loop.create_future()
                await job.waiter
            raise
        try:
            result: T = job.task.result()
        finally:
            del job.task  # an exception's traceback would form a cycle that keeps the request's body in memory
        return result

    def notify(self, callback: Callable[[], object]) -> None:
        """Call a function on the node's loop without waiting for it. Does nothing if the node has stopped."""
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(callback)

    async def cancel_jobs(self) -> None:
        """Cancel the jobs that a closed port has left, and wait until they end. Call this on the node's loop."""
        await next_turn()  # starts the jobs that the port submitted while it was closing
        while self._waiting_queries:
            self._waiting_queries.pop().work.close()
        await cancel_and_wait(*self._running)

    def _send_jobs(self) -> None:
        jobs, self._submitted = self._submitted, []
        try:
            self._loop.call_soon_threadsafe(self._start, jobs)
        except RuntimeError as error:
            for job in jobs:
                job.work.close()
                job.is_done = True
                if not job.waiter.done():
                    job.waiter.set_exception(error)

    def _cancel(self, job: _Job) -> None:
        if job in self._waiting_queries:
            self._waiting_queries.remove(job)
            job.work.close()
        elif hasattr(job, "task"):  # unless `cancel_jobs` has dropped it
            job.task.cancel()

    def _start(self, arrived: list[_Job]) -> None:
        jobs: list[_Job] = []
        for job in arrived:
            (self._waiting_queries if job.is_query else jobs).append(job)
        while self._waiting_queries and self._starting_queries < QUERIES_PER_TURN:
            self._starting_queries += 1
            jobs.append(self._waiting_queries.popleft())
        for job in jobs:
            job.task = task = self._loop.create_task(job.work)
            self._running[task] = job
        if jobs:
            self._loop.call_soon(self._collect, jobs)

    def _collect(self, jobs: list[_Job]) -> None:
        """Return the results of the jobs that have ended in their first step. A callback would take two more turns."""
        for job in jobs:
            self._starting_queries -= job.is_query
            if job.task.done():
                self._finish(job.task)
            else:
                job.task.add_done_callback(self._finish_later)
        if self._waiting_queries:
            self._start([])
        self._send_results()

    def _finish_later(self, task: asyncio.Task[Any]) -> None:
        if not self._finished:
            self._loop.call_soon(self._send_results)
        self._finish(task)

    def _finish(self, task: asyncio.Task[Any]) -> None:
        if not task.cancelled():
            task.exception()  # marks it as retrieved: the client may have disconnected
        self._finished.append(self._running.pop(task))

    def _send_results(self) -> None:
        jobs, self._finished = self._finished, []
        if jobs:
            with contextlib.suppress(RuntimeError):  # the port has closed
                jobs[0].waiter.get_loop().call_soon_threadsafe(_wake, jobs)


def _wake(jobs: list[_Job]) -> None:
    for job in jobs:
        job.is_done = True
        if not job.waiter.done():
            job.waiter.set_result(None)


class PortThread:
    """A thread with an event loop that runs a subclass's `serve` until `close`. Create it on the node's loop."""

    def __init__(self, name: str) -> None:
        self.node_loop = NodeLoop()
        self._name = name
        self._listening: Future[None] = Future()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stop = asyncio.Event()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    async def serve(self, on_listening: Callable[[], None], stop: asyncio.Event) -> None:
        """Serve until `stop` is set; call `on_listening` once clients can connect. Raises OSError if binding fails."""
        raise NotImplementedError

    def start(self) -> None:
        """Start the thread and wait until the port is listening. Raises OSError if the address is in use."""
        self._thread.start()
        self._listening.result()

    async def run_on_port(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine on the port's loop, unless the port has stopped. Call this on the node's loop."""
        if self._loop is None or self._loop.is_closed():
            work.close()
        else:
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self._loop))

    async def drain(self) -> None:
        """Finish the work that clients would not repeat, before the node stops serving. Most ports have none."""

    def close(self) -> None:
        if self._loop is not None:
            with contextlib.suppress(RuntimeError):  # it has ended already
                self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join(STOP_S_MAX + 1)

    def _run(self) -> None:
        try:
            uvloop.run(self._serve())
        except BaseException as error:
            if self._listening.done():
                logger.exception("the %s port has stopped", self._name)
            else:
                self._listening.set_exception(error)

    async def _serve(self) -> None:
        self._loop = asyncio.get_running_loop()
        await self.serve(lambda: self._listening.set_result(None), self._stop)
