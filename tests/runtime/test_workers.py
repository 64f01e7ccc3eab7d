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
PATIENCE_S = 10  # generous for a busy machine; a failure would wait forever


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


async def test_new_work_goes_before_long_work_and_long_works_take_turns(workers: Workers) -> None:
    computations = [Computation() for _ in range(BUSY)]
    running = [asyncio.create_task(workers.run(one.run, pool=Pool.LONG)) for one in computations]
    async with asyncio.timeout(PATIENCE_S):
        await until(lambda: all(one.steps for one in computations))
        for _ in range(5):
            assert await workers.run(threading.get_ident, pool=Pool.LONG)
        before = [one.steps for one in computations]
        await until(lambda: all(one.steps > steps for one, steps in zip(computations, before, strict=True)))
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)
    assert all(task.cancelled() for task in running)
    assert all(one.ended for one in computations), "who is cancelled waits for its worker"


async def test_no_pool_waits_for_another(workers: Workers) -> None:
    gate = threading.Event()
    sizes = {Pool.SHORT: SHORT_THREADS, Pool.UPKEEP: MAINTENANCE_THREADS, Pool.PASSWORD: PASSWORD_THREADS, Pool.LOG: 1}
    try:
        for pool, size in sizes.items():
            full = [asyncio.create_task(workers.run(gate.wait, pool=pool)) for _ in range(size)]
            async with asyncio.timeout(PATIENCE_S):
                for other in set(Pool) - {pool}:
                    await workers.run(threading.get_ident, pool=other)
            late = asyncio.create_task(workers.run(threading.get_ident, pool=pool))
            await asyncio.sleep(0.01)
            assert not late.done()
            late.cancel()  # it has not started, so the cancellation is immediate
            await asyncio.wait([late], timeout=PATIENCE_S)
            assert late.cancelled()
            gate.set()
            await asyncio.gather(*full)
            gate.clear()
    finally:
        gate.set()


async def test_who_is_cancelled_again_and_again_waits_for_what_cannot_be_interrupted(workers: Workers) -> None:
    gate, begun = threading.Event(), threading.Event()

    def write() -> None:
        begun.set()
        gate.wait()

    running = asyncio.create_task(workers.run(write))
    try:
        assert await workers.run(begun.wait, PATIENCE_S)
        for _ in range(5):
            running.cancel()
            await asyncio.sleep(0.001)
        assert not running.done()
    finally:
        gate.set()
    with pytest.raises(asyncio.CancelledError):
        await running


async def test_a_thread_passes_on_what_its_call_ends_with_and_keeps_nothing_of_it(workers: Workers) -> None:
    class Held:
        def fail(self) -> None:
            raise KeyError("of the call")

    held = Held()
    gone = weakref.ref(held)
    assert await workers.run(lambda one: type(one), held) is Held
    with pytest.raises(KeyError, match="of the call"):
        await workers.run(held.fail)
    del held
    await workers.run(threading.get_ident)
    gc.collect()
    assert gone() is None
    assert set(workers.open_tasks().values()) == {0}
