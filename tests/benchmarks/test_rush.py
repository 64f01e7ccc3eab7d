"""The rush benchmark runs at a tiny size, and compares the right figures. Speed is not checked."""

import json
import subprocess
import sys

import pytest

from bench.harness.processes import ROOT
from bench.rush.__main__ import PARTS, targets


@pytest.mark.slow
def test_rush_benchmark_runs_each_load_and_finds_the_acknowledged_rows() -> None:
    sizes = ["--nodes=1", "--seconds=1", "--history=5000", "--screens=4", "--gateways=2", "--devices=30"]
    command = [sys.executable, "-m", "bench.rush", *sizes]
    run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
    parts = json.loads(run.stdout.splitlines()[-1])["parts"]
    assert {name: list(loads) for name, loads in parts.items()} == {name: ["light", "heavy"] for name in PARTS}


def test_rush_benchmark_evaluates_targets_only_for_parts_that_ran() -> None:
    wall = {"light": {"per_s": 4}, "heavy": {"per_s": 3, "panel_ms": 100, "other_panel_ms": 50}}
    assert [target[1:] for target in targets({"wall": wall}, 0)] == [(2, 3, False), (0.75, 0.9, True), (0, 0, False)]
    backlog = {"light": {"per_s": 10}, "heavy": {"per_s": 10}}
    assert [target[1:] for target in targets({"backlog": backlog}, 2)] == [(1, 0.9, False), (2, 0, True)]
