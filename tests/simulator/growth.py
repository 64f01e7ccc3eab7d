"""The membership scenario: a random sequence of joins and leaves, with crashes at any point.

The cluster starts with three nodes, and clients write, delete and read a few series throughout. Nodes join, leave, or
die and are then removed. Meanwhile one host at a time may lose power and restart soon afterwards, and one gray fault
at a time may slow down a disk, CPUs or links. Each change must finish in bounded time, and every history must be
linearizable. At the end the slots must be balanced, and every group must have a full set of equal replicas.

In half of the seeds nodes share hosts, and in some of those hosts share zones. Then whole hosts also join, leave, die
and lose power. The placement is checked after every change.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass, field
from functools import partial
from itertools import repeat, takewhile
from typing import Any, Final

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.cluster.membership.bootstrap import NodeRejected, SettingsMismatch
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import KIB, MIB, READ_TIMEOUT_MS, WRITE_TIMEOUT_MS
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.node import ClusterNode
from iotdb_cluster.runtime.world import World
from iotdb_cluster.schema.inference import InferenceRules
from tests.simulator.checked_node import ComparingNode
from tests.simulator.client import SimulatedClient
from tests.simulator.final_checks import check_no_leaks
from tests.simulator.fleet import FleetClients
from tests.simulator.gray_faults import GrayFaults
from tests.simulator.invariants import InvariantChecker
from tests.simulator.linearizability import check_history
from tests.simulator.nodes import (
    CLIENT_PORT,
    META_PORT,
    NAMES,
    NODES,
    node_name,
    node_settings,
    scrub_settings,
    send_nodetool_command,
    shard_settings,
    small_groups,
    until_serving,
    warm_up_parsers,
)
from tests.simulator.sent_messages import watch_sent_messages
from tests.simulator.swarm import SwarmFailure, SwarmResult, cheap_passwords, repeat_command
from tests.simulator.tables.clients import FOCUSED_BURSTS, FOCUSED_MODELS, TableClients, small_steps
from tests.simulator.topology import Topology, check_placement, newest_state
from tests.simulator.workloads import RegisterClients, RegisterWorkload, registers
from tests.simulator.world import Simulation

NODES_MAX: Final = 6
HOSTS_MAX: Final = 4
CLIENTS: Final = 3
FLEET_PAUSE_S: Final = 0.7
FLEET_BURSTS_MAX: Final = 25
TABLES_SHARE: Final = 0.4  # fraction of the seeds that have table clients
TABLE_BURSTS_MAX: Final = 12
GRAY_SHARE: Final = 0.6  # fraction of the seeds that have gray faults
GRAY_S: Final = (0.5, 5.0)  # the duration of a gray fault, and of the pause before it
GRAY_CRASH_SHARE: Final = 0.5  # fraction of the crashes during a gray fault that are aimed at its victim
FORMED_MS = 60_000
CHANGE_MS = 240_000  # time limit for one membership change, including crashes
SETTLED_MS = 3_000
LINES_SHOWN = 40


@dataclass
class GrowthScenario:
    """One run of the membership scenario. All its parameters are drawn from the seed."""

    seed: int
    precision: str = "ms"  # the nodes' timestamp precision
    focus: str = ""  # run the table workloads with this key in `FOCUSED_MODELS`, whatever the seed draws
    event_log: list[str] = field(default_factory=list)
    running: dict[str, ClusterNode] = field(default_factory=dict)

    def __post_init__(self) -> None:
        rng = self.random = random.Random(f"growth:{self.seed}")
        self.partition_ms = rng.choice((1_000, 60_000))
        self.replication = rng.choice((2, 3, 3, 3))
        self.flush_bytes = rng.choice((1 * KIB, 16 * KIB, 1 * MIB))
        self.changes = rng.randint(2, 4)
        self.crash_rate = rng.choice((0.0, 0.5, 1.0))  # probability of a crash in each round
        self.members = list(NAMES)
        self.dead: set[str] = set()  # nodes that will never restart
        self.left: set[str] = set()
        self.crashes = 0
        self.clients = RegisterClients(
            registers(from_ms(self.partition_ms, self.precision)), RegisterWorkload.draw(rng)
        )
        self.fleet = FleetClients(from_ms(self.partition_ms, self.precision))
        self._tasks: list[asyncio.Task[Any]] = []
        self._stop_faults = self._stop_clients = False
        self._gray_victim = ""
        self._nodes_created = NODES
        self.topology = Topology()
        self._topology_random = random.Random(f"domains:{self.seed}")
        self._shares_hosts = self._topology_random.random() < 0.5
        self._zones = self._topology_random.choice((0, 0, 2, 3))
        for number, name in enumerate(self.members):
            self._assign_host(name, number)

    # --- nodes --------------------------------------------------------------------------------------------------------

    def _assign_host(self, name: str, host: int) -> None:
        if self._shares_hosts:
            self.topology.hosts[name] = f"host{host}"
            self.topology.zones[name] = f"zone{host % self._zones}" if self._zones else ""

    def _on_host_of(self, name: str, names: Iterable[str]) -> list[str]:
        return [other for other in names if self.topology.host(other) == self.topology.host(name)]

    def _settings(self, name: str, joins: bool) -> Settings:
        return node_settings(
            name,
            [*self.members, name] if joins else NAMES,
            joins=joins,
            **self.topology.settings(name),
            log_bytes_max=self.random.choice((512 * KIB, 4 * MIB)),
            memtable_flush_bytes=self.flush_bytes,
            partition_interval_ms=self.partition_ms,
            timestamp_precision=self.precision,
            replication=self.replication,
            write_timeout_ms=WRITE_TIMEOUT_MS,
            read_timeout_ms=READ_TIMEOUT_MS,
            inference=InferenceRules(floating=DataType.DOUBLE),
            **shard_settings(self.seed, name),
            **scrub_settings(self.seed),
        )

    def _main(self, name: str, joins: bool) -> Callable[[World], Coroutine[Any, Any, None]]:
        settings = self._settings(name, joins)

        async def main(world: World) -> None:
            node = self.running[name] = ComparingNode(world, settings)
            try:
                await node.run()
            except NodeRejected, SettingsMismatch:  # the latter if it joins with the disks of a removed node
                if name not in self.left:
                    raise

        return main

    @property
    def serving(self) -> list[str]:
        return [name for name in self.members if name not in self.dead]

    def _log(self, simulation: Simulation, *words: object) -> None:
        self.event_log.append(f"{simulation.now_ms:9.0f}  {' '.join(map(str, words))}")

    # --- the run ------------------------------------------------------------------------------------------------------

    def run(self, *, debug: bool = False) -> SwarmResult:
        """Run the scenario from empty disks, and check the outcome. Raises SwarmFailure."""
        warm_up_parsers()
        with (
            cheap_passwords(),
            small_groups(self.seed),
            small_steps(),
            Simulation(self.seed, debug=debug, skew_ms=200.0, drift=0.01) as simulation,
        ):
            invariants = InvariantChecker(simulation, self.running)
            simulation.check_turn = invariants.turn
            try:
                with watch_sent_messages(invariants.on_sent):
                    self._run(simulation)
            except Exception as error:
                raise SwarmFailure(self._failure_report(simulation, error)) from error
            clients = self.clients
            return SwarmResult(
                self.seed, self._nodes_created, simulation.digest(), simulation.events, simulation.now_ms,
                clients.acknowledged, clients.unknown, clients.refused, self.crashes, ("growth",),
            )  # fmt: skip

    def _run(self, simulation: Simulation) -> None:
        for name in self.members:
            simulation.add_node(name, self._main(name, False))
        world = simulation.world("operator")
        simulation.run(until_serving(world, self.members), FORMED_MS)
        tables = None
        if self.focus or random.Random(f"tables:{self.seed}").random() < TABLES_SHARE:
            models, bursts_max = (FOCUSED_MODELS[self.focus], FOCUSED_BURSTS) if self.focus else ((), TABLE_BURSTS_MAX)
            tables = TableClients(simulation, self.running, from_ms(self.partition_ms, self.precision), models)
            simulation.run(tables.set_up(self.members[0]), FORMED_MS)
            bursts = takewhile(lambda _: not self._stop_clients, repeat(FLEET_PAUSE_S, bursts_max))
            self._tasks.append(simulation.spawn(tables.run(self.members, bursts)))
        for number in range(CLIENTS):
            self._tasks.append(simulation.spawn(self._client(simulation, f"client{number}")))
        pauses = takewhile(lambda _: not self._stop_clients, repeat(FLEET_PAUSE_S, FLEET_BURSTS_MAX))
        fleet = self.fleet.run(simulation.world("fleet"), "fleet", random.Random(self.seed), self.members, pauses)
        self._tasks.append(simulation.spawn(fleet))
        faults = [simulation.spawn(self._crash(simulation)), simulation.spawn(self._inject_gray_faults(simulation))]
        for _ in range(self.changes):
            simulation.run(self._change(simulation, world), CHANGE_MS)
            state = newest_state(self.running[name] for name in self.members)
            if state.change is None:  # all nodes that applied its end may just have restarted
                check_placement(state, self.topology)
        self._stop_faults = True
        simulation.run_until(lambda: all(task.done() for task in faults), CHANGE_MS)
        self._stop_clients = True
        simulation.run_until(lambda: all(task.done() for task in self._tasks), CHANGE_MS)
        simulation.run(until_serving(world, self.serving), FORMED_MS)
        simulation.run(self._wait_for_change(world), CHANGE_MS)
        simulation.run(self._read_all(world), FORMED_MS)
        simulation.run(self.fleet.read_through(world, self.serving), FORMED_MS)
        if tables:
            simulation.run(tables.check(self.serving), FORMED_MS)
        simulation.run(self._check_replicas(world), FORMED_MS)
        simulation.run_until(SETTLED_MS)
        for name in self.serving:
            check_no_leaks(simulation, name, self.running[name], len(self.members))
        for series, history in self.clients.histories.items():
            check_history(series, history)
        self.fleet.check()

    async def _client(self, simulation: Simulation, name: str) -> None:
        """Send random operations through random serving members until the clients are stopped."""
        rng = random.Random(f"{self.seed}:{name}")
        actions, weights = list(self.clients.workload.weights), list(self.clients.workload.weights.values())
        world = simulation.world(name)
        while not self._stop_clients:
            session = SimulatedClient(world, rng.choice(self.serving), CLIENT_PORT, rng.choice((2_000, 8_000)))
            for _ in range(rng.randint(1, 8)):
                (action,) = rng.choices(actions, weights)
                if not await self.clients.act(name, rng, session, rng.choice(self.clients.registers), action):
                    break
                await asyncio.sleep(rng.uniform(0.0, 0.4))
            session.disconnect()
            await asyncio.sleep(rng.uniform(0.0, 0.4))

    async def _crash(self, simulation: Simulation) -> None:
        """Repeatedly crash and restart one host at a time, except while a node is permanently dead."""
        rng = random.Random(f"crash:{self.seed}")
        while not self._stop_faults:
            await asyncio.sleep(rng.uniform(0.3, 6.0))
            if rng.random() >= self.crash_rate or self.dead:
                continue
            present = [name for name in simulation.nodes if name not in self.left]
            is_aimed = self._gray_victim in present and rng.random() < GRAY_CRASH_SHARE
            target = self._gray_victim if is_aimed else rng.choice(present)
            victims = list(filter(simulation.is_running, self._on_host_of(target, present)))
            for victim in victims:
                self._log(simulation, f"{victim} crashes")
                self.crashes += 1
                simulation.crash(victim, power_cut=rng.random() < 0.7)
            await asyncio.sleep(rng.uniform(0.05, 3.0))
            for victim in victims:
                simulation.restart(victim)

    async def _inject_gray_faults(self, simulation: Simulation) -> None:
        """Repeatedly inject one gray fault at a time, in the seeds that have any."""
        rng = random.Random(f"gray:{self.seed}")
        if rng.random() >= GRAY_SHARE:
            return
        injectors = list(GrayFaults(simulation, rng, partial(self._log, simulation)).injectors.values())
        while not self._stop_faults:
            await asyncio.sleep(rng.uniform(*GRAY_S))
            running = list(filter(simulation.is_running, simulation.nodes))
            victim = self._gray_victim = rng.choice(running)
            undo = rng.choice(injectors)(victim, [name for name in simulation.nodes if name != victim])
            await asyncio.sleep(rng.uniform(*GRAY_S))
            undo()
            self._gray_victim = ""

    # --- changes ------------------------------------------------------------------------------------------------------

    async def _change(self, simulation: Simulation, world: World) -> None:
        rng = self.random
        await asyncio.sleep(rng.uniform(0.0, 3.0))
        spare = len(self.members) > max(NODES, self.replication)
        kinds = [*(["join"] if len(self.members) < NODES_MAX else []), *(["leave"] * spare)]
        if spare and self.replication >= 3:
            kinds.append("dead")
        kind = rng.choice(kinds)
        if kind == "join":
            await self._join(simulation, world)
            return
        victim = rng.choice(self.members)
        victims, target = self._on_host_of(victim, self.members), f"host={self.topology.host(victim)}"
        hosts = set(map(self.topology.host, self.members))
        if not self._shares_hosts or len(hosts) < NODES or len(self.members) - len(victims) < NODES:
            victims, target = [victim], f"{victim}:{META_PORT}"
        self._log(simulation, f"{target} starts leaving, {kind}")
        if kind == "dead":
            while self._down(simulation):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            self.dead.update(victims)
            for name in victims:
                simulation.crash(name)
        self.left.update(victims)
        await self._leave(world, victims, target)
        for name in victims:
            self.members.remove(name)
        self.dead.clear()
        self._log(simulation, f"{target} has left")

    def _down(self, simulation: Simulation) -> list[str]:
        return [name for name in self.members if not simulation.is_running(name)]

    async def _join(self, simulation: Simulation, world: World) -> None:
        """Add one node, or two on the same host at once, and wait until they are members."""
        count = min(self._topology_random.randint(1, 2) if self._shares_hosts else 1, NODES_MAX - len(self.members))
        names, host = (
            [node_name(self._nodes_created + 1 + number) for number in range(count)],
            self._topology_random.randrange(HOSTS_MAX),
        )
        self._nodes_created += count
        for name in names:
            self._assign_host(name, host)
            self._log(simulation, f"{name} joins on {self.topology.host(name)}")
            simulation.add_node(name, self._main(name, True))
        await self._wait_for_change(world, names)
        self.members += names
        self._log(simulation, f"{', '.join(names)} joined")

    async def _leave(self, world: World, victims: list[str], target: str) -> None:
        """Request the removal of `target` through random members until one accepts, then wait for it to finish."""
        while True:
            contact = self.random.choice([name for name in self.serving if name not in victims])
            try:
                response = await send_nodetool_command(world, contact, "remove-node", target=target)
            except CallerError:
                response = {"error": "no response"}
            if "change" in response:
                break
            if "not found" in response.get("error", ""):  # an earlier attempt succeeded, but its response was lost
                return
            await asyncio.sleep(0.3)
        await self._wait_for_change(world)

    async def _wait_for_change(self, world: World, joined: Iterable[str] = ()) -> None:
        """Wait until a member reports no change in progress and lists the nodes in `joined` as members."""
        while True:
            try:
                contact = self.random.choice(self.serving)
                response = await send_nodetool_command(world, contact, "migration")
                members = {text.partition(":")[0] for _, text, *_ in response.get("nodes", ())}
                if response.get("change", 0) is None and members.issuperset(joined):
                    return
            except CallerError:
                pass
            await asyncio.sleep(0.3)

    # --- final checks -------------------------------------------------------------------------------------------------

    async def _read_all(self, world: World) -> None:
        rng = random.Random(0)
        for name in self.serving:
            session = SimulatedClient(world, name, CLIENT_PORT, 10_000)
            for register in self.clients.registers:
                for action in ("write", "all", "last", "count"):
                    if not await self.clients.act("reader", rng, session, register, action):
                        raise AssertionError(f"{register.series}: no {action} through {name}: {self.clients.refusals}")
            session.disconnect()

    async def _check_replicas(self, world: World) -> None:
        """Check that every group has a full set of equal replicas, and that the slots are balanced."""
        nodes = len(self.members)
        response = await send_nodetool_command(world, self.serving[0], "digest")
        replicas = min(self.replication, nodes)
        wrong = [
            group["group"] for group in response["groups"] if not group["equal"] or len(group["digests"]) != replicas
        ]
        if wrong or len(response["groups"]) != nodes:
            raise AssertionError(f"{nodes} nodes, groups {wrong} are wrong: {response}")
        host = await send_nodetool_command(world, self.serving[0], "host", all=True)
        counts = [int(count) for _, count in host["groups"]]
        if sum(counts) != 10_000 or max(counts) - min(counts) > 1:
            raise AssertionError(f"slots are not even: {counts}")

    def _failure_report(self, simulation: Simulation, error: BaseException) -> str:
        lines = [f"sequence {self.seed}: {type(error).__name__}: {error}"]
        lines += ["actions:", *self.event_log, "the last events:", *list(simulation.lines)[-LINES_SHOWN:]]
        target = f"sim-membership {self.focus.upper()}=1" if self.focus else "sim-membership"
        return "\n".join([*lines, f"repeat it with: {repeat_command(target, self.seed, self.precision)}"])


def run_sequence(seed: int, precision: str = "ms", *, focus: str = "", debug: bool = False) -> SwarmResult:
    """Run the membership scenario for one seed. Raises SwarmFailure."""
    return GrowthScenario(seed, precision, focus).run(debug=debug)
