"""The local fast path and the result cache: results match the distributed path and are never stale."""

import asyncio
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.cluster.coordinator.read import local_queries
from iotdb_cluster.cluster.coordinator.read.dependencies import Dependencies
from iotdb_cluster.cluster.coordinator.read.local_queries import LocalQueries
from iotdb_cluster.cluster.coordinator.read.result_cache import ResultCache
from iotdb_cluster.cluster.coordinator.read.statement_reads import StatementReads
from iotdb_cluster.common.columns import Column, RowBatch
from iotdb_cluster.common.errors import CallerError, OutcomeUnknown
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.rpc.handler import ResultHeader
from iotdb_cluster.simulation.client import SimulatedClient
from iotdb_cluster.simulation.nodes import (
    CLIENT_PORT,
    NAMES,
    SERVES_AGAIN_MS,
    node_main,
    node_settings,
    until_serving,
)
from iotdb_cluster.simulation.world import SimulatedWorkers, Simulation
from iotdb_cluster.sql.ast.statements import Statement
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
NOT_OF_1_0 = "SELECT s FROM root.a.d WHERE time = 1234"  # FILL of one instant
OF_1_0 = [
    "SELECT s * 2 + t, abs(s) FROM root.a.d WHERE s BETWEEN 2 AND 6",
    "SELECT count(s) FROM root.** GROUP BY ([0, 9000), 1s) HAVING count(s) > 1",
    "SELECT s FROM root.** ALIGN BY DEVICE",
]


def cluster(simulation: Simulation, leader_lease: bool = False) -> list[SimulatedClient]:
    """Start three nodes and return a client for each."""
    for name in NAMES:
        simulation.add_node(name, node_main(node_settings(name, leader_lease=leader_lease)))
    world = simulation.world("client")
    simulation.run(until_serving(world), SERVES_AGAIN_MS)
    return [SimulatedClient(world, name, CLIENT_PORT) for name in NAMES]


async def fill(client: SimulatedClient) -> None:
    for device in ("root.a.d", "root.b.d"):
        for at in range(40):
            await client.execute(f"INSERT INTO {device}(time, s, t) VALUES ({at * 211}, {at % 9}.5, {at})")
    await client.execute("DELETE FROM root.a.d.s WHERE time > 2000 AND time < 2600")


def test_both_ways_give_the_same_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    short: list[bool] = []
    answer = LocalQueries.try_execute

    async def watched(self: LocalQueries, *asked: Any) -> Any:
        found = await answer(self, *asked)
        short.append(found is not None)
        return found

    monkeypatch.setattr(LocalQueries, "try_execute", watched)
    monkeypatch.setattr(local_queries, "INLINE_SKIPS_FIRST", 0)  # retry the fast path at once after a slow query
    with Simulation(11) as simulation:
        clients = cluster(simulation)
        world = simulation.world("client")
        simulation.run(fill(clients[0]))
        later = [SimulatedClient(world, name, CLIENT_PORT, version="V_1_0") for name in NAMES]
        plain = [sql for sql in QUERIES if not sql.startswith(NOT_OF_1_0)]
        for clients_of, statements in ((clients, QUERIES), (later, plain + OF_1_0)):
            for sql in statements:
                for client in clients_of:
                    set_fast_path(monkeypatch, works=False)
                    long_way = simulation.run(client.query(sql))
                    set_fast_path(monkeypatch, works=True)
                    short.clear()
                    # the space bypasses the result cache
                    assert simulation.run(client.query(f"{sql} ")) == long_way, sql
                    assert short == [True], sql


async def insert(client: SimulatedClient, value: float) -> None:
    """Insert a value, retrying until the write is acknowledged."""
    while True:
        try:
            await client.execute(f"INSERT INTO root.a.d(time, s) VALUES (1, {value})")
        except (CallerError, OutcomeUnknown):
            await asyncio.sleep(0.1)
        else:
            return


@pytest.mark.slow(seconds=3)
@pytest.mark.parametrize("leader_lease", [False, True])
@pytest.mark.parametrize("away", range(3))
def test_a_member_that_is_cut_off_gives_no_old_answer(
    monkeypatch: pytest.MonkeyPatch, away: int, leader_lease: bool
) -> None:
    set_fast_path(monkeypatch, works=True)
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


ASKED = "SELECT count(s), sum(s), last_value(t) FROM root.*.d"
CHANGES = [
    "INSERT INTO root.a.d(time, s) VALUES (1, 70.25)",
    "INSERT INTO root.a.d(time, s) VALUES (99000000000, 1.25)",  # another shard
    "DELETE FROM root.b.d.s WHERE time < 3000",
    "DELETE TIMESERIES root.b.d.t",
    "INSERT INTO root.c.d(time, s, t) VALUES (5, 2.5, 3)",  # another database
    "SET TTL TO root.a 1000",
]


def watch(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that records the execution path of every later query."""
    found: list[str] = []
    run_inline, begin = SimulatedWorkers.inline, StatementReads.begin

    def short_way(self: SimulatedWorkers, work: Any) -> Any:
        found.append("short")
        return run_inline(self, work)

    async def long_way(self: StatementReads) -> None:
        found.append("long")
        await begin(self)

    monkeypatch.setattr(SimulatedWorkers, "inline", short_way)
    monkeypatch.setattr(StatementReads, "begin", long_way)
    return found


@pytest.mark.slow(seconds=4)
@pytest.mark.parametrize("short", [True, False])
def test_a_result_is_remembered_until_something_changes_it(monkeypatch: pytest.MonkeyPatch, short: bool) -> None:
    set_fast_path(monkeypatch, works=short)
    computed = watch(monkeypatch)
    with Simulation(12) as simulation:
        clients = cluster(simulation)
        simulation.run(fill(clients[0]))
        before = []
        for number, change in enumerate(["FLUSH", *CHANGES]):
            simulation.run(clients[number % 3].execute(change))
            for client in clients:
                computed.clear()
                answer = simulation.run(client.query(ASKED))
                assert computed, change
                assert answer == simulation.run(client.query(f"{ASKED} {' ' * number}")), change  # a new cache key
                assert answer not in before, change
                computed.clear()
                assert simulation.run(client.query(ASKED)) == answer
                assert bool(computed) == ("TTL" in change), change  # with a TTL, the result depends on the time
            before.append(answer)
        simulation.run(clients[0].execute("UNSET TTL TO root.a"))
        simulation.run(clients[0].query(ASKED))
        computed.clear()
        simulation.run(clients[0].execute("FLUSH"))
        simulation.run(clients[0].query(ASKED))
        assert not computed  # a flush does not change the points
        simulation.run(clients[1].execute("CLEAR CACHE"))
        simulation.run(clients[0].query(ASKED))
        assert computed


def test_one_text_with_another_meaning_is_computed_again(monkeypatch: pytest.MonkeyPatch) -> None:
    set_fast_path(monkeypatch, works=True)
    with Simulation(13) as simulation:
        client = cluster(simulation)[0]
        simulation.run(client.execute("INSERT INTO root.a.d(time, s) VALUES (now(), 1.5)"))
        recent = "SELECT count(s) FROM root.a.d WHERE time > now() - 2s"
        assert simulation.run(client.query(recent)) == [(0, (1,))]
        simulation.run(asyncio.sleep(3))
        assert simulation.run(client.query(recent)) == [(0, (0,))]


def test_remembered_results_have_a_bound() -> None:
    known = ResultCache(10_000)
    rows = RowBatch(np.arange(3), [Column(DataType.INT64, np.arange(3))])
    header = ResultHeader(["a"], [DataType.INT64], None, "")
    statement, dependencies = Statement(), Dependencies(1, (), (), ())
    for number in range(20):
        known.add(number, statement, dependencies, header, rows)
        assert known.get(0) is not None  # a recently used entry is not evicted
    assert 2 <= len(known) < 5
    assert known.bytes <= 10_000
    long = RowBatch(np.arange(5_000), [Column(DataType.INT64, np.arange(5_000))])
    known.add(0, statement, dependencies, header, long)
    assert known.get(0) is None
    known.pop(19)
    known.pop(18)
    known.pop(17)
    known.pop(16)
    assert (len(known), known.bytes) == (0, 0)


def test_series_created_during_the_confirmation_cause_no_further_round(monkeypatch: pytest.MonkeyPatch) -> None:
    set_fast_path(monkeypatch, works=True)
    rounds: list[set[int]] = []
    confirm = local_queries.wait_until_current
    with Simulation(5) as simulation:
        reader, writer, _ = cluster(simulation)
        simulation.run(insert(writer, 1.0))

        async def create_and_confirm(driver: Any, groups: set[int], deadline: Any) -> None:
            rounds.append(set(groups))
            await writer.execute(f"INSERT INTO root.a.d(time, new{len(rounds)}) VALUES (1, 2.0)")
            await confirm(driver, groups, deadline)

        assert simulation.run(reader.query("SELECT s FROM root.a.d")) == [(1, (1.0,))]
        monkeypatch.setattr(local_queries, "wait_until_current", create_and_confirm)
        assert simulation.run(reader.query("SELECT * FROM root.a.d")) == [(1, (2.0, 1.0))]
    assert len(rounds) == 1
