"""Worker threads: long tasks block no other work, and end soon after they are cancelled."""

from __future__ import annotations

import asyncio
import gc
import threading
import time
import weakref
from collections.abc import AsyncIterator, Callable

import pytest
import pytest_asyncio

from iotdb_cluster.common.limits import LONG_THREADS_FIRST, MAINTENANCE_THREADS, PASSWORD_THREADS, SHORT_THREADS
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.runtime.world import Pool, Workers, real_world

BUSY = 3 * LONG_THREADS_FIRST
TIMEOUT_S = 10  # generous for a busy machine; a failure would wait forever


@pytest_asyncio.fixture
async def workers() -> AsyncIterator[Workers]:
    world = real_world()
    yield world.workers
    world.workers.close()


class Computation:
    """A worker task that counts steps until it is interrupted."""

    def __init__(self) -> None:
        self.steps = 0
        self.ended = False

    def run(self) -> None:
        try:
            while True:
                self.steps += 1
                time.sleep(0.001)
                interruption_point()
        finally:
            self.ended = True


async def until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 - nothing else tells
        await asyncio.sleep(0.01)


async def test_long_worker_tasks_take_turns_and_do_not_block_new_tasks(workers: Workers) -> None:
    computations = [Computation() for _ in range(BUSY)]
    running = [asyncio.create_task(workers.run(item.run, pool=Pool.LONG)) for item in computations]
    async with asyncio.timeout(TIMEOUT_S):
        await until(lambda: all(item.steps for item in computations))
        for _ in range(5):
            assert await workers.run(threading.get_ident, pool=Pool.LONG)
        before = [item.steps for item in computations]
        await until(lambda: all(item.steps > steps for item, steps in zip(computations, before, strict=True)))
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)
    assert all(task.cancelled() for task in running)
    assert all(item.ended for item in computations), "who is cancelled waits for its worker"


async def test_full_worker_pool_does_not_block_other_pools(workers: Workers) -> None:
    gate = threading.Event()
    sizes = {Pool.SHORT: SHORT_THREADS, Pool.UPKEEP: MAINTENANCE_THREADS, Pool.PASSWORD: PASSWORD_THREADS, Pool.LOG: 1}
    try:
        for pool, size in sizes.items():
            full = [asyncio.create_task(workers.run(gate.wait, pool=pool)) for _ in range(size)]
            async with asyncio.timeout(TIMEOUT_S):
                for other in set(Pool) - {pool}:
                    await workers.run(threading.get_ident, pool=other)
            late = asyncio.create_task(workers.run(threading.get_ident, pool=pool))
            await asyncio.sleep(0.01)
            assert not late.done()
            late.cancel()  # it has not started, so the cancellation is immediate
            await asyncio.wait([late], timeout=TIMEOUT_S)
            assert late.cancelled()
            gate.set()
            await asyncio.gather(*full)
            gate.clear()
    finally:
        gate.set()


async def test_cancelled_caller_waits_for_an_uninterruptible_worker_task(workers: Workers) -> None:
    gate, begun = threading.Event(), threading.Event()

    def write() -> None:
        begun.set()
        gate.wait()

    running = asyncio.create_task(workers.run(write))
    try:
        assert await workers.run(begun.wait, TIMEOUT_S)
        for _ in range(5):
            running.cancel()
            await asyncio.sleep(0.001)
        assert not running.done()
    finally:
        gate.set()
    with pytest.raises(asyncio.CancelledError):
        await running


async def test_worker_returns_results_and_errors_and_keeps_no_references(workers: Workers) -> None:
    class Held:
        def fail(self) -> None:
            raise KeyError("of the call")

    held = Held()
    gone = weakref.ref(held)
    assert await workers.run(lambda item: type(item), held) is Held
    with pytest.raises(KeyError, match="of the call"):
        await workers.run(held.fail)
    del held
    await workers.run(threading.get_ident)
    gc.collect()
    assert gone() is None
    assert set(workers.open_tasks().values()) == {0}
