"""Jobs on a store that all nodes reach, as with S3. It is a dictionary, so these tests need no server."""

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.backup.repository import layout
from iotdb_cluster.backup.repository.stores import RetryPolicy
from tests.backup.scenario import Bucket, Fleet
from tests.support.simulated_backups import run_job

LOCATION = "s3://bucket/prefix"


class Site(Fleet):
    """Two nodes that each have a group of their own, and each reach the bucket that `buckets` has for them."""

    def __init__(self) -> None:
        super().__init__(2, 1)
        self.bucket = Bucket()
        self.buckets = {1: self.bucket, 2: self.bucket}
        self.openers: list[int] = []
        self.write(range(8), 16)

    def open_store(self, world: Any, location: str, _: RetryPolicy) -> Bucket:
        assert location == LOCATION
        self.openers += [number for number, node in self.nodes.items() if node.context.world is world]
        return self.buckets[self.openers[-1]]

    def outcome(self, command: str, **arguments: Any) -> dict[str, Any]:
        return run_job(self, command, repository=LOCATION, **arguments)


@pytest.fixture
def site() -> Iterator[Site]:
    with Site() as cluster, patch.object(layout, "open_store", cluster.open_store):
        yield cluster


def test_each_node_uploads_its_own_files_and_needs_no_disk_space(site: Site) -> None:
    site.sql("FLUSH")
    with patch.object(site.nodes[1].context.copy_space, "room_bytes", return_value=0):
        assert not site.outcome("backup")["failure"]
    assert sorted(site.openers) == [1, 1, 2]  # the job, and each uploader once
    assert not any("/" in name for name in site.bucket.names("objects"))
    assert not site.outcome("restore", database="plant", new_database="copy")["failure"]
    assert site.rows("copy.m") == site.model


@pytest.mark.parametrize("fault", ["another store", "another repository", "quota"])
def test_a_node_that_cannot_upload_fails_the_backup_and_keeps_running(site: Site, fault: str) -> None:
    if fault == "quota":
        site.bucket.is_full = True
    else:
        site.buckets[2] = Bucket()
        if fault == "another repository":
            site.buckets[2].put("", layout.FORMAT_FILE, layout.FORMAT)
    failure = site.outcome("backup")["failure"]
    assert failure.startswith("node " if fault == "quota" else "node 2: ")
    assert failure.endswith("quota is exceeded" if fault == "quota" else "the same S3 endpoint)")
    assert [*site.bucket.names("snapshots"), *site.bucket.names("locks")] == []
    assert site.rows() == site.model


def test_archived_objects_are_reported_and_stop_only_the_jobs_that_must_read_them(site: Site) -> None:
    assert site.outcome("backup")["result"]["warnings"] == []
    archived = site.bucket.chunks()
    site.bucket.archives = True
    site.write([0], 16)
    (warning,) = (result := site.outcome("backup")["result"])["warnings"]
    assert warning.startswith(f"{len(archived)} objects of the repository are in an archive storage class")
    assert site.outcome("prune", keep_last=1)["result"]["kept"] == [result["snapshot"]]
    assert "archive storage class" in site.outcome("verify")["failure"]
    site.bucket.archives = False
    assert site.outcome("verify")["result"]["ok"]
