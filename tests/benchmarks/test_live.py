"""The dashboard benchmark runs at a tiny size, and compares the right figures. Speed is not checked."""

import json
import subprocess
import sys

import pytest

from bench.harness.processes import ROOT
from bench.live.__main__ import targets


@pytest.mark.slow
def test_live_benchmark_results_match_duckdb() -> None:
    options = ["--meters=40", "--weeks=1", "--seconds=1", "--parts", "rest", "--phases", "saturated", "with_reports"]
    command = [sys.executable, "-m", "bench.live", *options]
    run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
    assert list(json.loads(run.stdout.splitlines()[-1])["parts"]["rest"]) == ["saturated", "with_reports"]


def test_live_benchmark_evaluates_targets_only_for_parts_that_ran() -> None:
    parts = {"rest": {"saturated": {"cpu_ms": 4}, "current": {"cpu_ms": 1}}, "nodes": {"saturated": {"cpu_ms": 8}}}
    assert list(targets(parts)) == [("saturated cpu_ms: nodes / rest", 2, 1.5)]
