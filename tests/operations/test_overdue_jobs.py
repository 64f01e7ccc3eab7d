"""`iotdb doctor` and the metrics name a maintenance job that is blocked or keeps failing, and no other."""

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.cluster.maintenance.cleanup_steps import DatabaseCleanup
from iotdb_cluster.cluster.replicas import MetaAccess
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.data.outcomes import NotReady
from iotdb_cluster.runtime import job_activity
from tests.support.silent_loss import doctor
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

OVERDUE_MS = 2_000
MANUAL = Path(__file__).parents[2] / "docs/metrics.md"


@pytest.fixture(autouse=True)
def short_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_activity, "OVERDUE_MS", OVERDUE_MS)
    monkeypatch.setattr(job_activity, "FORGET_MS", 3_000)


def by_job(trial: Trial, suffix: str) -> dict[str, Any]:
    (metric,) = [metric for metric in trial.nodes[1].metrics() if metric.name == f"maintenance_{suffix}"]
    return {name: value for (name,), value in metric.samples}


def wait_for_problem(trial: Trial) -> str:
    """Wait until a job is overdue, and return the only such finding."""
    trial.poll(lambda: any(node.context.runner.overdue() for node in trial.built()), 90_000)
    (finding,) = doctor(trial, "maintenance job")
    assert finding.wrong
    return finding.what


def wait_for_recovery(trial: Trial) -> None:
    trial.poll(lambda: not any(node.context.runner.overdue() for node in trial.built()))
    assert not doctor(trial, "maintenance job")


def create_tables(trial: Trial, *names: str) -> SqlSession:
    sql = SqlSession(trial)
    sql("CREATE DATABASE plant")
    for name in names:
        sql(f"CREATE TABLE {name} (kw DOUBLE) WITH (TTL = 3000)")
        sql(f"INSERT INTO {name} VALUES (now(), 1)")
    return sql


def test_each_blocked_job_is_named() -> None:
    with Trial(1, nodes=1, replication=1) as trial:
        jobs = trial.nodes[1].context.runner.jobs
        assert {"checkpoints", "compaction", "expiry", "cleanup", "scrubbing", "dropped_columns"} < jobs.keys()
        for name, job in jobs.items():
            assert f"`{name}`" in MANUAL.read_text().partition("## Maintenance jobs")[2]
            released = asyncio.Event()
            with patch.object(job, "run_round", released.wait):
                assert f"job {name} is overdue: it has made no progress" in wait_for_problem(trial)
            assert by_job(trial, "overdue") == {other: other == name for other in jobs}
            assert by_job(trial, "busy_seconds_total")[name] >= OVERDUE_MS / 1000

            released.set()
            wait_for_recovery(trial)
            now_s = trial.nodes[1].context.clock.wall_ms() / 1000
            assert by_job(trial, "success_timestamp_seconds")[name] == pytest.approx(now_s, abs=1)


def test_a_failing_expiry_is_named_with_its_group_and_error() -> None:
    with Trial(1, nodes=1, replication=1, ttl_grace_ms=0) as trial:
        create_tables(trial, "m")("FLUSH")
        (group,) = trial.machines(1)
        with patch.object(MetaAccess, "barrier", side_effect=NotReady("planted")):
            trial.poll(lambda: bool(trial.nodes[1].context.runner.overdue()))
        assert f"expiry is overdue for group {group}: it has kept failing for 5 s: planted" in wait_for_problem(trial)
        assert by_job(trial, "failures_total")["expiry"] == 2
        wait_for_recovery(trial)


def test_a_full_disk_makes_checkpoints_overdue() -> None:
    with Trial(1, nodes=1, replication=1, memtable_flush_age_ms=2_000) as trial:
        create_tables(trial, "m")
        with patch.object(trial.disk(1), "free_bytes", return_value=0):
            problem = wait_for_problem(trial)
        assert "checkpoints is overdue for group" in problem
        assert "not enough free space" in problem
        wait_for_recovery(trial)


def test_a_failing_cleanup_names_its_table_until_that_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail_if_large(self: DatabaseCleanup) -> int:
        if self.state.partition_count > 1:
            raise NotReady("planted")
        return 0

    monkeypatch.setattr(DatabaseCleanup, "retire_partitions", fail_if_large)
    with Trial(1, cleanup_interval_ms=500) as trial:
        sql = create_tables(trial, "small", "large")
        sql("INSERT INTO large VALUES (now() + 30d, 1)")
        sql("DELETE FROM large")
        assert "cleanup is overdue for plant.large: it has kept failing" in wait_for_problem(trial)
        sql("DROP TABLE large")
        wait_for_recovery(trial)


def test_followers_clock_steps_and_a_slow_scrub_raise_no_alarm() -> None:
    with Trial(1, scrub_interval_ms=1_000, scrub_bytes_per_s=20_000) as trial:
        create_tables(trial, "m")("FLUSH")
        for step_ms in (400 * DAY_MS, -800 * DAY_MS):
            for node in trial.simulation.nodes.values():
                node.clock.jump(step_ms)
            for _ in range(7):
                trial.simulation.run_until(1_000)
                assert [node.context.runner.overdue() for node in trial.built()] == [{}, {}, {}]
        assert not trial.nodes[1].maintenance.scrubber.progress.completed_ms
