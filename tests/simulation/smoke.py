"""A three-node simulation with faults, which checks that acknowledged writes survive and the replicas are equal.

Writers insert unique values through random nodes while nodes lose power, connections stall and break, and links fail in
one direction. Then the faults stop, all nodes start, and the cluster must serve again within a time limit.
"""

from __future__ import annotations

import asyncio
import random
from dataclasses import dataclass
from typing import Any

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.runtime.world import World
from tests.simulator.client import UNKNOWN_OUTCOME_CODES, SimulatedClient
from tests.simulator.nodes import (
    CLIENT_PORT,
    NAMES,
    SERVES_AGAIN_MS,
    WrittenPoints,
    node_main,
    node_settings,
    until_serving,
    verify,
)
from tests.simulator.transport import NetworkFaults
from tests.simulator.world import Simulation

DEVICES = 4
WRITERS = 3
FAULTS_MS = 20_000
# With these limits, a node that is down for a few seconds needs snapshots.
SMALL_LOGS: dict[str, Any] = {"log_segment_bytes": 64 * KIB, "log_bytes_max": 128 * KIB}


@dataclass(slots=True)
class SmokeResult:
    """The statistics of a smoke run. Equal seeds give an equal `digest`."""

    seed: int
    digest: str
    events: int
    virtual_ms: float
    acknowledged: int
    unknown: int
    refused: int
    crashes: int
    snapshots: int = 0  # replicas that were installed from a snapshot


@dataclass(slots=True)
class _History(WrittenPoints):
    unknown: int = 0
    refused: int = 0
    stop: bool = False


async def _write(world: World, rng: random.Random, history: _History, writer: int) -> None:
    """Insert unique values until `history.stop` is set, and record each outcome."""
    clients = [SimulatedClient(world, name, CLIENT_PORT) for name in NAMES]
    count = 0
    while not history.stop:
        count += 1
        device = f"root.sim{rng.randrange(DEVICES) % 2}.d{rng.randrange(DEVICES)}"
        time = (count * WRITERS + writer) * 7
        try:
            await history.insert(rng.choice(clients), f"{device}.s1", time, float(count * WRITERS + writer))
        except CallerError as error:
            if error.code in UNKNOWN_OUTCOME_CODES:
                history.unknown += 1
            else:
                history.refused += 1
            await asyncio.sleep(rng.uniform(0.01, 0.2))
        await asyncio.sleep(rng.uniform(0.0, 0.05))


async def _inject_faults(simulation: Simulation, rng: random.Random, absence_ms: float = 0.0) -> int:
    """Inject crashes and network faults, and return the crash count. One node is down for the first `absence_ms`."""
    crashes = 0
    back = simulation.now_ms + absence_ms
    end = back + FAULTS_MS
    absent = rng.choice(NAMES) if absence_ms else ""
    if absent:
        simulation.crash(absent)
        crashes += 1
    while simulation.now_ms < end:
        await asyncio.sleep(rng.uniform(0.5, 2.5))
        kind = rng.randrange(5)
        victim = rng.choice(NAMES)
        if kind <= 1 and simulation.is_running(victim):
            simulation.crash(victim, power_cut=bool(rng.randrange(3)))
            crashes += 1
        elif kind == 2:
            simulation.network.block(victim, rng.choice([name for name in NAMES if name != victim]))
        elif kind == 3:
            simulation.network.heal()
        else:
            simulation.network.drop_connections(victim)
        await asyncio.sleep(rng.uniform(0.1, 1.5))
        for name in NAMES:
            away = name == absent and simulation.now_ms < back
            if not away and not simulation.is_running(name) and rng.randrange(3):
                simulation.restart(name)
    return crashes


def _count_snapshots(simulation: Simulation) -> int:
    """Count the replicas that were installed from a snapshot. Their directory names end with 20 digits."""
    names = [name for node in simulation.nodes.values() for name in node.disk.list("/data/data")]
    return sum(name[-20:].isdigit() for name in names)


def run_smoke(seed: int, *, faults: bool = True, debug: bool = False, small_logs: bool = False) -> SmokeResult:
    """Simulate one seed from empty disks and verify the data. Raise an exception if a check fails.

    With `small_logs`, one node stays down until the others have compacted the entries that it lacks.
    """
    with Simulation(seed, debug=debug, skew_ms=200.0, drift=0.01) as simulation:
        rng = random.Random(f"smoke:{seed}")
        for name in NAMES:
            simulation.add_node(name, node_main(node_settings(name, **SMALL_LOGS if small_logs else {})))
        world = simulation.world("client")
        simulation.run(until_serving(world), SERVES_AGAIN_MS)
        history = _History()
        writers = [
            simulation.spawn(_write(simulation.world(f"writer{i}"), random.Random(f"{seed}:{i}"), history, i))
            for i in range(WRITERS)
        ]
        crashes = 0
        if faults:
            simulation.network.faults = NetworkFaults(stall_rate=0.002, break_rate=0.0005)
            crashes = simulation.run(_inject_faults(simulation, rng, FAULTS_MS if small_logs else 0.0), FAULTS_MS * 4)
            simulation.network.faults = NetworkFaults()
            simulation.network.heal()
            for name in NAMES:
                if not simulation.is_running(name):
                    simulation.restart(name)
        else:
            simulation.run_until(5_000.0)
        history.stop = True
        simulation.run_until(lambda: all(writer.done() for writer in writers), SERVES_AGAIN_MS)
        simulation.run(until_serving(world), SERVES_AGAIN_MS)
        simulation.run(verify(world, history), SERVES_AGAIN_MS)
        return SmokeResult(
            seed, simulation.digest(), simulation.events, simulation.now_ms, history.count(), history.unknown,
            history.refused, crashes, _count_snapshots(simulation),
        )  # fmt: skip
