"""An in-process node that measures the CPU time of each event loop callback."""

from __future__ import annotations

import asyncio
import threading
import time
from asyncio.events import Handle
from dataclasses import replace
from pathlib import Path
from typing import Any

from iotdb_cluster.common import cache
from iotdb_cluster.node import ClusterNode
from iotdb_cluster.runtime.world import real_world
from iotdb_cluster.server.arguments import parse_arguments, read_settings

START_S_MAX = 60


def _describe_callback(handle: Handle) -> str:
    """Describe a loop callback, or its task if it is a task step."""
    task = getattr(handle._callback, "__self__", None)  # type: ignore[attr-defined]
    return repr(task)[:400] if isinstance(task, asyncio.Task) else repr(handle)[:400]


class WatchedNode:
    """A node that runs on a thread for the duration of a `with` block.

    `longest` holds the milliseconds and the description of the slowest callback since `reset`.
    """

    def __init__(self, directory: Path) -> None:
        self._settings = read_settings(parse_arguments(["-c", str(directory / "conf"), "-home", str(directory)]))
        self._thread = threading.Thread(target=self._run, name="watched node")
        self._serves = threading.Event()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._node: ClusterNode | None = None
        self._failure: BaseException | None = None
        self.longest: tuple[float, str] = (0.0, "")

    def reset(self) -> None:
        self.longest = (0.0, "")

    def __enter__(self) -> WatchedNode:
        self._plain = Handle._run
        watched, plain = self, self._plain

        def run(handle: Handle) -> None:
            if threading.current_thread() is not watched._thread:
                plain(handle)
                return
            began = time.thread_time()
            plain(handle)
            took_ms = (time.thread_time() - began) * 1_000
            if took_ms > watched.longest[0]:
                watched.longest = (took_ms, _describe_callback(handle))

        Handle._run = run  # type: ignore[method-assign]
        self._thread.start()
        assert self._serves.wait(START_S_MAX), "the node does not serve"
        if self._failure is not None:
            raise self._failure
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
        Handle._run = self._plain  # type: ignore[method-assign]

    @property
    def has_stopped_cleanly(self) -> bool:
        return not self._thread.is_alive() and self._failure is None

    def stop(self) -> None:
        if self._loop is not None and self._node is not None and self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._node.request_stop)
        self._thread.join(START_S_MAX)

    def _run(self) -> None:
        try:
            with asyncio.Runner(debug=False, loop_factory=asyncio.new_event_loop) as runner:
                runner.run(self._serve())
        except BaseException as error:  # re-raised by the waiting thread
            self._failure = error
        finally:
            self._serves.set()

    async def _serve(self) -> None:
        # A real node has its process to itself. This one must not manage the memory and caches of earlier tests.
        process = real_world()
        earlier_bytes = process.resident_bytes()
        world = replace(process, resident_bytes=lambda: max(0, process.resident_bytes() - earlier_bytes))
        self._loop = asyncio.get_running_loop()
        settings: Any = self._settings.settings
        try:
            with cache.earlier_caches_ignored():
                self._node = ClusterNode(world, settings)
                await self._node.run(on_serving=self._serves.set)
        finally:
            world.workers.close()
            world.caches.set_growth(1)  # the node has enlarged the caches of the whole process
