"""Memory budgets and deadlines of queries in a simulated cluster: what is refused, and that memory is released."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.cluster.maintenance.memory_pressure import REUSE_DELAY_MS
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.serving import PointServing
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.coordinator.read.statement_reads import StatementReads
from tests.simulator.client import SimulatedClient
from tests.simulator.nodes import CLIENT_PORT, NAMES, SERVES_AGAIN_MS, node_main, node_settings, until_serving
from tests.simulator.world import Simulation
from tests.support.fast_path import set_fast_path

pytestmark = pytest.mark.slow

ROWS = 60_000
VALUES = np.random.default_rng(1).permutation(ROWS).astype(">f8")
SORTED = "SELECT v FROM root.a.d ORDER BY v DESC"  # needs about 4 MiB, and keeps 2 MiB between fetches


class Cluster:
    """Three nodes; root.a.d.v has `ROWS` points, and root.a.early.v has one at the start."""

    def __init__(self, simulation: Simulation, contexts: list[NodeContext]) -> None:
        self.simulation, self.contexts = simulation, contexts
        large = {"partition_interval_ms": 10**9, "memtable_flush_bytes": 64 * MIB, "log_segment_bytes": 2 * MIB}
        for name in NAMES:
            simulation.add_node(name, node_main(node_settings(name, log_bytes_max=64 * MIB, **large)))
        self.world = simulation.world("client")
        self.run(until_serving(self.world))
        self.run(self._load())

    async def _load(self) -> None:
        client, times = self.client(), np.arange(ROWS).astype(">i8").tobytes()
        tablet = {"deviceId": "root.a.d", "measurements": ["v"], "types": [4], "size": ROWS}
        assert (await client.call("insertTablet", values=VALUES.tobytes(), timestamps=times, **tablet)).code == 200
        await client.insert("root.a.early", "v", 0, 1.0)

    def run(self, work: Any) -> Any:
        return self.simulation.run(work, SERVES_AGAIN_MS)

    def client(self, version: str | None = "V_1_0") -> SimulatedClient:
        return SimulatedClient(self.world, NAMES[0], CLIENT_PORT, version=version)

    def set(self, **values: int) -> None:
        for node in self.contexts:
            vars(node.settings).update(values)

    def reserved(self) -> int:
        self.run(asyncio.sleep(0.2))  # cursors on other nodes are closed by messages
        return sum(node.query_budget.reserved_bytes for node in self.contexts)

    def open(self, client: SimulatedClient, text: str) -> Any:
        return self.run(client.call("executeQueryStatement", statement=text, statementId=1, fetchSize=10))

    def fetch(self, client: SimulatedClient, query_id: int) -> Any:
        return self.run(client.call("fetchResults", statement="", fetchSize=20_000, queryId=query_id, isAlign=True))

    def all_rows(self, text: str) -> int:
        client = self.client()
        opened = self.open(client, text)
        assert opened.status.code == 200, opened.status.message
        size = len(opened.queryDataSet.time)
        while (fetched := self.fetch(client, opened.queryId)).hasResultSet:
            size += len(fetched.queryDataSet.time)
        assert fetched.status.code == 200, fetched.status.message
        return size // 8


@pytest.fixture
def nodes(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    contexts: list[NodeContext] = []
    create = PointServing.__init__

    def recorded(serving: PointServing, node: NodeContext) -> None:
        create(serving, node)
        contexts.append(node)

    monkeypatch.setattr(PointServing, "__init__", recorded)
    with Simulation(1) as simulation:
        yield Cluster(simulation, contexts)


def test_queries_stream_within_a_small_budget_or_are_refused(nodes: Cluster) -> None:
    nodes.set(query_memory_bytes=2 * MIB)
    client = nodes.client()
    top = nodes.run(client.query(f"{SORTED} LIMIT 2"))
    assert [values for _, values in top] == [(ROWS - 1,), (ROWS - 2,)]
    best = nodes.run(client.query("SELECT min_by(v, v), var_pop(v), count_if(v >= 0, 1) FROM root.a.d"))
    assert best[0][1] == pytest.approx((0, VALUES.var(), 1))
    assert nodes.all_rows("SELECT v FROM root.a.* FILL(LINEAR)") == ROWS
    assert nodes.all_rows(f"SELECT mode(v) FROM root.a.d GROUP BY ([0, {ROWS}), 1s)") == ROWS // 1000
    assert nodes.all_rows(f"SELECT avg(v) FROM root.a.d GROUP BY ([0, {ROWS}), 20s, 30ms)") == ROWS // 30
    for text in (SORTED, "SELECT mode(v) FROM root.a.d", "SELECT v INTO root.a.copy(v) FROM root.a.d ORDER BY v"):
        assert "more than 2 MiB of memory" in (message := nodes.open(client, text).status.message)
        assert "query_memory_mb" in message
    assert (
        sum(node.query_budget.refusals["query_memory_mb"] for node in nodes.contexts) >= 3
    )  # a simulated fast path counts too
    assert nodes.reserved() == 0


def test_freed_memory_is_returned_to_the_system(nodes: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("iotdb_cluster.query.budget.DROP_BYTES", 3 * MIB)
    trims: list[int] = []
    coordinator = next(node for node in nodes.contexts if node.settings.address.host == NAMES[0])
    delay_s = REUSE_DELAY_MS / 1_000
    nodes.run(asyncio.sleep(delay_s))  # for the queries of earlier tests
    vars(coordinator.world)["release_memory"] = lambda: trims.append(1)
    nodes.all_rows("SELECT count(v) FROM root.a.d")
    nodes.run(asyncio.sleep(delay_s))
    assert (nodes.reserved(), trims) == (0, [])
    nodes.all_rows(SORTED)
    assert (nodes.reserved(), trims) == (0, [])
    nodes.run(asyncio.sleep(delay_s))
    assert trims


def test_string_aggregation_beyond_the_query_memory_budget_is_refused(nodes: Cluster) -> None:
    client = nodes.client(None)
    for time in range(12):
        nodes.run(client.execute(f"INSERT INTO root.a.text(time, t) VALUES ({time}, '{'x' * 100_000}')"))
    text = "SELECT last_value(t) FROM root.a.text GROUP BY ([0, 12), 1ms)"
    assert nodes.open(client, text).status.code == 200
    client.disconnect()
    nodes.set(query_memory_bytes=MIB)
    assert "query_memory_mb" in nodes.open(client, text).status.message
    assert nodes.reserved() == 0


def test_query_memory_is_released_on_close_kill_disconnect_and_idle_timeout(
    nodes: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("iotdb_cluster.coordinator.read.queries.CURSOR_IDLE_MS_MAX", 5_000)
    monkeypatch.setattr("iotdb_cluster.coordinator.read.queries.SMALL_QUERY_BYTES", MIB)
    nodes.set(node_query_memory_bytes=16 * MIB)
    clients = [nodes.client() for _ in range(4)]
    ids = [nodes.open(client, SORTED).queryId for client in clients]
    other = nodes.client()
    assert nodes.run(other.query("SELECT count(v) FROM root.a.d")) == [(0, (ROWS,))]
    other.disconnect()
    held = [nodes.reserved()]
    nodes.run(clients[0].call("closeOperation", queryId=ids[0], statementId=1))
    held.append(nodes.reserved())
    nodes.run(other.execute(f"KILL QUERY '{ids[1]}'"))
    held.append(nodes.reserved())
    clients[2].disconnect()
    held.append(nodes.reserved())
    nodes.run(asyncio.sleep(5))
    assert [size // (2 * MIB) for size in held] == [4, 3, 2, 1]
    assert nodes.reserved() == 0
    assert "without a fetch" in nodes.fetch(clients[3], ids[3]).status.message


def test_concurrent_queries_wait_for_memory_instead_of_failing(nodes: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes.set(node_query_memory_bytes=8 * MIB)
    execute = StatementReads.execute

    async def slow(reads: StatementReads, request: Any) -> Any:
        await asyncio.sleep(0.1)
        return await execute(reads, request)

    monkeypatch.setattr(StatementReads, "execute", slow)
    set_fast_path(monkeypatch, works=False)

    async def concurrently() -> list[Any]:
        # Depending on how often they are restarted, the queries take between 6 and 19 s together.
        clients = [SimulatedClient(nodes.world, NAMES[0], CLIENT_PORT, 30_000, version="V_1_0") for _ in range(8)]
        return await asyncio.gather(*(client.query(f"{SORTED} OFFSET {ROWS - 2}") for client in clients))

    assert [[values for _, values in rows] for rows in nodes.run(concurrently())] == [[(1,), (0,)]] * 8
    assert sum(node.query_budget.shortages for node in nodes.contexts) > 0
    assert max(node.query_budget.peak_bytes for node in nodes.contexts) <= 8 * MIB
    assert nodes.reserved() == 0


def test_memory_pressure_closes_unread_results_of_the_largest_session_first(nodes: Cluster) -> None:
    nodes.set(node_query_memory_bytes=24 * MIB)
    careless, modest = nodes.client(), nodes.client()
    unread = [nodes.open(careless, SORTED) for _ in range(6)]
    kept = nodes.open(modest, SORTED)
    unread += [nodes.open(careless, SORTED) for _ in range(6)]
    assert [opened.status.code for opened in unread] == [200] * 12
    assert nodes.all_rows(SORTED) == ROWS
    assert "closed to free its memory" in nodes.fetch(careless, unread[0].queryId).status.message
    assert nodes.fetch(modest, kept.queryId).status.code == 200


def test_a_query_that_exceeds_the_node_budget_alone_is_refused(nodes: Cluster) -> None:
    nodes.set(node_query_memory_bytes=3 * MIB)
    assert "node_query_memory_mb" in nodes.open(nodes.client(), SORTED).status.message
    assert sum(node.query_budget.refusals["node_query_memory_mb"] for node in nodes.contexts) == 1
    assert nodes.reserved() == 0


def test_query_timeout_covers_a_whole_call_but_not_the_time_between_fetches(
    nodes: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = nodes.client()
    nodes.set(query_timeout_ms=1_000)
    opened = nodes.open(client, "SELECT v FROM root.a.d")
    nodes.run(asyncio.sleep(3))
    assert len(nodes.fetch(client, opened.queryId).queryDataSet.time) == 8 * 20_000
    client.disconnect()
    execute = StatementReads.execute

    async def slow(reads: StatementReads, request: Any) -> Any:
        await asyncio.sleep(0.3)
        return await execute(reads, request)

    monkeypatch.setattr(StatementReads, "execute", slow)
    set_fast_path(monkeypatch, works=False)
    # Planning takes 0.3 s and the first fetch 0.9 s: each alone is within the timeout.
    assert "time out" in nodes.open(client, "SELECT v FROM root.a.d LIMIT 1").status.message
    assert "time out" in nodes.open(client, "SELECT v INTO root.a.copy(v) FROM root.a.d").status.message
    assert nodes.reserved() == 0
