"""Smoke tests of the load generator and the soak test."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes import Processes

pytestmark = pytest.mark.slow(seconds=26)

ROOT = Path(__file__).parents[2]


# Clients and devices that do not divide evenly. The second run writes all rows of the first again, and more.
@pytest.mark.parametrize(("clients", "devices", "calls"), [(5, 3, 4), (7, 13, 11)])
def test_what_was_written_is_found(cluster: Processes, clients: int, devices: int, calls: int) -> None:
    words = f"--clients {clients} --devices {devices} --calls {calls} --rows 10".split()
    for mode in ("tablet", "verify"):
        run = subprocess.run(
            [
                sys.executable,
                "-m",
                "bench.requests.load",
                "--mode",
                mode,
                "--ports",
                ",".join(map(str, cluster.ports)),
                *words,
            ],
            cwd=ROOT,
            capture_output=True,
            text=True,
            check=False,
        )
        assert run.returncode == 0, run.stdout + run.stderr
    assert json.loads(run.stdout)["checked"] == 3 * devices


def test_a_short_soak_loses_nothing() -> None:
    """A run of a few seconds is too short to check speed or resource growth."""
    words = [sys.executable, "-m", "bench.soak.steady", "--minutes", "0.15", "--nodes", "1"]
    run = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, check=False)
    assert run.stdout, run.stderr
    figures = json.loads(run.stdout)
    assert (figures["missing_rows"], figures["errors"], figures["complaints"]) == (0, {}, [])
    assert all(one["calls"] for one in figures["calls"].values())
    assert min(min(some) for some in figures["second_and_last_third"].values()) > 0
