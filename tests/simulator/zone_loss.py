"""The zone-loss scenario: a large cluster in three zones forms, grows by whole machines and loses a zone, under writes.

The placement is checked after each stage. Writes must succeed while the zone is down, before its nodes are removed, and
no acknowledged point may be lost.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from typing import Final

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.node import ClusterNode
from iotdb_cluster.runtime.world import World
from tests.simulator.checked_node import ComparingNode
from tests.simulator.client import SimulatedClient
from tests.simulator.final_checks import has_leaders
from tests.simulator.nodes import (
    CLIENT_PORT,
    WrittenPoints,
    node_name,
    node_settings,
    send_nodetool_command,
    until_serving,
    verify,
)
from tests.simulator.swarm import SwarmFailure, SwarmResult, cheap_passwords
from tests.simulator.topology import Topology, check_placement, newest_state
from tests.simulator.world import Simulation

ZONES: Final = 3
NODES_PER_HOST: Final = 2
HOSTS_PER_NEW_HOST: Final = 8
DATABASES: Final = 4
STAGE_MS: Final = 300_000
ELECTED_MS: Final = 5_000  # from the loss of a zone until every group has a leader
WRITE_PAUSE_S: Final = 0.2


class ZoneLoss:
    """One run of the zone-loss scenario, with `nodes` initial members."""

    def __init__(self, simulation: Simulation, nodes: int, precision: str) -> None:
        self._simulation = simulation
        self._precision = precision
        self._random = random.Random(f"zones:{simulation.seed}")
        self._topology = Topology()
        self._running: dict[str, ClusterNode] = {}
        self._world = simulation.world("operator")
        self._initial_members = self._allocate_nodes(nodes)
        self._serving = list(self._initial_members)
        self._writes = 0
        self._stop_writing = False
        self.written = WrittenPoints()
        self.stage = "forming"

    def _allocate_nodes(self, count: int) -> list[str]:
        """Assign names, hosts and zones to new nodes. Ring neighbors share a host, the worst case for placement."""
        first = len(self._topology.hosts)
        names = [node_name(number + 1) for number in range(first, first + count)]
        for number, name in enumerate(names, first):
            host = number // NODES_PER_HOST
            self._topology.hosts[name], self._topology.zones[name] = f"host{host}", f"zone{host % ZONES}"
        return names

    def _start(self, name: str) -> None:
        joins, labels = name not in self._initial_members, self._topology.settings(name)
        settings = node_settings(
            name, self._initial_members, joins=joins, timestamp_precision=self._precision, **labels
        )

        async def main(world: World) -> None:
            node = self._running[name] = ComparingNode(world, settings)
            await node.run()

        self._simulation.add_node(name, main)

    def run(self) -> None:
        simulation = self._simulation
        for name in self._initial_members:
            self._start(name)
        self._settle(self._initial_members)
        simulation.run(self._write_some(len(self._initial_members)), STAGE_MS)
        writer = simulation.spawn(self._keep_writing())

        self.stage = "growing"
        newcomers = self._allocate_nodes(
            NODES_PER_HOST * max(1, len(self._initial_members) // NODES_PER_HOST // HOSTS_PER_NEW_HOST)
        )
        for name in newcomers:
            self._start(name)
        self._settle([*self._initial_members, *newcomers])

        self.stage = "losing a zone"
        zone = self._lose_zone()
        self.stage = "removing the zone"
        response = simulation.run(
            send_nodetool_command(self._world, self._serving[0], "remove-node", target=f"zone={zone}"), STAGE_MS
        )
        if "error" in response:
            raise AssertionError(f"the zone is not removed: {response['error']}")
        self._settle(self._serving)
        self._stop_writing = True
        simulation.run_until(writer.done, STAGE_MS)
        simulation.run(verify(self._world, self.written, self._random.sample(self._serving, 2)), STAGE_MS)

    def _lose_zone(self) -> str:
        """Cut the power of a zone, check that the rest serves, and return the zone's name."""
        victim = self._random.choice(self._serving)
        for name in self._topology.failing_with(victim, self._serving):
            self._simulation.crash(name)
            self._serving.remove(name)
            del self._running[name]
        nodes = list(self._running.values())

        async def elected() -> None:
            while not all(has_leaders(node, nodes) for node in nodes):  # noqa: ASYNC110
                await asyncio.sleep(0.2)

        self._simulation.run(elected(), ELECTED_MS)
        self._simulation.run(self._write_some(len(self._serving)), STAGE_MS)
        return self._topology.zone(victim)

    def _settle(self, members: Sequence[str]) -> None:
        """Wait until exactly these nodes are members and no change is running, then check the placement."""

        async def settled() -> None:
            await until_serving(self._world, members)
            while True:
                state = newest_state(self._running.values())
                if state.change is None and {node.address.host for node in state.nodes} == set(members):
                    return
                await asyncio.sleep(0.2)

        self._simulation.run(settled(), STAGE_MS)
        self._serving = list(members)
        check_placement(newest_state(self._running.values()), self._topology)

    async def _write(self) -> None:
        """Write a point to a new time partition, so that the points reach all groups. Raises CallerError."""
        self._writes += 1
        number, client = self._writes, SimulatedClient(self._world, self._random.choice(self._serving), CLIENT_PORT)
        interval = newest_state(self._running.values()).partition_interval
        try:
            await self.written.insert(client, f"root.db{number % DATABASES}.d.s", number * interval, float(number))
        finally:
            client.disconnect()

    async def _write_some(self, count: int) -> None:
        await asyncio.gather(*(self._write() for _ in range(count)))

    async def _keep_writing(self) -> None:
        while not self._stop_writing:
            try:
                await self._write()
            except CallerError as error:  # its node may be in the lost zone; `written` records the outcome
                self._simulation.trace("writer", int(error.code))
            await asyncio.sleep(WRITE_PAUSE_S)


def run_zone_loss(seed: int, precision: str = "ms", *, nodes: int) -> SwarmResult:
    """Run one seed with `nodes` initial members. Raises SwarmFailure."""
    with cheap_passwords(), Simulation(seed) as simulation:
        scenario = ZoneLoss(simulation, nodes, precision)
        try:
            scenario.run()
        except Exception as error:
            raise SwarmFailure(
                f"seed {seed}, {scenario.stage}: {type(error).__name__}: {error}\n"
                f"repeat it with: make sim-zones SEED={seed} NODES={nodes} PRECISION={precision}"
            ) from error
        unknown = sum(map(len, scenario.written.maybe.values()))
        crashes = sum(not simulation.is_running(name) for name in simulation.nodes)
        return SwarmResult(
            seed, len(simulation.nodes), simulation.digest(), simulation.events, simulation.now_ms,
            scenario.written.count(), unknown, 0, crashes, ("zone loss",),
        )  # fmt: skip
