"""The history benchmark runs at a tiny size, and notices wrong results and missed targets. Speed is not checked."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pyarrow as pa
import pytest

from bench.history.reference import difference
from bench.history.targets import targets

ROOT = Path(__file__).parents[2]


@pytest.mark.slow(seconds=15)
def test_history_benchmark_results_match_duckdb() -> None:
    sizes = ["--small", "--meters=21", "--weeks=2", "--hosts=9", "--trucks=9"]
    command = [sys.executable, "-m", "bench.history", *sizes, "--parts", "tree", "untidy", "analytics"]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "QUESTDB_JAR": ""}
    run = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
    parts = json.loads(run.stdout.splitlines()[-1])["parts"]
    assert {name: len(part["queries"]) for name, part in parts.items()} == {"tree": 12, "untidy": 12, "analytics": 27}


def test_history_benchmark_detects_wrong_cells_rows_and_order() -> None:
    expected, reversed_rows = pa.table({"key": ["a", "b"], "mean": [1.0, None]}), [["b", "a"], [None, 1 + 1e-12]]
    assert not difference(reversed_rows, expected, ordered=False)
    assert difference(reversed_rows, expected, ordered=True)
    for keys, means in (("a", [1.0]), ("ac", [1.0, None]), ("ab", [1.000001, None]), ("ab", [1.0, 0.0]), ("", [])):
        assert difference([list(keys), means], expected, ordered=False)


def test_history_benchmark_evaluates_targets_only_for_parts_that_ran() -> None:
    parts = {
        "history": {"queries": {"filtered": {"ms": 200, "duckdb_ms": 100}}},
        "nodes": {"queries": {"filtered": {"ms": 220, "busiest_ms": 60}}},
    }
    assert list(targets(parts, {})) == [("filtered / DuckDB", 2, 1.5), ("filtered: busiest / single node", 0.3, 0.4)]
