"""Decides whether work runs inline, on the event loop, or on a worker thread.

The *cost* of work is its size divided by the largest size that may run inline, for example
`len(body) / INLINE_MESSAGE_BYTES_MAX`. A cost of 1 is a few milliseconds; below that, the switch to a thread is not
worth its latency. If several sizes matter, the cost is the maximum of their ratios. The limits that several modules
share are defined here.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from concurrent.futures import Executor
from typing import Any, Protocol

from iotdb_cluster.common.limits import KIB, STATEMENT_CACHE_CHARS_MAX
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.runtime.world import Pool

UNBOUNDED_COST = math.inf  # for work that may take long regardless of its size
INLINE_MESSAGE_BYTES_MAX = 64 * KIB  # decoding a message from another node
INLINE_STATEMENT_CHARS_MAX = STATEMENT_CACHE_CHARS_MAX  # parsing or planning a statement; longer ones are not cached
INLINE_ITEMS_MAX = 500  # handling series, devices, tree nodes or columns one by one
INLINE_CONVERTED_MAX = 20_000  # converting values or strings as arrays


class Offloader(Protocol):
    """An executor of costly functions, usually the thread pools of `World.workers`."""

    async def run[T](self, work: Callable[..., T], *args: Any, pool: Pool) -> T: ...


def fits_inline(cost: float) -> bool:
    """Return whether work of this cost may run on the event loop. Use it only if `run_by_cost` cannot run the work."""
    return cost <= 1


async def run_by_cost[*Args, T](
    workers: Offloader, cost: float, work: Callable[[*Args], T], *args: *Args, pool: Pool = Pool.SHORT
) -> T:
    """Return `work(*args)`, computed without suspending if its cost is at most 1, and otherwise in `pool`."""
    if cost <= 1:
        return work(*args)
    return await workers.run(work, *args, pool=pool)


class ExecutorOffloader:
    """Runs work in an executor, by default the running loop's. It serves event loops other than the node's."""

    def __init__(self, executor: Executor | None = None) -> None:
        self._executor = executor

    async def run[T](self, work: Callable[..., T], *args: Any, pool: Pool) -> T:
        del pool
        return await asyncio.get_running_loop().run_in_executor(self._executor, work, *args)


class _NoWorkers:
    """Runs even costly work on the event loop. Within `Workers.inline`, it is abandoned if it takes too long."""

    async def run[T](self, work: Callable[..., T], *args: Any, pool: Pool) -> T:
        del pool
        interruption_point()
        return work(*args)


DEFAULT_EXECUTOR: Offloader = ExecutorOffloader()
NO_WORKERS: Offloader = _NoWorkers()
