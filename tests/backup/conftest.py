"""Checks the progress that every job of these tests reports."""

from collections.abc import Iterator

import pytest

from iotdb_cluster.backup.jobs import Job

UNCOUNTED_PHASES = "reading the repository", "listing the repository", "waiting for the lock of another job"
INTERRUPTING_PHASES = "creating series", "flushing"  # the second begins another attempt of a backup


@pytest.fixture(autouse=True)
def _check_progress(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Require that each phase does the work that it has announced, unless its job fails in it."""
    begin_phase = Job.begin_phase
    jobs: dict[int, Job] = {}
    wrong_counts = []

    def end_phase(job: Job, *, is_complete: bool) -> None:
        least = job.total if is_complete and job.phase not in UNCOUNTED_PHASES else 0
        if not least <= job.done <= job.total:
            wrong_counts.append(f"{job.name}, {job.phase}: {job.done} of {job.total} {job.unit}")

    def begin_checked_phase(job: Job, phase: str, total: int, unit: str) -> None:
        jobs[id(job)] = job
        end_phase(job, is_complete=phase not in INTERRUPTING_PHASES)
        begin_phase(job, phase, total, unit)

    monkeypatch.setattr(Job, "begin_phase", begin_checked_phase)
    yield
    for job in jobs.values():
        if job.result is not None:
            end_phase(job, is_complete=True)
            assert job.note == job.outage == ""
    assert not wrong_counts
