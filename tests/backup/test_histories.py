"""A copy of a cluster stays out of the original's history, and the original is never taken for a copy."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.backup import creation
from iotdb_cluster.backup.repository import history, writer
from iotdb_cluster.backup.repository.writer import SnapshotWriter
from iotdb_cluster.meta import MetaState, backups
from iotdb_cluster.meta.levels import PREVIOUS_LEVEL, features_at
from tests.backup.scenario import REPOSITORY
from tests.backup.test_schedule import Site
from tests.support.commands import run_nodetool
from tests.support.processes import Processes
from tests.support.simulated_backups import files_below, run_job, target_with, wait_for_job


def repository_of(site: Site) -> dict[str, bytes]:
    return dict(files_below(site.disk(1), REPOSITORY))


@contextmanager
def clone_after_one_backup() -> Iterator[tuple[Site, str]]:
    """Yield a cluster and its snapshot. Both are the same each time, as after a copy of a virtual machine."""
    with Site() as site:
        site.write([0])
        yield site, site.job("backup")["snapshot"]


@pytest.fixture(scope="module", autouse=True)
def warm_process() -> None:
    """Load what only the first run of a process loads, so that later runs are equal."""
    with clone_after_one_backup() as (site, _):
        site.sql("DELETE FROM m")


def files_added_by_a_clone() -> tuple[dict[str, bytes], str]:
    """Return the repository after a clone has deleted its rows and backed up, and that snapshot."""
    with clone_after_one_backup() as (clone, _):
        clone.nodes[1].context.world.random.seed(77)
        clone.sql("DELETE FROM m")
        snapshot = clone.job("backup")["snapshot"]
        return repository_of(clone), snapshot


def copied(site: Site, *numbers: int) -> Any:
    """Return a context in which the files of some nodes have other inodes."""
    disks = [site.nodes[number].context.world.files for number in numbers]
    return patch.object(history, "inode_of", lambda files, _: int(any(files is disk for disk in disks)))


def test_a_history_that_a_clone_has_continued_is_neither_extended_nor_chosen() -> None:
    files, foreign = files_added_by_a_clone()
    with clone_after_one_backup() as (site, own):
        site.put_files(files)
        failure = site.failure("backup")
        assert (foreign in failure, "backup --new-history" in failure, repository_of(site)) == (True, True, files)
        failure = site.failure("restore", database="plant", new_database="copy")
        assert f"of that copy is {foreign}, and the contacted cluster's is {own}" in failure
        assert site.restored_rows(own) == site.model
        site.sql("DROP DATABASE copy")

        site.set_schedule(keep_last=1, confirmed=True)
        assert "--new-history" in site.next_run().error
        assert any(is_problem and "another copy" in what for is_problem, what in site.findings())
        assert site.snapshots() == [own, foreign]

        (warning,) = site.job("backup", new_history=True)["warnings"]
        assert site.state().backups.cluster_id in warning
        assert site.job("backup", new_history=True)["warnings"] == []  # there is no reason for another
        assert [own, foreign, site.next_snapshot()] == site.snapshots()
        assert site.restored_rows() == site.model
        files = repository_of(site)
    with target_with(files) as replacement:
        assert "choose one with --snapshot" in run_job(replacement, "restore", repository=REPOSITORY)["failure"]


@pytest.mark.parametrize("folder", ["snapshots", "pending"])
def test_a_backup_is_not_published_if_a_clone_overtakes_it(folder: str) -> None:
    files, foreign = files_added_by_a_clone()
    with clone_after_one_backup() as (site, _):
        with site.stalled((SnapshotWriter, "write"), "backup"):
            site.put_files({f"{REPOSITORY}/{folder}/{foreign}": files[f"{REPOSITORY}/snapshots/{foreign}"]})
        assert foreign in wait_for_job(site)["failure"]
        assert len(site.files("snapshots") | site.files("pending")) == 2


def test_copied_directories_get_no_backup_into_the_original_repository_but_into_another() -> None:
    with clone_after_one_backup() as (site, _), copied(site, 1):
        files = repository_of(site)
        for _ in range(2):
            assert not run_job(site, "backup", repository="/tests")["failure"]
            assert ("have been copied" in site.failure("backup"), repository_of(site)) == (True, files)
        assert site.job("backup", new_history=True)["warnings"]
        assert site.job("backup")["warnings"] == []


def test_a_copy_prunes_the_snapshots_of_its_original_only_by_name() -> None:
    with clone_after_one_backup() as (site, first):
        second = site.job("backup")["snapshot"]
        with copied(site, 1):
            assert "have been copied" in site.failure("prune", keep_last=1)
            assert site.snapshots() == [first, second]
            assert site.job("prune", snapshots=[first])["removed"] == [first]


@pytest.mark.slow
def test_nodes_can_move_to_other_disks_one_by_one_but_a_copy_is_noticed_on_any_node() -> None:
    with Site(3, 3) as site, site.shared_mount():
        site.job("backup")
        with copied(site, 1, 2, 3):
            assert "have been copied" in site.failure("backup", 3)
        for moved in ((1,), (1, 2), (1, 2, 3)):
            with copied(site, *moved):
                site.job("backup")
        site.lose(3)
        with copied(site, 1, 2):
            site.job("backup", 2)
        assert "have been copied" in site.failure("backup")


@patch.object(backups, "RECORDED_BACKUPS_MAX", 3)
def test_a_snapshot_that_a_crash_left_unrecorded_is_known_after_any_number_of_failures() -> None:
    with Site() as site:
        site.write([0])
        with site.stalled((creation.BackupCreation, "_record"), "backup"):
            site.restart_all()
        assert (len(site.snapshots()), site.state().backups.completed) == (1, [])
        with patch.object(writer.SnapshotWriter, "write", side_effect=OSError("no room")):
            assert [site.failure("backup") for _ in range(4)] == ["no room"] * 4
        assert site.restored_rows() == site.model
        assert site.job("backup")["warnings"] == []
        assert MetaState.load(site.state().dump()).backups.begun == site.state().backups.begun


def test_an_unrecorded_snapshot_from_before_the_upgrade_is_no_obstacle() -> None:
    with Site() as site:
        with patch.object(MetaState, "features", features_at(PREVIOUS_LEVEL)):
            site.job("backup")
            with site.stalled((creation.BackupCreation, "_record"), "backup"):
                site.send_command(1, "cancel-job")
            assert len(site.state().backups.dump()) == 3  # as the previous release has it
        assert (site.job("backup")["warnings"], len(site.snapshots())) == ([], 3)


@pytest.mark.slow
def test_a_real_node_is_recognized_after_a_restart_but_not_after_a_copy(
    new_cluster: Callable[..., Processes], tmp_path: Path
) -> None:
    with new_cluster(nodes=1) as cluster:

        def back_up(*options: object) -> tuple[int, str]:
            done = run_nodetool(cluster, "backup", *(options or ("--repository", tmp_path / "repository")))
            return done.returncode, done.stdout + done.stderr

        def restart(change: Callable[[], object]) -> None:
            cluster.kill(1)
            change()
            cluster.launch(1)
            cluster.wait()

        data = cluster.member(1).directory / "data"
        (tmp_path / "link").symlink_to(data / "wal")
        for options in (("--repository", tmp_path / "link/backups"), (data / "full",)):
            code, text = back_up(*options)
            assert (code, "inside the data directory" in text) == (3, True), text
        assert back_up()[0] == 0
        restart(lambda: None)
        assert back_up()[0] == 0
        restart(lambda: shutil.copytree(data.rename(data.with_name("original")), data))
        code, text = back_up()
        assert (code, "have been copied" in text) == (3, True), text
        assert "now have the label" in back_up("--repository", tmp_path / "repository", "--new-history")[1]
