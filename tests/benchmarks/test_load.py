"""Smoke tests of the load generator and the soak test."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes import Processes

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


# Clients and devices that do not divide evenly. The second run writes all rows of the first again, and more.
@pytest.mark.parametrize(("clients", "devices", "calls"), [(5, 3, 4), (7, 13, 11)])
def test_load_generator_verifies_the_rows_it_wrote(cluster: Processes, clients: int, devices: int, calls: int) -> None:
    arguments = f"--clients {clients} --devices {devices} --calls {calls} --rows 10".split()
    for mode in ("tablet", "verify"):
        run = subprocess.run(
            [
                sys.executable,
                "-m",
                "bench.harness.load",
                "--mode",
                mode,
                "--ports",
                ",".join(map(str, cluster.ports)),
                *arguments,
            ],
            cwd=ROOT,
            capture_output=True,
            text=True,
            check=False,
        )
        assert run.returncode == 0, run.stdout + run.stderr
    assert json.loads(run.stdout)["checked"] == 3 * devices


def test_short_soak_run_loses_no_rows_and_reports_no_errors() -> None:
    """A short soak run loses no rows and reports no errors.

    A run of a few seconds is too short to check speed or resource growth.
    """
    arguments = [sys.executable, "-m", "bench.soak.steady", "--minutes", "0.15", "--nodes", "1"]
    run = subprocess.run(arguments, cwd=ROOT, capture_output=True, text=True, check=False)
    assert run.stdout, run.stderr
    figures = json.loads(run.stdout)
    assert (figures["missing_rows"], figures["errors"], figures["complaints"]) == (0, {}, [])
    assert all(call_stats["calls"] for call_stats in figures["calls"].values())
    assert min(min(samples) for samples in figures["second_and_last_third"].values()) > 0
