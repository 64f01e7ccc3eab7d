"""A snapshot replaces a replica while one of its shards is being repaired."""

import asyncio
from typing import Any

import pytest

from iotdb_cluster.cluster.slot_moves import repair
from tests.cluster.replicas.outage_cluster import WARM, OutageCluster
from tests.simulator.nodes import NAMES
from tests.simulator.swarm import cheap_passwords
from tests.simulator.world import Simulation

pytestmark = pytest.mark.slow


def test_a_repair_that_a_snapshot_overtakes_leaves_no_files(monkeypatch: pytest.MonkeyPatch) -> None:
    may_fetch = asyncio.Event()
    watched = repair.watched

    async def delayed(*args: Any) -> Any:
        """Hold the repair between the source's list of files and the creation of their directory."""
        response = await watched(*args)
        await may_fetch.wait()
        return response

    monkeypatch.setattr(repair, "watched", delayed)
    with cheap_passwords(), Simulation(1) as simulation:
        cluster = OutageCluster(simulation)
        cluster.write(WARM, [0])
        cluster.flush(NAMES)
        ((old, shard),) = cluster.shards(cluster.victim, WARM)
        (file,) = old.store.files_of(shard)
        cluster.disk.flip(file.path, file.bytes // 2)
        old.store.mark_corrupt(shard, "a flipped bit")
        cluster.until(lambda: old.store.is_repairing)

        cluster.isolate_victim()
        cluster.outrun_log()
        simulation.network.heal()
        cluster.until(lambda: old not in cluster.replicas(cluster.victim).values())
        simulation.run_until(10_000)  # several rounds of maintenance, which removes replaced replicas
        assert old.store.is_repairing

        may_fetch.set()
        cluster.until(lambda: not old.store.is_repairing)
        cluster.catch_up()
        assert not cluster.disk.exists(old.directory)
        cluster.verify()
