"""The fleet benchmark runs at a tiny size, and its comparison notices wrong results. Speed is not checked."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from bench.fleet.data import Fleet

ROOT = Path(__file__).parents[2]


@pytest.mark.slow
def test_fleet_benchmark_verifies_results_before_and_after_flush_and_restart() -> None:
    options = ["--small", "--devices", "60", "--ticks", "9", "--seconds", "0", "--only", "here", "--fleets", "untidy"]
    command, environment = (
        [sys.executable, "-m", "bench.fleet", *options],
        os.environ | {"PYTHONPATH": str(ROOT)},
    )
    run = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
    measured = json.loads(run.stdout.splitlines()[-1])["runs"]["untidy"]["here"]
    assert measured["checked"] >= 5 * 7 + 6
    assert min(measured[name] for name in ("create", "write", "bytes", "last", "unflushed last", "restart")) > 0


@pytest.mark.parametrize("kind", ["last", "count", "threshold", "hourly", "history", "max8"])
def test_fleet_benchmark_detects_a_changed_cell_or_missing_row(kind: str) -> None:
    fleet = Fleet(400, 12, seed=1, untidy=True)
    fleet.stored[:] = fleet.sent
    query = fleet.query(kind)
    rows = fleet.expected(query)
    assert fleet.difference(query, {name: cells[::-1] for name, cells in rows.items()}) == ""
    assert fleet.difference(query, {name: cells[1:] for name, cells in rows.items()})
    for name, cells in rows.items():
        changed = cells.astype(float)
        changed[-1] += 0.01
        assert fleet.difference(query, rows | {name: changed})
