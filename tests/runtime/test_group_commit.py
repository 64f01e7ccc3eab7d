"""Which writes share a round, and how long a write can be made to wait, in virtual time."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable

import pytest

from iotdb_cluster.runtime.group_commit import (
    GATHER_MS_MAX,
    GATHER_WRITES_MAX,
    IDLE_MS,
    WAIT_MS_MAX,
    WAIT_MS_MIN,
    GroupCommit,
    Round,
)
from tests.support.raft_drivers import run_virtual

BYTES_MAX = 1_000
ROUND_MS = 3.0


def now_ms() -> float:
    return 1000 * asyncio.get_running_loop().time()


def release(waiters: list[asyncio.Future[None]]) -> None:
    for waiter in waiters:
        if not waiter.done():
            waiter.set_result(None)


class Writes:
    """Writes through a `GroupCommit`; records the size of each round and the wait of each write."""

    def __init__(self, gather_rounds: float, merges: bool) -> None:
        self._commit = GroupCommit(now_ms, release, BYTES_MAX, lambda: gather_rounds, merges=merges)
        self.rounds: Counter[Round] = Counter()
        self.waits_ms: list[float] = []

    async def write(self, takes_ms: float = ROUND_MS, size: int = 1) -> float:
        began_ms = now_ms()
        released = asyncio.get_running_loop().create_future()
        joined = self._commit.start_alone()
        if joined is None:
            joined = self._commit.enqueue(released, size)
        else:
            released.set_result(None)
        try:
            await released
            self.rounds[joined] += 1
            self.waits_ms.append(waited_ms := now_ms() - began_ms)
            await asyncio.sleep(takes_ms / 1000)
            return waited_ms
        finally:
            self._commit.finish(joined)

    async def clients(self, count: int, writes: int) -> None:
        """Run `count` clients, each of which sends its next write shortly after the previous one finishes."""

        async def client(number: int) -> None:
            for _ in range(writes):
                await asyncio.sleep((0.1 + number / count) / 1000)
                await self.write()

        await asyncio.gather(*map(client, range(count)))


def run(scenario: Callable[[Writes], Awaitable[object]], gather_rounds: float = 1, *, merges: bool = True) -> Writes:
    async def main() -> Writes:
        writes = Writes(gather_rounds, merges)
        await scenario(writes)
        return writes

    return run_virtual(main, debug=False)


def test_group_commit_never_delays_a_single_client() -> None:
    assert run(lambda writes: writes.clients(1, 50)).waits_ms == [0] * 50


@pytest.mark.parametrize("clients", [2, 3, 10])
def test_synchronous_clients_share_every_commit_round(clients: int) -> None:
    gathered = run(lambda writes: writes.clients(clients, 50))
    assert list(gathered.rounds.values())[1:-1] == [clients] * 49
    alternating = run(lambda writes: writes.clients(clients, 50), gather_rounds=0)
    assert len(alternating.rounds) == 100
    assert sum(gathered.waits_ms) < sum(alternating.waits_ms)


def test_large_commit_round_does_not_wait_for_more_writes() -> None:
    sizes = list(run(lambda writes: writes.clients(4 * GATHER_WRITES_MAX, 20)).rounds.values())
    assert min(sizes[1:-2]) == GATHER_WRITES_MAX


@pytest.mark.parametrize(("pause_ms", "first_wait_ms"), [(0, ROUND_MS), (IDLE_MS + 1, 0)])
def test_group_commit_waits_at_most_once_for_departed_clients(pause_ms: float, first_wait_ms: float) -> None:
    async def scenario(writes: Writes) -> None:
        await asyncio.gather(*(writes.write() for _ in range(5)))
        await asyncio.sleep(pause_ms / 1000)
        assert [await writes.write() for _ in range(3)] == pytest.approx([first_wait_ms, 0, 0])

    run(scenario)


@pytest.mark.parametrize(("usual_ms", "wait_ms"), [(1, WAIT_MS_MIN), (15, 30), (500, WAIT_MS_MAX)])
def test_hanging_commit_round_delays_only_the_next_round(usual_ms: float, wait_ms: float) -> None:
    async def scenario(writes: Writes) -> None:
        await writes.write(usual_ms)
        hanging = asyncio.create_task(writes.write(10_000))
        await asyncio.sleep(0.1)
        assert await writes.write() == pytest.approx(wait_ms)
        assert await writes.write() == 0
        await hanging

    run(scenario)


def test_unmerged_writes_are_batched_only_under_steady_load() -> None:
    async def scenario(writes: Writes) -> None:
        for _ in range(3):  # an occasional call with entries for two groups of one leader
            assert await asyncio.gather(writes.write(), writes.write()) == [0, 0]
            await asyncio.sleep((IDLE_MS + 1) / 1000)
        writes.rounds.clear()
        await writes.clients(3, 50)
        assert list(writes.rounds.values()).count(3) >= 45

    run(scenario, merges=False)


def test_commit_round_at_its_byte_limit_starts_immediately() -> None:
    async def scenario(writes: Writes) -> None:
        assert await asyncio.gather(*(writes.write(size=BYTES_MAX // 2) for _ in range(3))) == [0, 0, 0]

    assert list(run(scenario).rounds.values()) == [1, 2]


def test_group_commit_stops_waiting_when_no_writes_arrive_and_later_resumes() -> None:
    async def scenario(writes: Writes) -> None:
        waits_ms = []
        for _ in range(200):  # a second client that never comes back in time
            await asyncio.gather(writes.write(), writes.write(), writes.write())
            waits_ms.append(await writes.write())
        assert sum(wait_ms > 0 for wait_ms in waits_ms) <= 5 + len(writes.rounds) / 16
        writes.rounds.clear()
        await writes.clients(4, 50)
        assert list(writes.rounds.values()).count(4) >= 40

    run(scenario)


@pytest.mark.parametrize("seed", range(5))
def test_group_commit_delay_is_bounded_under_random_load(seed: int) -> None:
    rng = random.Random(seed)

    async def scenario(writes: Writes) -> None:
        kept = []
        for _ in range(1_000):
            await asyncio.sleep(rng.expovariate(1 / rng.choice((0.1, 2, 20))) / 1000)
            task = asyncio.create_task(writes.write(rng.choice((1, 3, 30, 300)), rng.choice((1, 1, 400))))
            if rng.random() < 0.2:
                asyncio.get_running_loop().call_later(rng.uniform(0, 0.01), task.cancel)
            else:
                kept.append(task)
        assert max(await asyncio.gather(*kept)) <= WAIT_MS_MAX + GATHER_MS_MAX + 1e-6
        await asyncio.sleep(1)
        assert await writes.write() == 0

    run(scenario, gather_rounds=4, merges=seed % 2 == 0)
