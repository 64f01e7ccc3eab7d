"""Repositories whose files were copied between a directory and a bucket by another program."""

from __future__ import annotations

import posixpath
from collections.abc import Iterator
from functools import cache
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.backup import capture
from iotdb_cluster.backup.repository.writer import SnapshotWriter
from iotdb_cluster.runtime import s3
from tests.backup.scenario import REPOSITORY, Plant
from tests.support.memory_s3 import BUCKET, MemoryS3, memory_s3
from tests.support.simulated_backups import files_below, run_job, wait_for_job

OFFSITE = f"s3://{BUCKET}/offsite"
BOTH_DIRECTIONS = pytest.mark.parametrize(("source", "target"), [(REPOSITORY, OFFSITE), (OFFSITE, REPOSITORY)])


class Site(Plant):
    """A plant with the repositories `REPOSITORY` and `OFFSITE`, whose files are named by their relative paths."""

    def __init__(self, bucket: MemoryS3) -> None:
        super().__init__()
        self._bucket = bucket

    def at(self, location: str, command: str, **arguments: Any) -> dict[str, Any]:
        job = run_job(self, command, repository=location, **arguments)
        assert not job["failure"], job["failure"]
        return job["result"]

    def content(self, location: str) -> dict[str, bytes]:
        if location == OFFSITE:
            return {key.removeprefix("offsite/"): data for key, data in self._bucket.objects.items()}
        return {path.removeprefix(f"{REPOSITORY}/"): data for path, data in files_below(self.disk(1), REPOSITORY)}

    def objects(self, location: str) -> dict[str, bytes]:
        return {path: data for path, data in self.content(location).items() if path.startswith("objects/")}

    def add_files(self, location: str, files: dict[str, bytes]) -> None:
        if location == OFFSITE:
            self._bucket.objects |= {f"offsite/{path}": data for path, data in files.items()}
        else:
            self.put_files({f"{REPOSITORY}/{path}": data for path, data in files.items()})

    def copy(self, source: str, target: str) -> None:
        self.add_files(target, self.content(source))

    def rows_in(self, location: str, snapshot: str = "") -> dict[tuple[int, str], float]:
        self.sql("DROP DATABASE IF EXISTS copy")
        self.at(location, "restore", snapshot=snapshot, database="plant", new_database="copy")
        return self.rows("copy.m")


@pytest.fixture(scope="module")
def bucket() -> Iterator[MemoryS3]:
    one_store = cache(s3.S3Store)  # creating a client takes longer than a job
    with memory_s3() as server, patch.object(s3, "S3Store", lambda *arguments: one_store(*arguments[:2], 1, print)):
        yield server


@pytest.fixture
def site(bucket: MemoryS3) -> Iterator[Site]:
    bucket.objects.clear()
    with Site(bucket) as plant:
        plant.write([0])
        yield plant


def in_other_layout(path: str) -> str:
    name = posixpath.basename(path)
    return f"objects/{name}" if path.count("/") == 2 else f"objects/{name[:2]}/{name}"


@BOTH_DIRECTIONS
def test_a_copy_is_verified_restored_extended_and_pruned_and_can_be_copied_back(
    site: Site, source: str, target: str
) -> None:
    first = site.at(source, "backup")["snapshot"]
    first_model = site.model
    site.copy(source, target)
    assert site.at(target, "verify") == site.at(source, "verify")
    assert site.at(target, "prune")["objects"] == 0

    site.write([1])
    site.at(target, "backup")
    chunks = [data for data in site.objects(target).values() if data.startswith(b"ITSCHUNK")]
    assert len(chunks) == len(set(chunks)) == 2
    assert {path.count("/") for path in site.objects(target)} == {1, 2}
    site.copy(target, source)

    for location in (source, target):
        assert site.rows_in(location, first) == first_model
        assert site.rows_in(location) == site.model
        before = sum(map(len, site.objects(location).values()))
        pruned = site.at(location, "prune", keep_last=1)
        after = site.objects(location)
        assert (pruned["removed"], pruned["freed_bytes"]) == ([first], before - sum(map(len, after.values())))
        verified = site.at(location, "verify")
        assert (verified["ok"], verified["objects"]) == (True, len(after))


@BOTH_DIRECTIONS
def test_an_object_in_both_layouts_is_read_if_either_is_intact_and_repaired_and_pruned_in_both(
    site: Site, source: str, target: str
) -> None:
    site.at(source, "backup")
    site.copy(source, target)
    originals = site.objects(target)
    twins = {in_other_layout(path): data for path, data in originals.items()}
    for damaged in (originals, twins):
        site.add_files(target, originals | twins | {path: data[:-1] for path, data in damaged.items()})
        assert site.at(target, "verify")["ok"]
        assert site.rows_in(target) == site.model

    chunks = {path: data for path, data in (originals | twins).items() if data.startswith(b"ITSCHUNK")}
    site.add_files(target, originals | twins | {path: data[::-1] for path, data in chunks.items()})
    assert site.at(target, "verify")["problem_count"] == 1
    site.sql("DROP DATABASE copy")
    site.at(target, "backup")
    assert chunks.items() <= site.objects(target).items()

    snapshots = [item["id"] for item in site.send_command(1, "backups", repository=target)["snapshots"]]
    size = sum(map(len, site.objects(target).values()))
    assert (site.at(target, "prune", snapshots=snapshots)["freed_bytes"], site.objects(target)) == (size, {})


def test_the_newest_snapshot_of_two_merged_copies_is_the_one_taken_last(site: Site) -> None:
    site.at(REPOSITORY, "backup")
    site.copy(REPOSITORY, OFFSITE)
    site.at(OFFSITE, "backup")
    site.at(OFFSITE, "backup")
    site.write([1])
    newest = site.at(REPOSITORY, "backup")["snapshot"]
    site.copy(REPOSITORY, OFFSITE)
    assert site.at(OFFSITE, "prune", keep_last=1)["kept"] == [newest]
    assert site.rows_in(OFFSITE) == site.model


def test_a_prune_of_an_incomplete_copy_advises_copying_again_and_deletes_nothing(site: Site, bucket: MemoryS3) -> None:
    site.at(REPOSITORY, "backup")
    files = site.content(REPOSITORY)
    for lacking in (path for path in files if not path.startswith(("spares/", "contents"))):
        bucket.objects.clear()
        partial = {path: data for path, data in files.items() if path != lacking}
        site.add_files(OFFSITE, partial)
        failure = run_job(site, "prune", repository=OFFSITE, keep_last=1)["failure"]
        assert "may be incomplete: copy it again" in failure.partition("prune --snapshot")[0], lacking
        assert site.content(OFFSITE) == partial
    site.copy(REPOSITORY, OFFSITE)
    assert site.at(OFFSITE, "prune", keep_last=1)["removed"] == []


@BOTH_DIRECTIONS
def test_files_of_other_programs_among_the_objects_are_left_alone(site: Site, source: str, target: str) -> None:
    site.at(source, "backup")
    site.copy(source, target)
    name = f"{'ab' * 32}-0"
    foreign = dict.fromkeys(("objects/.DS_Store", "objects/ab/@eaDir/x", f"objects/cd/{name}", "objects/zz"), b"?")
    site.add_files(target, foreign)
    assert (site.at(target, "verify")["ok"], site.at(target, "prune")["objects"]) == (True, 0)
    assert foreign.items() <= site.content(target).items()


def test_files_stay_pinned_while_a_backup_waits_for_slow_uploads(site: Site) -> None:
    with (
        patch.object(capture, "COPY_IDLE_MS_MAX", 4_000),
        patch("iotdb_cluster.backup.creation.BACKUP_ATTEMPTS_MAX", 1),
    ):
        with patch("tests.backup.scenario.REPOSITORY", OFFSITE), site.stalled((SnapshotWriter, "_store"), "backup"):
            site.simulation.run_until(30_000)
        assert not wait_for_job(site)["failure"]
    assert site.rows_in(OFFSITE) == site.model
