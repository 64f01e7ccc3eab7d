"""Senders on all nodes race for the same milliseconds. Every line that is acknowledged must be in the table."""

import asyncio
from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.cluster.serving.compared_inserts import NAMES_PER_TURN
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.coordinator.write.parts import WriteFailure
from iotdb_cluster.coordinator.write.service import WriteService
from iotdb_cluster.dialects.write_outcomes import outcome_of
from iotdb_cluster.runtime.world import Pool
from tests.simulator.nodes import node_name
from tests.simulator.world import SimulatedWorkers
from tests.support.line_protocol import rejected_lines, send
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

pytestmark = pytest.mark.slow

SENDERS = 6
DEVICES = 4
PARTITION_MS = 1_000
ROUND_MS = 400  # between the timestamps of two rounds, so that they span several partitions
Cell = tuple[str, int]  # device and time in ms


class Race:
    """Runs concurrent senders and records the accepted lines. A sender's number is its value and its nanoseconds."""

    def __init__(self, trial: Trial) -> None:
        self.trial = trial
        self.winners: dict[Cell, list[int]] = {}

    async def sender(self, number: int, cells: list[Cell]) -> None:
        body = "\n".join(f"m,t={device} a={number}i {time * 10**6 + number}" for device, time in cells)
        await asyncio.sleep(self.trial.random.uniform(0, 0.005))
        while True:
            try:
                rejected = await rejected_lines(SqlSession(self.trial, number % 3 + 1), body)
                break
            except CallerError as error:
                if outcome_of(error).is_final:
                    raise
                await asyncio.sleep(0.1)
        for line, cell in enumerate(cells, 1):
            self.winners.setdefault(cell, []).extend([] if line in rejected else [number])

    def run(self, rounds: int, fault: Callable[[], None] = lambda: None) -> None:
        random = self.trial.random

        async def one_round(first_ms: int) -> None:
            cells = [(f"d{device}", first_ms + tick) for device in range(DEVICES) for tick in (0, ROUND_MS // 2)]
            asyncio.get_running_loop().call_later(random.uniform(0, 0.02), fault)
            await asyncio.gather(*(self.sender(number, random.sample(cells, 3)) for number in range(1, SENDERS + 1)))

        for number in range(1, rounds + 1):
            self.trial.run(one_round(number * ROUND_MS), 300_000)

    def verify(self) -> None:
        self.trial.simulation.run_until(5_000)
        rows = SqlSession(self.trial)("SELECT t, time, a FROM m WHERE time > 0")
        assert {(device, time): [value] for device, time, value in rows} == self.winners


@pytest.mark.parametrize("consistency", ["strong", "weak"])
def test_exactly_one_concurrent_sender_wins_each_millisecond(consistency: str) -> None:
    with Trial(1, nodes=3, partition_interval_ms=PARTITION_MS, consistency=consistency) as trial:
        race = Race(trial)
        race.run(12)
        race.verify()


@pytest.mark.parametrize("seed", [1, 2])
def test_each_millisecond_has_one_winner_during_leader_changes(seed: int) -> None:
    with Trial(seed, nodes=3, partition_interval_ms=PARTITION_MS) as trial:
        assert send(trial, 1, "m,t=d0 a=0i 1") == []
        network, names = trial.simulation.network, [node_name(number) for number in trial.numbers]

        def fault() -> None:
            trial.random.shuffle(names)
            if trial.random.random() < 0.5:
                network.drop_connections(names[0])
            else:
                network.partition(names[:1], names[1:])
                asyncio.get_running_loop().call_later(3, network.heal)

        race = Race(trial)
        race.run(10, fault)
        race.verify()


class Comparisons:
    """Records the pool of each comparison, and withholds the result of the first one until `resumed` is set."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.pools: list[Pool] = []
        self.resumed = asyncio.Event()
        original = SimulatedWorkers.run

        async def run(workers: SimulatedWorkers, work: Any, *args: Any, pool: Pool = Pool.UPKEEP) -> Any:
            result = await original(workers, work, *args, pool=pool)
            if getattr(work, "__qualname__", "").startswith("ComparedInserts."):
                self.pools.append(pool)
                if len(self.pools) == 1:
                    await self.resumed.wait()
            return result

        monkeypatch.setattr(SimulatedWorkers, "run", run)


def test_deposed_and_reelected_leader_repeats_collision_check(monkeypatch: pytest.MonkeyPatch) -> None:
    def lead_all_groups(target: int) -> None:
        for group in (0, *trial.machines(1)):
            current, replicas = trial.leader(group), trial.groups(group)
            trial.nodes[current].context.driver.transfer_leader(replicas[current], replicas[target].raw.id)
            trial.until(lambda group=group: trial.leader(group) == target)

    with Trial(1, nodes=3) as trial:
        assert send(trial, 3, "m a=0 1") == []
        lead_all_groups(1)
        comparisons, network = Comparisons(monkeypatch), trial.simulation.network
        first = trial.simulation.spawn(rejected_lines(SqlSession(trial, 3), "m a=1 1000001"))
        trial.until(lambda: bool(comparisons.pools))
        network.partition([node_name(3)], [node_name(1), node_name(2)])  # or node 3 would cancel its call
        lead_all_groups(2)
        assert send(trial, 2, "m a=2 1000002") == []
        lead_all_groups(1)
        comparisons.resumed.set()
        trial.simulation.run_until(100)
        network.heal()
        trial.until(first.done)
        assert first.result() == [1]
        assert SqlSession(trial)("SELECT a FROM m WHERE time = 1") == [(2,)]


def test_only_long_range_collision_checks_use_query_worker_pool(monkeypatch: pytest.MonkeyPatch) -> None:
    with Trial(1, nodes=1, replication=1, partition_interval_ms=3_600_000) as trial:
        assert send(trial, 1, "m a=0 1") == []
        comparisons = Comparisons(monkeypatch)
        comparisons.resumed.set()
        for last_s in (600, 601):
            assert send(trial, 1, f"m a=0 1\nm a=0 {last_s * 10**9 + 1}") == []
        assert comparisons.pools == [Pool.SHORT, Pool.LONG]
        assert send(trial, 1, f"m a=0 {602 * 10**9 + 1}") == []
        assert len(comparisons.pools) == 2  # a row after the newest one of its device needs no read


def test_concurrent_writes_to_many_devices_have_one_winner() -> None:
    async def all_senders() -> list[int]:
        bodies = ["\n".join(f"m,t=d{device} a={number}i {10**6 + number}" for device in devices) for number in numbers]
        outcomes = await asyncio.gather(*(is_accepted(body) for body in bodies))
        return [number for number, outcome in zip(numbers, outcomes, strict=True) if outcome]

    async def is_accepted(body: str) -> bool:
        return not await rejected_lines(SqlSession(trial), body)

    devices, numbers = range(NAMES_PER_TURN // 2 + 1), range(1, 4)
    with Trial(1, nodes=1, replication=1, log_segment_bytes=MIB, log_bytes_max=16 * MIB) as trial:
        (winner,) = trial.run(all_senders())
        assert SqlSession(trial)("SELECT a, count(*) FROM m GROUP BY a") == [(winner, len(devices))]


def test_in_flight_line_gets_collision_error_when_table_is_marked_truncated() -> None:
    write = WriteService.write_table_rows

    async def delayed(*arguments: object, compared: bool, **options: object) -> list[WriteFailure]:
        await asyncio.sleep(0 if compared else 1)
        return await write(*arguments, compared=compared, **options)

    async def both() -> list[list[int]]:
        exact = rejected_lines(SqlSession(trial, 1), "m a=1 1000000")
        return list(await asyncio.gather(exact, rejected_lines(SqlSession(trial, 2), "m a=2 1000001")))

    with Trial(1, nodes=2, replication=1) as trial:
        assert send(trial, 1, "m a=0 0") == []
        with patch.object(WriteService, "write_table_rows", delayed):
            assert trial.run(both()) == [[1], []]
