"""Queries over many devices in a simulated cluster: privileges, the result cache, KILL QUERY and timeouts."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from typing import Any

import pytest

from iotdb_cluster.cluster.serving import points
from iotdb_cluster.common.errors import OutcomeUnknown
from iotdb_cluster.coordinator.read import slow_shapes
from iotdb_cluster.coordinator.read.statement_reads import StatementReads
from iotdb_cluster.query.requests import Aggregate, MatchSets, ReadPages
from tests.simulator.client import InsertRow, SimulatedClient
from tests.simulator.nodes import CLIENT_PORT, node_name
from tests.support.fast_path import set_fast_path
from tests.support.simulated_cluster import Trial

PARTITION_MS = 1_000_000
PASSWORD = "secret12"
ROWS = "SELECT * FROM root.** ALIGN BY DEVICE"
SUMS = "SELECT sum(v) FROM root.** ALIGN BY DEVICE"
LAST = "SELECT LAST * FROM root.**"
TOTAL = "SELECT count(*) FROM root.** GROUP BY LEVEL = 0"


class Fleet:
    """A simulated cluster with its expected points, keyed by (device, measurement, time)."""

    def __init__(self, trial: Trial) -> None:
        self.trial = trial
        self.admin = self.client("root", "root")
        self.points: dict[tuple[str, str, int], float] = {}
        self.requests: list[type] = []
        devices = [f"root.{site}.d{number}" for site in ("a.north", "a.south", "b.east") for number in range(3)]
        self.insert(
            *(InsertRow(name, time, {"v": 1.0, "w": 2.0}) for name in devices for time in (1, PARTITION_MS + 1))
        )

    def client(self, user: str, password: str = PASSWORD) -> SimulatedClient:
        return SimulatedClient(
            self.trial.world, node_name(1), CLIENT_PORT, version="V_1_0", user=user, password=password
        )

    def insert(self, *rows: InsertRow) -> None:
        self.trial.run(self.trial.client(len(self.trial.numbers)).insert_records(rows))
        self.points |= {(row.device, name, row.time): float(cell) for row in rows for name, cell in row.values.items()}

    def execute(self, *statements: str) -> None:
        for statement in statements:
            self.trial.run(self.admin.execute(statement))

    def remove(self, prefix: str, before: int = 1 << 62) -> None:
        self.points = {
            (device, name, time): value
            for (device, name, time), value in self.points.items()
            if not (f"{device}.{name}".startswith(prefix) and time < before)
        }

    def check(self, client: SimulatedClient, readable: tuple[str, ...] = ("root",)) -> None:
        """Compare the four statements with the points of the series that start with one of `readable`."""
        visible = {key: value for key, value in self.points.items() if f"{key[0]}.{key[1]}".startswith(readable)}
        rows, sums, last, total = (self.trial.run(client.select(text)) for text in (ROWS, SUMS, LAST, TOTAL))
        assert visible == {
            (row["Device"].decode(), name, row["Time"]): cell
            for row in rows
            for name, cell in row.items()
            if name not in ("Device", "Time") and cell is not None
        }
        expected: dict[str, float] = {}
        for (device, name, _), value in visible.items():
            if name == "v":
                expected[device] = expected.get(device, 0) + value
        assert {row["Device"].decode(): row["sum(v)"] for row in sums if row["sum(v)"] is not None} == expected
        assert all(f"{row['Device'].decode()}.v".startswith(readable) for row in sums)
        assert {row["Timeseries"].decode(): (row["Time"], float(row["Value"])) for row in last} == {
            f"{device}.{name}": (time, value) for (device, name, time), value in sorted(visible.items())
        }
        assert sum(count for row in total for count in row.values()) == len(visible)


def recording(execute: Any, requests: list[type]) -> Any:
    def record(reads: Any, request: Any) -> Any:
        requests.append(type(request))
        return execute(reads, request)

    return record


@pytest.fixture(params=["fast path", "distributed"])
def fleet(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Fleet]:
    fast = request.param == "fast path"
    set_fast_path(monkeypatch, works=fast)
    monkeypatch.setattr(slow_shapes, "INLINE_SKIPS_FIRST", 0)
    if not fast:  # the schema's leader searches on a worker
        monkeypatch.setattr("iotdb_cluster.query.metadata.schema_reads.NODES_INLINE_MAX", 0)
    with Trial(1, nodes=1 if fast else 3, replication=1 if fast else 3, partition_interval_ms=PARTITION_MS) as trial:
        cluster = Fleet(trial)
        monkeypatch.setattr(StatementReads, "execute", recording(StatementReads.execute, cluster.requests))
        yield cluster
        assert {MatchSets, ReadPages, Aggregate} <= set(cluster.requests)


def test_users_see_only_the_series_that_they_may_read(fleet: Fleet) -> None:
    fleet.execute(f"CREATE USER reader '{PASSWORD}'", "GRANT READ_SCHEMA ON root.** TO USER reader")
    reader = fleet.client("reader")
    fleet.check(fleet.admin)  # fills the caches
    fleet.check(reader, ())
    fleet.execute("GRANT READ_DATA ON root.a.north.**, root.a.south.d1.w, root.b.east.d2.v TO USER reader")
    fleet.check(reader, ("root.a.north.", "root.a.south.d1.w", "root.b.east.d2.v"))
    # A condition does not reveal the values of other series.
    filtered = fleet.trial.run(reader.select("SELECT w FROM root.a.south.* WHERE v > 0 ALIGN BY DEVICE"))
    assert filtered == []
    plan = fleet.trial.run(reader.select("EXPLAIN ANALYZE SELECT * FROM root.b.** ALIGN BY DEVICE"))
    assert [*plan[0].values(), *plan[-1].values()] == [b"Columns: Device, v", b"Rows: 2"]
    fleet.execute("REVOKE READ_DATA ON root.a.north.** FROM USER reader")
    fleet.check(reader, ("root.a.south.d1.w", "root.b.east.d2.v"))
    fleet.check(fleet.admin)


@pytest.mark.slow
def test_cached_results_are_invalidated_by_writes_deletes_and_ttl(fleet: Fleet) -> None:
    fleet.check(fleet.admin)
    fleet.trial.simulation.run_until(500)  # results are cached once this node's replicas have caught up
    fleet.check(fleet.admin)
    sent = len(fleet.requests)
    fleet.check(fleet.admin)
    assert len(fleet.requests) == sent
    for row in (
        InsertRow("root.a.north.d1", PARTITION_MS + 1, {"v": 7.0}),  # an overwrite
        InsertRow("root.a.south.d2", 5 * PARTITION_MS, {"v": 3.0}),  # a new partition
        InsertRow("root.a.south.d0", 2, {"x": 4.0}),  # a new measurement
        InsertRow("root.b.east.d9", 2, {"v": 5.0}),  # a new device
        InsertRow("root.c.west.d0", 2, {"v": 6.0}),  # a new database
    ):
        fleet.insert(row)
        fleet.check(fleet.admin)
    fleet.execute("DELETE FROM root.a.north.d1.v WHERE time < 10")
    fleet.remove("root.a.north.d1.v", 10)
    fleet.check(fleet.admin)
    for statement, prefix in (
        ("DELETE TIMESERIES root.b.east.d0.*", "root.b.east.d0."),
        ("DELETE DATABASE root.c", "root.c."),
        ("SET TTL TO root.a.south.** 60000", "root.a.south."),
    ):
        fleet.execute(statement)
        fleet.remove(prefix)
        fleet.check(fleet.admin)
    # With a TTL, results change although nothing is written.
    fleet.insert(InsertRow("root.a.south.d1", fleet.trial.world.clock.wall_ms() - 57_000, {"v": 8.0}))
    fleet.check(fleet.admin)
    fleet.trial.simulation.run_until(4_000)
    fleet.remove("root.a.south.")
    fleet.check(fleet.admin)


def test_stalled_query_can_be_killed_or_time_out_and_frees_its_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    set_fast_path(monkeypatch, works=False)
    read_points, stalled = points.PointServing.points, [True]

    async def slow(*arguments: Any) -> Any:
        await asyncio.sleep(5 if stalled else 0)
        return await read_points(*arguments)

    monkeypatch.setattr(points.PointServing, "points", slow)
    with Trial(1, partition_interval_ms=PARTITION_MS, query_timeout_ms=1_000) as trial:
        fleet = Fleet(trial)
        client = fleet.client("root", "root")

        async def kill_soon() -> None:
            await asyncio.sleep(0.3)
            await fleet.admin.execute("KILL ALL QUERIES")

        for text in (ROWS, SUMS, LAST, TOTAL):
            killing = trial.simulation.spawn(kill_soon())
            with pytest.raises(OutcomeUnknown, match="was killed"):
                trial.run(client.select(text))
            trial.until(killing.done)
            killing.result()
            with pytest.raises(OutcomeUnknown, match="time out"):
                trial.run(client.select(text))
        stalled.clear()
        fleet.check(client)
        trial.simulation.run_until(5_000)
        assert [node.context.query_budget.reserved_bytes for node in trial.built()] == [0, 0, 0]


def test_explain_analyze_counts_skipped_shards_and_pages() -> None:
    with Trial(1, nodes=1, replication=1, partition_interval_ms=PARTITION_MS) as trial:
        fleet = Fleet(trial)
        for time in range(PARTITION_MS + 2, PARTITION_MS + 22):
            fleet.insert(*(InsertRow(f"root.a.west.d{number}", time, {"v": 1.0}) for number in range(40)))
        fleet.execute("FLUSH")

        def analyzed(query: str) -> str:
            rows = trial.run(fleet.admin.select(f"EXPLAIN ANALYZE SELECT {query}"))
            return "\n".join(row["Explain Analyze"].decode() for row in rows)

        assert "Shards: 2 read, 0 skipped" in analyzed("v FROM root.a.north.d0")
        for query in (
            "LAST v FROM root.a.**",
            "v FROM root.a.north.d0 LIMIT 1",
            "v FROM root.a.north.d0 ORDER BY TIME DESC LIMIT 1",
            "v FROM root.a.** ORDER BY TIME DESC LIMIT 5 ALIGN BY DEVICE",
        ):
            assert "Shards: 1 read, 1 skipped" in analyzed(query), query
        assert re.search("Pages: 0 read, [1-9]", analyzed("v FROM root.a.west.* WHERE v > 5 ALIGN BY DEVICE"))
