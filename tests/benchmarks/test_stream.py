"""The benchmark of a fleet that keeps sending runs at a tiny size. Speed is not checked."""

import subprocess
import sys
from importlib.util import find_spec

import pytest

from bench.figures.pages import generated_pages
from bench.figures.results import measurements_of, result_line
from bench.figures.tables import FLEET_QUERIES
from bench.harness.processes import ROOT
from bench.stream.fleet import Fleet
from bench.stream.queries import TEMPLATES

TINY = (
    "--devices 200 --interval-ms 1000 --history-minutes 0.5 --phase-s 1 --meters 100 --days 2 --quiet-s 1 "
    "--installation-hours 0.01 --installation-minutes 0.1"
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("part", "figure"),
    [
        ("queries", "queries"),
        ("views", "daily_late"),
        ("alerts", "messages"),
        ("meters", "late_meter"),
        ("installation", "end"),
    ],
)
def test_part_runs_and_checks_its_results(part: str, figure: str) -> None:
    command = [sys.executable, "-m", "bench.stream", "--parts", part, *TINY.split()]
    if not find_spec("chdb"):
        command.append("--no-clickhouse")
    run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
    results = measurements_of(result_line(run.stdout))
    assert results[part].figures[figure]
    assert f"(commit {results[part].commit})" in generated_pages(results, ROOT)[ROOT / "docs/performance.md"]


@pytest.mark.slow
def test_backups_are_measured_and_restored() -> None:
    command = [sys.executable, "-m", "bench.stream", "--parts", "backups", "--backup-interval-s", "3", *TINY.split()]
    run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
    assert "backups: rows that a restore lacks" in run.stdout


def test_every_query_is_published() -> None:
    assert FLEET_QUERIES.keys() == TEMPLATES.keys()


def test_late_rows_overwrite_nothing() -> None:
    fleet = Fleet(7, 2, 600_000, 0, 1)
    batches = [rows for tick in range(30) for rows in (fleet.rows(tick), fleet.late_rows(tick))]
    keys = [key for rows in batches for key in zip(rows.devices.tolist(), rows.times.tolist(), strict=True)]
    assert len(keys) == len(set(keys)) > 7 * 30


@pytest.mark.slow
def test_the_limits_of_alerts_are_measured() -> None:
    command = [sys.executable, "-m", "bench.stream.alert_limits", "--scale", "0.002"]
    run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
    assert len(result_line(run.stdout)["figures"]) == 6
