"""A leader that cannot commit steps down although its heartbeats get through; a slow one does not."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.simulator.nodes import DATA_PORT, META_PORT, node_name
from tests.support.simulated_cluster import Trial

pytestmark = pytest.mark.slow

RESUME_MS = 5_000
TIMEOUT_MS = 30_000  # a write must resume without the help of a client's retry
BOTH = (META_PORT, DATA_PORT)
DATABASES = 8


class Firewalled(Trial):
    """A cluster with some databases in every data group."""

    def __init__(self, seed: int, nodes: int = 3) -> None:
        super().__init__(seed, nodes, partition_interval_ms=10**9, write_timeout_ms=TIMEOUT_MS)
        self.count = 0
        self.write(self.numbers[:1], [f"root.db{number}" for number in range(DATABASES)])

    def cut(self, victim: int, ports: Sequence[int], *, both_ways: bool = True) -> list[int]:
        """Block these ports between one node and the others, which are returned."""
        others = [number for number in self.numbers if number != victim]
        for other in others:
            self.simulation.network.block(node_name(other), node_name(victim), ports)
            if both_ways:
                self.simulation.network.block(node_name(victim), node_name(other), ports)
        return others

    def write(self, through: Sequence[int], databases: Sequence[str]) -> float:
        """Write to each database through each node, concurrently; return how many ms it took until all succeeded."""

        async def insert(node: int, database: str) -> None:
            self.count += 1
            time, client = self.count, self.client(node, TIMEOUT_MS)
            while True:
                try:
                    await self.written.insert(client, f"{database}.d.s", time, float(time))
                    return client.disconnect()
                except CallerError:
                    await asyncio.sleep(0.05)

        async def insert_all() -> None:
            await asyncio.gather(*(insert(node, database) for node in through for database in databases))

        began_ms = self.simulation.now_ms
        self.run(insert_all())
        return self.simulation.now_ms - began_ms

    def terms(self) -> dict[int, list[tuple[int, int]]]:
        return {number: sorted(node.leading()) for number, node in self.nodes.items()}


@pytest.mark.parametrize(
    ("seed", "nodes", "group", "ports", "both_ways"),
    [
        (1, 3, 0, BOTH, True),
        (2, 3, 1, BOTH, True),
        (3, 3, 0, BOTH, False),
        (4, 3, 0, (DATA_PORT,), True),
        (5, 5, 2, BOTH, True),
    ],
    ids=["meta leader", "data leader", "one direction", "data port", "through nodes without a replica"],
)
def test_writes_resume_and_a_firewalled_leader_stays_deposed(
    seed: int, nodes: int, group: int, ports: Sequence[int], both_ways: bool
) -> None:
    with Firewalled(seed, nodes) as trial:
        victim = trial.leader(group)
        others = trial.cut(victim, ports, both_ways=both_ways)
        databases = [f"root.db{number}" for number in range(DATABASES + 1)]  # the new one needs the meta group
        assert trial.write(others, databases) < RESUME_MS
        trial.until(lambda: not trial.nodes[victim].leading(), 1_000)
        for _ in range(150):  # longer than the delay before a header regains leadership
            trial.simulation.run_until(100)
            assert not trial.nodes[victim].leading()
        assert trial.write(others, databases[:DATABASES]) < 1_000
        trial.simulation.network.heal()
        trial.simulation.run_until(3_000)
        trial.verify()


def test_the_meta_leader_steps_down_if_only_its_meta_port_is_cut() -> None:
    with Firewalled(6) as trial:
        victim = trial.leader(0)
        others = trial.cut(victim, (META_PORT,))
        assert trial.write(others, ["root.new"]) < RESUME_MS
        assert trial.leader(0) in others


def test_a_leader_whose_disk_hangs_steps_down() -> None:
    with Firewalled(8) as trial:
        victim = trial.leader(0)
        trial.simulation.set_pace(node_name(victim), (600_000.0, 600_000.0))
        others = [number for number in trial.numbers if number != victim]
        assert trial.write(others, ["root.new"]) < 40_000
        assert trial.leader(0) != victim


@pytest.mark.parametrize("trouble", ["slow disks", "one follower is cut", "all processes stall"])
def test_leader_that_can_still_commit_does_not_step_down(trouble: str, caplog: pytest.LogCaptureFixture) -> None:
    with Firewalled(9) as trial:
        names, leader = [node_name(number) for number in trial.numbers], trial.leader(0)
        term = trial.groups(0)[leader].raw.term
        if trouble == "slow disks":
            for name in names:
                trial.simulation.set_pace(name, (3_000.0, 4_000.0))
            assert trial.write([leader], ["root.db0", "root.db1"]) > 3_000
        elif trouble == "one follower is cut":
            trial.cut(leader % 3 + 1, (META_PORT,))
        else:
            for name in names:
                trial.simulation.pause(name)
            trial.simulation.run_until(10_000)
            for name in names:
                trial.simulation.resume(name)
        trial.simulation.run_until(6_000)
        assert (trial.leader(0), trial.groups(0)[leader].raw.term) == (leader, term)
        assert "stepping down" not in caplog.text
