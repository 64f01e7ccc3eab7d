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
