"""The shapes benchmark runs at a tiny size, and compares the right figures. Speed is not checked."""

import json
import subprocess
import sys

import pytest

from bench.harness.processes import ROOT
from bench.shapes.__main__ import targets
from bench.shapes.data import GENERATORS, DataSet
from bench.shapes.queries import queries_of


@pytest.mark.slow
@pytest.mark.parametrize("shape", GENERATORS)
def test_shapes_benchmark_results_match_duckdb(shape: str) -> None:
    options = ["--shapes", shape, "--scale=0.02", "--signals=300", "--no-clickhouse"]
    command = [sys.executable, "-m", "bench.shapes", *options]
    run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
    measured = json.loads(run.stdout.splitlines()[-1])["shapes"][shape]["queries"]
    assert measured.keys() == queries_of(DataSet(shape), "table", 1).keys()


def test_shapes_benchmark_evaluates_targets_only_for_peers_that_ran() -> None:
    queries = {"a": {"ms": 80, "clickhouse_ms": 10}, "b": {"ms": 5, "clickhouse_ms": 10}, "c": {"ms": 900}}
    assert list(targets({"wide": {"queries": queries, "ns_per_point": 1, "peak_mb": 300}})) == [
        ("wide a, ms", 80, 55),
        ("wide b, ms", 5, 55),
        ("queries / ClickHouse, geometric mean", pytest.approx(2), 1.2),
        ("peak memory, MB", 300, 700),
    ]
