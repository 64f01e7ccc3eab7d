"""The sizes that backups report and the transfers that they make, against the files in the repository."""

from collections.abc import Iterator

import pytest

from iotdb_cluster.backup.repository.layout import Repository
from iotdb_cluster.backup.repository.stores import RetryPolicy
from tests.backup.scenario import REPOSITORY, Fleet
from tests.support.simulated_backups import files_below, run_job


@pytest.fixture
def fleet() -> Iterator[Fleet]:
    with Fleet() as cluster:
        cluster.write(range(3), 40)
        yield cluster


def size_of(files: dict[str, bytes]) -> int:
    return sum(map(len, files.values()))


def test_each_snapshot_reports_its_own_size_and_what_it_has_added(fleet: Fleet) -> None:
    results = []
    for weeks in ([], [], [1], [5, 6]):
        if weeks:
            fleet.write(weeks, 40)
        before = fleet.files("objects") if results else {}
        results.append(result := fleet.job("backup"))
        added = {path: data for path, data in fleet.files("objects").items() if path not in before}
        assert (result["added_bytes"], result["created"], result["warnings"]) == (size_of(added), not before, [])
        assert (result["groups"], result["repository"]) == (len(fleet.state().groups), REPOSITORY)
        assert any(data.startswith(b"ITSCHUNK") for data in added.values()) == bool(weeks or not before)

    listed = fleet.send_command(1, "backups", repository=REPOSITORY)["snapshots"]
    expected = [(result["snapshot"], result["bytes"], result["added_bytes"]) for result in results]
    assert [(item["id"], item["bytes"], item["added_bytes"]) for item in listed] == expected
    stored_bytes = size_of(fleet.files("objects"))
    assert fleet.job("prune", keep_last=1)["freed_bytes"] == stored_bytes - results[-1]["bytes"]
    assert size_of(fleet.files("objects")) == results[-1]["bytes"]


@pytest.mark.parametrize("local_replicas", [False, True])
def test_a_backup_to_a_directory_is_a_durable_repository_outside_the_history(
    fleet: Fleet, local_replicas: bool
) -> None:
    result = run_job(fleet, "backup", directory="/backup/", local_replicas=local_replicas)["result"]
    fleet.restart_all()
    size = size_of(dict(files_below(fleet.disk(1), "/backup/objects")))
    replicas = {"replicas_of": 1} if local_replicas else {}
    assert result == {"directory": "/backup", "groups": 1, "bytes": size} | replicas
    (recorded,) = fleet.state().backups.completed
    assert recorded[1:] == ("", "/backup", size, size)
    report = run_job(fleet, "verify", repository="/backup")["result"]
    assert (report["ok"], report["snapshots"]) == (True, 1)
    assert "is not empty" in run_job(fleet, "backup")["failure"]
    assert not run_job(fleet, "backup", repository="/backup")["failure"]
    assert "several snapshots" in run_job(fleet, "restore", directory="/backup", database="plant")["failure"]


def test_a_backup_replaces_the_unreadable_index_of_its_predecessor(fleet: Fleet) -> None:
    fleet.job("backup")
    (snapshot,), _ = Repository(fleet.nodes[1].context.world, REPOSITORY, RetryPolicy()).snapshots()
    (name,) = snapshot.indexes[0].parts
    fleet.put_files({path: bytes(len(data)) for path, data in fleet.files("objects").items() if path.endswith(name)})
    chunks = fleet.chunk_objects()
    fleet.job("backup")
    assert fleet.chunk_objects() == chunks
    assert fleet.job("verify")["ok"]
    assert [fleet.restored_rows(each) for each in fleet.snapshots()] == [fleet.model] * 2
