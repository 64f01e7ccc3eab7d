"""Helpers for asyncio tasks that have an owner: their failures are reported, and they end with the owner."""

from __future__ import annotations

import asyncio
import types
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterable
from itertools import count
from typing import Any

RECHECK_S = 0.01


class Tasks:
    """A set of background tasks. `fault` is called with the exception of any task that fails."""

    def __init__(self, fault: Callable[[BaseException], None]) -> None:
        self._fault = fault
        self._running: set[asyncio.Task[Any]] = set()

    def start[T](self, work: Coroutine[Any, Any, T], name: str = "") -> asyncio.Task[T]:
        """Run work in the background. Reports use its `name`, by default that of its function."""
        task = asyncio.get_running_loop().create_task(work, name=name or getattr(work, "__qualname__", None))
        self._running.add(task)
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        self._running.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._on_failure(task.get_name(), error)

    def _on_failure(self, _name: str, error: BaseException) -> None:
        self._fault(error)

    def cancel(self) -> None:
        """Cancel all tasks without waiting for them."""
        for task in self._running:
            task.cancel()

    async def wait(self) -> None:
        """Wait until no task is running."""
        while self._running:
            await asyncio.wait(self._running)

    async def close(self) -> None:
        """Cancel all tasks and wait until they have ended."""
        await cancel_and_wait(*self._running)


async def cancel_and_wait(*tasks: asyncio.Future[Any]) -> None:
    """Cancel tasks and wait until they have ended, ignoring their results and exceptions."""
    # Each is cancelled only once, because it may be waiting for a worker. But a cancellation that is already pending
    # may be that of the task's own timeout, which then withdraws it.
    undecided = [task for task in tasks if not _cancel_unless_pending(task)]
    pauses_s = count(RECHECK_S, RECHECK_S)  # equal pauses could meet every timeout of a polling task
    while undecided:
        await asyncio.wait(undecided, timeout=next(pauses_s))
        undecided = [task for task in undecided if not _cancel_unless_pending(task)]
    await asyncio.gather(*tasks, return_exceptions=True)


def _cancel_unless_pending(task: asyncio.Future[Any]) -> bool:
    """Cancel a task and return True, unless it is still handling an earlier cancellation."""
    if isinstance(task, asyncio.Task) and task.cancelling() and not task.done():
        return False
    task.cancel()
    return True


async def shielded[T](work: Awaitable[T]) -> T:
    """Return the result of work that continues if the caller is cancelled. Its owner must keep a reference to it.

    `asyncio.shield` would report a later exception to the loop even if the owner handles it.
    """
    future = asyncio.ensure_future(work)
    if not future.done():
        await asyncio.wait([future])
    return future.result()


@types.coroutine
def resumed[T](work: Coroutine[Any, Any, T], awaited: object) -> Generator[Any, None, T]:
    """Return the result of a coroutine that this task has just started with `send`, and that has yielded `awaited`."""
    while True:
        try:
            yield awaited
        except BaseException as error:  # a cancellation, or the failure of the awaited future
            try:
                awaited = work.throw(error)
            except StopIteration as stop:
                return stop.value  # type: ignore[no-any-return]
        else:
            return (yield from work)  # type: ignore[no-any-return]


async def completes_within(work: Awaitable[object], timeout_ms: float) -> bool:
    """Await `work` for at most `timeout_ms`, and return whether it completed."""
    try:
        async with asyncio.timeout(timeout_ms / 1000):
            await work
    except TimeoutError:
        return False
    return True


async def watched[T](work: Coroutine[Any, Any, T], check: Callable[[], None], interval_ms: float) -> T:
    """Return the result of `work`, calling `check` at intervals while it runs. An error of `check` cancels the work."""
    task = asyncio.get_running_loop().create_task(work)
    try:
        while not (await asyncio.wait([task], timeout=interval_ms / 1000))[0]:
            check()
        return task.result()
    finally:
        await cancel_and_wait(task)


async def concurrently[T](work: Iterable[Awaitable[T]]) -> list[T]:
    """Run awaitables like `asyncio.gather`. A single one needs no task."""
    items = list(work)
    return [await items[0]] if len(items) == 1 else await asyncio.gather(*items)


async def gather_all[T](work: Iterable[Awaitable[T]]) -> list[T]:
    """Run awaitables concurrently and return their results. The first error is raised only after all have ended."""
    results = []
    for outcome in await asyncio.gather(*work, return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome
        results.append(outcome)
    return results
