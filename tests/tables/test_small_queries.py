"""Small table queries run as programs: they need no engine or thread, and are never stale."""

import asyncio
from unittest.mock import patch

import pytest

from iotdb_cluster.coordinator.read import read_indexes, statement_reads
from iotdb_cluster.coordinator.read.statement_reads import StatementReads
from iotdb_cluster.coordinator.table_queries.engine_pool import EnginePool
from iotdb_cluster.runtime.turns import TurnGate, next_turn
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.server.postgres.channel import ClientChannel
from iotdb_cluster.server.postgres.queries import PipelinedIndexes
from iotdb_cluster.tables.scans import devices
from tests.simulator.nodes import node_name
from tests.support.fast_path import set_fast_path
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

CURRENT = "SELECT v FROM m WHERE unit = 'a' ORDER BY time DESC LIMIT 1"
PANELS = {
    CURRENT: [(3.0,)],
    "SELECT date_bin(10ms, time), avg(v) FROM m GROUP BY 1 ORDER BY 1": [(0, 2.5), (10, 3.0)],
    "SELECT unit, last(v) FROM m WHERE site = 'n' GROUP BY unit": [("a", 3.0), ("b", 4.0)],
    "SELECT time, unit FROM m WHERE v > 2 ORDER BY 1 DESC": [(11, "a"), (2, "b")],
}


@pytest.fixture
def trial():
    with Trial(1) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql("CREATE TABLE m (site TAG, unit TAG, v DOUBLE)")
        sql("INSERT INTO m VALUES (1, 'n', 'a', 1.0), (11, 'n', 'a', 3.0), (2, 'n', 'b', 4.0)")
        trial.simulation.run_until(1_000)  # a follower leaves the fast path until it has applied the first device
        yield trial


def test_panels_lease_no_engine_and_send_no_request_on_the_fast_path(trial, monkeypatch):
    sql = SqlSession(trial, 2)
    no_engine = patch.object(EnginePool, "lease", side_effect=AssertionError("an engine was leased"))
    set_fast_path(monkeypatch, works=True)
    with patch.object(StatementReads, "execute", side_effect=AssertionError("a request was sent")), no_engine:
        assert {text: sql(text) for text in PANELS} == PANELS
        assert sql("SELECT sum(v) * 2 FROM m") == [(16.0,)]
    set_fast_path(monkeypatch, works=False)
    with no_engine:
        assert {text: sql(text) for text in PANELS} == PANELS


@pytest.mark.slow
@pytest.mark.parametrize("is_inline", [False, True])
def test_a_node_that_lags_sees_new_rows_columns_and_privileges(trial, monkeypatch, is_inline):
    set_fast_path(monkeypatch, works=is_inline)
    lagging = next(number for number in trial.numbers if number != trial.leader(0))
    root = SqlSession(trial, trial.leader(0))
    root("CREATE USER anna 'Long-password-1'")
    root("GRANT SELECT ON plant.m TO USER anna")
    anna = SqlSession(trial, lagging, "anna")
    newest = "SELECT * FROM m ORDER BY time DESC LIMIT 1"

    def change_without_that_node(statement):
        trial.simulation.network.partition([node_name(lagging)], [node_name(n) for n in trial.numbers if n != lagging])
        trial.simulation.run_until(4_000)  # other nodes take over its groups
        root(statement)
        trial.simulation.network.heal()

    assert anna(newest) == [(11, "n", "a", 3.0)]
    change_without_that_node("INSERT INTO m VALUES (12, 'n', 'c', 5.0)")
    assert anna(newest) == [(12, "n", "c", 5.0)]
    change_without_that_node("ALTER TABLE m ADD COLUMN w INT32")
    assert anna(newest) == [(12, "n", "c", 5.0, None)]
    change_without_that_node("REVOKE SELECT ON plant.m FROM USER anna")
    assert anna.code(newest) == 803


def test_a_replica_that_lags_behind_its_read_index_is_not_read(trial, monkeypatch):
    set_fast_path(monkeypatch, works=False)
    monkeypatch.setattr(read_indexes, "CATCH_UP_MS_MAX", 0)
    for time in range(20, 26):
        unit, reader = f"u{time}", time % 3 + 1
        workers = trial.nodes[reader].context.world.workers
        run = workers.run

        async def with_slow_log(*arguments, run=run, **options):
            await asyncio.sleep(0.15 if options.get("pool") is Pool.LOG else 0)
            return await run(*arguments, **options)

        with patch.object(workers, "run", with_slow_log):
            SqlSession(trial, reader % 3 + 1)(f"INSERT INTO m VALUES ({time}, 'n', '{unit}', 0.5)")
            assert SqlSession(trial, reader)(f"SELECT time FROM m WHERE unit = '{unit}'") == [(time,)]


def test_one_device_of_a_large_table_is_found_without_a_search_of_the_shards(trial, monkeypatch):
    set_fast_path(monkeypatch, works=True)
    monkeypatch.setattr(devices, "SEARCHED_DEVICES_MIN", 2)
    sql = SqlSession(trial)

    async def all_have_rows(*_):
        return None

    with patch.object(statement_reads, "list_live_devices", side_effect=all_have_rows) as search:
        assert [sql(CURRENT) for _ in range(3)] == [[(3.0,)]] * 3
        sql("INSERT INTO m VALUES (12, 's', 'a', 5.0)")
        assert [sql(CURRENT) for _ in range(3)] == [[(5.0,)]] * 3
        assert search.call_count == 0


def test_the_read_indexes_of_a_parse_serve_one_query_that_had_already_arrived():
    channel = ClientChannel(None, lambda _: None)
    pipelined, indexes = PipelinedIndexes(channel), object()
    channel.data_received(b"Parse, Execute, Execute")
    pipelined.keep(indexes)
    assert [pipelined.take(), pipelined.take()] == [indexes, None]
    pipelined.keep(indexes)
    channel.data_received(b"Execute")
    assert pipelined.take() is None


def test_work_that_arrives_together_is_spread_over_turns():
    async def main():
        done = []
        gate = TurnGate(lambda: len(done), per_turn_ms=2)
        tasks = [asyncio.create_task(gate.run(lambda number=number: done.append(number))) for number in range(9)]
        tasks[4].cancel()
        for _ in range(30):
            before = len(done)
            await next_turn()
            assert len(done) - before <= 2
        return done

    assert asyncio.run(main()) == [0, 1, 2, 3, 5, 6, 7, 8]
