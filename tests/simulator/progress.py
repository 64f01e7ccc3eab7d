"""Checks that clients are served whenever a healthy majority is connected, whatever is wrong with the other nodes.

Random faults are too short to show that a cluster would never recover from them. So if a probe through a healthy node
gets no result soon, the current faults are kept until it does.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import combinations, permutations
from typing import Final

from iotdb_cluster.node import ClusterNode
from tests.simulator.client import SimulatedClient
from tests.simulator.gray_faults import ALL_CALLBACK_MS, ROUND_TRIP_MS
from tests.simulator.nemesis import Nemesis
from tests.simulator.nodes import CLIENT_PORT
from tests.simulator.topology import newest_state
from tests.simulator.workloads import Register, RegisterClients
from tests.simulator.world import WORK_MS, Simulation

PROGRESS_MS: Final = 30_000  # the time in which a healthy majority must serve a write and a read
PATIENCE_MS: Final = 2_500  # the faults are kept once a probe has taken this long
PAUSE_S: Final = (0.5, 4.0)  # between probes
POLL_S: Final = 0.1
RETRY_S: Final = 0.3
PROBE_TIMEOUT_MS: Final = 12_000
# Nodes whose requests time out sooner than this need a fast network and fast CPUs to count as healthy.
LONG_TIMEOUT_MS: Final = 10_000
FAST_DELAY_MS: Final = 20.0
SLOW_DELAY_MS: Final = max(ROUND_TRIP_MS) / 2 + FAST_DELAY_MS


class ProgressChecker:
    """Probes a cluster while a nemesis injects faults. `running` has the latest start of each node."""

    def __init__(
        self, simulation: Simulation, running: Mapping[str, ClusterNode], clients: RegisterClients, nemesis: Nemesis
    ) -> None:
        self._simulation = simulation
        self._running = running
        self._clients = clients
        self._nemesis = nemesis
        self._random = random.Random(f"progress:{simulation.seed}")
        self._world = simulation.world("prober")
        state = newest_state(running.values())
        names = {node.id: node.address.host for node in state.nodes}
        groups = [*state.groups, *filter(None, [state.meta_group])]
        self._voters = [{names[replica.node] for replica in group.voters} for group in groups]
        is_patient = next(iter(running.values())).settings.write_timeout_ms >= LONG_TIMEOUT_MS
        self._delay_ms_max = SLOW_DELAY_MS if is_patient else FAST_DELAY_MS
        self._callback_ms_max = max(ALL_CALLBACK_MS) if is_patient else 0.0

    # --- healthy majorities -------------------------------------------------------------------------------------------

    def _is_healthy(self, name: str) -> bool:
        node = self._simulation.nodes[name]
        has_good_disk = not (node.syncs.is_slow or node.disk.rules) and node.disk.capacity is None
        return (
            node.run is not None
            and not node.run.paused
            and node.callback_ms <= self._callback_ms_max
            and node.pace == WORK_MS
            and has_good_disk
            and name != self._nemesis.corrupt_node
        )

    def _is_good_link(self, source: str, target: str) -> bool:
        network = self._simulation.network
        delay_ms = network.faults.delay_ms[1] + network.link_delay_ms(source, target)[1]
        return delay_ms <= self._delay_ms_max and not network.has_blocks(source, target)

    def _is_healthy_majority(self, names: Collection[str]) -> bool:
        """Return whether these nodes are healthy, reach each other, and are a majority of every group."""
        return (
            all(2 * len(voters.intersection(names)) > len(voters) for voters in self._voters)
            and all(map(self._is_healthy, names))
            and all(self._is_good_link(source, target) for source, target in permutations(names, 2))
        )

    def _healthy_majorities(self) -> Iterator[tuple[str, ...]]:
        for count in range(1, len(self._running) + 1):
            yield from filter(self._is_healthy_majority, combinations(sorted(self._running), count))

    def _awaits_intact_replica(self, names: Sequence[str]) -> bool:
        """Return whether a leader among these nodes has a majority only with a snapshot, but has a corrupt shard.

        That shard is then intact on none of them, so the group has two faulty replicas.
        """
        nodes = [self._running[name] for name in names]
        replicas = [group for node in nodes for group in node.replicas()]
        for node in nodes:
            for group in node.replicas():
                machine = node.context.machines.get(group.id)
                if group.leads and machine is not None and machine.data.store.corrupt:
                    logs = [other.raw.core.log for other in replicas if other.id == group.id]
                    within_log = sum(log.last_index + 1 >= group.raw.core.log.first_index for log in logs)
                    if 2 * within_log <= len(group.voter_nodes()):
                        return True
        return False

    # --- probes -------------------------------------------------------------------------------------------------------

    async def run(self, should_stop: Callable[[], bool]) -> None:
        """Probe through random healthy majorities until `should_stop()`. Raises AssertionError."""
        while True:
            await asyncio.sleep(self._random.uniform(*PAUSE_S))
            if should_stop():
                return
            if majorities := list(self._healthy_majorities()):
                await self._probe(self._random.choice(majorities))

    async def _probe(self, majority: Sequence[str]) -> None:
        """Write and read a series through a node of `majority`, unless a further fault hits that majority first."""
        simulation = self._simulation
        name, register = self._random.choice(majority), self._random.choice(self._clients.registers)
        began_ms = simulation.now_ms
        is_wanted = True
        probe = simulation.spawn(self._write_and_read(name, register, lambda: is_wanted))
        while not probe.done() and self._is_healthy_majority(majority):
            elapsed_ms = simulation.now_ms - began_ms
            if elapsed_ms > PROGRESS_MS:
                if self._awaits_intact_replica(majority):
                    break
                raise AssertionError(
                    f"no progress: {register.series} was not written and read through {name} in {PROGRESS_MS} ms, "
                    f"although {', '.join(majority)} are healthy and connected ({self._clients.refusals})"
                )
            self._nemesis.keeps_faults = elapsed_ms > PATIENCE_MS
            await asyncio.wait([probe], timeout=POLL_S)
        self._nemesis.keeps_faults = False
        is_wanted = False  # cancelling the probe would leave its write out of the history
        await probe

    async def _write_and_read(
        self, name: str, register: Register, is_wanted: Callable[[], bool] = lambda: True
    ) -> None:
        """Write and read a series through a node, retrying each while `is_wanted()`."""
        session = SimulatedClient(self._world, name, CLIENT_PORT, PROBE_TIMEOUT_MS)
        for action in ("write", "all"):
            while is_wanted() and not await self._clients.act("probe", self._random, session, register, action):  # noqa: ASYNC110
                await asyncio.sleep(RETRY_S)
        session.disconnect()

    async def check_all(self, names: Sequence[str]) -> None:
        """Check that every series can be written and read through each of these nodes, within `PROGRESS_MS`."""
        is_wanted = True
        probes = {
            f"{register.series} through {name}": self._simulation.spawn(
                self._write_and_read(name, register, lambda: is_wanted)
            )
            for name in names
            for register in self._clients.registers
        }
        await asyncio.wait(probes.values(), timeout=PROGRESS_MS / 1000)
        if waiting := [target for target, probe in probes.items() if not probe.done()]:
            if not self._awaits_intact_replica(names):
                raise AssertionError(
                    f"not live: no write and read of {waiting} in {PROGRESS_MS} ms ({self._clients.refusals})"
                )
            is_wanted = False
            await asyncio.wait(probes.values())
