"""Trials, predicted costs and departed clients, on a simulated node whose queries take a given time."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.coordinator.read.queries import TRIAL_MS_MIN, QueryStepRunner, StatementCall
from iotdb_cluster.coordinator.read.query_costs import SHORTEST_KEPT_MS, QueryCosts
from iotdb_cluster.coordinator.read.query_queue import CLIENT_GRANTS, RESERVE_GRANTS
from iotdb_cluster.rpc.handler import Deferred, Session
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

SESSION = Session(1, "root", "Z", "host:1", tables=True)


class Queries:
    """Runs queries that do nothing but take time. `started` counts their attempts."""

    def __init__(self, trial: Trial) -> None:
        self.trial = trial
        self.executor = trial.nodes[1].coordinator.queries
        self.started = 0

    async def run(self, text: str, duration_ms: float, *, is_trial: bool = False) -> None:
        async def start(runner: QueryStepRunner) -> tuple[Any, RowBatch]:
            self.started += 1
            await runner.with_timeout(lambda: asyncio.sleep(duration_ms / 1000))
            return SimpleNamespace(header=None, ended=True), RowBatch(np.zeros(0, np.int64), [])

        query_id = self.trial.nodes[1].coordinator.port.service.next_query_id()
        call = StatementCall(replace(SESSION, is_trial=is_trial), text, UTC, 100, 0, query_id)
        await (await self.executor.execute_with(call, start)).close()


@pytest.fixture
def queries() -> Iterator[Queries]:
    with Trial(1, 1, replication=1) as trial:
        yield Queries(trial)
        assert not trial.nodes[1].coordinator.queries.running()


def test_a_trial_completes_a_cheap_query_and_defers_a_costly_one_at_once_if_its_shape_is_known(
    queries: Queries,
) -> None:
    run, simulation = queries.trial.run, queries.trial.simulation
    run(queries.run("SELECT cheap(1)", 20, is_trial=True))
    began_ms = simulation.now_ms
    with pytest.raises(Deferred):
        run(queries.run("SELECT costly(1)", 3_000, is_trial=True))
    assert simulation.now_ms - began_ms == pytest.approx(TRIAL_MS_MIN, abs=100)
    run(queries.run("SELECT costly(1)", 3_000))
    with pytest.raises(Deferred):
        run(queries.run("SELECT costly(2)", 3_000, is_trial=True))
    assert queries.started == 3


def test_a_slow_query_still_gets_its_trial_beside_much_slower_ones(queries: Queries) -> None:
    async def scenario() -> None:
        await queries.run("SELECT slow(1)", 1_500)
        await queries.run("SELECT slower(1)", 9_000)
        slower = asyncio.create_task(queries.run("SELECT slower(2)", 9_000))
        await asyncio.sleep(1)
        await queries.run("SELECT slow(2)", 1_500, is_trial=True)
        await slower

    queries.trial.run(scenario(), 60_000)
    assert queries.started == 4


def test_a_query_is_not_taken_for_cheaper_than_earlier_ones_of_its_own_shape(queries: Queries) -> None:
    async def scenario() -> None:
        await queries.run("SELECT costly(1)", 9_000)
        slowed = asyncio.create_task(queries.run("SELECT costly(2)", 9_000))
        await queries.run("SELECT costly(3)", 1_000)
        with pytest.raises(Deferred):
            await queries.run("SELECT costly(4)", 1_000, is_trial=True)
        await slowed

    queries.trial.run(scenario(), 60_000)


def test_the_queue_learns_when_the_clients_of_cancelled_queries_leave(queries: Queries) -> None:
    async def scenario() -> list[bool]:
        await queries.run("SELECT 1", 2_000)
        for _ in range(2):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(queries.run("SELECT 1", 9_000), 5)
        is_late = queries.executor.queue.patience.lateness_test()
        return [is_late(queries.executor.now_ms() - age_ms) for age_ms in (1_000, 4_000, 6_000)]

    assert queries.trial.run(scenario(), 60_000) == [False, True, False]


def test_a_trial_has_no_effect_and_is_not_counted_as_a_call(queries: Queries) -> None:
    sql = SqlSession(queries.trial, tables=False)
    sql("INSERT INTO root.plant.d(time, v) VALUES (1, 1)")
    sql.session.is_trial = True
    for text in ("SELECT v INTO root.plant.copy(v) FROM root.plant.d", "DELETE TIMESERIES root.plant.d.v"):
        with pytest.raises(Deferred):
            queries.trial.run(sql.service.track_call("tried", sql.session, sql.rows(text)))
    assert sql("SELECT count(v) FROM root.plant.*") == [(1,)]
    assert sql("COUNT TIMESERIES root.plant.**") == [(1,)]
    assert sql.service.call_stats.by_method["tried"].count == 0


def test_costly_tree_queries_of_one_client_wait_in_the_queue_instead_of_sharing_the_workers(queries: Queries) -> None:
    sql = SqlSession(queries.trial, tables=False)
    sql("INSERT INTO root.plant.d(time, v) VALUES (1, 1)")
    queries.executor.tracing = True  # so that no query takes the fast path
    queries.trial.nodes[1].context.world.workers.work_ms = (300, 300)

    async def scenario() -> int:
        text = "SELECT count(v) FROM root.plant.d WHERE time < {}"
        await sql.rows(text.format(2))
        results = asyncio.gather(*(sql.rows(text.format(end)) for end in range(3, 43)))
        await asyncio.sleep(0.2)
        waiting = len(queries.executor.queue.waiting)
        assert await results == [[(1,)]] * 40
        return waiting

    assert queries.trial.run(scenario(), 60_000) >= 40 - 2 * CLIENT_GRANTS - RESERVE_GRANTS


def test_the_expected_cost_of_a_shape_is_its_shortest_recent_run() -> None:
    now_ms = 0
    costs = QueryCosts(lambda: now_ms)
    for duration_ms in 900, 10, 800:
        costs.record("panel", duration_ms)
    assert costs.expected_ms("panel") == 10
    assert costs.expected_ms("other") == 0
    now_ms += SHORTEST_KEPT_MS
    costs.record("panel", 70)
    assert costs.expected_ms("panel") == 70
