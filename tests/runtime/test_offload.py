"""The choice between the event loop and a worker thread."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from iotdb_cluster.runtime.offload import NO_WORKERS, UNBOUNDED_COST, ExecutorOffloader, run_by_cost
from iotdb_cluster.runtime.world import Pool, RealWorkers


@pytest.fixture
def workers() -> Iterator[RealWorkers]:
    with closing(RealWorkers()) as pools:
        yield pools


@pytest.mark.parametrize("cost", [0, 1])
def test_work_up_to_the_limit_runs_without_suspending(workers: RealWorkers, cost: float) -> None:
    with pytest.raises(StopIteration) as finished:
        run_by_cost(workers, cost, divmod, 7, 2).send(None)
    assert finished.value.value == (3, 1)


@pytest.mark.parametrize("cost", [65_537 / 65_536, UNBOUNDED_COST])
@pytest.mark.parametrize("pool", [Pool.SHORT, Pool.LONG])
async def test_work_above_the_limit_runs_in_the_given_pool(workers: RealWorkers, cost: float, pool: Pool) -> None:
    thread = await run_by_cost(workers, cost, threading.current_thread, pool=pool)
    assert pool.value in thread.name


@pytest.mark.parametrize("cost", [1, 2])
async def test_errors_reach_the_caller(workers: RealWorkers, cost: float) -> None:
    with pytest.raises(ZeroDivisionError):
        await run_by_cost(workers, cost, divmod, 1, 0)


async def test_an_executor_can_replace_the_workers() -> None:
    with ThreadPoolExecutor(1, "json") as executor:
        thread = await run_by_cost(ExecutorOffloader(executor), 2, threading.current_thread)
    assert thread.name.startswith("json")


async def test_costly_work_stays_on_the_loop_without_workers() -> None:
    assert await run_by_cost(NO_WORKERS, UNBOUNDED_COST, threading.get_ident) == threading.get_ident()
