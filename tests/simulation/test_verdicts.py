"""Replicas are compared at equal log indexes: no change looks like a loss, and no loss hides behind changes."""

import asyncio
import itertools
import logging
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from iotdb_cluster.cluster.transport import COUNT_CURRENT_POINTS, CountPoints
from iotdb_cluster.cluster.transport.messages import ConfirmedIndex
from iotdb_cluster.storage import ShardId
from tests import simulator
from tests.simulation.test_short_replica import NO_CLEANUP, POINTS, filled
from tests.support.silent_loss import doctor, lose_files, point_counts
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


@contextmanager
def comparing(trial: Trial, group: int, shard: ShardId, nodes: Iterable[int]) -> Iterator[None]:
    """Let some nodes compare a shard without a pause."""

    async def compare_forever(node: int) -> None:
        while True:
            await trial.nodes[node].maintenance.comparison.compare(group, [shard])
            await asyncio.sleep(0.001)

    tasks = [trial.simulation.spawn(compare_forever(node)) for node in nodes]
    yield
    for task in tasks:
        task.cancel()


async def repeat(sql: SqlSession, statement: str, stop: asyncio.Event) -> None:
    steps = itertools.count(10)
    while not stop.is_set():
        await sql.rows(statement.format(next(steps)))


@pytest.mark.slow
def test_null_cells_are_no_difference(caplog: pytest.LogCaptureFixture) -> None:
    with filled(**NO_CLEANUP) as (trial, sql, group, shard), caplog.at_level(logging.ERROR):
        sql(f"INSERT INTO m (k, time, v) VALUES {', '.join(repr(('a', time, 1)) for time in range(6))}")
        with comparing(trial, group, shard, (1, 2, 3)):
            for time in range(6):
                sql(f"UPDATE m SET v = NULL WHERE k = 'a' AND time = {time}")
        trial.simulation.run_until(300)
        assert "replicas differ" not in caplog.text
        assert point_counts(trial, group, shard) == dict.fromkeys((1, 2, 3), POINTS + 6)
        assert all(trial.machines(node)[group].data.store.is_confirmed(shard) for node in (1, 2, 3))


def test_one_comparison_decides_under_constant_writes_and_deletes() -> None:
    with filled(**NO_CLEANUP) as (trial, _, group, shard):
        leader = trial.leader(group)
        short, slow = sorted({1, 2, 3} - {leader})
        lose_files(trial, short, group, shard)
        stop = asyncio.Event()
        statements = "INSERT INTO m (k, time, v) VALUES ('old', {}, 1)", "DELETE FROM m WHERE time >= 10"
        writers = [trial.simulation.spawn(repeat(SqlSession(trial, leader), text, stop)) for text in statements]
        trial.simulation.run_until(50)
        trial.simulation.set_pace(f"node{slow}", (60, 80))
        stores = {node: trial.machines(node)[group].data.store for node in (leader, short)}
        for node, store in stores.items():
            before = store.position(shard)
            trial.run(trial.nodes[node].maintenance.comparison.compare(group, [shard]))
            assert store.position(shard) > before
        assert stores[leader].is_confirmed(shard)
        assert shard in stores[short].corrupt
        stop.set()
        trial.until(lambda: all(writer.done() for writer in writers))


def test_replicas_that_disagree_with_each_other_outvote_nobody() -> None:
    with filled(**NO_CLEANUP) as (trial, sql, group, shard):
        lose_files(trial, 2, group, shard)
        sql("INSERT INTO m (k, time, v) VALUES ('old', 3, 1)")
        trial.simulation.run_until(300)
        lose_files(trial, 3, group, shard)
        trial.run(trial.nodes[3].maintenance.comparison.compare(group, [shard]))
        assert point_counts(trial, group, shard) == {1: POINTS + 2, 2: 2, 3: 0}
        assert doctor(trial, "replicas differ")


def test_count_includes_all_committed_entries() -> None:
    with filled(**NO_CLEANUP) as (trial, _, group, shard):
        leader = trial.leader(group)
        follower = leader % 3 + 1
        request = CountPoints(group, ConfirmedIndex(trial.record(group).generation, 1), [shard])
        node = trial.nodes[follower].context
        trial.simulation.pause(f"node{follower}")
        SqlSession(trial, leader)("INSERT INTO m (k, time, v) VALUES ('old', 3, 1)")
        count = trial.simulation.spawn(node.calls.call(follower, COUNT_CURRENT_POINTS, request, node.deadline(5_000)))
        trial.simulation.run_until(10)
        trial.simulation.resume(f"node{follower}")
        trial.until(count.done)
        assert count.result().counts == [POINTS + 2]


def test_shard_counts_as_repaired_only_afterwards_and_survives_a_dying_source() -> None:
    with filled(**NO_CLEANUP) as (trial, _, group, shard):
        leader = trial.leader(group)
        short = leader % 3 + 1
        store = trial.machines(short)[group].data.store
        comparison = trial.nodes[short].maintenance.comparison
        lose_files(trial, short, group, shard)
        trial.run(comparison.compare(group, [shard]))
        trial.until(lambda: store.is_repairing)
        assert not list(comparison.findings())
        trial.lose(leader)
        trial.poll(lambda: set(point_counts(trial, group, shard).values()) == {POINTS})
        assert [finding.what.split()[0] for finding in comparison.findings()] == ["repaired"]


def test_simulation_fails_if_an_undamaged_replica_is_marked_as_corrupt() -> None:
    with filled(**NO_CLEANUP) as (trial, _, group, shard):
        trial.mark_corrupt(1, group, shard)
        trial.machines(2)[group].data.store.mark_corrupt(shard, "no reason")
        with pytest.raises(AssertionError, match=f"undamaged replica of group {group} on node 2"):
            trial.simulation.run_until(100)


def test_every_simulation_runs_checked_nodes() -> None:
    sources = {path.name: path.read_text() for path in Path(simulator.__file__).parent.rglob("*.py")}
    users = [name for name, text in sources.items() if "ClusterNode(" in text or "(ClusterNode)" in text]
    assert users == ["checked_node.py"]
