"""A replica that silently lacks points destroys nothing on the others, and `doctor` shows the difference."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.meta.levels import features_at
from iotdb_cluster.simulation.nodes import PARTITION_MS
from iotdb_cluster.storage import ShardId
from tests.support.silent_loss import doctor, lose_files, point_counts, shard_of
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

CENTURY_MS = 3 * 10**12
ROWS = [("old", 1, 1.0), ("old", 2, 2.0), ("new", PARTITION_MS, 3.0), ("new", 2 * PARTITION_MS, 4.0)]
POINTS = 4  # of the first partition: a value and a row marker in each of two rows


@contextmanager
def filled(nodes: int = 3, **changes: Any) -> Iterator[tuple[Trial, SqlSession, int, ShardId]]:
    """Yield a cluster with `ROWS` in files, a session, and the group and the shard of the first partition."""
    with Trial(1, nodes, **{"cleanup_interval_ms": 200, "replication": nodes, **changes}) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql(f"CREATE TABLE m (k TAG, v DOUBLE) WITH (TTL={CENTURY_MS})")
        sql(f"INSERT INTO m (k, time, v) VALUES {', '.join(map(repr, ROWS))}")
        sql("FLUSH")
        (database,) = trial.state().databases(hidden=True)
        yield trial, sql, *shard_of(trial, database.path, 0)


def start_cleanup(sql: SqlSession) -> None:
    sql(f"DELETE FROM m WHERE time = {2 * PARTITION_MS}")


def open_partitions(trial: Trial) -> set[int]:
    machines = [machine for number in trial.running() for machine in trial.machines(number).values()]
    return {key_partition(key) for machine in machines for _, key in machine.data.shards()}


def test_cleanup_keeps_what_only_the_leader_reads_as_empty_and_the_leader_is_repaired() -> None:
    with filled() as (trial, sql, group, shard):
        lose_files(trial, trial.leader(group), group, shard)
        start_cleanup(sql)
        trial.simulation.run_until(8_000)
        assert point_counts(trial, group, shard) == dict.fromkeys((1, 2, 3), POINTS)
        assert open_partitions(trial) == {0, 1}
        assert sorted(sql("SELECT k, time, v FROM m")) == sorted(ROWS[:3])
        (finding,) = doctor(trial, "has 0 points")
        assert not finding.wrong
        assert finding.what.startswith("repaired")


def test_difference_without_a_majority_is_reported_and_nothing_is_deleted() -> None:
    with filled(2) as (trial, sql, group, shard):
        leader = trial.leader(group)
        lose_files(trial, leader, group, shard)
        start_cleanup(sql)
        trial.simulation.run_until(8_000)
        assert point_counts(trial, group, shard) == {leader: 0, 3 - leader: POINTS}
        assert sorted(tag for (tag,) in sql("SHOW DEVICES FROM m")) == ["new", "old"]
        (finding,) = doctor(trial, "replicas differ")
        assert finding.wrong
        assert f"has 0 points in group {group}, but {POINTS} on node {3 - leader}" in finding.what
        sql("DELETE FROM m WHERE time < 10")
        trial.simulation.run_until(6_000)
        assert open_partitions(trial) == {1}
        assert not doctor(trial, "replicas differ")


def test_cleanup_waits_for_a_stopped_replica() -> None:
    with filled() as (trial, sql, group, shard):
        trial.crash(3)
        for node in (1, 2):
            lose_files(trial, node, group, shard)
        start_cleanup(sql)
        trial.simulation.run_until(5_000)
        assert open_partitions(trial) == {0, 1, 2}
        trial.restart(3)
        trial.until_serving()
        trial.until(lambda: open_partitions(trial) == {0, 1})
        assert point_counts(trial, group, shard)[3] == POINTS


def test_cleanup_waits_for_a_replica_of_the_previous_release(monkeypatch: pytest.MonkeyPatch) -> None:
    with filled() as (trial, sql, _, _):
        for node in trial.built():
            monkeypatch.setattr(node.context.calls, "features_of", lambda _: features_at(7))
        start_cleanup(sql)
        trial.simulation.run_until(2_000)
        assert open_partitions(trial) == {0, 1, 2}
        monkeypatch.undo()
        trial.until(lambda: open_partitions(trial) == {0, 1})
