"""Senders on all nodes race for the same milliseconds. Every line that is acknowledged must be in the table."""

import asyncio
from collections.abc import Callable
from unittest.mock import patch

import pytest

from iotdb_cluster.cluster.coordinator.write.parts import Failure
from iotdb_cluster.cluster.coordinator.write.service import WriteService
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.columns import Tablet
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.outcomes import outcome_of
from iotdb_cluster.simulation.nodes import node_name
from tests.cluster.trial import Trial
from tests.tables.line_protocol.test_line_collisions import rejected_lines, send
from tests.tables.sessions import SqlSession

SENDERS = 6
DEVICES = 4
PARTITION_MS = 1_000
ROUND_MS = 400  # between the timestamps of two rounds, so that they span several partitions
Cell = tuple[str, int]  # device and time in ms


class Race:
    """A sender's number is both its value and the nanoseconds of its timestamps."""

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
def test_exactly_one_sender_gets_each_millisecond(consistency: str) -> None:
    with Trial(1, nodes=3, partition_interval_ms=PARTITION_MS, consistency=consistency) as trial:
        race = Race(trial)
        race.run(12)
        race.verify()


@pytest.mark.parametrize("seed", [1, 2])
def test_the_same_holds_while_leaders_change(seed: int) -> None:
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


def test_a_line_in_progress_while_its_table_is_marked_is_told_of_a_collision() -> None:
    write = WriteService.write_table_rows

    async def delayed(service: WriteService, tablet: Tablet, deadline: Deadline, *, compared: bool) -> list[Failure]:
        await asyncio.sleep(0 if compared else 1)
        return await write(service, tablet, deadline, compared=compared)

    async def both() -> list[list[int]]:
        exact = rejected_lines(SqlSession(trial, 1), "m a=1 1000000")
        return list(await asyncio.gather(exact, rejected_lines(SqlSession(trial, 2), "m a=2 1000001")))

    with Trial(1, nodes=2, replication=1) as trial:
        assert send(trial, 1, "m a=0 0") == []
        with patch.object(WriteService, "write_table_rows", delayed):
            assert trial.run(both()) == [[1], []]
