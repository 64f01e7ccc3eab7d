"""The randomized fault simulation itself: it is deterministic, uses every kind of fault, and detects planted bugs.

A change to the fault plan changes what a seed does, so a bug that a seed finds needs its own regression test.
"""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest

from iotdb_cluster.cluster.replicas.leadership import Leadership
from iotdb_cluster.cluster.replicas.step_down import StepDown
from iotdb_cluster.dialects import DIALECTS
from iotdb_cluster.sql.parser import current_parser, is_warm
from tests.simulator.disk import SimulatedDisk
from tests.simulator.nemesis import Nemesis
from tests.simulator.parameters import DOMAIN_KINDS, FAULT_KINDS, FILE_KINDS, FaultPlan
from tests.simulator.swarm import Swarm, SwarmFailure, run_seed
from tests.simulator.world import Simulation

FIVE_NODES = 11
LATE_S = 0.5


@pytest.mark.slow
def test_fault_simulation_is_deterministic_for_a_seed() -> None:
    first, second = run_seed(1), run_seed(1)
    assert first == second
    assert first.crashes > 0


def test_sql_parsers_are_built_before_the_simulation_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    """The SQL parsers are built before a simulation starts.

    Building a parser during a run would draw random numbers, so the first run of a process would differ.
    """
    current_parser.cache_clear()
    warm: list[bool] = []
    monkeypatch.setattr(Swarm, "_run", lambda *_: warm.extend(map(is_warm, DIALECTS)))
    run_seed(1)
    assert warm == [True] * len(DIALECTS)


@pytest.mark.slow
def test_fault_simulation_passes_with_five_nodes() -> None:
    assert run_seed(FIVE_NODES).acknowledged > 30


@pytest.mark.slow
def test_every_operation_has_a_known_outcome_without_faults() -> None:
    result = run_seed(3, faults=False)
    assert result.acknowledged > 50
    assert result.unknown == 0


@pytest.mark.slow
def test_simulation_detects_a_disk_that_loses_synced_data(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SimulatedDisk, "sync_data", lambda *_: None)
    with pytest.raises(SwarmFailure, match="make sim SEED=1"):
        run_seed(1)


@pytest.mark.slow
def test_simulation_detects_a_write_acknowledged_before_its_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    """The simulation detects a write that is acknowledged before it is synced to disk.

    A majority loses power after one of its nodes has acknowledged an entry that is not synced yet.
    """
    sync = SimulatedDisk.sync_data

    def late(self: SimulatedDisk, inode: Any, path: str) -> None:
        if "/wal/" in path:
            asyncio.get_running_loop().call_later(LATE_S, sync, self, inode, path)
        else:
            sync(self, inode, path)

    monkeypatch.setattr(SimulatedDisk, "sync_data", late)

    def run_some() -> None:
        for seed in range(20, 27):  # most seeds hit this window
            swarm = Swarm(seed)
            swarm.plan.kinds = ("power cut of a majority",)
            swarm.run()

    with pytest.raises(SwarmFailure, match="will lose power"):
        run_some()


@pytest.mark.slow
def test_simulation_detects_a_leader_that_keeps_its_groups_with_a_stalled_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each stall would end after a few seconds, so this needs the faults to be kept while a probe waits."""

    async def idle(_: object) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(Leadership, "run", idle)
    monkeypatch.setattr(StepDown, "run", idle)

    def run_some() -> None:
        for seed in range(20, 27):
            swarm = Swarm(seed)
            swarm.plan.kinds = ("stalled syncs",)
            swarm.plan.between_ms = (4_000.0, 6_000.0)
            swarm.plan.lasting_ms = (4_000.0, 5_000.0)
            swarm.run()

    with pytest.raises(SwarmFailure, match=r"no progress: .* are healthy and connected"):
        run_some()


def test_every_fault_kind_has_an_injector() -> None:
    with Simulation(1) as simulation:
        nemesis = Nemesis(simulation, random.Random(1), (), {}, Swarm(1).plan, lambda *_: None, {})
    assert set(nemesis.injectors) == {
        kind.removeprefix("leader ") for kind in (*FAULT_KINDS, *DOMAIN_KINDS, *FILE_KINDS)
    }


def test_random_fault_plans_cover_every_fault_kind() -> None:
    drawn = {kind for seed in range(30) for kind in FaultPlan.draw(random.Random(seed)).kinds}
    assert drawn == set(FAULT_KINDS)
