"""If all replicas of a shard are damaged, acknowledged writes are kept, and the recovery guide's steps end that."""

from __future__ import annotations

from contextlib import closing
from typing import Any

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.runtime.world import read_file
from iotdb_cluster.storage.shards.remains import OUTVOTED
from tests.support.silent_loss import doctor, point_counts, shard_of
from tests.support.simulated_backups import files_below, run_job, target_with
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

pytestmark = pytest.mark.slow
LOG_ENTRIES_MAX = 20


class DamagedCluster(Trial):
    """A table with one shard of three files on every node. The second file overwrites a row of the first."""

    def __init__(self, nodes: int, **changes: Any) -> None:
        super().__init__(1, nodes, replication=nodes, shared_shards_min=0, cleanup_interval_ms=3_600_000, **changes)
        self.rows: dict[int, float] = {}
        self.originals: dict[tuple[int, str], bytes] = {}
        self.sql("CREATE DATABASE plant")
        self.sql("CREATE TABLE m (k TAG, v DOUBLE)")
        for value, times in enumerate([(1, 2, 3, 11), (10, 11, 12), (20, 21)]):
            self.insert(value, *times)
            self.sql("FLUSH")
        self.group, self.shard = shard_of(self, self.state().databases(hidden=True)[0].path, 0)
        self.paths = {node: [info.path for info in self.data(node).store.files_of(self.shard)] for node in self.numbers}

    def sql(self, statement: str) -> Any:
        return SqlSession(self)(statement)

    def data(self, node: int) -> DataGroup:
        return self.machines(node)[self.group].data

    def insert(self, value: float, *times: int) -> None:
        self.sql(f"INSERT INTO m (k, time, v) VALUES {', '.join(repr(('a', time, value)) for time in times)}")
        self.rows.update(dict.fromkeys(times, value))

    def change(self, inserts: int = 1) -> None:
        """Overwrite one row of the first file, delete another, and add rows."""
        self.insert(7, 1)
        self.sql("DELETE FROM m WHERE time = 2")
        del self.rows[2]
        for time in range(100, 100 + inserts):
            self.insert(time, time)

    def write_file(self, node: int, path: str, content: bytes) -> None:
        with closing(self.disk(node).open(path, create=True)) as file:
            file.write(0, content)
            file.sync()
        self.disk(node).sync_directory(path.rpartition("/")[0])

    def damage(self, node: int, file: int, *, is_noticed: bool = True) -> None:
        path = self.paths[node][file]
        content = self.originals[node, path] = read_file(self.disk(node), path)
        self.disk(node).flip(path, len(content) // 3, 0)
        if is_noticed:
            self.mark_corrupt(node, self.group, self.shard, f"{path}: does not match its checksum")

    def put_files_back(self) -> None:
        for node in self.numbers:
            self.crash(node)
        for (node, path), content in self.originals.items():
            self.disk(node).remove(f"{path.rpartition('/')[0]}/absent")
            self.write_file(node, path, content)
        for node in self.numbers:
            self.restart(node)
        self.until_serving()

    def accept_loss(self) -> str:
        """Start all nodes with --accept-loss, and return what `doctor` then says about the loss."""
        self.changes["accept_loss"] = True
        self.restart_all()
        self.poll(lambda: None not in point_counts(self, self.group, self.shard).values(), 120_000)
        (finding,) = doctor(self, "salvaged")
        self.changes["accept_loss"] = False
        return finding.what

    def check_rows(self, *lost: int) -> dict[int, float]:
        """Check that all replicas have exactly the rows that are not `lost`, also after a power cut."""
        expected = {time: value for time, value in self.rows.items() if time not in lost}
        assert dict(self.sql("SELECT time, v FROM m")) == expected
        self.restart_all()
        self.simulation.run_until(3_000)
        assert dict(self.sql("SELECT time, v FROM m")) == expected
        assert len({self.data(node).store.digest(self.shard) for node in self.numbers}) == 1
        assert not doctor(self, "corrupt data,")
        assert not [path for node in self.numbers for path, _ in self.disk(node).files("/data") if "spilled" in path]
        return expected


@pytest.mark.parametrize(("nodes", "inserts"), [(3, 1), (1, 60), (2, 60), (3, 60)])
def test_writes_are_kept_until_the_files_are_put_back(nodes: int, inserts: int) -> None:
    with DamagedCluster(nodes, **({"log_entries_max": LOG_ENTRIES_MAX} if inserts > 1 else {})) as cluster:
        for node in cluster.numbers:
            cluster.damage(node, node - 1, is_noticed=node == 1)
        cluster.simulation.run_until(3_000)
        cluster.change(inserts)
        cluster.sql("FLUSH")
        cluster.restart_all()
        cluster.insert(8, 100)
        cluster.simulation.run_until(12_000)
        for group in cluster.groups(cluster.group).values():
            assert inserts == 1 or group.log.last_index() - group.log.first_index() <= LOG_ENTRIES_MAX
        with pytest.raises(CallerError, match=r"(no replica has an intact|no other) copy.*recovery\.md"):
            cluster.sql("SELECT time, v FROM m")
        advice = [finding.do.partition(";")[0] for finding in doctor(cluster, "no replica has an intact copy")]
        assert advice == ["do not replace the node"] * nodes
        cluster.put_files_back()
        cluster.check_rows()


@pytest.mark.parametrize(("files", "lost"), [((1,), (10, 11, 12)), ((1, 1), (10, 11, 12)), ((0, 1, 2), ())])
def test_accepted_loss_costs_only_what_no_replica_has(files: tuple[int, ...], lost: tuple[int, ...]) -> None:
    with DamagedCluster(len(files)) as cluster:
        for node, file in enumerate(files, 1):
            cluster.damage(node, file)
        cluster.change()
        cluster.sql("FLUSH")
        assert "checksum" in run_job(cluster, "backup", repository="/failed")["failure"]
        assert cluster.accept_loss().endswith("missing from 10 to 12" if lost else "nothing was lost")
        expected = cluster.check_rows(*lost)
        assert not run_job(cluster, "backup", repository="/repository")["failure"]
        backup = dict(files_below(cluster.disk(1), "/repository"))
    with target_with(backup) as target:
        assert not run_job(target, "restore", repository="/repository")["failure"]
        assert dict(SqlSession(target)("SELECT time, v FROM m")) == expected


@pytest.mark.parametrize("accepts_loss", [False, True])
def test_power_cuts_lose_nothing_while_changes_are_spilled_or_salvaged(accepts_loss: bool) -> None:
    with DamagedCluster(3, memtable_flush_bytes=1) as cluster:
        for node in cluster.numbers:
            cluster.damage(node, node - 1)
        cluster.change()
        for step in range(12):
            cluster.changes["accept_loss"] = accepts_loss and step > 5
            cluster.insert(step, *cluster.random.sample(range(3, 30), 3))
            cluster.simulation.run_until(cluster.random.randrange(400))
            cluster.restart_all()
        if accepts_loss:
            cluster.poll(lambda: None not in point_counts(cluster, cluster.group, cluster.shard).values())
        else:
            cluster.put_files_back()
        cluster.check_rows()


@pytest.mark.parametrize("needs_snapshot", [False, True])
def test_nothing_is_given_up_while_the_intact_replica_is_down(needs_snapshot: bool) -> None:
    with DamagedCluster(3, **({"log_entries_max": LOG_ENTRIES_MAX} if needs_snapshot else {})) as cluster:
        cluster.lose(3)
        cluster.until_serving()
        for node in (1, 2):
            cluster.damage(node, 1)
        cluster.change(60 if needs_snapshot else 1)
        cluster.simulation.run_until(12_000)
        cluster.changes["accept_loss"] = True
        cluster.restart_all()
        cluster.simulation.run_until(8_000)
        assert len(doctor(cluster, "no copy could be fetched from node 3")) == 2
        cluster.changes["accept_loss"] = False
        cluster.numbers.append(3)
        cluster.restart(3)
        cluster.until_serving()
        complete = dict.fromkeys((1, 2, 3), 2 * len(cluster.rows))
        cluster.poll(lambda: point_counts(cluster, cluster.group, cluster.shard) == complete, 120_000)
        cluster.check_rows()


def test_forced_recovery_keeps_the_changes_to_the_corrupt_shard_of_its_survivor() -> None:
    with DamagedCluster(2) as cluster:
        for node in cluster.numbers:
            cluster.damage(node, 1)
        cluster.change()
        cluster.lose(2)
        cluster.simulation.run_until(5_000)
        assert "error" not in cluster.send_command(1, "force-meta", accept_loss=True)
        for group in (1, 2):
            assert "error" not in cluster.send_command(1, "force-group", group=group)
        cluster.until_serving()
        cluster.accept_loss()
        cluster.check_rows(10, 11, 12)


@pytest.mark.parametrize("case", ["log", "no log", "keep-outdated"])
def test_shard_whose_changes_an_older_release_has_dropped_is_salvaged(case: str) -> None:
    with DamagedCluster(2) as cluster:
        before = dict(cluster.rows)
        for node in cluster.numbers:
            cluster.damage(node, node)
        cluster.change()
        cluster.sql("FLUSH")
        for node in cluster.numbers:
            cluster.data(node).checkpoint_now()  # without a spill, as 0.6.0 did
        if case != "log":
            cluster.changes["log_entries_max"] = 2
        cluster.put_files_back()
        cluster.insert(9, 200)
        cluster.simulation.run_until(3_000)
        assert len(doctor(cluster, "outdated")) == 2
        if case == "keep-outdated":
            cluster.write_file(2, f"{cluster.paths[2][0].rpartition('/')[0]}/keep-outdated", b"")
            cluster.rows = before | {200: 9}
        cluster.changes.pop("log_entries_max", None)
        assert "points may be missing" in cluster.accept_loss()
        cluster.check_rows(*{"log": (1, 100), "no log": range(200), "keep-outdated": ()}[case])


def test_survivors_that_0_7_has_outvoted_recover_without_an_operator() -> None:
    with DamagedCluster(3, memtable_flush_bytes=1) as cluster:
        cluster.lose(3)
        cluster.until_serving()
        for node in cluster.numbers:
            cluster.mark_corrupt(node, cluster.group, cluster.shard, "it has 16 points, but 17 on node 3")
        cluster.change()
        cluster.simulation.run_until(3_000)
        assert all(cluster.data(node).store.is_durably_corrupt(cluster.shard) for node in cluster.numbers)
        cluster.restart_all()
        cluster.poll(lambda: all(cluster.data(node).store.is_confirmed(cluster.shard) for node in (1, 2)), 20_000)
        cluster.check_rows()


@pytest.mark.parametrize("salvaging", [1, 2])
def test_outvoted_replica_supplies_the_file_that_the_others_have_lost(salvaging: int) -> None:
    with DamagedCluster(2) as cluster:
        cluster.mark_corrupt(1, cluster.group, cluster.shard, f"{OUTVOTED}16, but 17 on node 2")
        cluster.damage(2, 1)
        cluster.change()
        cluster.simulation.run_until(1_000)
        cluster.changes["accept_loss"] = True
        cluster.crash_and_restart(salvaging, 100)
        cluster.until_serving()
        cluster.poll(lambda: None not in point_counts(cluster, cluster.group, cluster.shard).values())
        assert doctor(cluster, "missing or outdated from 10 to 12")
        cluster.changes["accept_loss"] = False
        cluster.check_rows()
