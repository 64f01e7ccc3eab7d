"""Each job shows its phases in order, with totals that match the files and points that it handles."""

from collections.abc import Iterator
from typing import Any

import pytest

from iotdb_cluster.backup.jobs import Job
from tests.backup.full_copies import full_copy_of
from tests.backup.scenario import Fleet
from tests.support.simulated_backups import files_below, run_job

Phases = list[tuple[str, int, str]]  # each with its total and unit


@pytest.fixture
def phases(monkeypatch: pytest.MonkeyPatch) -> Phases:
    begun: Phases = []
    begin_phase = Job.begin_phase

    def record(job: Job, phase: str, total: int, unit: str) -> None:
        begin_phase(job, phase, total, unit)
        progress = job.progress(0)
        assert progress.done == 0
        begun.append((progress.phase, progress.total, progress.unit))

    monkeypatch.setattr(Job, "begin_phase", record)
    return begun


@pytest.fixture
def fleet() -> Iterator[Fleet]:
    with Fleet() as cluster:
        cluster.write(range(3), 40)
        yield cluster


def phases_of(fleet: Fleet, phases: Phases, command: str, **arguments: Any) -> Phases:
    phases.clear()
    fleet.job(command, **arguments)
    return list(phases)


def test_the_jobs_of_a_repository_count_its_snapshots_and_objects(fleet: Fleet, phases: Phases) -> None:
    groups = len(fleet.state().groups)
    *preparation, (name, copied_bytes, unit) = phases_of(fleet, phases, "backup")
    assert preparation == [
        ("reading the repository", 1, "snapshots"),
        ("flushing", groups, "groups"),
        ("comparing with the repository", groups, "sections"),
    ]
    assert (name, unit) == ("copying", "bytes")
    assert sum(map(len, fleet.chunk_objects().values())) <= copied_bytes <= sum(map(len, fleet.files("").values()))

    fleet.write(range(3), 40)
    fleet.sql("FLUSH")
    fleet.execute("FULL MERGE")
    for _ in range(2):
        fleet.job("backup")
    newest, before = fleet.snapshots()[-1], len(fleet.files("objects"))
    planned = phases_of(fleet, phases, "prune", keep_last=2, dry_run=True)
    done = phases_of(fleet, phases, "prune", keep_last=2)
    unused = before - len(fleet.files("objects"))
    assert unused
    assert (planned[-1], done[-1]) == (("measuring", unused, "objects"), ("deleting", unused, "objects"))
    reading, (name, verified, unit) = done[:-1]
    assert planned[:-1] == done[:-1]
    assert (reading, name, unit) == (("reading snapshots", 2, "snapshots"), f"verifying {newest}", "objects")
    assert 0 < verified <= before - unused


@pytest.mark.parametrize("source", ["directory", "repository"])
def test_a_restore_checks_the_backup_and_counts_series_and_bytes(fleet: Fleet, phases: Phases, source: str) -> None:
    if source == "directory":
        fleet.put_files(full_copy_of(fleet))
    else:
        assert not run_job(fleet, "backup", repository="/backup")["failure"]
    files = [data for _, data in files_below(fleet.disk(1), "/backup")]
    chunk_bytes = sum(len(data) for data in files if data.startswith(b"ITSCHUNK"))
    phases.clear()
    assert not run_job(fleet, "restore", **{source: "/backup"}, database="plant", new_database="copy")["failure"]
    (name, checked, unit), *rest = phases
    series = 2 * fleet.sites  # each device has the field and a row marker
    restoring = "restoring", chunk_bytes, "bytes"
    assert rest == [restoring, ("creating series", series, "series"), restoring]
    if source == "directory":
        assert (name, unit) == ("verifying the backup", "bytes")
        assert chunk_bytes < checked < sum(map(len, files))
    else:
        assert (name, unit) == ("listing the repository", "files")
        assert 3 < checked < len(files)
