"""A prune that cannot see or read every snapshot deletes nothing, and one that can downloads each object once."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.backup.repository import layout, locks, writer
from iotdb_cluster.backup.repository.writer import SnapshotWriter
from tests.backup import test_schedule
from tests.backup.scenario import Bucket
from tests.support.simulated_backups import wait_for_job


class UnreliableBucket(Bucket):
    """A bucket that denies having some files, either in listings or when they are read."""

    def __init__(self) -> None:
        super().__init__()
        self.is_unlisted: Callable[[str, str], bool] = lambda *_: False
        self.is_unreadable: Callable[[str, str], bool] = lambda *_: False
        self.traffic = Counter[str]()  # of objects, in bytes

    def get(self, folder: str, name: str) -> bytes:
        if self.is_unreadable(folder, name):
            raise FileNotFoundError(name)
        data = super().get(folder, name)
        self.traffic["down"] += len(data) * (folder == "objects")
        return data

    def put(self, folder: str, name: str, data: bytes) -> None:
        super().put(folder, name, data)
        self.traffic["up"] += len(data) * (folder == "objects")

    def names(self, folder: str) -> Iterator[str]:
        return (name for name in super().names(folder) if not self.is_unlisted(folder, name))

    def recover(self) -> None:
        self.is_unlisted = self.is_unreadable = lambda *_: False


class Site(test_schedule.Site):
    def __init__(self, nodes: int = 1) -> None:
        super().__init__(nodes)
        self.bucket = UnreliableBucket()
        self.models: dict[str, Any] = {}

    def back_up(self, count: int) -> list[str]:
        for _ in range(count):
            self.write([len(self.models)])
            self.models[self.job("backup")["snapshot"]] = self.model
        return list(self.models)[-count:]

    def refusal(self, **arguments: Any) -> str:
        """Return the failure of a prune, which must change nothing."""
        files = dict(self.bucket.files)
        failure = self.failure("prune", **arguments)
        assert (failure.startswith("nothing was pruned"), self.bucket.files) == (True, files), failure
        return failure

    def check_restores(self) -> None:
        self.bucket.recover()
        assert {name: self.restored_rows(name) for name in self.models} == self.models


@pytest.fixture
def site() -> Iterator[Site]:
    with Site() as cluster, patch.object(layout, "open_store", lambda *_: cluster.bucket):
        yield cluster


def test_a_listed_snapshot_that_is_not_found_stops_the_prune(site: Site) -> None:
    oldest, *_ = site.back_up(3)
    del site.bucket.files["", "contents"]  # as in a repository of an earlier release
    site.bucket.is_unreadable = lambda _, name: name == oldest
    assert f"--snapshot {oldest}" in site.refusal(keep_last=5)
    site.check_restores()


@pytest.mark.parametrize("is_readable", [True, False])
def test_a_snapshot_that_no_listing_has_stops_the_prune(site: Site, is_readable: bool) -> None:
    _, hidden, _ = site.back_up(3)
    site.bucket.is_unlisted = lambda _, name: name == hidden
    site.bucket.is_unreadable = lambda _, name: name == hidden and not is_readable
    assert hidden in site.refusal(keep_last=2)
    site.back_up(1)
    assert hidden in site.refusal()
    site.check_restores()


def test_a_snapshot_that_is_really_lost_can_be_removed_by_name(site: Site) -> None:
    first, lost, last = site.back_up(3)
    del site.bucket.files["snapshots", lost], site.bucket.files["spares", lost], site.models[lost]
    assert site.job("verify")["corrupt_snapshots"] == [lost]
    assert site.refusal().endswith(f"`prune --snapshot {lost}`")
    assert site.job("prune", snapshots=[lost])["kept"] == [first, last]
    assert site.job("verify")["ok"]
    site.check_restores()


def test_the_snapshots_that_an_earlier_release_has_pruned_do_not_count_as_lost(site: Site) -> None:
    site.back_up(3)
    contents = site.bucket.files["", "contents"]
    kept = site.job("prune", keep_last=2)["kept"]
    site.bucket.files["", "contents"] = contents
    assert site.job("verify")["ok"]
    kept += site.back_up(1)
    assert site.job("prune")["kept"] == kept


def test_objects_without_any_snapshot_are_deleted_only_if_the_repository_says_that_it_has_none(site: Site) -> None:
    site.write([0])
    with site.stalled((SnapshotWriter, "_commit"), "backup"):
        site.send_command(1, "cancel-job")
    site.bucket.is_unreadable = lambda _, name: name == "contents"
    assert "lists objects, but no snapshot" in site.refusal()
    site.bucket.recover()
    assert site.job("prune")["objects"]
    assert not site.bucket.chunks()


def test_an_unreadable_pending_snapshot_stops_the_prune_until_it_is_named(site: Site) -> None:
    site.back_up(1)
    site.bucket.files["pending", name := "20231115T000000Z-0000abcd"] = b"cut"
    assert name in site.refusal()
    site.job("prune", snapshots=[name])
    assert not list(site.bucket.names("pending"))


def test_a_schedule_that_does_not_see_its_new_snapshot_reports_a_failed_prune(site: Site) -> None:
    (earlier,) = site.back_up(1)
    site.write([5])

    def is_new(folder: str, name: str) -> bool:
        return folder in ("snapshots", "spares") and name[8:9] == "T" and name != earlier

    site.bucket.is_unlisted = is_new
    site.bucket.is_unreadable = lambda _, name: name == "contents"
    site.set_schedule()
    site.models[taken := site.next_snapshot()] = site.model
    assert f"has omitted the snapshot {taken}" in site.send_command(1, "schedule")["schedule"]["prune_error"]
    assert any("could not prune" in what for _, what in site.findings())
    site.check_restores()


@patch.object(locks, "STALE_S", 2)
def test_a_store_that_lists_no_new_lock_gets_backups_but_no_prune(site: Site) -> None:
    site.bucket.is_unlisted = lambda folder, _: folder == "locks"
    site.back_up(2)
    assert "has not listed a new file" in site.refusal(keep_last=1)


@pytest.mark.parametrize("step", ["_commit", "check_rivals"])
def test_a_backup_fails_if_a_prune_has_missed_its_lock(step: str) -> None:
    owner: Any = SnapshotWriter if step == "_commit" else writer
    with Site(2) as site, patch.object(layout, "open_store", lambda *_: site.bucket):
        site.back_up(1)
        site.write([7])
        with site.stalled((owner, step), "backup", 2):
            site.bucket.is_unlisted = lambda folder, name: folder == "locks" and name.startswith("backup")
            site.job("prune")
        assert "a prune has run" in wait_for_job(site, 2)["failure"]
        assert (site.snapshots(), list(site.bucket.names("pending"))) == (list(site.models), [])


def test_a_snapshot_whose_deletion_had_no_effect_keeps_its_objects(site: Site) -> None:
    first, _ = site.back_up(2)
    with patch.object(site.bucket, "delete"):
        assert f"has not removed the snapshot {first}" in site.failure("prune", keep_last=1)
    site.check_restores()
    assert site.job("prune", keep_last=1)["removed"] == [first]


def test_a_prune_frees_space_although_it_cannot_write_the_contents(site: Site) -> None:
    *_, newest = site.back_up(3)
    with patch.object(layout.Repository, "put_contents", side_effect=OSError("no space left")):
        assert site.job("prune", keep_last=1)["kept"] == [newest]
    assert (site.job("verify")["ok"], site.snapshots()) == (True, [newest])


def test_scheduled_runs_download_no_more_than_they_upload_and_still_find_damage(site: Site) -> None:
    for number in range(9):
        site.write([number], 300)
        site.bucket.traffic.clear()
        site.set_schedule(keep_last=5)
        site.next_snapshot()
        assert site.schedule.prune_error == ""
        if number > 1:  # the second run also reads the index of the first
            assert 0.5 < site.bucket.traffic["down"] / site.bucket.traffic["up"] < 1.4, number

    def put_damaged(folder: str, name: str, data: bytes) -> None:
        put(folder, name, data[::-1] if data.startswith(b"ITSCHUNK") else data)

    earlier, put = site.snapshots(), site.bucket.put
    site.write([9], 300)
    with patch.object(site.bucket, "put", put_damaged):
        site.set_schedule()
        damaged = site.next_snapshot()
    assert (damaged in site.schedule.prune_error, site.snapshots()) == (True, [*earlier, damaged])
    site.set_schedule()
    site.next_snapshot()
    assert (site.schedule.prune_error, site.restored_rows()) == ("", site.model)
