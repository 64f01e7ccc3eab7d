"""No maintenance job or command visits all shards in one turn of the event loop."""

from __future__ import annotations

from collections import Counter

import pytest

from iotdb_cluster.dialects import V0_12
from tests.support.loop_lines import most_runs_per_turn
from tests.support.simulated_backups import run_job
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

pytestmark = pytest.mark.slow

TABLES = 20
OLD_PARTITIONS = 60
DAY_MS = 86_400_000
REPORTS = ("status", "host", "snapshots", "placement", "clients", "load", "hottest", "checkup", "groups", "health")
DIGESTS = ("digest", "content")
STATEMENTS = (
    "SHOW TABLES DETAILS",
    "SHOW DATABASES DETAILS",
    "SELECT count(*) FROM information_schema.table_disk_usage",
    "FLUSH",
)
TREE_STATEMENTS = ("MERGE", "FULL MERGE", "SHOW MERGE", "CLEAR CACHE", "SHOW FLUSH TASK INFO")
# The limits on the shards of one turn. They are lowered, so that a step differs clearly from a pass over all shards.
STEP_LIMITS = (
    "cluster.maintenance.checkpoints.PINNED_PER_TURN",
    "cluster.maintenance.compaction.BACKUP_STEP_SHARDS",
    "cluster.replicas.comparison.BATCH_SHARDS_MAX",
    "cluster.replicas.comparison.SHARDS_PER_TURN",
    "cluster.replicas.local_counts.SWEPT_SHARDS_MAX",
    "data.group.SHARDS_PER_TURN",
    "storage.maintenance.packing.EXAMINED_SHARDS_MAX",
    "storage.maintenance.packing.STEP_SHARDS",
    "storage.maintenance.packing.UNPACKED_SHARDS_MAX",
    "storage.maintenance.scheduler.SURVEY_SHARDS_MAX",
    "storage.maintenance.scheduler.VISITED_SHARDS_MAX",
)
SETTINGS = {
    "replication": 2,
    "partition_interval_ms": DAY_MS,
    "memtable_flush_bytes": 1 << 26,
    "scrub_interval_ms": 3_600_000,
    "scrub_bytes_per_s": 1 << 40,
    "cleanup_interval_ms": 5_000,
}


def fill(trial: Trial, partitions: int) -> None:
    sql = SqlSession(trial)
    sql("CREATE DATABASE plant")
    for table in range(TABLES):
        sql(f"CREATE TABLE t{table} (meter TAG, kw DOUBLE) WITH (TTL={100_000 * DAY_MS})")
        sql(
            f"INSERT INTO t{table} (time, meter, kw) VALUES "
            + ",".join(f"({day * DAY_MS}, 'm', 1)" for day in range(partitions))
        )
    sql("CREATE MATERIALIZED VIEW daily AS SELECT date_bin(1d, time) AS time, avg(kw) AS kw FROM t0 GROUP BY 1")
    sql("FLUSH")


def operate(trial: Trial) -> None:
    """Let all maintenance jobs run after a restart, and use each command that concerns the whole node."""
    trial.restart_all()
    trial.simulation.run_until(12_000)
    sql = SqlSession(trial)
    for _ in range(2):
        sql("INSERT INTO t1 (time, meter, kw) VALUES (5, 'm', 2)")
        assert not run_job(trial, "backup", repository="/repository").get("error")
    for command in REPORTS + DIGESTS:
        assert "error" not in trial.send_command(1, command)
    for statement in STATEMENTS:
        sql(statement)
    for statement in TREE_STATEMENTS:
        SqlSession(trial, tables=False, dialect=V0_12)(statement)
    sql("DROP TABLE t2")
    trial.simulation.run_until(3_000)


def busiest_lines(partitions: int) -> Counter[str]:
    with Trial(1, nodes=2, **SETTINGS) as trial:
        fill(trial, partitions)
        with most_runs_per_turn() as runs:
            operate(trial)
        return runs


def test_no_turn_visits_all_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    for limit in STEP_LIMITS:
        monkeypatch.setattr(f"iotdb_cluster.{limit}", 8)
    young = busiest_lines(2)
    old = busiest_lines(OLD_PARTITIONS)
    shards = TABLES * OLD_PARTITIONS
    # Each of the two groups has about half of the shards.
    growing = {
        line.partition(":")[0]: count for line, count in sorted(old.items()) if count - young[line] > 0.4 * shards
    }
    assert not growing, "\n".join(f"{function} repeats a line {count} times" for function, count in growing.items())
