"""A small fragment does not wait for the first runs of large ones."""

import asyncio
from typing import Any

import pytest

from iotdb_cluster.runtime.world import Pool
from tests.support.fast_path import set_fast_path
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

QUERY = "SELECT sum(a * b) FROM t WHERE site = '{}' AND a + b > {}"


def test_a_small_fragment_passes_large_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    set_fast_path(monkeypatch, works=False)
    monkeypatch.setattr(
        "iotdb_cluster.table_sql.execute.fragment_execution.may_read_more",
        lambda _shards, request, _rows: sum(len(part.devices) for part in request.parts) > 1,
    )
    with Trial(1, 1, replication=1) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql("CREATE TABLE t (site STRING TAG, unit STRING TAG, a DOUBLE, b DOUBLE)")
        sql("INSERT INTO t VALUES (1, 'large', 'x', 1, 2), (1, 'large', 'y', 3, 4), (1, 'small', 'x', 5, 6)")
        sql(QUERY.format("large", 0))
        workers = trial.nodes[1].context.world.workers
        run = workers.run

        async def run_slowly(work: Any, *arguments: Any, pool: Pool = Pool.UPKEEP) -> Any:
            await asyncio.sleep(0.2 if pool is Pool.FRAGMENT else 0)
            return await run(work, *arguments, pool=pool)

        monkeypatch.setattr(workers, "run", run_slowly)
        results = []

        async def query(site: str, delay_s: float) -> None:
            await asyncio.sleep(delay_s)
            results.extend(await sql.rows(QUERY.format(site, 0)))

        async def scenario() -> None:
            await asyncio.gather(*(query("large", 0) for _ in range(3)), query("small", 0.05))

        trial.run(scenario())  # starts the engines
        results.clear()
        trial.run(scenario())
        assert results[-1] == (14,)
        assert sorted(results) == [(14,), (14,), (14,), (30,)]
