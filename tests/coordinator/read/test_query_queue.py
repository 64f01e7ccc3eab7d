"""Query admission and the memory watch, in virtual time and with a fake resident size."""

import asyncio
from functools import wraps
from types import SimpleNamespace

import pytest

from iotdb_cluster.cluster.config import NodeAddress, NodeMemory, Settings
from iotdb_cluster.common.errors import Status
from iotdb_cluster.common.limits import GIB, MIB
from iotdb_cluster.coordinator.read.active_query import ActiveQuery, Requeue
from iotdb_cluster.coordinator.read.memory_watch import MemoryWatch
from iotdb_cluster.coordinator.read.query_queue import QueryQueue
from iotdb_cluster.query.budget import MemoryAccount, NodeBudget, shortage_key
from iotdb_cluster.query.requests import RunningQuery
from iotdb_cluster.rpc.handler import Session
from tests.simulator.world import Simulation


class Node:
    """A node with the default budgets and 1 GiB."""

    def __init__(self, usable_bytes=GIB):
        self.resident_mb, self.queries, self.requests = 200, [], {}
        clock = SimpleNamespace(monotonic_ms=lambda: asyncio.get_running_loop().time() * 1000)
        self.world = SimpleNamespace(clock=clock, resident_bytes=lambda: self.resident_mb * MIB)
        self.settings = Settings(NodeAddress("n", 1, 2, 3), (), "")
        self.query_budget = NodeBudget()
        self.memory = NodeMemory(self.settings, usable_bytes)
        self.memory.queries.measure = lambda: self.query_budget.reserved_bytes
        self.queue = QueryQueue(self)
        self.watch = MemoryWatch(self, self.queue, self.queries)

    async def start(self, user="anna", minimum_mb=0, used_mb=0, expected_ms=0):
        number = len(self.queries)
        query = ActiveQuery(RunningQuery(0, number, ""), Session(number, user, "Z", f"host:{number}"))
        query.arrived_ms = self.world.clock.monotonic_ms()
        query.expected_ms = expected_ms
        query.is_costly = expected_ms >= 1_000
        query.account = MemoryAccount(self.query_budget, self.settings)
        self.queries.append(query)
        self.watch.start()
        self.requests[query] = asyncio.create_task(self.queue.acquire(query, minimum_mb * MIB, 192 * MIB))
        await asyncio.sleep(0.03)
        query.account.set_engine_bytes(used_mb * MIB)
        return query

    async def granted_mb(self):
        await asyncio.sleep(0.03)
        return [request.result().size // MIB if request.done() else None for request in self.requests.values()]

    def running(self):
        return [query for query in self.queries if self.queue.granted_bytes(query)]

    async def grow_to(self, resident_mb):
        self.resident_mb = resident_mb
        await asyncio.sleep(0.1)
        return [query for query in self.queries if query.failure]


def simulated(test):
    @wraps(test)
    def run(**fixtures):
        with Simulation(1) as simulation:
            simulation.run(test(**fixtures), 60_000)

    return run


@simulated
async def test_query_queue_reserves_memory_for_a_second_client():
    node = Node()
    for user in ("anna", "anna", "anna", "ben"):
        await node.start(user, minimum_mb=48)
    assert await node.granted_mb() == [192, 48, None, 48]


@simulated
async def test_new_query_preempts_a_long_query_that_runs_in_reserve_memory():
    node = Node()
    queries = [await node.start() for _ in range(7)]
    await asyncio.sleep(1)
    (preempted,) = (query for query in queries if query.failure)
    assert preempted is queries[2]
    assert isinstance(preempted.failure, Requeue)
    node.queue.release(preempted)
    assert await node.granted_mb() == [192, 48, 24, 24, None, None, 24]


@simulated
async def test_cheap_queries_overtake_costly_ones_of_their_client_but_leave_them_half_of_its_grants():
    node = Node()
    costly = [await node.start(minimum_mb=120, expected_ms=2_000) for _ in range(6)]
    cheap = [await node.start(minimum_mb=120, expected_ms=100) for _ in range(6)]
    node.queue.release(costly[0])
    assert node.running() == [costly[1], cheap[0]]
    node.queue.release(cheap[0])
    assert node.running() == [costly[1], cheap[1]]
    node.queue.release(costly[1])
    assert node.running() == [costly[2], cheap[1]]


@simulated
async def test_costly_queries_leave_the_reserve_free_while_cheap_ones_use_it_and_the_pool_moves():
    node = Node()
    for _ in range(2):
        await node.start(expected_ms=2_000)
    for _ in range(4):
        cheap = await node.start()
        assert node.queue.is_in_reserve(cheap)
        node.queue.release(cheap)
        await node.start(expected_ms=2_000)
        await asyncio.sleep(1)
    assert len(node.running()) == 2
    assert not any(query.failure for query in node.queries)
    await asyncio.sleep(1)
    assert len(node.running()) == 4


@simulated
async def test_costly_queries_do_not_preempt_each_other_while_the_pool_moves():
    node = Node()
    for _ in range(6):
        await node.start(expected_ms=2_000)
    await asyncio.sleep(4)
    assert not any(query.failure for query in node.queries)
    await asyncio.sleep(2)
    assert sum(query.failure is not None for query in node.queries) == 1


@simulated
async def test_a_query_that_would_end_after_its_client_has_left_is_passed_over_until_it_has_waited_longer():
    node = Node()
    first, old = [await node.start(minimum_mb=192) for _ in range(2)]
    await asyncio.sleep(28)
    new = [await node.start(minimum_mb=192) for _ in range(2)]
    for _ in range(2):
        node.queue.patience.record_departure(30_000)
        node.queue.patience.record_duration(3_000)
    node.queue.release(first)
    assert node.running() == [new[0]]
    await asyncio.sleep(3)
    node.queue.release(new[0])
    assert node.running() == [old]


@simulated
async def test_small_memory_requests_do_not_overtake_a_queued_large_one():
    node = Node()
    first = await node.start("anna")
    await node.start("ben", minimum_mb=240)
    await node.start("carl", minimum_mb=48)
    assert await node.granted_mb() == [192, None, None]
    node.queue.release(first)
    assert await node.granted_mb() == [192, 240, 48]


@simulated
async def test_a_long_query_gives_up_memory_that_it_does_not_use():
    node = Node()
    first = await node.start(used_mb=10)
    await node.start(minimum_mb=192)
    assert node.queue.shrink(first) is None
    await asyncio.sleep(3)
    node.queue.shrink(first)
    assert await node.granted_mb() == [48, 192]


@simulated
async def test_a_full_queue_rejects_the_client_with_the_most_queries(monkeypatch):
    monkeypatch.setattr("iotdb_cluster.coordinator.read.query_queue.QUEUED_MAX", 2)
    node = Node()
    queries = [await node.start(user, minimum_mb=192) for user in ("anna", "anna", "anna", "ben")]
    assert list(node.queue.waiting) == [queries[1], queries[3]]
    assert queries[2].failure.code is Status.WRITE_PROCESS_REJECT


@simulated
async def test_largest_query_is_cancelled_when_the_node_nears_its_memory_limit():
    node = Node()
    node.resident_mb = 700
    queries = [await node.start(used_mb=size) for size in (10, 40, 20)]
    assert await node.grow_to(800) == []
    assert await node.grow_to(850) == [queries[1]]
    assert shortage_key(queries[1].failure) == "node_memory_mb"


@simulated
@pytest.mark.parametrize(("used_mb", "needed_mb"), [((10, 20, 5), 48), ((10, 60, 5), 60), ((20, 10, 5), 192)])
async def test_a_query_that_is_cancelled_on_a_full_node_needs_only_what_it_had(used_mb, needed_mb):
    node = Node()
    node.resident_mb = 700
    for size in used_mb:
        await node.start(used_mb=size)
    assert await node.granted_mb() == [192, 48, 24]
    (cancelled,) = await node.grow_to(850)
    assert cancelled.failure.needed_bytes == needed_mb * MIB


@simulated
async def test_a_query_that_may_have_outgrown_the_budget_needs_the_largest_grant():
    node = Node(64 * GIB)
    for size in (10, 20):
        await node.start(used_mb=size)
    (cancelled,) = await node.grow_to(2_000)
    assert cancelled.failure.needed_bytes == 256 * MIB


@simulated
async def test_small_queries_run_on_a_node_that_is_full_for_other_reasons():
    node = Node()
    node.resident_mb = 900
    await node.start(used_mb=5)
    assert await node.grow_to(901) == []


@simulated
async def test_a_query_waits_while_other_accounts_hold_the_budget():
    node = Node()
    node.memory.memtables.measure = lambda: 500 * MIB
    await node.start(minimum_mb=150)
    assert await node.granted_mb() == [None]
    node.memory.memtables.measure = lambda: 0
    assert await node.granted_mb() == [150]


@simulated
async def test_a_large_query_is_not_starved_by_later_ones_of_its_client():
    node = Node()
    first = await node.start()
    large = await node.start(minimum_mb=256)
    await asyncio.sleep(3)
    await node.start(minimum_mb=40)
    assert await node.granted_mb() == [192, None, None]
    node.queue.release(first)
    assert await node.granted_mb() == [192, 256, None]
    node.queue.release(large)
    assert await node.granted_mb() == [192, 256, 192]


@simulated
async def test_caches_give_way_before_a_query_is_cancelled():
    node = Node()
    node.resident_mb = 700
    node.memory.reclaimable_bytes = 300 * MIB
    query = await node.start(used_mb=100)
    assert await node.grow_to(900) == []
    assert await node.grow_to(930) == [query]


@simulated
@pytest.mark.parametrize("node_query_mb", [384, 16_384])
async def test_memory_watch_limits_unreserved_growth_excluding_memtables(node_query_mb):
    node = Node(64 * GIB)
    node.settings.node_query_memory_bytes = node_query_mb * MIB
    query = await node.start()
    node.memory.memtables.measure = lambda: 1_000 * MIB
    assert await node.grow_to(1_500) == []
    assert await node.grow_to(1_700) == [query]
    assert query.failure.code is Status.QUERY_PROCESS_ERROR
    assert query.failure.message.endswith("raise node_query_memory_mb")


@simulated
async def test_a_long_query_is_not_cancelled_for_memory_that_it_has_freed():
    node = Node()
    node.query_budget.on_pressure = lambda: setattr(node, "resident_mb", 200)
    await node.start(used_mb=20)
    for _ in range(20):
        assert await node.grow_to(node.resident_mb + 50) == []
