"""The transfer rate of a node follows the latency of another node's clients, in a model of a shared disk."""

from __future__ import annotations

import asyncio
import random
from statistics import mean
from types import SimpleNamespace

import pytest

from iotdb_cluster.cluster.replicas import Bandwidth
from iotdb_cluster.cluster.transport.messages import ClientLoad
from iotdb_cluster.common.limits import MIB
from tests.support.raft_drivers import context_of, run_virtual, world_of


class SharedDisk:
    """One node transfers and another serves clients, whose latency doubles at a rate of `doubling_mb` MiB/s."""

    def __init__(self, doubling_mb: float, kind: str = "write_latencies") -> None:
        self.doubling_mb, self.usual_ms, self.requests = doubling_mb, 10.0, 50
        self.settings = SimpleNamespace(migration_bytes_per_s=1024 * MIB)
        nodes = [context_of(world_of(number), settings=self.settings) for number in (1, 2)]
        self._copying, self._serving = map(Bandwidth, nodes)
        self._latencies = getattr(nodes[1], kind)
        self._loads = ClientLoad(), ClientLoad()
        self._random = random.Random(1)

    async def run(self, seconds: int, *, transfers: bool = True) -> float:
        """Let time pass, and return the mean rate of the last ten seconds in MiB/s."""
        rates = []
        for _ in range(seconds):
            rate = self._copying.bytes_per_s
            rates.append(transfers * rate / MIB)
            await self._copying.sending.wait(int(transfers * rate), rate)
            for _ in range(self.requests):
                self._latencies.add(self.usual_ms * self._random.uniform(0.7, 1.3) * (1 + rates[-1] / self.doubling_mb))
            await asyncio.sleep(1)
            self._loads = self._copying.adapt([self._loads[1]]), self._serving.adapt([self._loads[0]])
        return mean(rates[-10:])


@pytest.mark.parametrize("kind", ["write_latencies", "query_latencies"])
@pytest.mark.parametrize("doubling_mb", [30, 200, 1_000])
@pytest.mark.parametrize("earlier_s", [0, 20], ids=["new clients", "known clients"])
def test_rate_settles_before_latency_doubles_and_does_not_drift(kind: str, doubling_mb: int, earlier_s: int) -> None:
    async def main() -> None:
        disk = SharedDisk(doubling_mb, kind)
        await disk.run(1 + earlier_s, transfers=False)
        usual_mb = 0 if earlier_s else 8  # new clients are first measured at the lowest rate
        for seconds in (40, 200):
            assert 0.4 * doubling_mb < await disk.run(seconds) < doubling_mb + 2 * usual_mb

    run_virtual(main, limit_s=1_000)


@pytest.mark.parametrize("usual_ms", [3, 50])
def test_rate_recovers_after_the_workload_changes(usual_ms: int) -> None:
    async def main() -> None:
        disk = SharedDisk(200)
        await disk.run(20, transfers=False)
        await disk.run(20)
        disk.usual_ms = usual_ms
        await disk.run(400)
        assert 80 < await disk.run(10) < 220

    run_virtual(main, limit_s=1_000)


def test_rate_stays_between_the_minimum_and_the_configured_limit() -> None:
    async def main() -> None:
        disk = SharedDisk(0.1)
        await disk.run(20, transfers=False)
        assert 8 <= await disk.run(17) < 16
        disk.requests = 0
        assert await disk.run(25) == 1024
        disk.requests, disk.settings.migration_bytes_per_s = 50, 2 * MIB
        assert await disk.run(20) == 2

    run_virtual(main, limit_s=1_000)


def test_new_node_limits_its_rate_before_it_has_heard_of_the_clients() -> None:
    async def main() -> None:
        assert await SharedDisk(200).run(1) < 200

    run_virtual(main)
