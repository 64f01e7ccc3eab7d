"""Views equal their queries after changes that arrive while refreshes are running, pausing and failing."""

import asyncio
import random
from typing import Any

import pytest

from iotdb_cluster.common.errors import OutcomeUnknown
from iotdb_cluster.coordinator.views import jobs, ranges
from iotdb_cluster.coordinator.views.reads import RollupReads
from iotdb_cluster.coordinator.views.slices import SliceWriter
from iotdb_cluster.coordinator.views.trackers import TrackerClient
from tests.coordinator.views.support import HOUR, WEEK, advance_clocks, refreshed, start_of_next_hour
from tests.coordinator.views.test_generated import MINUTE, QUERIES, comparable, random_correction, random_rows
from tests.simulator.thresholds import preset, use_thresholds
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

STEPS = (RollupReads, "computed_rows"), (SliceWriter, "_apply"), (TrackerClient, "claim"), (TrackerClient, "release")
FAILURE_RATE = 0.04


def disturb(patch: pytest.MonkeyPatch, rng: random.Random, owner: type, name: str) -> None:
    """Delay the results of a method, and let some calls fail before or after their effect."""
    original = getattr(owner, name)

    async def disturbed(*arguments: Any) -> Any:
        if rng.random() < FAILURE_RATE:
            raise OutcomeUnknown("the request was lost")
        result = await original(*arguments)
        await asyncio.sleep(rng.random() / 4)
        if rng.random() < FAILURE_RATE:
            raise OutcomeUnknown("the response was lost")
        return result

    patch.setattr(owner, name, disturbed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_view_equals_its_query_after_interrupted_refreshes(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(seed)
    limits = {key: value for key, value in preset("tiny_views").items() if rng.random() < 0.4}
    query = f"SELECT {QUERIES[seed % 6]}"
    monkeypatch.setattr(ranges, "PHASE_MS", 300)
    monkeypatch.setattr(jobs, "TIME_SHARE", 1)
    monkeypatch.setattr(jobs, "PAUSE_MS_MIN", 200)
    monkeypatch.setattr(jobs, "PAUSE_PER_DURATION", 0)
    with use_thresholds(limits), Trial(seed, nodes=1, replication=1, partition_interval_ms=WEEK) as trial:
        sql = SqlSession(trial)
        now = start_of_next_hour(trial) + HOUR // 2
        sql("CREATE DATABASE plant")
        sql("CREATE TABLE t (site TAG, meter TAG, model ATTRIBUTE, kw DOUBLE, n INT32, note STRING)")
        sql(random_rows(rng, range(now - 3 * HOUR, now, MINUTE), 150))
        sql(f"CREATE MATERIALIZED VIEW v AS {query}")

        for turn in range(4):
            with monkeypatch.context() as patch:
                for owner, name in STEPS:
                    disturb(patch, rng, owner, name)
                for _ in range(5):
                    advance_clocks(trial, 2 * MINUTE)
                    now += 2 * MINUTE
                    sql(random_rows(rng, range(now - MINUTE, now), rng.choice((1, 20))))
                    sql(random_correction(rng, now))
                    trial.run(asyncio.sleep(rng.random()))
                if turn == 2:
                    sql("ALTER TABLE t ADD COLUMN phase TAG")
                    sql(f"INSERT INTO t (time, site, phase, kw, n) VALUES ({now - HOUR + 1}, 'south', 'L1', 1, 9)")
            assert comparable(refreshed(sql, "v")) == comparable(sql(query)), turn
