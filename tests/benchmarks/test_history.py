"""The history benchmark runs at a tiny size, and notices wrong results and missed targets. Speed is not checked."""

import json
import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pyarrow as pa
import pytest

from bench.history.meters import Meters
from bench.history.reference import Reference, difference
from bench.history.reports import REPORTS, computed_results, small_tables
from bench.history.run import load
from bench.history.targets import targets

ROOT = Path(__file__).parents[2]


@pytest.mark.slow
def test_history_benchmark_results_match_duckdb() -> None:
    sizes = ["--small", "--meters=21", "--weeks=2", "--billion-points=1", "--hosts=9", "--trucks=9"]
    command = [sys.executable, "-m", "bench.history", *sizes, "--parts", "billion", "tree", "untidy", "analytics"]
    command.append("corrections")
    environment = os.environ | {"PYTHONPATH": str(ROOT), "QUESTDB_JAR": ""}
    run = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
    parts = json.loads(run.stdout.splitlines()[-1])["parts"]
    assert parts.pop("corrections")["statements"]["remove_spikes"]["rows"] == 4
    counts = {name: len(part["queries"]) for name, part in parts.items()}
    assert counts == {"billion": 36, "tree": 12, "untidy": 12, "analytics": 27}


def test_numpy_and_duckdb_agree_on_the_reports() -> None:
    data = Meters(33, 2, 1)
    computed = computed_results(data)
    with closing(Reference(None, timestamps=False)) as reference:
        load(data, [reference])
        reference.replace_tables(small_tables(data))
        for name, report in REPORTS.items():
            expected, _ = reference.query(report.sql("duckdb"))
            assert not difference(list(computed[name].to_pydict().values()), expected, ordered=False), name


def test_reports_have_targets_for_cost_scaling_and_spills() -> None:
    parts = {
        "history": {"queries": {"increase (PostgreSQL)": {"ms": 200, "duckdb_ms": 100, "spills": 2}}},
        "nodes": {"queries": {"increase (PostgreSQL)": {"busiest_ms": 60, "spills": 0}}},
    }
    assert [target[1:] for target in targets(parts, {})] == [(2, 0.25), (0.3, 0.45), (1, 0), (0, 0)]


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
