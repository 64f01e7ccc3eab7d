"""A replica that silently lacks points destroys nothing on the others, and `doctor` shows the difference."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.cluster.membership.bootstrap import NodeRemoved
from iotdb_cluster.cluster.replicas.local_counts import LocalCounter
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.storage import ShardId
from iotdb_cluster.tables.scans import devices
from tests.simulator.nodes import META_PORT, PARTITION_MS, node_name
from tests.support.silent_loss import doctor, lose_files, point_counts, shard_of
from tests.support.simulated_backups import files_below, run_job, target_with
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

CENTURY_MS = 3 * 10**12
NO_CLEANUP = {"cleanup_interval_ms": 3_600_000}  # a cleanup would find the difference first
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


@pytest.mark.parametrize("comparing", [(3,), (1, 2), (1, 2, 3)])
def test_doctor_names_the_replica_that_has_lost_a_deletion(
    comparing: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    with filled(**NO_CLEANUP) as (trial, sql, group, shard):
        monkeypatch.setattr(trial.machines(3)[group].data.store, "delete", lambda *_: None)
        sql("DELETE FROM m WHERE time = 1")
        trial.simulation.run_until(500)
        for node in comparing:
            trial.nodes[node].maintenance.comparison.suspect(group, [shard])
        trial.simulation.run_until(6_000)
        (finding,) = doctor(trial, "replicas differ")
        assert finding.wrong
        assert finding.node.startswith(node_name(3))
        assert finding.what.endswith(f"has 4 points in group {group}, but 2 on node 1, 2 on node 2")
        assert not trial.machines(3)[group].data.store.is_confirmed(shard)
        monkeypatch.undo()
        sql("DELETE FROM m WHERE time = 1")
        trial.simulation.run_until(6_000)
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


def test_slot_move_does_not_replace_the_replicas_with_a_short_copy() -> None:
    with filled(4, replication=3, **NO_CLEANUP) as (trial, _, group, shard):
        lose_files(trial, trial.leader(group), group, shard)
        through = 1 + (group == 1)
        trial.simulation.expected = lambda _, error: isinstance(error, NodeRemoved)
        trial.send_command(through, "remove-node", target=f"{node_name(group)}:{META_PORT}")
        trial.until(lambda: trial.state().group(group) is None, 120_000)
        assert sorted(SqlSession(trial, through)("SELECT k, time, v FROM m")) == sorted(ROWS)


def test_repair_does_not_copy_a_short_replica() -> None:
    with filled(**NO_CLEANUP) as (trial, _, group, shard):
        leader = trial.leader(group)
        lose_files(trial, leader, group, shard)
        trial.mark_corrupt(leader % 3 + 1, group, shard)
        trial.poll(lambda: point_counts(trial, group, shard) == dict.fromkeys((1, 2, 3), POINTS), 20_000)


def test_snapshot_of_a_short_leader_does_not_replace_a_lagging_replica() -> None:
    with filled(log_entries_max=20, **NO_CLEANUP) as (trial, _, group, shard):
        leader = trial.leader(group)
        lagging = leader % 3 + 1
        behind = trial.groups(group)[lagging].log.last_index()
        trial.crash(lagging)
        sql = SqlSession(trial, leader)
        for time in range(10, 60):
            sql(f"INSERT INTO m (k, time, v) VALUES ('old', {time}, 0)")
        trial.until(lambda: trial.groups(group)[leader].log.first_index() > behind + 1)
        lose_files(trial, leader, group, shard)
        trial.restart(lagging)
        trial.simulation.run_until(8_000)
        assert point_counts(trial, group, shard)[lagging] == POINTS
        assert doctor(trial, "replicas differ", leader)
        trial.crash(leader)
        trial.poll(lambda: set(point_counts(trial, group, shard).values()) == {POINTS + 100})


def test_correction_does_not_use_the_rows_of_a_short_replica() -> None:
    with filled(**NO_CLEANUP) as (trial, sql, group, shard):
        for short in (1, 2, 3):
            lose_files(trial, short, group, shard)
            SqlSession(trial, short)("UPDATE m SET v = v + 10")
            sql("FLUSH")
            trial.poll(lambda: set(point_counts(trial, group, shard).values()) == {POINTS})
        assert sorted(sql("SELECT k, time, v FROM m")) == sorted((tag, time, v + 30) for tag, time, v in ROWS)


def test_correction_and_backup_are_refused_while_two_replicas_differ() -> None:
    with filled(2, **NO_CLEANUP) as (trial, sql, group, shard):
        lose_files(trial, trial.leader(group), group, shard)
        with pytest.raises(CallerError, match="the replicas differ"):
            sql("UPDATE m SET v = v + 10")
        assert "the replicas differ" in run_job(trial, "backup", repository="/repository")["failure"]


def test_correction_compares_only_the_shards_that_it_reads_and_only_once() -> None:
    with filled(**NO_CLEANUP) as (_, sql, _, _):
        for condition, partitions in (
            (f"k = 'new' AND time = {PARTITION_MS}", {1}),
            (f"time BETWEEN {PARTITION_MS} AND {PARTITION_MS + 9}", set()),
            ("v > 0", {0, 2}),
        ):
            with patch.object(LocalCounter, "count", autospec=True, side_effect=LocalCounter.count) as count:
                sql(f"UPDATE m SET v = v + 1 WHERE {condition}")
            counted = [shard for call in count.call_args_list for shard, _ in call.args[3]]
            assert {key_partition(shard.shard_key) for shard in counted} == partitions
        assert sql("SELECT v FROM m ORDER BY time") == [(2.0,), (3.0,), (6.0,), (5.0,)]


def test_difference_blocks_exactly_the_corrections_that_read_its_shard() -> None:
    with filled(2, **NO_CLEANUP) as (trial, sql, group, shard):
        sql("CREATE TABLE other (k TAG, v DOUBLE)")
        sql("INSERT INTO other (k, time, v) VALUES ('x', 1, 1)")
        lose_files(trial, trial.leader(group), group, shard)
        for statement in (
            "UPDATE m SET v = 0 WHERE k = 'old' AND time = 1",
            "DELETE FROM m WHERE v > 0",
            f"UPDATE m SET v = (SELECT sum(v) FROM m) WHERE time = {PARTITION_MS}",
            f"UPDATE m SET v = (SELECT v FROM m ORDER BY time LIMIT 1) WHERE time = {PARTITION_MS}",
            "DELETE FROM other WHERE v NOT IN (SELECT v FROM m)",
        ):
            with pytest.raises(CallerError, match="the replicas differ") as refusal:
                sql(statement)
            assert refusal.value.code == Status.CONSISTENCY_FAILURE
        sql(f"UPDATE m SET v = v + 10 WHERE time >= {PARTITION_MS}")
        assert sql("SELECT v FROM m WHERE k = 'new' ORDER BY time") == [(13.0,), (14.0,)]
        assert sql("SELECT v FROM other") == [(1.0,)]


def test_correction_does_not_take_its_devices_from_a_short_replica(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(devices, "SEARCHED_DEVICES_MIN", 1)
    with filled(**NO_CLEANUP) as (trial, sql, group, shard):
        lose_files(trial, trial.leader(group), group, shard)
        sql("UPDATE m SET v = v + 10 WHERE time < 10")
        assert sql("SELECT v FROM m WHERE k = 'old' ORDER BY time") == [(11.0,), (12.0,)]


def test_correction_confirms_each_of_the_partitions_that_one_read_spans() -> None:
    with filled(2, **NO_CLEANUP) as (trial, sql, _, _):
        times = [-1, *range(3 * PARTITION_MS, 9 * PARTITION_MS, PARTITION_MS)]
        sql(f"INSERT INTO m (k, time, v) VALUES {', '.join(repr(('new', time, 1)) for time in times)}")
        sql("UPDATE m SET v = v + 1")
        stores = [trial.machines(trial.leader(group))[group].data.store for group in trial.machines(1)]
        assert [store.is_confirmed(shard) for store in stores for shard in store.shards()] == [True] * (3 + len(times))


def test_view_is_not_refreshed_from_a_short_replica() -> None:
    with filled(**NO_CLEANUP) as (trial, sql, group, shard):
        sql("CREATE MATERIALIZED VIEW sums AS SELECT date_bin(1s, time) AS time, k, sum(v) AS v FROM m GROUP BY 1, k")
        sql("REFRESH MATERIALIZED VIEW sums")
        lose_files(trial, trial.leader(group), group, shard)
        sql("INSERT INTO m (k, time, v) VALUES ('old', 3, 4)")
        sql("REFRESH MATERIALIZED VIEW sums")
        assert sql("SELECT v FROM sums WHERE k = 'old'") == [(7.0,)]


def test_backup_is_not_taken_from_a_short_leader() -> None:
    with filled(**NO_CLEANUP) as (trial, _, group, shard):
        lose_files(trial, trial.leader(group), group, shard)
        assert not run_job(trial, "backup", repository="/repository")["failure"]
        backup = dict(files_below(trial.disk(1), "/repository"))
    with target_with(backup) as target:
        assert not run_job(target, "restore", repository="/repository")["failure"]
        assert sorted(SqlSession(target)("SELECT k, time, v FROM m")) == sorted(ROWS)


def test_replicas_with_different_files_agree_under_writes_and_deletes() -> None:
    with filled(**NO_CLEANUP) as (trial, sql, group, shard):
        expected = {(tag, time) for tag, time, _ in ROWS[:2]}

        async def compare_forever(node: int) -> None:
            while True:
                await trial.nodes[node].maintenance.comparison.compare(group, [shard])
                await asyncio.sleep(0.02)

        async def change() -> None:
            for step in range(30):
                rows = {(tag, trial.random.randrange(20)) for tag in trial.random.sample("abcdef", 3)}
                await sql.rows(
                    f"INSERT INTO m (k, time, v) VALUES {', '.join(repr((*row, 1)) for row in sorted(rows))}"
                )
                expected.update(rows)
                if step % 4 == 1:
                    await sql.rows(f"DELETE FROM m WHERE time = {step % 20}")
                    expected.difference_update([row for row in expected if row[1] == step % 20])
                await trial.nodes[step % 2 + 1].maintenance.checkpointer.checkpoint(group)

        comparisons = [trial.simulation.spawn(compare_forever(node)) for node in (1, 2, 3)]
        trial.run(change())
        trial.simulation.run_until(100)
        assert not any(task.done() for task in comparisons)
        for task in comparisons:
            task.cancel()
        assert point_counts(trial, group, shard) == dict.fromkeys((1, 2, 3), 2 * len(expected))
        assert not doctor(trial, "points in group")
