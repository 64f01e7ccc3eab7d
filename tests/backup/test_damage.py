"""Backups do not build on damage in the repository or in the cluster, and work on unusual mounts."""

from __future__ import annotations

import errno
from typing import Any
from unittest.mock import patch

import pytest

from tests.backup.scenario import REPOSITORY, Plant
from tests.simulator.disk import DiskMount
from tests.support.simulated_backups import files_below, run_job

TARGETS = [{"directory": "/backup"}, {"repository": REPOSITORY}]


def test_an_object_of_the_wrong_size_stops_a_prune_and_is_replaced_by_the_next_backup() -> None:
    with Plant() as plant:
        plant.write([0])
        first = plant.job("backup")["snapshot"]
        ((path, data),) = plant.chunk_objects().items()
        for content in (b"", data[:-1], data + b"\0"):
            plant.put_files({path: content})
            assert "nothing was pruned" in plant.failure("prune", keep_last=1)
            assert "plant.m: rows from" in plant.failure("restore", database="plant", new_database="copy")
            plant.job("backup")
            assert plant.chunk_objects() == {path: data}
        assert plant.restored_rows(first) == plant.model


def test_a_snapshot_with_an_unnoticed_flipped_bit_does_not_displace_the_last_good_one() -> None:
    with Plant() as plant:
        plant.write([0])
        good = plant.job("backup")["snapshot"]
        earlier = set(plant.chunk_objects())
        plant.write([1])
        damaged = plant.job("backup")["snapshot"]
        newest = plant.job("backup")["snapshot"]
        plant.disk(1).flip(min(plant.chunk_objects().keys() - earlier), 20)
        assert "nothing was pruned" in plant.failure("prune", keep_last=1)
        assert plant.snapshots() == [good, damaged, newest]
        repaired = plant.job("backup")["snapshot"]
        assert plant.job("prune", keep_last=1)["kept"] == [repaired]
        assert plant.restored_rows(repaired) == plant.model


def test_damage_that_a_restore_or_verification_has_seen_is_reported_until_a_backup_repairs_it() -> None:
    def warnings() -> list[str]:
        return [text for text in plant.send_command(1, "status")["warnings"] if "repository" in text]

    with Plant() as plant:
        plant.write([0])
        plant.job("backup")
        ((path, data),) = plant.chunk_objects().items()
        plant.disk(1).flip(path, 20)
        assert "is corrupt" in plant.failure("restore", database="plant", new_database="copy")
        plant.job("backup")
        assert plant.chunk_objects() == {path: data}
        plant.disk(1).flip(path, 20)
        assert (plant.job("verify")["ok"], len(warnings())) == (False, 1)
        plant.job("backup")
        assert (plant.job("verify")["ok"], warnings()) == (True, [])


def test_a_prune_removes_spares_and_keeps_the_data_of_a_lost_snapshot_file() -> None:
    with Plant() as plant:
        plant.write([0])
        first, second, third = (plant.job("backup")["snapshot"] for _ in range(3))
        plant.disk(1).remove(f"{REPOSITORY}/snapshots/{third}")
        assert f"snapshot {third} is missing" in plant.failure("restore", database="plant", new_database="copy")
        assert f"--snapshot {third}" in plant.failure("prune", keep_last=1)
        assert plant.job("prune", snapshots=[third])["kept"] == [first, second]
        spares = plant.files("spares")
        plant.job("prune", keep_last=1)
        remaining = plant.files("spares")
        assert len(remaining) == 5  # the snapshot, its meta state, and the root, catalog and section of its index
        plant.put_files(spares)  # as a prune by release 0.4.0 leaves them
        assert plant.job("verify")["ok"]
        plant.job("prune")
        assert plant.files("spares") == remaining


@pytest.mark.slow
@pytest.mark.parametrize("target", TARGETS)
@pytest.mark.parametrize("is_lost", [False, True])
def test_backup_reads_another_replica_and_has_a_corrupt_file_repaired(
    target: dict[str, str], is_lost: bool, caplog: pytest.LogCaptureFixture
) -> None:
    with Plant(3, replication=3) as plant:
        plant.write([0])
        plant.sql("FLUSH")
        plant.simulation.run_until(3_000)
        group = next(group for group, machine in plant.machines(1).items() if machine.data.store.shards())
        leader = plant.leader(group)
        disk, store = plant.disk(leader), plant.machines(leader)[group].data.store
        (path,) = (path for path, _ in files_below(disk, store.directory) if path.endswith(".chunk"))
        for shard in store.shards():
            store.set_confirmed(shard, True)  # or the comparison of replicas would find the damage before the copy does
        if is_lost:
            disk.remove(path)
        else:
            disk.flip(path, 20)
        assert not run_job(plant, "backup", **target)["failure"]
        plant.until(lambda: not store.corrupt and not disk.exists(path))
        assert "is corrupt, fetching a copy" in caplog.text
        assert "scrubbing found damage" not in caplog.text  # the backup did not have to wait for that
        assert not run_job(plant, "restore", database="plant", new_database="copy", **target)["failure"]
        assert plant.rows("copy.m") == plant.model
        assert any(path.endswith(".chunk") for path, _ in files_below(disk, store.directory))


@pytest.mark.parametrize("target", TARGETS)
@pytest.mark.parametrize("code", [errno.EINVAL, errno.EIO])
def test_backup_accepts_a_mount_without_directory_sync_but_no_failed_sync(target: dict[str, str], code: int) -> None:
    def sync_directory(mount: Any, path: str) -> None:
        if path.startswith(tuple(target.values())):
            raise OSError(code, "cannot sync")
        original(mount, path)

    original = DiskMount.sync_directory
    with Plant() as plant, patch.object(DiskMount, "sync_directory", sync_directory):
        plant.write([0])
        failure = run_job(plant, "backup", **target)["failure"]
        if code == errno.EIO:
            assert "cannot sync" in failure
        else:
            assert not failure + run_job(plant, "restore", database="plant", new_database="copy", **target)["failure"]
            assert plant.rows("copy.m") == plant.model
