"""The simulation's slow and stalled syncs, slow CPUs and long round trips."""

from __future__ import annotations

import asyncio
from itertools import pairwise

import pytest

from iotdb_cluster.runtime.world import Pool, World, read_file, replace_file
from tests.simulator.world import Simulation


def stall_a_write(simulation: Simulation, synced: list[float]) -> None:
    """Add node "a", whose log worker overwrites /file during a stall. `synced` gets the time at which it returns."""

    async def main(world: World) -> None:
        file = world.files.open("/file")

        def write() -> None:
            file.write(0, b"new")
            file.sync()
            world.files.remove("/file")

        await world.workers.run(write, pool=Pool.LOG)
        synced.append(simulation.now_ms)
        await asyncio.Event().wait()

    replace_file(simulation.add_node("a", main), "/file", b"old")
    simulation.nodes["a"].syncs.stall()
    simulation.run_until(5_000)


def test_stalled_sync_returns_when_the_stall_ends() -> None:
    synced: list[float] = []
    with Simulation(1) as simulation:
        stall_a_write(simulation, synced)
        simulation.nodes["a"].syncs.resume()
        simulation.run_until(1_000)
    assert synced == [pytest.approx(5_000, abs=1)]


def test_crash_during_a_stalled_sync_loses_or_keeps_the_write_but_nothing_after_it_happens() -> None:
    outcomes = set()
    for seed in range(40):
        with Simulation(seed) as simulation:
            stall_a_write(simulation, [])
            simulation.crash("a", power_cut=False)
            disk = simulation.nodes["a"].disk
            after_kill = read_file(disk, "/file")
            disk.power_cut()
            outcomes.add((after_kill, read_file(disk, "/file")))
    assert outcomes >= {(b"old", b"old"), (b"new", b"old"), (b"new", b"new")}


def test_slow_syncs_of_the_log_delay_no_other_worker() -> None:
    durations_ms = {}

    async def main(world: World) -> None:
        for pool in (Pool.LOG, Pool.UPKEEP, Pool.SHORT):
            began_ms = simulation.now_ms
            await world.workers.run(int, pool=pool)
            durations_ms[pool] = round(simulation.now_ms - began_ms, -2)

    with Simulation(1) as simulation:
        simulation.add_node("a", main)
        simulation.nodes["a"].syncs.directories = "log"
        simulation.nodes["a"].syncs.delay_ms = (2_000.0, 2_000.0)
        simulation.run_until(10_000)
    assert durations_ms == {Pool.LOG: 2_000, Pool.UPKEEP: 0, Pool.SHORT: 0}


def test_slow_cpu_delays_each_turn_by_its_callbacks_and_keeps_their_order() -> None:
    steps: list[tuple[int, float]] = []

    async def count(number: int) -> None:
        for _ in range(4):
            steps.append((number, simulation.now_ms))
            await asyncio.sleep(0)

    async def main(_: World) -> None:
        await asyncio.gather(*map(count, range(3)))

    with Simulation(1) as simulation:
        simulation.add_node("a", main)
        simulation.set_callback_time("a", 10.0)
        simulation.run_until(1_000)
    assert [number for number, _ in steps] == [0, 1, 2] * 4
    assert [later - earlier for (_, earlier), (_, later) in pairwise(steps[::3])] == [pytest.approx(30.0)] * 3


def test_long_round_trips_apply_between_nodes_but_not_to_clients() -> None:
    async def main(world: World) -> None:
        await world.network.listen("", 1, asyncio.Protocol)
        await asyncio.Event().wait()

    async def connect_ms(source: str) -> float:
        began_ms = simulation.now_ms
        await simulation.network.for_node(source).connect("a", 1, asyncio.Protocol, 1_000)
        return round(simulation.now_ms - began_ms, -2)

    with Simulation(1) as simulation:
        simulation.add_node("a", main)
        simulation.add_node("b", main)
        simulation.network.round_trip_ms = 400.0
        assert [simulation.run(connect_ms(source)) for source in ("b", "client")] == [400, 0]
