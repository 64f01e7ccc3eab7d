"""Waiting clients take turns, and cancellation never loses a permit."""

import asyncio
from collections import Counter
from random import Random

from iotdb_cluster.runtime.fair_pool import FairPool


async def test_fair_pool_serves_waiting_clients_in_round_robin_order() -> None:
    pool, order = FairPool(1, 1), []

    async def work(client: str) -> None:
        async with pool.permit(client):
            order.append(client)
            await asyncio.sleep(0)

    await asyncio.gather(*map(work, "aaaaabbc"))
    assert "".join(order) == "aabcabaa"


async def test_fair_pool_keeps_its_limits_when_tasks_are_cancelled() -> None:
    pool, random, running, peaks = FairPool(3, 2), Random(1), Counter[str](), set()

    async def work(client: str) -> None:
        async with pool.permit(client):
            running[client] += 1
            peaks.add((running.total(), running[client]))
            try:
                await asyncio.sleep(0)
            finally:
                running[client] -= 1

    for _ in range(100):
        peaks.clear()
        tasks = [asyncio.create_task(work(client)) for client in "aaaabbbc"]
        for task in random.sample(tasks, 5):
            await asyncio.sleep(0)
            task.cancel()
        assert not any(isinstance(result, Exception) for result in await asyncio.gather(*tasks, return_exceptions=True))
        assert tuple(map(max, zip(*peaks, strict=True))) == (3, 2)


async def test_a_task_with_several_permits_starts_in_its_turn_and_holds_all_of_them() -> None:
    pool = FairPool(4, 4)
    assert pool.try_acquire("a", 3)
    assert pool.try_acquire("b", 3)
    large, small = (asyncio.create_task(pool.wait("c", permits)) for permits in (3, 1))
    await asyncio.sleep(0)
    assert pool.rounds_ahead("c") == 1
    assert pool.rounds_ahead("d") == 0.5
    pool.release("a", 3)
    await large
    assert not small.done()
    pool.release("c", 3)
    await small
    assert not pool.try_acquire("d")


def test_a_task_that_exceeds_the_share_of_its_client_leaves_the_other_permits_free() -> None:
    pool = FairPool(3, 2)
    for _ in range(2):
        assert [pool.try_acquire(*task) for task in [("a", 1), ("a", 11), ("a", 1)]] == [True, True, False]
        assert [pool.try_acquire(client) for client in "bc"] == [True, False]
        for task in ("a", 1), ("b", 1), ("a", 11):
            pool.release(*task)
