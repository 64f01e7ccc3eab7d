"""Snapshots in a repository: what they share, their verification and pruning, and jobs that crash or overlap."""

from __future__ import annotations

import asyncio
import errno
from datetime import UTC, datetime
from itertools import count
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.backup import capture
from iotdb_cluster.backup.repository import locks
from iotdb_cluster.backup.repository.pruning import Pruning, expired_snapshots
from iotdb_cluster.backup.repository.stores import DirectoryStore
from iotdb_cluster.backup.repository.writer import SnapshotWriter
from iotdb_cluster.backup.workers import blocking
from iotdb_cluster.common.retention import Retention
from iotdb_cluster.coordinator.write.database_loader import DatabaseLoader
from iotdb_cluster.meta import MetaState
from iotdb_cluster.runtime.world import replace_file
from tests.backup.scenario import REPOSITORY, WEEK_MS, Plant
from tests.support.simulated_backups import files_below, run_job, target_with, wait_for_job


def chunks(plant: Plant) -> set[str]:
    return set(plant.chunk_objects())


def flip_bit(plant: Plant, path: str, data: bytes) -> None:
    replace_file(plant.disk(1), path, data[:-3] + bytes([data[-3] ^ 1]) + data[-2:])


@pytest.mark.slow
def test_only_changed_shards_are_copied_after_compaction_restarts_and_a_leader_change() -> None:
    with Plant(3, replication=3) as plant:
        plant.write(range(15))
        plant.sql("FLUSH")
        # The files overlap in time, but their merge erases no value.
        late = {(week * WEEK_MS + 1, "s0"): 0.5 for week in range(15)}
        plant.sql("INSERT INTO m VALUES " + ", ".join(str((*key, value)) for key, value in late.items()))
        plant.model |= late
        first, model, stored = plant.job("backup")["snapshot"], plant.model, chunks(plant)
        plant.execute("FULL MERGE")
        plant.simulation.run_until(3_000)
        plant.restart_all()
        plant.lose(3)
        plant.job("backup")
        assert chunks(plant) == stored
        plant.write([15])
        plant.job("backup")
        assert len(chunks(plant) - stored) == 1
        plant.sql(f"DELETE FROM m WHERE time < {2 * WEEK_MS} AND site = 's1'")
        plant.job("backup")
        assert plant.restored_rows(first) == model
        assert len(plant.job("prune", keep_last=1)["removed"]) == 3
        assert plant.restored_rows() == {
            key: v for key, v in plant.model.items() if key[0] >= 2 * WEEK_MS or key[1] != "s1"
        }


@pytest.mark.slow
def test_a_moved_shard_is_copied_again_only_if_it_changed_before_or_after_the_move() -> None:
    def join(number: int) -> None:
        plant.numbers.append(number)
        plant.add(number)
        plant.until(lambda: len(plant.state().groups) == number and plant.state().change is None)
        assert any(machine.data.shards() for machine in plant.machines(number).values())

    with Plant() as plant:
        plant.write(range(12))
        plant.job("backup")
        stored = chunks(plant)
        join(2)
        plant.execute("FULL MERGE")
        plant.restart_all()
        plant.job("backup")
        assert chunks(plant) == stored
        plant.sql("DELETE FROM m WHERE site = 's1'")
        plant.model = {key: value for key, value in plant.model.items() if key[1] != "s1"}
        join(3)
        snapshot, model = plant.job("backup")["snapshot"], plant.model
        plant.write(range(12), 1)
        plant.job("backup")
        assert (plant.restored_rows(snapshot), plant.restored_rows()) == (model, plant.model)


def test_a_copy_of_a_cluster_shares_no_shard_that_only_has_the_same_log_position() -> None:
    with Plant() as original:
        original.write([0])
        original.job("backup")
        files = dict(files_below(original.disk(1), REPOSITORY))
    with Plant() as twin:  # the same seed gives the same identity and positions
        twin.random.seed(2)
        twin.write([0])
        twin.put_files(files)
        twin.simulation.run_until(1_000)
        twin.job("backup", new_history=True)
        assert twin.restored_rows() == twin.model != original.model


def test_verify_finds_any_corrupt_or_missing_object_and_a_backup_repairs_data() -> None:
    with Plant() as plant, patch.object(capture, "PIECE_BYTES", 300):
        plant.write([0], 30)
        snapshot = plant.job("backup")["snapshot"]
        objects = plant.files("objects")
        for path, data in (objects | plant.files("snapshots")).items():
            flip_bit(plant, path, data)
            assert plant.job("verify")["corrupt_snapshots"] == [snapshot]
            assert "corrupt" in plant.failure("restore", database="plant", new_database="copy")
            assert "nothing was pruned" in plant.failure("prune", keep_last=1)
            if path in objects:
                plant.disk(1).remove(path)
                assert plant.job("verify")["problems"] == [f"object {path.rpartition('/')[2]} is missing"]
            replace_file(plant.disk(1), path, data)
            assert plant.job("verify")["ok"]
            assert not plant.job("prune")["objects"]
        (path,) = chunks(plant)
        for corrupt in (lambda: flip_bit(plant, path, objects[path]), lambda: plant.disk(1).remove(path)):
            corrupt()
            assert not plant.job("verify")["ok"]
            plant.job("backup")
            assert plant.restored_rows(snapshot) == plant.model


@pytest.mark.parametrize("target", [{"directory": "/backup"}, {"repository": REPOSITORY}])
def test_backup_names_a_corrupt_file_of_the_cluster_and_releases_its_pins(target: dict[str, str]) -> None:
    with Plant() as plant:
        plant.write([0])
        plant.sql("FLUSH")
        store = plant.machines(1)[1].data.store
        flip_bit(plant, *next(file for file in files_below(plant.disk(1), store.directory) if "chunk" in file[0]))
        failure = run_job(plant, "backup", **target)["failure"]
        assert "group 1" in failure
        assert "000001.chunk" in failure
        assert plant.state().backups.last is None
        plant.until(lambda: store.idle, 1_000)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["backup", "prune"])
def test_a_power_cut_after_any_change_to_the_repository_leaves_all_snapshots_intact(command: str) -> None:
    def failing(original: Any) -> Any:
        def change(*arguments: Any) -> None:
            if next(changes) >= limit:
                raise OSError("no power")
            original(*arguments)

        return change

    with Plant() as plant:
        for limit in range(40):
            plant.write([0])
            newest, changes = plant.job("backup")["snapshot"], count()
            if command == "backup":
                plant.write([1])
            elif len(plant.snapshots()) < 2:
                continue
            with patch.multiple(DirectoryStore, put=failing(DirectoryStore.put), delete=failing(DirectoryStore.delete)):
                failure = plant.failure(command, keep_last=1)
            plant.restart_all()
            assert newest in plant.snapshots(), limit
            assert plant.job("verify")["ok"], limit
            plant.job("prune", keep_last=1)
            if not failure:
                break
        assert 4 < limit < 39
        assert plant.restored_rows() == plant.model


@pytest.mark.slow
def test_overlapping_and_stalled_jobs_of_two_nodes_corrupt_no_snapshot() -> None:
    with Plant(2) as plant, plant.shared_mount(), patch.multiple(locks, HEARTBEAT_S=1, STALE_S=3):
        plant.write(range(3))
        with plant.stalled((SnapshotWriter, "_store"), "backup", 2, calls=1):
            assert "a backup is using" in plant.failure("prune")
            plant.job("backup")
        assert not wait_for_job(plant, 2)["failure"]

        # The objects that the prune is about to delete have the content that the backup needs.
        with plant.stalled((Pruning, "_delete"), "prune", 2, snapshots=plant.snapshots()):
            plant.job("backup")
        assert wait_for_job(plant, 2)["result"]["objects"]
        assert plant.job("verify")["ok"]

        with patch.object(locks, "HEARTBEAT_S", 1_000):
            plant.write(range(3))
            with plant.stalled((SnapshotWriter, "_store"), "backup", 2, calls=2):
                assert plant.job("prune")["objects"]
            assert "was lost" in wait_for_job(plant, 2)["failure"]
            with plant.stalled((Pruning, "_plan"), "prune", 2, keep_last=1):
                plant.job("backup")
            assert "was lost" in wait_for_job(plant, 2)["failure"]
        assert (plant.job("verify")["ok"], len(plant.snapshots()), plant.files("locks")) == (True, 2, {})
        assert plant.restored_rows() == plant.model


def test_a_lock_does_not_become_stale_while_no_job_can_write_a_heartbeat() -> None:
    async def wait_for_store(world: Any, work: Any, *arguments: Any) -> Any:
        if arguments[:1] == (locks.HEARTBEATS,):
            await recovered.wait()
        return await blocking(world, work, *arguments)

    recovered = asyncio.Event()
    with (
        Plant(2) as plant,
        plant.shared_mount(),
        patch.multiple(locks, HEARTBEAT_S=1, STALE_S=3, blocking=wait_for_store),
    ):
        plant.write([0])
        with plant.stalled((SnapshotWriter, "_store"), "backup", 2):
            plant.start("prune")
            plant.simulation.run_until(10_000)
            recovered.set()
            assert "a backup is using" in wait_for_job(plant)["failure"]
        assert not wait_for_job(plant, 2)["failure"]


@pytest.mark.slow
def test_a_backup_continues_when_another_node_restarts_or_dies() -> None:
    with Plant(3, replication=3) as plant:
        for disturb in (lambda: plant.crash_and_restart(2, 100), lambda: plant.lose(3)):
            plant.write(range(6))
            with plant.stalled((SnapshotWriter, "write"), "backup"):
                disturb()
            assert not wait_for_job(plant)["failure"]
        assert (len(plant.snapshots()), plant.restored_rows()) == (2, plant.model)


def test_a_cancelled_job_releases_its_resources_and_a_prune_keeps_the_snapshot_to_resume() -> None:
    with Plant() as plant:
        plant.write([0])
        with plant.stalled((SnapshotWriter, "_store"), "backup", calls=1):
            cancelled = plant.send_command(1, "cancel-job")
        assert (plant.snapshots(), plant.files("locks")) == ([], {})
        plant.until(lambda: plant.machines(1)[1].data.store.idle, 1_000)
        assert "no job is running" in plant.send_command(1, "cancel-job")["error"]
        first, model = plant.job("backup")["snapshot"], plant.model
        assert "cancelled" in plant.send_command(1, "job", job=cancelled["job"])["failure"]
        with plant.stalled((DatabaseLoader, "create_sets"), "restore", database="plant", new_database="copy"):
            plant.send_command(1, "cancel-job")
        plant.write([1])
        plant.job("backup")
        assert plant.job("prune", keep_last=1)["removed"] == []
        assert plant.restored_rows() == model
        assert plant.job("prune", keep_last=1)["removed"] == [first]


def test_verify_reports_an_object_on_a_bad_sector_and_reads_the_others() -> None:
    def get(store: DirectoryStore, folder: str, name: str) -> bytes:
        if path.endswith(name):
            raise OSError(errno.EIO, "Input/output error")
        return original(store, folder, name)

    with Plant() as plant:
        plant.write([0])
        plant.job("backup")
        (path,), original = chunks(plant), DirectoryStore.get
        with patch.object(DirectoryStore, "get", get):
            report = plant.job("verify")
        assert (report["problem_count"], report["objects"]) == (1, len(plant.files("objects")))


def test_a_restore_names_the_newest_snapshot_that_has_a_dropped_table() -> None:
    with Plant() as plant:
        plant.job("backup")
        wanted = plant.job("backup")["snapshot"]
        plant.sql("DROP TABLE m")
        plant.job("backup")
        assert f"--snapshot {wanted}" in plant.failure("restore", database="Plant", table="M")
        assert "no other snapshot" in plant.failure("restore", database="root.plant")


def test_retention_keeps_the_newest_snapshot_of_each_period_and_cluster() -> None:
    times = ["2024-12-31T10", "2025-01-31T10", "2025-02-02T10", "2025-02-03T09", "2025-02-03T10", "2025-02-04T10"]
    taken = [int(datetime.fromisoformat(time).replace(tzinfo=UTC).timestamp()) * 1000 for time in times]
    snapshots: Any = [
        SimpleNamespace(id=str(index), taken_ms=ms, cluster_id="a", last_loss=0) for index, ms in enumerate(taken)
    ]
    snapshots.insert(0, SimpleNamespace(id="other", taken_ms=0, cluster_id="b", last_loss=0))
    for retention, expired in (
        (Retention(), ""),
        (Retention(keep_last=3), "012"),
        (Retention(keep_daily=3), "013"),
        (Retention(keep_weekly=2), "0134"),
        (Retention(keep_monthly=2, keep_yearly=2), "234"),
    ):
        assert expired_snapshots(retention, snapshots) == list(expired)


def test_retention_keeps_the_last_snapshot_before_each_accepted_loss() -> None:
    losses = enumerate([0, 0, 7, 7, 9, 9])
    snapshots: Any = [SimpleNamespace(id=str(n), taken_ms=n, cluster_id="a", last_loss=loss) for n, loss in losses]
    assert expired_snapshots(Retention(keep_last=1), snapshots) == ["0", "2", "4"]


def test_a_table_that_is_dropped_before_it_is_pinned_is_not_in_the_snapshot() -> None:
    with Plant() as plant:
        plant.write([0])
        with plant.stalled((capture.Capturer, "_pin"), "backup"):
            plant.sql("DROP TABLE m")
        assert not wait_for_job(plant)["failure"]
        assert "has no table plant.m" in plant.failure("restore", database="plant", table="m")
        assert MetaState.load(plant.state().dump()).backups.last.snapshot == plant.snapshots()[0]


def test_a_full_restore_that_loses_points_fails_and_can_be_repeated() -> None:
    with Plant() as plant:
        plant.write(range(-1, 5))
        plant.job("backup")
        files, content = dict(files_below(plant.disk(1), REPOSITORY)), plant.send_command(1, "content")
    with target_with(files) as target:
        with patch("iotdb_cluster.coordinator.write.database_loader.DatabaseLoader.insert"):
            failure = run_job(target, "restore", repository=REPOSITORY)["failure"]
        assert "differs from the backup in plant.m" in failure
        assert not run_job(target, "restore", repository=REPOSITORY)["failure"]
        assert target.send_command(1, "content") == content


def test_the_age_metric_counts_from_the_last_successful_backup_across_restarts() -> None:
    def age_s() -> Any:
        return next(item.samples[0][1] for item in plant.nodes[1].metrics() if item.name == "backup_age_seconds")

    with Plant() as plant:
        assert age_s() == float("inf")
        plant.job("backup")
        plant.simulation.nodes["node1"].clock.jump(3_600_000)
        assert "not empty" in run_job(plant, "backup", directory=REPOSITORY)["failure"]
        plant.restart_all()
        assert 3_600 <= age_s() < 3_700
        plant.simulation.nodes["node1"].clock.jump(-1_000 * 3_600_000)  # the clock was wrong during the backup
        assert age_s() > 26 * 3_600
