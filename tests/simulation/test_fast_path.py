"""Brief attempts and the result cache: results match those of worker threads, and are never stale."""

import asyncio
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.common.columns import Column, RowBatch
from iotdb_cluster.common.errors import CallerError, OutcomeUnknown
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.coordinator.read import read_indexes, slow_shapes, tree_programs
from iotdb_cluster.coordinator.read.dependencies import Dependencies
from iotdb_cluster.coordinator.read.result_cache import ResultCache
from iotdb_cluster.coordinator.read.statement_reads import StatementReads
from iotdb_cluster.rpc.handler import ResultHeader
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.sql.ast.statements import Statement
from tests.simulator.client import SimulatedClient
from tests.simulator.nodes import (
    CLIENT_PORT,
    NAMES,
    SERVES_AGAIN_MS,
    node_main,
    node_settings,
    until_serving,
)
from tests.simulator.world import SimulatedWorkers, Simulation
from tests.support.fast_path import set_fast_path

QUERIES = [
    "SELECT * FROM root.a.d",
    "SELECT s, t FROM root.a.d WHERE time >= 1500 AND time < 4000",
    "SELECT s FROM root.a.d WHERE s > 3.5 LIMIT 4 OFFSET 1",
    "SELECT s FROM root.a.d, root.b.d ORDER BY time DESC",
    "SELECT count(s), avg(s), max_value(s), first_value(t) FROM root.a.d",
    "SELECT sum(s), min_time(t) FROM root.a.d GROUP BY ([0, 9000), 700ms)",
    "SELECT last_value(s) FROM root.a.d GROUP BY ([0, 9000), 1s, 2s)",
    "SELECT LAST * FROM root.a.d",
    "SELECT s FROM root.a.d WHERE time = 1234 FILL(double[previous, 5s])",
    "SELECT count(s) FROM root.a.gone",
]
LEGACY_ONLY_PREFIX = "SELECT s FROM root.a.d WHERE time = 1234"  # FILL of one instant
MODERN_QUERIES = [
    "SELECT s * 2 + t, abs(s) FROM root.a.d WHERE s BETWEEN 2 AND 6",
    "SELECT count(s) FROM root.** GROUP BY ([0, 9000), 1s) HAVING count(s) > 1",
    "SELECT s FROM root.** ALIGN BY DEVICE",
]


def cluster(simulation: Simulation, leader_lease: bool = False, consistency: str = "strong") -> list[SimulatedClient]:
    """Start three nodes and return a client for each."""
    for name in NAMES:
        simulation.add_node(name, node_main(node_settings(name, leader_lease=leader_lease, consistency=consistency)))
    world = simulation.world("client")
    simulation.run(until_serving(world), SERVES_AGAIN_MS)
    return [SimulatedClient(world, name, CLIENT_PORT) for name in NAMES]


async def fill(client: SimulatedClient) -> None:
    for device in ("root.a.d", "root.b.d"):
        for index in range(40):
            await client.execute(f"INSERT INTO {device}(time, s, t) VALUES ({index * 211}, {index % 9}.5, {index})")
    await client.execute("DELETE FROM root.a.d.s WHERE time > 2000 AND time < 2600")


@pytest.mark.slow
@pytest.mark.parametrize("consistency", ["strong", "mid", "weak"])
def test_a_brief_attempt_returns_the_same_rows_without_a_worker(
    monkeypatch: pytest.MonkeyPatch, consistency: str
) -> None:
    worker_calls: list[Any] = []
    run_on_worker = SimulatedWorkers.run

    async def watched(self: SimulatedWorkers, work: Any, *arguments: Any, **options: Any) -> Any:
        if options.get("pool") is Pool.LONG:
            worker_calls.append(work)
        return await run_on_worker(self, work, *arguments, **options)

    monkeypatch.setattr(SimulatedWorkers, "run", watched)
    monkeypatch.setattr(tree_programs, "may_flatten", lambda _: False)  # programs have their own comparison
    monkeypatch.setattr(slow_shapes, "INLINE_SKIPS_FIRST", 0)  # attempt it again at once after a failure
    with Simulation(11) as simulation:
        clients = cluster(simulation, consistency=consistency)
        world = simulation.world("client")
        simulation.run(fill(clients[0]))
        simulation.run_until(1_000)  # weak reads need every replica to have the rows
        modern = [SimulatedClient(world, name, CLIENT_PORT, version="V_1_0") for name in NAMES]
        plain = [sql for sql in QUERIES if not sql.startswith(LEGACY_ONLY_PREFIX)]
        for clients_of, statements in ((clients, QUERIES), (modern, plain + MODERN_QUERIES)):
            for sql in statements:
                for client in clients_of:
                    set_fast_path(monkeypatch, works=False)
                    distributed = simulation.run(client.query(sql))
                    set_fast_path(monkeypatch, works=True)
                    worker_calls.clear()
                    # the space bypasses the result cache
                    assert simulation.run(client.query(f"{sql} ")) == distributed, sql
                    assert worker_calls == [], sql


async def insert(client: SimulatedClient, value: float) -> None:
    """Insert a value, retrying until the write is acknowledged."""
    while True:
        try:
            await client.execute(f"INSERT INTO root.a.d(time, s) VALUES (1, {value})")
        except CallerError, OutcomeUnknown:
            await asyncio.sleep(0.1)
        else:
            return


@pytest.mark.slow
@pytest.mark.parametrize("leader_lease", [False, True])
@pytest.mark.parametrize("away", range(3))
@pytest.mark.parametrize("is_program", [False, True])
def test_node_cut_off_from_the_majority_serves_no_stale_read(
    monkeypatch: pytest.MonkeyPatch, away: int, leader_lease: bool, is_program: bool
) -> None:
    set_fast_path(monkeypatch, works=True)
    monkeypatch.setattr(tree_programs, "may_flatten", lambda _: is_program)
    with Simulation(5) as simulation:
        clients = cluster(simulation, leader_lease)
        simulation.run(insert(clients[away], 1.0))
        assert simulation.run(clients[away].query("SELECT s FROM root.a.d")) == [(1, (1.0,))]
        simulation.network.partition([NAMES[away]], [name for name in NAMES if name != NAMES[away]])
        simulation.run(insert(clients[(away + 1) % 3], 2.0))
        with pytest.raises((CallerError, OutcomeUnknown)):
            simulation.run(clients[away].query("SELECT s FROM root.a.d"))
        simulation.network.heal()
        simulation.run(until_serving(simulation.world("client")), SERVES_AGAIN_MS)
        assert simulation.run(clients[away].query("SELECT s FROM root.a.d")) == [(1, (2.0,))]


CACHED_QUERY = "SELECT count(s), sum(s), last_value(t) FROM root.*.d"
CHANGES = [
    "INSERT INTO root.a.d(time, s) VALUES (1, 70.25)",
    "INSERT INTO root.a.d(time, s) VALUES (99000000000, 1.25)",  # another shard
    "DELETE FROM root.b.d.s WHERE time < 3000",
    "DELETE TIMESERIES root.b.d.t",
    "INSERT INTO root.c.d(time, s, t) VALUES (5, 2.5, 3)",  # another database
    "SET TTL TO root.a 1000",
]


def record_paths(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that records the execution path of every later query."""
    paths: list[str] = []
    run_inline, begin = SimulatedWorkers.inline, StatementReads.begin

    def inline(self: SimulatedWorkers, work: Any) -> Any:
        paths.append("short")
        return run_inline(self, work)

    async def distributed(self: StatementReads) -> None:
        paths.append("long")
        await begin(self)

    monkeypatch.setattr(SimulatedWorkers, "inline", inline)
    monkeypatch.setattr(StatementReads, "begin", distributed)
    return paths


@pytest.mark.slow
@pytest.mark.parametrize("short", [True, False])
def test_query_result_is_cached_until_its_data_changes(monkeypatch: pytest.MonkeyPatch, short: bool) -> None:
    set_fast_path(monkeypatch, works=short)
    computed = record_paths(monkeypatch)
    with Simulation(12) as simulation:
        clients = cluster(simulation)
        simulation.run(fill(clients[0]))
        simulation.run_until(3_000)  # the first record of the time follows its delete, and invalidates all results
        before = []
        for number, change in enumerate(["FLUSH", *CHANGES]):
            simulation.run(clients[number % 3].execute(change))
            for client in clients:
                computed.clear()
                rows = simulation.run(client.query(CACHED_QUERY))
                assert computed, change
                assert rows == simulation.run(client.query(f"{CACHED_QUERY} {' ' * number}")), change  # a new cache key
                assert rows not in before, change
                computed.clear()
                assert simulation.run(client.query(CACHED_QUERY)) == rows
                assert bool(computed) == ("TTL" in change), change  # with a TTL, the result depends on the time
            before.append(rows)
        simulation.run(clients[0].execute("UNSET TTL TO root.a"))
        simulation.run(clients[0].query(CACHED_QUERY))
        computed.clear()
        simulation.run(clients[0].execute("FLUSH"))
        simulation.run(clients[0].query(CACHED_QUERY))
        assert not computed  # a flush does not change the points
        simulation.run(clients[1].execute("CLEAR CACHE"))
        simulation.run(clients[0].query(CACHED_QUERY))
        assert computed


def test_query_that_uses_now_is_not_served_from_the_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    set_fast_path(monkeypatch, works=True)
    with Simulation(13) as simulation:
        client = cluster(simulation)[0]
        simulation.run(client.execute("INSERT INTO root.a.d(time, s) VALUES (now(), 1.5)"))
        recent = "SELECT count(s) FROM root.a.d WHERE time > now() - 2s"
        assert simulation.run(client.query(recent)) == [(0, (1,))]
        simulation.run(asyncio.sleep(3))
        assert simulation.run(client.query(recent)) == [(0, (0,))]


def test_result_cache_stays_within_its_byte_limit() -> None:
    cache = ResultCache(10_000)
    rows = RowBatch(np.arange(3), [Column(DataType.INT64, np.arange(3))])
    header = ResultHeader(["a"], [DataType.INT64], None, "")
    statement, dependencies = Statement(), Dependencies(1, (), (), ())
    for number in range(20):
        cache.add(number, statement, dependencies, header, rows)
        assert cache.get(0) is not None  # a recently used entry is not evicted
    assert 2 <= len(cache) < 5
    assert cache.bytes <= 10_000
    long = RowBatch(np.arange(5_000), [Column(DataType.INT64, np.arange(5_000))])
    cache.add(0, statement, dependencies, header, long)
    assert cache.get(0) is None
    cache.pop(19)
    cache.pop(18)
    cache.pop(17)
    cache.pop(16)
    assert (len(cache), cache.bytes) == (0, 0)


def test_series_created_during_a_read_barrier_cause_no_second_barrier(monkeypatch: pytest.MonkeyPatch) -> None:
    set_fast_path(monkeypatch, works=True)
    rounds: list[set[int]] = []
    confirm = read_indexes.wait_until_current
    with Simulation(5) as simulation:
        reader, writer, _ = cluster(simulation)
        simulation.run(insert(writer, 1.0))

        async def create_and_confirm(driver: Any, groups: set[int], deadline: Any) -> None:
            rounds.append(set(groups))
            await writer.execute(f"INSERT INTO root.a.d(time, new{len(rounds)}) VALUES (1, 2.0)")
            await confirm(driver, groups, deadline)

        assert simulation.run(reader.query("SELECT s FROM root.a.d")) == [(1, (1.0,))]
        monkeypatch.setattr(read_indexes, "wait_until_current", create_and_confirm)
        assert simulation.run(reader.query("SELECT * FROM root.a.d")) == [(1, (2.0, 1.0))]
    assert len(rounds) == 1
