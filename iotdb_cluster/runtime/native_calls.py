"""Runs long calls into native libraries, which support neither asyncio nor `interruption_point`."""

from __future__ import annotations

import asyncio
import ctypes
import importlib.util
import os
import sys
import threading
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from importlib.machinery import PathFinder
from queue import SimpleQueue
from typing import Any

from iotdb_cluster.runtime.cancellation import Abandoned, Work

INTERRUPT_EVERY_S = 0.02  # an interrupt is lost if it arrives just before the library starts its work
ENGINE_LIBRARIES = ("pyarrow.lib", "pyarrow._compute", "_duckdb")

_loading = threading.Lock()


class NativeCalls[Q]:
    """A runner of cancellable native calls on worker threads, one at a time. A call may request input from the loop.

    `submit` runs a function on a worker, `respond` serves a request on the event loop, and `interrupt` makes the
    library return early.
    """

    def __init__(
        self,
        submit: Callable[[Callable[[], Any]], Awaitable[Any]],
        respond: Callable[[Q], Awaitable[Any]],
        interrupt: Callable[[], None],
    ) -> None:
        self._submit, self._respond, self._interrupt = submit, respond, interrupt
        self._loop = asyncio.get_running_loop()
        self._work = Work()
        # Each holds at most one item: the thread waits for the response to its request.
        self._requests: asyncio.Queue[Q | None] = asyncio.Queue()
        self._responses: SimpleQueue[Any] = SimpleQueue()

    def request_input(self, request: Q) -> Any:
        """Send a request from the worker to the event loop and wait for the response. Raises Abandoned if cancelled."""
        self._work.pause()
        self._loop.call_soon_threadsafe(self._requests.put_nowait, request)
        response = self._responses.get()
        self._work.pause()
        return response

    async def run[T](self, call: Callable[[], T]) -> T:
        """Run a native call on a worker and return its result.

        On cancellation or an error in `respond`, the call is stopped first, and the runner must not be used again.
        """
        job: asyncio.Future[T] = asyncio.ensure_future(self._submit(lambda: self._work.run(call)))
        job.add_done_callback(lambda _: self._requests.put_nowait(None))
        try:
            while (request := await self._requests.get()) is not None:
                self._responses.put(await self._respond(request))
        except BaseException:
            await self._abandon(job)
            raise
        else:
            return job.result()
        finally:
            del job  # its error's traceback has this frame, and a cycle would keep the call's buffers

    async def _abandon(self, job: asyncio.Future[Any]) -> None:
        self._work.abandon()
        self._responses.put(Abandoned)
        job.cancel()  # drops a call that still waits for a thread; otherwise the job ends when the call does
        while not job.done():
            self._interrupt()
            with suppress(asyncio.CancelledError):
                await asyncio.wait([job], timeout=INTERRUPT_EVERY_S)
        if not job.cancelled():
            job.exception()


def load_engine_modules(modules: Sequence[str]) -> None:
    """Import modules that use DuckDB and Arrow. Concurrent imports of these libraries could see them half loaded."""
    with _loading:
        for library in ENGINE_LIBRARIES:
            preload(library)
        for module in modules:
            importlib.import_module(module)
        import pyarrow as pa

        pa.set_memory_pool(pa.system_memory_pool())  # the default pool keeps freed memory for each thread


def preload(module: str) -> None:
    """Load an extension module's shared library without the GIL, which `import` would hold for all that time."""
    package, _, name = module.rpartition(".")
    parent = importlib.util.find_spec(package) if package else None  # neither lookup imports the package
    spec = PathFinder.find_spec(name, None if parent is None else parent.submodule_search_locations)
    if module not in sys.modules and spec is not None and spec.origin is not None:
        # A failure is left for the import to report.
        ctypes.CDLL(None).dlopen(os.fsencode(spec.origin), sys.getdlopenflags())
