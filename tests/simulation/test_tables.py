"""Each table workload of the simulation by itself, with far more races and coordinator crashes than a seed has."""

import asyncio

import pytest

from iotdb_cluster.node import ClusterNode
from iotdb_cluster.runtime.world import World
from tests.simulator.checked_node import CheckedNode
from tests.simulator.nodes import NAMES, PARTITION_MS, node_settings, shard_settings, until_serving
from tests.simulator.tables.clients import MODELS, TableClients, small_steps
from tests.simulator.tables.corrections import CORRECTION_MODELS
from tests.simulator.tables.models import ChurnWorkload, TableWorkload
from tests.simulator.tables.signals import SignalWorkload
from tests.simulator.world import NodeMain, Simulation


def run_workload(model: type[TableWorkload], seed: int, bursts: int = 8) -> None:
    nodes: dict[str, ClusterNode] = {}
    starts: list[ClusterNode] = []

    def main_of(name: str) -> NodeMain:
        async def main(world: World) -> None:
            changes = shard_settings(seed, name) | {"cleanup_interval_ms": 50 if model is ChurnWorkload else 1_000}
            nodes[name] = CheckedNode(world, node_settings(name, **changes))
            starts.append(nodes[name])
            await nodes[name].run()

        return main

    def crash(name: str) -> None:
        if all(map(simulation.is_running, NAMES)):
            simulation.crash(name)
            asyncio.get_running_loop().call_later(0.2, simulation.restart, name)

    with small_steps(), Simulation(seed, debug=False) as simulation:
        for name in NAMES:
            simulation.add_node(name, main_of(name))
        simulation.run(until_serving(simulation.world("client")))
        clients = TableClients(simulation, nodes, PARTITION_MS, [model])
        simulation.run(clients.set_up(NAMES[0]))
        simulation.run(clients.run(NAMES, [0.2] * bursts))
        simulation.run(clients.run(NAMES, [1.5] * (bursts // 2), crash, crash_share=1))
        simulation.run(until_serving(simulation.world("client")))
        simulation.run(clients.check(NAMES))
    assert len(starts) > len(NAMES)
    if model is ChurnWorkload:
        cleanups = [node.maintenance.cleanup for node in starts if node.built]
        assert any(cleanup.retired_partitions for cleanup in cleanups)
        assert any(cleanup.removed_devices for cleanup in cleanups)


@pytest.mark.slow
@pytest.mark.parametrize("model", [*MODELS, *CORRECTION_MODELS, SignalWorkload])
def test_table_workload_matches_its_model_despite_coordinator_crashes(model: type[TableWorkload]) -> None:
    run_workload(model, seed=1)
