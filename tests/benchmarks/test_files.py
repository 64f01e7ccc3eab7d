"""The files benchmark runs at a tiny size, and detects wrong results. Speed is not checked."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from bench.harness.processes import ROOT
from bench.history.run import WrongResult
from bench.shapes.files import check_export, readings, write_inputs


@pytest.mark.slow
def test_files_benchmark_measures_both_source_trees() -> None:
    command = [sys.executable, "-m", "bench.shapes.files", "--rows=2100", "--rounds=1", f"--previous={ROOT}"]
    run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
    result = json.loads(run.stdout.splitlines()[-1])
    steps = {"import csv", "import parquet", "export csv", "export parquet"}
    assert result["here"].keys() == result["previous"].keys() == steps


@pytest.mark.parametrize("name", ["in.csv", "in.parquet"])
def test_files_benchmark_detects_missing_and_changed_rows(tmp_path: Path, name: str) -> None:
    rows = readings(1_001, seed=1)
    write_inputs(rows, tmp_path)
    check_export(tmp_path / name, rows)
    for other in (rows[:-1], readings(1_001, seed=2)):
        with pytest.raises(WrongResult):
            check_export(tmp_path / name, other)
