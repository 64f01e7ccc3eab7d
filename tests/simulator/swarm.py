"""The swarm scenario: clients run under random faults, then a majority is healed, then all nodes, with checks.

Safety: during and after the faults, the history of every series must be linearizable, no group may have two leaders in
a term, and at the end the replicas must be equal.

Liveness: whenever a healthy majority is connected, writes and reads through its nodes must succeed within a bounded
time. This is probed during the faults, then with one node, host or zone left unavailable or sick, and then for all.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from iotdb_cluster.auth import passwords
from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.common.limits import CLOCK_DRIFT_MAX
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.node import ClusterNode
from iotdb_cluster.rpc.peers.messages import PeerIdentity
from iotdb_cluster.runtime.world import World
from iotdb_cluster.schema.inference import InferenceRules
from tests.simulator.address_faults import AddressFault, draw_address_fault
from tests.simulator.checked_node import ComparingNode
from tests.simulator.client import SimulatedClient
from tests.simulator.final_checks import check_no_leaks, has_leaders
from tests.simulator.fleet import FleetClients
from tests.simulator.gray_faults import ROUND_TRIP_MS
from tests.simulator.invariants import InvariantChecker
from tests.simulator.linearizability import check_history
from tests.simulator.nemesis import Nemesis
from tests.simulator.nodes import (
    CLIENT_PORT,
    DATA_PORT,
    META_PORT,
    SERVES_AGAIN_MS,
    node_name,
    node_settings,
    scrub_settings,
    send_nodetool_command,
    shard_settings,
    small_groups,
    until_serving,
    warm_up_parsers,
)
from tests.simulator.parameters import (
    DOMAIN_KINDS,
    FILE_KINDS,
    LEFT_OUT,
    LEFT_SICK,
    SLOW_EVERYWHERE,
    ClusterShape,
    FaultPlan,
)
from tests.simulator.progress import LONG_TIMEOUT_MS, PROGRESS_MS, ProgressChecker
from tests.simulator.rollbacks import Rollback, draw_rollback
from tests.simulator.sent_messages import watch_sent_messages
from tests.simulator.tables.clients import FOCUSED_BURSTS, FOCUSED_MODELS, TableClients, small_steps
from tests.simulator.topology import Topology, check_placement, newest_state
from tests.simulator.workloads import Register, RegisterClients, RegisterWorkload, registers
from tests.simulator.world import Simulation

FORMED_MS = 60_000
RUN_MIN_MS = 60_000  # minimum duration of a run
SPREAD = 1.5  # the clients' operations are spread over this multiple of the fault period
LONG_TIMEOUT_SHARE = 0.4  # fraction of the seeds that can be slow everywhere whose timeouts allow for that
ELECTIONS_MAX = 10  # election time-outs until a healed majority has leaders
STARTED_MS = 1_000  # a node that starts reads its log first
SETTLED_MS = 3_000  # time for the nodes to release the clients' resources
LINES_SHOWN = 30
DOMAINS = 3
FLEET_SHARE = 0.5  # fraction of the seeds that also have fleet clients
FLEET_CLIENTS, FLEET_BURSTS = 2, 7  # bursts per client
TABLES_SHARE = 0.6  # fraction of the other seeds that have table clients
LOST_FILES_SHARE = 0.3  # fraction of the seeds in which one node loses files
LOST_FILES_FLUSH_BYTES = 1_024  # so that there are files to lose
TABLE_BURSTS = 8
PORTS = {
    "meta": (META_PORT,), "meta heartbeats": (META_PORT + 1,),
    "data": (DATA_PORT, DATA_PORT + 1), "data heartbeats": (DATA_PORT + 1,), "data log": (DATA_PORT,),
}  # fmt: skip


class SwarmFailure(AssertionError):
    """A seed failed. The message has the cause, the injected faults, the last events and the command to repeat it."""


@dataclass(slots=True)
class SwarmResult:
    """The statistics and event digest of a successful run. Equal seeds give equal results."""

    seed: int
    nodes: int
    digest: str
    events: int
    virtual_ms: float
    acknowledged: int
    unknown: int
    refused: int
    crashes: int
    kinds: tuple[str, ...]


class _ReorderingNode(ComparingNode):
    """A node to which batches of Raft messages come late, out of order, or twice, as over connections that break."""

    def __init__(self, world: World, settings: Settings, plan: Callable[[], tuple[float, float]]) -> None:
        super().__init__(world, settings)
        self._loop = asyncio.get_running_loop()
        self._plan = plan

    def receive_raft(self, identity: PeerIdentity, batch: memoryview) -> None:
        rate, late_ms = self._plan()
        rng = self._world.random
        if rate and rng.random() < rate:
            copy = memoryview(bytes(batch))
            self._loop.call_later(rng.uniform(0.0, late_ms) / 1000, super().receive_raft, identity, copy)
            if rng.random() < 0.5:
                return
        super().receive_raft(identity, batch)


@contextmanager
def cheap_passwords() -> Iterator[None]:
    """Lower the cost of password hashing. A login takes about 20 ms by design, and a run has hundreds."""
    cost, passwords.COST = passwords.COST, 2
    try:
        yield
    finally:
        passwords.COST = cost


@dataclass
class Swarm:
    """One run of the swarm scenario. Its cluster, faults and workload are drawn from the seed."""

    seed: int
    precision: str = "ms"  # the nodes' timestamp precision
    with_tables: bool = False  # run table clients, whatever the seed draws
    focus: str = ""  # run the table workloads with this key in `FOCUSED_MODELS`, whatever the seed draws
    shape: ClusterShape = field(init=False)
    plan: FaultPlan = field(init=False)
    workload: RegisterWorkload = field(init=False)

    def __post_init__(self) -> None:
        rng = random.Random(f"swarm:{self.seed}")
        self.shape = ClusterShape.draw(rng)
        self.shape.leader_lease = random.Random(f"lease:{self.seed}").random() < 0.5
        self.plan = FaultPlan.draw(rng)
        self.workload = RegisterWorkload.draw(rng)
        if random.Random(f"lost files:{self.seed}").random() < LOST_FILES_SHARE:
            self.plan.kinds += FILE_KINDS
            self.shape.flush_bytes = LOST_FILES_FLUSH_BYTES
        if set(SLOW_EVERYWHERE) & set(self.plan.kinds) and rng.random() < LONG_TIMEOUT_SHARE:
            self.shape.timeout_ms = LONG_TIMEOUT_MS
            self.shape.client_timeout_ms = LONG_TIMEOUT_MS * rng.choice((0.4, 1.5))
        self.names = [node_name(number) for number in range(1, self.shape.nodes + 1)]
        self.topology = self._draw_topology()
        self.running: dict[str, ClusterNode] = {}
        self.partition = from_ms(self.shape.partition_ms, self.precision)
        self.clients = RegisterClients(registers(self.partition), self.workload)
        has_fleet = not self.focus and random.Random(f"fleet:{self.seed}").random() < FLEET_SHARE
        self.fleet = FleetClients(self.partition) if has_fleet else None
        draws_tables = not has_fleet and random.Random(f"tables:{self.seed}").random() < TABLES_SHARE
        self.has_tables = self.with_tables or bool(self.focus) or draws_tables
        self.nemesis: Nemesis | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self.faulty = False  # true while faults are injected

    # --- nodes --------------------------------------------------------------------------------------------------------

    def _draw_topology(self) -> Topology:
        """Put more than three nodes on three hosts or in three zones, and let those fail as a whole."""
        if len(self.names) <= DOMAINS:
            return Topology()
        rng = random.Random(f"domains:{self.seed}")
        shuffled = rng.sample(self.names, len(self.names))
        labels = {name: f"domain{number % DOMAINS}" for number, name in enumerate(shuffled)}
        self.plan.kinds += DOMAIN_KINDS
        return Topology(hosts=labels) if rng.random() < 0.5 else Topology(zones=labels)

    def _settings(self, name: str) -> Settings:
        shape = self.shape
        return node_settings(
            name,
            self.names,
            log_segment_bytes=shape.segment_bytes,
            log_bytes_max=shape.log_bytes_max,
            memtable_flush_bytes=shape.flush_bytes,
            partition_interval_ms=shape.partition_ms,
            timestamp_precision=self.precision,
            write_timeout_ms=shape.timeout_ms,
            read_timeout_ms=shape.timeout_ms,
            **self.topology.settings(name),
            leader_lease=shape.leader_lease,
            inference=InferenceRules(floating=DataType.DOUBLE),
            **shard_settings(self.seed, name),
            **scrub_settings(self.seed),
        )

    def _main(self, name: str) -> Callable[[World], Coroutine[Any, Any, None]]:
        def plan() -> tuple[float, float]:
            return (self.plan.late_rate if self.faulty else 0.0), self.plan.late_ms

        async def main(world: World) -> None:
            node = self.running[name] = _ReorderingNode(world, self._settings(name), plan)
            await node.run()

        return main

    def _chase(self, simulation: Simulation, victim: str, lasting_ms: float) -> None:
        """Start readers on the victim and writers on the other nodes, preferably for a series that the victim leads."""
        node = self.running[victim]
        led = {group for group, _ in node.leading()}
        registers = [register for register in self.clients.registers if self._group_of(node, register) in led]
        rng = random.Random(f"chase:{self.seed}:{simulation.now_ms}")
        worlds = iter([simulation.world(f"chaser{number}") for number in range(2)])
        timeout_ms = rng.choice((300.0, 1_500.0, 5_000.0))
        reader_world = next(worlds)
        writer_world = next(worlds)
        end = simulation.now_ms + lasting_ms
        self._tasks.append(simulation.spawn(self.clients.chase(
            rng,
            lambda: SimulatedClient(reader_world, victim, CLIENT_PORT, timeout_ms),
            lambda: [SimulatedClient(writer_world, name, CLIENT_PORT, 2_000) for name in self.names if name != victim],
            rng.sample(registers or self.clients.registers, 1),
            lambda: simulation.now_ms >= end or self.clients.hurry,
        )))  # fmt: skip

    def _group_of(self, node: ClusterNode, register: Register) -> int:
        """Return the id of the data group that owns a register's first cell, or -1 if the node has no slot map yet."""
        meta = next((group.machine for group in node.replicas() if group.id == 0), None)
        state = getattr(getattr(meta, "inner", meta), "state", None)
        if state is None or not state.bootstrapped:
            return -1
        slot = state.slot_map.slot_of(register.database, register.times[0] // self.partition)
        return int(state.owner_of_slot(slot)[0].id)

    # --- the run ------------------------------------------------------------------------------------------------------

    def run(self, *, faults: bool = True, debug: bool = False) -> SwarmResult:
        """Run the scenario from empty disks, and check the outcome. Raises SwarmFailure."""
        warm_up_parsers()
        drift = CLOCK_DRIFT_MAX / 2 if self.shape.leader_lease else 0.01
        with (
            cheap_passwords(),
            small_groups(self.seed),
            small_steps(),
            Simulation(self.seed, debug=debug, skew_ms=self.shape.skew_ms, drift=drift) as simulation,
        ):
            invariants = InvariantChecker(simulation, self.running)
            simulation.check_turn = invariants.turn
            try:
                with watch_sent_messages(invariants.on_sent):
                    self._run(simulation, faults)
            except Exception as error:
                raise SwarmFailure(self._failure_report(simulation, error)) from error
            clients = self.clients
            return SwarmResult(
                self.seed, self.shape.nodes, simulation.digest(), simulation.events, simulation.now_ms,
                clients.acknowledged, clients.unknown, clients.refused,
                self.nemesis.crashes if self.nemesis else 0, self.plan.kinds,
            )  # fmt: skip

    def _run(self, simulation: Simulation, faults: bool) -> None:
        rng = random.Random(f"nemesis:{self.seed}")
        for name in self.names:
            simulation.add_node(name, self._main(name))
        world = simulation.world("client")
        simulation.run(until_serving(world, self.names), FORMED_MS)
        check_placement(newest_state(self.running.values()), self.topology)
        nemesis = self.nemesis = Nemesis(
            simulation, rng, self.names, self.running, self.plan,
            lambda victim, lasting_ms: self._chase(simulation, victim, lasting_ms), PORTS, self.topology,
        )  # fmt: skip
        tables = self._start_table_clients(simulation, nemesis) if self.has_tables else None
        self._start_clients(simulation)
        progress = ProgressChecker(simulation, self.running, self.clients, nemesis)
        if faults:
            self._run_faults(simulation, nemesis, progress)
            self._heal_majority(simulation, nemesis, progress, rng)
        else:
            simulation.run_until(self.plan.faults_ms)
        serving = [name for name in self.names if name != nemesis.corrupt_node]
        nemesis.clear_faults(but=[name for name in self.names if name not in serving])
        simulation.run(until_serving(world, serving), SERVES_AGAIN_MS)
        if faults and len(serving) == len(self.names):
            if rollback := draw_rollback(self.seed):
                Rollback(simulation, nemesis, progress, self.names).run(rollback)
            AddressFault(simulation, nemesis, progress, self.names).run(draw_address_fault(self.seed))
        simulation.run(progress.check_all(serving))
        simulation.run_until(max(0.0, RUN_MIN_MS - simulation.now_ms))
        self.clients.hurry = True
        simulation.run_until(lambda: all(task.done() for task in self._tasks), SERVES_AGAIN_MS)
        simulation.run(self._read_all(world, serving), SERVES_AGAIN_MS)
        if self.fleet:
            simulation.run(self.fleet.read_through(world, serving), SERVES_AGAIN_MS)
        if tables:
            simulation.run(tables.check(serving), SERVES_AGAIN_MS)
        simulation.run(self._check_replicas(world, serving), SERVES_AGAIN_MS)
        simulation.run_until(SETTLED_MS)
        for name in serving:
            check_no_leaks(simulation, name, self.running[name], len(self.names))
        for series, history in self.clients.histories.items():
            check_history(series, history)
        if self.fleet:
            self.fleet.check()

    def _run_faults(self, simulation: Simulation, nemesis: Nemesis, progress: ProgressChecker) -> None:
        self.faulty = True
        self._tasks.append(simulation.spawn(progress.run(lambda: not self.faulty)))
        simulation.run(nemesis.run())
        self.faulty = False

    def _heal_majority(
        self, simulation: Simulation, nemesis: Nemesis, progress: ProgressChecker, rng: random.Random
    ) -> None:
        """Heal all nodes except one node, host or zone, and check that the healed ones serve."""
        left_out = self.topology.failing_with(rng.choice(self.names), self.names)
        manner = rng.choice((*LEFT_OUT, *LEFT_SICK))
        if nemesis.corrupt_node:  # it may refuse to serve and is not repaired; the others have its data
            left_out, manner = [nemesis.corrupt_node], "down"
        nemesis.leave_out(left_out, manner)
        simulation.spawn(nemesis.supervise())
        healed = [name for name in self.names if name not in left_out]
        if self.shape.timeout_ms >= LONG_TIMEOUT_MS and "long round trips" in self.plan.kinds:
            simulation.network.round_trip_ms = max(ROUND_TRIP_MS)
        elif manner in LEFT_OUT:
            self._check_leaders_elected(simulation, healed)
        simulation.run(progress.check_all(healed))
        simulation.run_until(rng.choice((0.0, 1_000.0, 5_000.0, 15_000.0)))

    def _start_table_clients(self, simulation: Simulation, nemesis: Nemesis) -> TableClients:
        def crash(name: str) -> None:
            if self.faulty and simulation.is_running(name):
                nemesis.injectors["crash"](name, ())

        models, bursts = (FOCUSED_MODELS[self.focus], FOCUSED_BURSTS) if self.focus else ((), TABLE_BURSTS)
        tables = TableClients(simulation, self.running, self.partition, models)
        simulation.run(tables.set_up(self.names[0]), FORMED_MS)
        pauses = [self.plan.faults_ms / bursts / 1000] * bursts
        self._tasks.append(simulation.spawn(tables.run(self.names, pauses, crash)))
        return tables

    def _start_clients(self, simulation: Simulation) -> None:
        between_ms = self.shape.clients * self.plan.faults_ms * SPREAD / self.shape.operations
        for number in range(self.shape.clients):
            name = f"client{number}"
            world = simulation.world(name)
            sessions = [SimulatedClient(world, node, CLIENT_PORT, self.shape.client_timeout_ms) for node in self.names]
            client = self.clients.run(
                name, random.Random(f"{self.seed}:{name}"), sessions, between_ms, self.shape.operations
            )
            self._tasks.append(simulation.spawn(client))
        if self.fleet is None:
            return
        for number in range(FLEET_CLIENTS):
            name, pauses = f"fleet{number}", [self.plan.faults_ms / FLEET_BURSTS / 1000] * FLEET_BURSTS
            rng = random.Random(f"{self.seed}:{name}")
            client = self.fleet.run(simulation.world(name), name, rng, self.names, pauses)
            self._tasks.append(simulation.spawn(client))

    def _check_leaders_elected(self, simulation: Simulation, names: Sequence[str]) -> None:
        """Check that every group of the healed nodes elects a leader among them within a few election timeouts.

        Those timeouts are still stretched if the nodes have just measured slow syncs or links.
        """
        settings = self._settings(names[0])
        checked_ms = began_ms = simulation.now_ms
        timeouts_passed = -STARTED_MS / settings.election_timeout_ms

        def led() -> bool:
            nonlocal checked_ms, timeouts_passed
            nodes = [self.running[name] for name in names]
            delay_ticks = max((group.raw.delay_ticks for node in nodes for group in node.replicas()), default=0)
            timeout_ms = settings.election_timeout_ms + 2 * delay_ticks * settings.heartbeat_interval_ms
            timeouts_passed += (simulation.now_ms - checked_ms) / timeout_ms
            checked_ms = simulation.now_ms
            if timeouts_passed > ELECTIONS_MAX or checked_ms - began_ms > PROGRESS_MS:
                raise AssertionError(f"no leaders {checked_ms - began_ms:.0f} ms after a majority was healed")
            return all(has_leaders(node, nodes) for node in nodes)

        simulation.run_until(led)

    async def _read_all(self, world: World, names: Sequence[str]) -> None:
        rng = random.Random(0)
        for name in names:
            session = SimulatedClient(world, name, CLIENT_PORT, 10_000)
            for register in self.clients.registers:
                for action in ("all", "last", "count"):
                    if not await self.clients.act("reader", rng, session, register, action):
                        raise AssertionError(
                            f"{register.series} cannot be read through {name}: {self.clients.refusals}"
                        )
            session.disconnect()

    async def _check_replicas(self, world: World, names: Sequence[str]) -> None:
        """Check that the replicas of every group are equal, allowing those of unavailable nodes to be missing."""
        response = await send_nodetool_command(world, names[0], "digest")
        replicas_min = 3 - (len(self.names) - len(names))
        unequal = [
            group["group"] for group in response["groups"] if not group["equal"] or len(group["digests"]) < replicas_min
        ]
        if unequal:
            raise AssertionError(f"the replicas of groups {unequal} differ: {response}")

    def _failure_report(self, simulation: Simulation, error: BaseException) -> str:
        lines = [f"seed {self.seed}: {type(error).__name__}: {error}", f"shape: {self.shape}", f"plan: {self.plan}"]
        lines += ["injected faults:", *(self.nemesis.event_log if self.nemesis else [])]
        lines += ["the last events:", *list(simulation.lines)[-LINES_SHOWN:]]
        target = f"sim {self.focus.upper()}=1" if self.focus else "sim TABLES=1" if self.with_tables else "sim"
        return "\n".join([*lines, f"repeat it with: {repeat_command(target, self.seed, self.precision)}"])


def repeat_command(target: str, seed: int, precision: str) -> str:
    """Return the `make` command that repeats a run."""
    return f"make {target} SEED={seed}" + ("" if precision == "ms" else f" PRECISION={precision}")


def run_seed(
    seed: int, precision: str = "ms", *, tables: bool = False, focus: str = "", faults: bool = True, debug: bool = False
) -> SwarmResult:
    """Run the swarm scenario for one seed. Raises SwarmFailure."""
    return Swarm(seed, precision, tables, focus).run(faults=faults, debug=debug)
