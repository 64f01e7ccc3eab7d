"""A node's memory budget: how its accounts share it, and what gives way first."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from iotdb_cluster.cluster.config import NodeAddress, NodeMemory, Settings
from iotdb_cluster.cluster.log.replica_log import EntryCache
from iotdb_cluster.cluster.maintenance.memory_pressure import MemoryPressure
from iotdb_cluster.common import cache
from iotdb_cluster.common.limits import GIB, MIB
from iotdb_cluster.coordinator.views.services import STATES_CACHE
from iotdb_cluster.coordinator.write import series_cache
from iotdb_cluster.query.budget import NodeBudget
from iotdb_cluster.raft import Entries
from iotdb_cluster.runtime.idle import IdleRounds
from iotdb_cluster.server import arguments
from tests.support.raft_drivers import run_virtual

SETTINGS = Settings(NodeAddress("n", 1, 2, 3), (), "", memtable_bytes_max=256 * MIB)


@pytest.fixture(autouse=True)
def _empty_caches() -> Iterator[None]:
    cache.clear_caches()
    yield
    cache.ProcessCaches().set_growth(1)


@pytest.mark.parametrize("node_mb", [512, 1_024, 16_384])
def test_greedy_accounts_stay_within_the_budget_and_leave_each_its_guarantee(node_mb: int) -> None:
    large = {"memtable_bytes_max": 64 * GIB, "node_query_memory_bytes": 64 * GIB}
    memory = NodeMemory(replace(SETTINGS, **large), node_mb * MIB)
    ports = [memory.buffers.add_port(f"port{number}", 64 * GIB) for number in range(4)]
    used = dict.fromkeys([memory.queries, memory.memtables, *ports], 0)
    for account in used:
        account.measure = lambda account=account: used[account]
    rng, highest = random.Random(node_mb), 0
    for _ in range(1_000):
        account = rng.choice(list(used))
        memory.root.expire_approvals()
        assert account.fits(account.guaranteed_bytes)
        wanted = 0 if rng.random() < 0.1 else used[account] + rng.randrange(node_mb * MIB // 10)
        if account.fits(wanted):
            used[account] = wanted
        total = sum(used.values()) + memory.caches.guaranteed_bytes + memory.log.guaranteed_bytes
        highest = max(highest, total)
    assert 0.7 * node_mb * MIB < highest <= 0.75 * node_mb * MIB


class Node:
    """A node of 1 GiB with 310 MiB in two caches and 60 MiB of log entries."""

    def __init__(self) -> None:
        self.resident_mb = 0
        self.memtable_mb = 0
        self.large = cache.Cache[int, int]("large", bytes_max=GIB)
        self.small = cache.Cache[int, int]("small", bytes_max=GIB)
        self.entries = EntryCache(GIB, 1_000)
        for number in range(300):
            self.large.put(number, number, MIB)
            self.small.put(number % 10, number, MIB)
        for number in range(60):
            self.entries.put(number, Entries(number, [1], [0], [bytes(MIB)]))
        self.memory = NodeMemory(SETTINGS, GIB)
        self.world = SimpleNamespace(caches=cache.ProcessCaches(), resident_bytes=lambda: self.resident_mb * MIB)
        self.world.clock = SimpleNamespace(monotonic_ms=lambda: asyncio.get_running_loop().time() * 1000)
        self.world.collect_garbage = lambda: None
        self.log = SimpleNamespace(memory_bytes=lambda: self.entries.bytes_held, shrink_cache=self.entries.shrink)
        self.query_budget = NodeBudget()
        self.exit_stack = AsyncExitStack()
        self.driver = SimpleNamespace(idle=IdleRounds(100, float))
        node: Any = self
        MemoryPressure(node, lambda: self.memtable_mb * MIB).reconfigure()

    async def settled_mb(self) -> tuple[int, int, int]:
        await asyncio.sleep(1)
        return self.large.bytes // MIB, self.small.bytes // MIB, self.entries.bytes_held // MIB


def test_an_idle_node_checks_its_memory_at_the_first_tick_after_activity() -> None:
    async def main() -> None:
        node = Node()
        for _ in range(31):
            node.driver.idle.tick(is_active=False)
        assert await node.settled_mb() == (300, 10, 60)
        node.query_budget.reserved_bytes = 384 * MIB
        node.memtable_mb = 100
        assert await node.settled_mb() == (300, 10, 60)
        node.driver.idle.tick(is_active=True)
        assert await node.settled_mb() == (165, 10, 60)

    run_virtual(main)


def test_the_largest_cache_shrinks_first_then_the_log_and_memtables_keep_a_minimum() -> None:
    async def main() -> None:
        node = Node()
        assert await node.settled_mb() == (300, 10, 60)
        node.query_budget.reserved_bytes = 384 * MIB
        node.memtable_mb = 100
        assert await node.settled_mb() == (165, 10, 60)  # 720 MiB in total
        assert node.large.peek(299) == 299
        assert node.memory.memtables.allowed_bytes == 224 * MIB
        node.memory.buffers.add_port("port", GIB).measure = lambda: 192 * MIB
        assert await node.settled_mb() == (54, 10, 31)
        assert node.memory.memtables.allowed_bytes == 96 * MIB

    run_virtual(main)


@pytest.mark.parametrize(("pause_ms", "expected"), [(1, 20), (50, 4)])
def test_garbage_is_collected_before_queries_are_cancelled_within_a_share_of_the_time(
    pause_ms: float, expected: int
) -> None:
    async def main() -> None:
        node = Node()
        loop = asyncio.get_running_loop()
        pauses_ms: list[float] = []
        node.world.collect_garbage = lambda: pauses_ms.append(pause_ms)
        node.world.clock.monotonic_ms = lambda: loop.time() * 1000 + sum(pauses_ms)
        node.resident_mb = 750
        await asyncio.sleep(5)
        assert not pauses_ms
        node.resident_mb = 800
        await asyncio.sleep(19.5)
        assert len(pauses_ms) == expected

    run_virtual(main)


def test_memory_outside_the_accounts_also_shrinks_them() -> None:
    async def main() -> None:
        node = Node()
        node.resident_mb = 600
        assert await node.settled_mb() == (300, 10, 60)
        node.resident_mb = 650
        assert await node.settled_mb() == (118, 10, 60)
        node.resident_mb = 750
        assert await node.settled_mb() == (54, 10, 31)
        assert node.memory.memtables.fits(100 * MIB)
        assert node.memory.buffers.allowed_bytes == 64 * MIB
        node.resident_mb = 950
        await node.settled_mb()
        assert node.memory.memtables.allowed_bytes == 64 * MIB
        assert not node.memory.memtables.fits(100 * MIB)
        node.resident_mb = 300
        await node.settled_mb()
        assert node.memory.memtables.allowed_bytes == 256 * MIB

    run_virtual(main)


@pytest.mark.parametrize("name", [STATES_CACHE, series_cache.CACHE_NAME])
@pytest.mark.parametrize("shortage", ["resident", "budget"])
def test_essential_caches_shrink_last(name: str, shortage: str) -> None:
    async def main() -> None:
        node = Node()
        essential = cache.Cache[int, int](name, bytes_max=GIB)
        for number in range(120):
            essential.put(number, number, MIB)
        node.resident_mb = 800
        assert (await node.settled_mb(), len(essential)) == ((22, 10, 31), 120)

        if shortage == "resident":
            node.resident_mb = 830
        else:
            node.query_budget.reserved_bytes = 384 * MIB
            node.memtable_mb = 256
        await node.settled_mb()
        assert node.world.caches.used_bytes() == 64 * MIB

    run_virtual(main)


def test_only_growing_caches_get_more_on_a_large_node() -> None:
    caches = [cache.Cache[int, int]("test", bytes_max=10, grows=grows) for grows in (False, True)]
    cache.ProcessCaches().set_growth(4)
    for each in caches:
        for number in range(100):
            each.put(number, number, 1)
    assert list(map(len, caches)) == [10, 40]


@pytest.mark.parametrize(
    ("usable_mb", "keys", "memtable_mb", "query_mb", "warning"),
    [
        (1_024, "", 256, 384, ""),
        (256, "", 64, 384, ""),
        (16_384, "", 4_096, 4_096, ""),
        (16_384, "node_memory_mb=2048", 512, 512, ""),
        (1_024, "node_memory_mb=16384", 256, 384, "has only 1024 MiB, which applies instead"),
        (16_000, "node_memory_mb=16384", 4_000, 4_000, ""),
        (16_384, "node_memory_mb=4", 64, 384, "only 4 MiB, so queries and writes may be refused: the unit is MiB"),
        (16_384, "node_query_memory_mb=384\nmemtable_memory_mb=100", 100, 384, ""),
        (1_024, "node_query_memory_mb=512", 256, 512, ""),
        (1_024, "memtable_memory_mb=600", 600, 384, "add up to 984 MiB (memtable_memory_mb: 600 MiB, node_query"),
        (1_024, "client_buffer_memory_mb=512", 256, 384, "client_buffer_memory_mb: 512 MiB), but a node with 1024 MiB"),
    ],
)
def test_defaults_follow_the_memory_and_excessive_keys_are_reported(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    usable_mb: int,
    keys: str,
    memtable_mb: int,
    query_mb: int,
    warning: str,
) -> None:
    monkeypatch.setattr(arguments, "usable_bytes", lambda: usable_mb * MIB)
    (tmp_path / "iotdb-engine.properties").write_text(keys)
    given: Any = SimpleNamespace(conf=tmp_path, home=tmp_path, overrides={}, accept_loss=False, joins=False, replaces=0)
    settings = arguments.read_settings(given).settings
    assert (settings.memtable_bytes_max, settings.node_query_memory_bytes) == (memtable_mb * MIB, query_mb * MIB)
    text = "\n".join(NodeMemory(settings, usable_mb * MIB).warnings())
    assert warning in text if warning else not text
