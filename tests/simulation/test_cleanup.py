"""Empty partitions and expired devices disappear from simulated clusters, and acknowledged rows never do."""

import asyncio
from collections.abc import Callable
from itertools import count, pairwise
from typing import Any

import pytest

from iotdb_cluster.cluster.maintenance.cleanup import SEARCHES_MAX
from iotdb_cluster.cluster.maintenance.cleanup_steps import DatabaseCleanup
from iotdb_cluster.cluster.replicas import ReplicaComparison
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.data.bodies import EntryBody
from iotdb_cluster.data.cleanup_entries import BeginCleanup, CloseShards, EndCleanup, MarkShards, RemoveDevices
from iotdb_cluster.dialects.write_outcomes import exceeds_limit
from iotdb_cluster.storage.disk.filenames import parse_shard_name
from tests.simulation.test_shards import cluster_of
from tests.simulator.nodes import PARTITION_MS, node_name
from tests.support.line_protocol import rejected_lines, send
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

SHARDED = {"partition_shards": 3, "shard_min_devices": 1, "cleanup_interval_ms": 200}
CENTURY_MS = 3 * 10**12


def lines(rows: Any) -> str:
    return "\n".join(f"m,k={tag} v=1 {time * 10**6}" for tag, time in rows)


def partitions(trial: Trial) -> set[int]:
    machines = [machine for node in trial.built() for machine in node.context.machines.values()]
    return {key for machine in machines for state in machine.data.schemas().values() for key in state.partitions()}


def shards_on_disk(trial: Trial) -> list[str]:
    stores = [machine.data.store for number in trial.numbers for machine in trial.machines(number).values()]
    names = [name for store in stores for name in (*store.files.list(store.directory), *store.shared.states)]
    return list(filter(parse_shard_name, names))


def create_table(trial: Trial, ttl_ms: int) -> SqlSession:
    sql = SqlSession(trial)
    sql("CREATE DATABASE plant")
    sql(f"CREATE TABLE m (k TAG, a ATTRIBUTE, v DOUBLE) WITH (TTL={ttl_ms})")
    return sql


def before_steps(monkeypatch: pytest.MonkeyPatch, hook: Callable[[EntryBody], Any]) -> None:
    propose = DatabaseCleanup.propose

    async def delayed(self: DatabaseCleanup, group: int, body: EntryBody, *location: int) -> Any:
        await hook(body)
        return await propose(self, group, body, *location)

    monkeypatch.setattr(DatabaseCleanup, "propose", delayed)


def test_partition_limit_admits_current_rows_and_cleanup_frees_stray_partitions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("iotdb_cluster.data.schema_slot.PARTITIONS_PER_DATABASE_MAX", 6)
    with Trial(1, nodes=1, replication=1, cleanup_interval_ms=200) as trial:
        sql, now = SqlSession(trial), trial.world.clock.wall_ms()
        strays = [("bad", now + step * 10**8) for step in (-3, -2, -1, 1, 2, 3)]
        assert send(trial, 1, lines(strays)) == []
        assert send(trial, 1, lines([("bad", 5), ("good", now), ("bad", now + 10**10), strays[0]])) == [1, 3]
        with pytest.raises(CallerError, match="limit of 6 time partitions") as refusal:
            sql("INSERT INTO m (time, k, v) VALUES (5, 'bad', 1)")
        assert exceeds_limit(refusal.value)
        assert sorted(sql("SELECT k, time FROM m")) == [*strays, ("good", now)]
        sql("FLUSH")
        sql("DELETE DEVICES FROM m WHERE k = 'bad'")
        trial.restart_all()
        trial.until(lambda: partitions(trial) == {now // PARTITION_MS} and len(shards_on_disk(trial)) == 1)
        assert send(trial, 1, lines([("late", 5)])) == []
        assert sorted(sql("SELECT k, time FROM m")) == [("good", now), ("late", 5)]


@pytest.mark.parametrize(
    ("mode", "devices", "series"),
    [("none", ["labelled", "live", "plain"], 2), ("tags_only", ["labelled", "live"], 2), ("all", ["live"], 1)],
)
def test_expiry_removes_partitions_and_devices_according_to_the_removal_mode(
    mode: str, devices: list[str], series: int
) -> None:
    with Trial(1, nodes=1, replication=1, expired_device_removal=mode) as trial:
        sql, tree, now = create_table(trial, 3_000), SqlSession(trial, tables=False), trial.world.clock.wall_ms()
        later = now + 10**7
        sql(f"INSERT INTO m VALUES ({now}, 'plain', null, 1), ({now}, 'labelled', 'x', 1), ({later}, 'live', null, 1)")
        tree(f"INSERT INTO root.short.d (time, s) VALUES ({now}, 1)")
        tree("CREATE TIMESERIES root.forever.d.s INT32")
        tree("SET TTL TO root.short 3000")
        trial.simulation.run_until(65_000)
        assert partitions(trial) == {later // PARTITION_MS}
        trial.execute("FLUSH")  # the live shard is still in memory
        assert len(shards_on_disk(trial)) == 1
        assert [tag for tag, _ in sql("SHOW DEVICES FROM m")] == devices
        assert tree("COUNT TIMESERIES root.**") == [(series,)]
        sql(f"INSERT INTO m VALUES ({later}, 'plain', null, 2)")
        assert sorted(sql("SELECT k, v FROM m")) == [("live", 1), ("plain", 2)]


def test_a_busy_cluster_removes_devices_from_a_database_with_many_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    """Forty steps of 0.4 s, one after another, would outlast the lock on the devices."""
    monkeypatch.setattr("iotdb_cluster.cluster.maintenance.cleanup_steps.SHARDS_PER_STEP", 1)
    before_steps(monkeypatch, lambda _: asyncio.sleep(0.4))
    with Trial(1, nodes=1, replication=1, write_timeout_ms=30_000) as trial:
        sql = create_table(trial, CENTURY_MS)
        kept = [(f"d{number:02}", number * PARTITION_MS) for number in range(40)]
        assert send(trial, 1, lines([*kept, ("gone", 1)])) == []
        sql("DELETE FROM m WHERE k = 'gone'")
        trial.simulation.run_until(trial.world.clock.monotonic_ms() + 30_000)
        assert [tag for tag, _ in sql("SHOW DEVICES FROM m")] == [tag for tag, _ in kept]


@pytest.mark.slow
@pytest.mark.parametrize("retires", [True, False], ids=["empty partition", "only empty devices"])
def test_write_before_any_step_of_a_cleanup_is_kept(retires: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    with Trial(2, nodes=2, replication=1, **SHARDED) as trial:
        sql, rows = create_table(trial, CENTURY_MS), [("a", 1), ("b", 1), ("c", 1)]
        writes: list[asyncio.Future[list[int]]] = []

        async def write_at_step(body: EntryBody) -> None:
            if type(body) is kind and next(steps) == chosen:
                writes.append(asyncio.ensure_future(rejected_lines(SqlSession(trial, 2), lines(rows[::2]))))
                await asyncio.sleep(0.1)

        assert send(trial, 2, lines([("stays", PARTITION_MS if retires else 2)])) == []
        before_steps(monkeypatch, write_at_step)
        # Steps are counted by kind, because timing decides how many of each a cleanup has.
        for kind in (BeginCleanup, MarkShards, RemoveDevices, EndCleanup, *[CloseShards] * retires):
            for chosen in count():
                steps = count(chosen + 1)
                assert send(trial, 2, lines(rows)) == []
                steps = count()
                sql("DELETE FROM m WHERE time = 1")
                trial.simulation.run_until(2_400)
                if not writes:
                    break
                assert writes.pop().result() == []
                assert sorted(sql("SELECT k, time FROM m WHERE time = 1")) == rows[::2], f"{kind} {chosen}"
            assert chosen, f"no cleanup had a {kind}"


@pytest.mark.slow
def test_retired_partitions_can_be_written_again_after_slot_moves() -> None:
    with cluster_of(2, cleanup_interval_ms=200) as cluster:
        for change in (cluster.join, cluster.remove_last):
            cluster.fill(range(3))
            cluster.check()
            cluster.execute("DELETE FROM root.f.*.v WHERE time >= 1000")
            cluster.points = {cell: value for cell, value in cluster.points.items() if cell[1] < 1_000}
            cluster.simulation.run_until(lambda: sum(map(len, cluster.shards().values())) == 2, 10_000)
            change()
        cluster.fill(range(3))
        cluster.check()


def test_cached_result_is_invalidated_when_a_new_partition_replaces_a_retired_one() -> None:
    with Trial(1, nodes=1, replication=1, cleanup_interval_ms=2_000) as trial:
        tree, query = SqlSession(trial, tables=False), "SELECT count(s) FROM root.a.d WHERE time >= 1000"
        tree("INSERT INTO root.a.d (time, s) VALUES (1, 1), (1000, 1)")
        tree("DELETE FROM root.a.d.s WHERE time = 1")
        assert [tree(query) for _ in range(3)] == [[(1,)]] * 3
        trial.until(lambda: partitions(trial) == {1})
        tree("INSERT INTO root.a.d (time, s) VALUES (2000, 1)")
        assert tree(query) == [(2,)]


def run_with_faults(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Fill and empty three partitions while nodes crash and the entries of cleanups are delayed."""
    with Trial(seed, **SHARDED) as trial:
        create_table(trial, CENTURY_MS)
        random, expected = trial.random, set[tuple[str, int]]()
        before_steps(monkeypatch, lambda _: asyncio.sleep(random.choice((0, 0, 0.05))))
        for step in range(40):
            node, partition = random.choice(trial.numbers), random.randrange(3)
            sql, time = SqlSession(trial, node), partition * PARTITION_MS
            if step % 2:
                sql(f"DELETE FROM m WHERE time = {time}")
                expected = {row for row in expected if row[1] != time}
            else:
                rows = [(tag, time) for tag in random.sample("abcdef", 2)]
                assert send(trial, node, lines(rows)) == []
                expected.update(rows)
            trial.simulation.run_until(random.uniform(0, 400))
            if step % 13 == 7:
                trial.crash_and_restart(node, 100)
                trial.until_serving()
                trial.simulation.run_until(3_000)
            elif step % 13 == 3:
                trial.simulation.network.drop_connections(node_name(node))
            elif step % 13 == 10:
                sql("FLUSH")
            assert sorted(sql("SELECT k, time FROM m")) == sorted(expected)
        trial.until(lambda: partitions(trial) == {time // PARTITION_MS for _, time in expected})
        trial.verify()


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2])
def test_rows_survive_cleanups_with_crashes(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    run_with_faults(seed, monkeypatch)


@pytest.mark.parametrize("slow_tables", [SEARCHES_MAX - 1, SEARCHES_MAX + 1])
def test_slow_searches_are_limited_and_do_not_hold_up_other_tables(
    slow_tables: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    retire_partitions = DatabaseCleanup.retire_partitions
    waiting = []
    released = asyncio.Event()

    async def slow_if_large(self: DatabaseCleanup) -> int:
        if len(self.state.directory) > 1:
            waiting.append(self)
            await released.wait()
        return await retire_partitions(self)

    monkeypatch.setattr(DatabaseCleanup, "retire_partitions", slow_if_large)
    with Trial(1, nodes=1, replication=1) as trial:
        sql = create_table(trial, 3_000)
        for table in range(slow_tables):
            sql(f"CREATE TABLE large{table} (v DOUBLE)")
            sql(f"INSERT INTO large{table} VALUES (0, 1), ({PARTITION_MS}, 1)")
        sql("INSERT INTO m VALUES (now(), 'plain', null, 1)")
        trial.simulation.run_until(90_000)
        assert len(waiting) == min(slow_tables, SEARCHES_MAX)
        if slow_tables > SEARCHES_MAX:
            released.set()
            trial.simulation.run_until(120_000)
            assert len(waiting) == slow_tables
        assert sql("SHOW DEVICES FROM m") == []


def test_a_shard_that_is_filled_during_the_search_is_not_suspected_of_a_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    asked = asyncio.Event()
    written = asyncio.Event()
    suspects = []
    ask_followers = ReplicaComparison.ask_followers

    async def ask_after_write(*arguments: Any) -> Any:
        asked.set()
        await written.wait()
        return await ask_followers(*arguments)

    with Trial(1, nodes=2, replication=2, cleanup_interval_ms=200, expired_device_removal="none") as trial:
        sql = create_table(trial, CENTURY_MS)
        assert send(trial, 1, lines([("a", 1)])) == []
        monkeypatch.setattr(ReplicaComparison, "ask_followers", ask_after_write)
        monkeypatch.setattr(ReplicaComparison, "suspect", lambda _self, _group, shards: suspects.extend(shards))
        sql("DELETE FROM m")
        trial.until(asked.is_set)
        assert send(trial, 1, lines([("a", 2)])) == []
        trial.simulation.run_until(1_000)
        written.set()
        trial.simulation.run_until(1_000)
        assert suspects == []
        assert sql("SELECT k, time FROM m") == [("a", 2)]


def test_only_repeated_slow_searches_postpone_the_next_one(monkeypatch: pytest.MonkeyPatch) -> None:
    # The seconds that each search takes, and the partitions that it retires.
    searches = [(0, 0), (20, 0), (3, 1), (4, 0), (3, 0), (0, 0)]
    starts = []

    async def search(self: DatabaseCleanup) -> int:
        seconds, retired = searches[len(starts)]
        starts.append(asyncio.get_running_loop().time())
        await asyncio.sleep(seconds)
        self.is_incomplete = True
        return retired

    monkeypatch.setattr(DatabaseCleanup, "retire_partitions", search)
    with Trial(1, nodes=1, replication=1, cleanup_interval_ms=200) as trial:
        SqlSession(trial, tables=False)("INSERT INTO root.a.d (time, s) VALUES (1, 1)")
        trial.until(lambda: len(starts) == len(searches), 300_000)
    assert [later - earlier for earlier, later in pairwise(starts)] == pytest.approx([0, 20, 3, 4, 30], abs=0.5)
