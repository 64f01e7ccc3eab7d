"""The fleet soak test runs at a tiny size, and its comparison notices wrong results. Speed is not checked."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from bench.harness.fleet import Fleet

ROOT = Path(__file__).parents[2]


@pytest.mark.slow
def test_fleet_soak_verifies_the_results_of_an_untidy_fleet() -> None:
    options = ["--devices=60", "--fleet=untidy", "--tick-seconds=0.1", "--minutes=0.02"]
    command = [sys.executable, "-m", "bench.soak.fleet", *options]
    run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert run.stdout, run.stderr
    result = json.loads(run.stdout.splitlines()[-1])  # `ok` also judges growth, which needs a run of minutes
    assert not result["wrong"]
    assert not result["failed"]
    assert result["checked"] >= 2 * (6 + 1)


@pytest.mark.parametrize("kind", ["last", "count", "threshold", "hourly", "history", "max8"])
def test_fleet_comparison_detects_a_changed_cell_or_missing_row(kind: str) -> None:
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
