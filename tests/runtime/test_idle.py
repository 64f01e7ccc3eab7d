"""An idle node runs its frequent checks together once a second, and returns to their intervals after any activity."""

import asyncio
from itertools import pairwise

import pytest

from iotdb_cluster.runtime.idle import IdleRounds
from tests.support.raft_drivers import run_virtual


class Node:
    """Ticks, and records the times in ms at which periodic checks run."""

    def __init__(self, *intervals_ms: int, tick_ms: int = 100) -> None:
        self.is_active = False
        self.cpu_s = 0.0
        self.wakeup = asyncio.Event()
        self.runs: dict[int, list[int]] = {interval_ms: [] for interval_ms in intervals_ms}
        self._loop = asyncio.get_running_loop()
        self._began_s = self._loop.time()
        self._idle = IdleRounds(tick_ms, lambda: self.cpu_s)
        self._tasks = [asyncio.create_task(work) for work in (self._tick(tick_ms), *map(self._check, intervals_ms))]

    async def _tick(self, tick_ms: int) -> None:
        while True:
            await asyncio.sleep(tick_ms / 1000)
            self._idle.tick(is_active=self.is_active)

    async def _check(self, interval_ms: int) -> None:
        while True:
            await self._idle.pause(interval_ms, self.wakeup if interval_ms == 200 else None)
            self.runs[interval_ms].append(round(1000 * (self._loop.time() - self._began_s)))
            if interval_ms == 200:
                self.wakeup.clear()

    async def watch(self, seconds: float) -> dict[int, list[int]]:
        self.runs = {interval_ms: [] for interval_ms in self.runs}
        await asyncio.sleep(seconds)
        return self.runs

    def stop(self) -> None:
        for task in self._tasks:
            task.cancel()


def gaps(times: list[int]) -> set[int]:
    return {later - earlier for earlier, later in pairwise(times)}


def test_checks_of_an_idle_node_share_one_round_per_second() -> None:
    async def main() -> None:
        node = Node(100, 200, 250, 2_000, 7_300)
        await asyncio.sleep(10.55)
        runs = await node.watch(20)
        assert runs[100] == runs[200] == runs[250] == list(range(11_000, 31_000, 1_000))
        assert gaps(runs[2_000]) == {2_000}
        assert set(runs[2_000]) < set(runs[100])
        assert gaps(runs[7_300]) == {7_300}
        node.stop()

    run_virtual(main)


@pytest.mark.parametrize("cause", ["raft", "cpu"])
def test_activity_restores_the_intervals_at_the_next_tick(cause: str) -> None:
    async def main() -> None:
        node = Node(100, 200, 500)
        await asyncio.sleep(10.25)
        node.is_active = cause == "raft"
        node.cpu_s += 0.06 if cause == "cpu" else 0
        runs = await node.watch(2)
        assert {interval_ms: times[0] for interval_ms, times in runs.items()} == {100: 10_300, 200: 10_300, 500: 10_500}
        assert all(gaps(times) == {interval_ms} for interval_ms, times in runs.items())
        node.stop()

    run_virtual(main)


def test_a_wakeup_ends_an_idle_pause_at_once() -> None:
    async def main() -> None:
        node = Node(200, 500)
        await asyncio.sleep(10.25)
        node.wakeup.set()
        assert await node.watch(1) == {200: [10_250, 11_000], 500: [11_000]}
        node.stop()

    run_virtual(main)


def test_a_check_that_is_more_frequent_than_the_ticks_keeps_its_interval() -> None:
    async def main() -> None:
        node = Node(100, 500, tick_ms=500)
        await asyncio.sleep(10.25)
        runs = await node.watch(5)
        assert (gaps(runs[100]), gaps(runs[500])) == ({100}, {1_000})
        node.stop()

    run_virtual(main)
