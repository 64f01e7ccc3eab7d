"""The benchmark of old installations runs at a tiny size. Speed is not checked."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from bench.harness.processes import ROOT

pytestmark = pytest.mark.slow

TINY = (
    "--tables 2 --fleet-devices 20 --files 5 --partitions 20 --shards 40 --young-shards 8 --memory-shards 40 "
    "--memory-young-shards 8 --restart-shards 20 --scenario-shards 30 --log-entries 20 --rounds 1 "
    "--erasure-wait-s 1 --quiet-s 0.5"
)


def run_part(part: str, data: Path, *arguments: str) -> tuple[dict[str, Any], str]:
    """Return the figures of a part, and its progress messages."""
    command = [sys.executable, "-m", "bench.years", "--parts", part, "--data", str(data), *TINY.split(), *arguments]
    run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
    return json.loads(run.stdout.splitlines()[-1])["parts"][part], run.stderr


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("years")


@pytest.mark.parametrize(
    ("part", "side", "figure"),
    [
        ("delete", "old", "next_backup_bytes"),
        ("drop_column", "old", "next_backup_bytes"),
        ("stalls", "old", "checkpoint_stall_ms"),
        ("memory", "old", "backup_peak_mib"),
        ("restart", "restarted", "cpu_ms"),
        ("latest", "files_retired", "latest_first_cpu_ms"),
        ("scenario", "return", "writes"),
    ],
)
def test_part_runs_and_checks_its_results(data: Path, part: str, side: str, figure: str) -> None:
    figures, _ = run_part(part, data)
    assert figures[side][figure] > 0


def test_a_later_run_reuses_the_installations_unchanged(data: Path) -> None:
    first, _ = run_part("increment", data)
    second, messages = run_part("increment", data)
    assert "building" not in messages
    assert first["old"]["shards"] == second["old"]["shards"] == 41  # one is of the current partition
