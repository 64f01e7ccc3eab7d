"""Slow name lookups, swapped IP addresses and another cluster at a member's address, while the swarm's clients run."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Final

from tests.simulator.client import SimulatedClient
from tests.simulator.nemesis import Nemesis
from tests.simulator.nodes import (
    CLIENT_PORT,
    PARTITION_MS,
    SERVES_AGAIN_MS,
    WrittenPoints,
    node_main,
    node_name,
    node_settings,
    until_serving,
    verify,
)
from tests.simulator.progress import ProgressChecker
from tests.simulator.world import Simulation

ADDRESS_KINDS: Final = ("slow lookups", "swapped addresses", "foreign node")
LOOKUP_MS: Final = (2_500.0, 8_000.0)  # longer than the connect timeout
STALE_MS: Final = (4_000.0, 8_000.0)  # until DNS follows a swap
FOREIGN_NAMES: Final = (node_name(91), node_name(92))
FOREIGN_PARTITIONS: Final = 4


def draw_address_fault(seed: int) -> str:
    """Return the kind of a seed's address fault. Any three consecutive seeds have all kinds."""
    return ADDRESS_KINDS[seed % len(ADDRESS_KINDS)]


class AddressFault:
    """One accident with the names or addresses of a healthy cluster."""

    def __init__(
        self, simulation: Simulation, nemesis: Nemesis, progress: ProgressChecker, names: Sequence[str]
    ) -> None:
        self._simulation = simulation
        self._nemesis = nemesis
        self._progress = progress
        self._names = names
        self._dns = simulation.network.names
        self._world = simulation.world("client")
        self._random = random.Random(f"addresses:{simulation.seed}")

    def run(self, kind: str) -> None:
        """Cause the accident, check that a majority serves, and heal the cluster. Raises AssertionError."""
        victim, other = self._random.sample(self._names, 2)
        self._nemesis.event_log.append(f"{self._simulation.now_ms / 1000:.3f} {victim}: {kind}")
        if kind == "slow lookups":
            self._slow_lookups(victim, other)
        elif kind == "swapped addresses":
            self._swapped_addresses(victim, other)
        else:
            self._foreign_node(victim)
        self._dns.publish()
        self._nemesis.keep_down(())
        self._until_serving(self._names)

    def _until_serving(self, names: Sequence[str]) -> None:
        self._simulation.run(until_serving(self._world, names), SERVES_AGAIN_MS)

    def _check_progress_without(self, victim: str) -> None:
        self._simulation.run(self._progress.check_all([name for name in self._names if name != victim]))

    def _slow_lookups(self, stopped: str, restarted: str) -> None:
        """Restart a node while all lookups are slow, and those of a stopped node get no answer."""
        self._dns.delay_ms = self._random.uniform(*LOOKUP_MS)
        self._dns.unanswered.add(stopped)
        self._nemesis.keep_down([stopped, restarted])
        self._nemesis.keep_down([stopped])
        self._check_progress_without(stopped)
        self._dns.delay_ms = 0.0
        self._dns.unanswered.clear()

    def _swapped_addresses(self, first: str, second: str) -> None:
        self._nemesis.keep_down([first, second])
        self._dns.swap(first, second)
        self._nemesis.keep_down(())
        self._simulation.run_until(self._random.uniform(*STALE_MS))

    def _foreign_node(self, victim: str) -> None:
        """Swap a member's address with a node of another cluster, which has the same name and ids. Both must survive.

        If that cluster has two nodes, each cluster calls a node of the other.
        """
        simulation = self._simulation
        foreign = FOREIGN_NAMES[: self._random.randint(1, len(FOREIGN_NAMES))]
        for name in foreign:
            simulation.add_node(name, node_main(node_settings(name, foreign, replication=1)))
        self._until_serving(foreign)
        written = WrittenPoints()
        simulation.run(self._write(foreign[0], written), SERVES_AGAIN_MS)
        if self._random.random() < 0.5:  # with equal ids, only the cluster and the incarnation differ
            victim = self._names[0]
        self._nemesis.keep_down([victim])
        simulation.crash(foreign[0])
        self._dns.swap(victim, foreign[0])
        simulation.restart(foreign[0])
        if len(foreign) > 1:
            self._nemesis.keep_down(())
        simulation.run_until(self._random.uniform(*STALE_MS))
        self._check_progress_without(victim)
        self._dns.publish()
        self._nemesis.keep_down(())
        self._until_serving([*self._names, *foreign])
        simulation.run(verify(self._world, written, foreign, lambda _: 1), SERVES_AGAIN_MS)
        for name in foreign:
            simulation.crash(name)

    async def _write(self, name: str, written: WrittenPoints) -> None:
        client = SimulatedClient(self._world, name, CLIENT_PORT)
        for partition in range(FOREIGN_PARTITIONS):
            await written.insert(client, "root.foreign.d.s", partition * PARTITION_MS, float(partition))
        client.disconnect()
