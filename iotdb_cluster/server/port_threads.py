"""Ports of a node's process that have a thread with an event loop of their own, and reach the node through its loop."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any, TypeVar

logger = logging.getLogger(__name__)
T = TypeVar("T")

STOP_S_MAX = 2  # answers under way have so long when the node stops


async def uninterrupted(work: Coroutine[Any, Any, T]) -> T:
    """Return the result of `work`. A cancellation takes effect only afterwards, so the caller keeps its permits."""
    task = asyncio.create_task(work)
    try:
        await asyncio.wait([task])
    except asyncio.CancelledError:
        await asyncio.gather(task, return_exceptions=True)  # the client that would receive the outcome is gone
        raise
    return task.result()


class NodeLoop:
    """The event loop of the node, from another thread's."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()

    async def run(self, work: Coroutine[Any, Any, T]) -> T:
        """The result of `work`, which ends when this is cancelled. RuntimeError where the node has ended."""
        try:
            future = asyncio.run_coroutine_threadsafe(work, self._loop)
        except RuntimeError:
            work.close()
            raise
        return await asyncio.wrap_future(future)


class PortThread:
    """Runs `serve`, which a subclass has, until `close`. Made on the node's loop."""

    def __init__(self, name: str) -> None:
        self.node_loop = NodeLoop()
        self._name = name
        self._listens: Future[None] = Future()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._ended = asyncio.Event()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    async def serve(self, listens: Callable[[], None], ended: asyncio.Event) -> None:
        """Serve until `ended` is set; call `listens` once clients can connect. OSError where the port is taken."""
        raise NotImplementedError

    def start(self) -> None:
        """Returns when the port listens. OSError where it is taken."""
        self._thread.start()
        self._listens.result()

    def close(self) -> None:
        if self._loop is not None:
            with contextlib.suppress(RuntimeError):  # it has ended already
                self._loop.call_soon_threadsafe(self._ended.set)
        self._thread.join(STOP_S_MAX + 1)

    def _run(self) -> None:
        try:
            asyncio.run(self._serve())
        except BaseException as error:
            if self._listens.done():
                logger.exception("the %s port has stopped", self._name)
            else:
                self._listens.set_exception(error)

    async def _serve(self) -> None:
        self._loop = asyncio.get_running_loop()
        await self.serve(lambda: self._listens.set_result(None), self._ended)
