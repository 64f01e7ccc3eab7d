"""The benchmark of large tables runs at a tiny size, and compares the right figures. Speed is not checked."""

import json
import subprocess
import sys
from dataclasses import replace
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path
from typing import Any

import duckdb
import numpy as np
import pyarrow as pa
import pytest

from bench.figures import tables
from bench.harness.processes import ROOT
from bench.large import targets
from bench.large.data import DAY_MS, MINUTE_MS, TABLES, arrivals, generate
from bench.large.operations import STEPS
from bench.large.queries import Query
from bench.large.results import difference_from_peer
from bench.large.sweep import LADDERS, ladder_tables, worst_halvings


def run_benchmark(directory: Path, options: str) -> dict[str, Any]:
    """Return the figures of a successful run. Results are compared with ClickHouse's if it is installed."""
    command = [sys.executable, "-m", "bench.large", f"--data={directory}", "--quiet-s=1", *options.split()]
    if not find_spec("chdb"):
        command.append("--no-clickhouse")
    run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
    return json.loads(run.stdout.splitlines()[-1])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("table", "query_counts"),
    [
        ("plant", {"load": 0, "fields": 1, "view": 0, "undo": 0}),
        ("vehicles", {"load": 0, "cold": 13, "writing": 13}),
        ("utility", {"load": 0, "zones": 6, "tree_load": 0, "tree": 14}),
    ],
    ids=list(TABLES),
)
def test_large_benchmark_runs_its_parts(tmp_path: Path, table: str, query_counts: dict[str, int]) -> None:
    days = 91 if table == "utility" else 1  # the former across a clock change
    figures = run_benchmark(tmp_path, f"--tables {table} --devices 70 --days {days} --parts {' '.join(query_counts)}")
    assert {name: len(part.get("queries", ())) for name, part in figures["tables"][table].items()} == query_counts


@pytest.mark.slow
def test_large_benchmark_extends_a_kept_table(tmp_path: Path) -> None:
    run_benchmark(tmp_path, "--tables utility --devices 20 --days 3 --parts load")
    parts = run_benchmark(tmp_path, "--tables utility --devices 20 --days 9 --parts load queries")["tables"]["utility"]
    assert parts["load"]["points"] == 20 * 9 * 4 * 4
    assert len(parts["queries"]["queries"]) == 11
    assert tables.plant_load(parts)[1][0] == parts["load"]["ns_per_point"]
    published_ms = [row[1] for row in tables.plant_queries(parts)[1:-1]]
    assert published_ms == [costs["ms"] for costs in parts["queries"]["queries"].values()]


@pytest.mark.slow
@pytest.mark.timeout(900)  # it starts three nodes four times, and waits for them to be idle after each step
def test_large_benchmark_runs_all_operations(tmp_path: Path) -> None:
    figures = run_benchmark(tmp_path, "--tables utility --devices 70 --days 14 --parts load operations")
    parts = figures["tables"]["utility"]
    assert tuple(parts["operations"]["steps"]) == STEPS
    assert ("First backup", parts["operations"]["steps"]["backup"]["cpu_s"]) in tables.operations(parts)


def test_operations_are_compared_with_the_backup_and_a_shorter_history() -> None:
    def figures(cpu_s: float) -> dict[str, Any]:
        costs = {"cpu_s": cpu_s, "backups": cpu_s / 2, "written": 0.5}
        return {"plant": {"operations": {"steps": dict.fromkeys(("grow", "outage", "idle"), costs)}}}

    assert list(targets.operation_targets(figures(6), figures(3))) == [
        ("plant grow, backups", 3, 10),
        ("plant outage, backups", 3, 4),
        ("plant outage, written / table", 0.5, 0.15),
        ("plant outage / shorter history", 2, 1.3),
        ("plant idle / shorter history", 2, 1.3),
    ]


@pytest.mark.slow
def test_sweep_reports_a_ratio_for_each_query(tmp_path: Path) -> None:
    assert len(run_benchmark(tmp_path, "--parts sweep --ladders 1d --sweep-scale 0.002")["sweep"]["worst"]) == 11


def test_ladders_cover_all_intervals_by_exact_halving() -> None:
    ladders = [[table.interval_ms for table in ladder_tables(name, 1)] for name in LADDERS]
    assert (ladders[0][0], ladders[-1][-1]) == (DAY_MS, 100)
    assert all(denser[0] >= sparser[-1] for sparser, denser in pairwise(ladders))
    assert all(long == 2 * short and DAY_MS % long == 0 for ladder in ladders for long, short in pairwise(ladder))


def test_values_do_not_overflow_in_a_long_history() -> None:
    numbers = range(0, 5_000_000_000, 9_999_991)
    expected = [
        (n % 1_000 % 70 * 100 + (n // 1_000 + n % 1_000 * 11) % 200 + n % 1_000_003 * (n % 65_521 + 8_794) % 8_191 % 50)
        / 100
        for n in numbers
    ]
    assert generate(TABLES["plant"], np.array(numbers)).values["f9"].tolist() == expected


def test_each_row_arrives_once_and_a_hundredth_is_late() -> None:
    table = replace(TABLES["vehicles"], devices=100, days=6)
    numbers = table.row_numbers(first_day=1)
    sent = np.concatenate(list(arrivals(table, numbers)))
    assert np.array_equal(np.sort(sent), numbers)
    times = generate(table, sent).times
    delays_ms = np.maximum.accumulate(times) - times
    assert np.mean(delays_ms > MINUTE_MS) == pytest.approx(0.01, rel=0.05)
    assert delays_ms.max() >= 3 * DAY_MS


class TiedDevices:
    """A peer with one row for each of the devices m0 to m19, of which two at a time have the same value."""

    def query(self, sql: str) -> tuple[pa.Table, float]:
        rows = "SELECT 7 AS time, 's' AS site, 'm' || range AS device, ((range + 1) // 2)::DOUBLE AS f1 FROM range(20)"
        with duckdb.connect() as connection:
            return connection.sql(f"WITH t AS ({rows}) {sql}").to_arrow_table(), 0


@pytest.mark.parametrize(
    ("device", "total", "is_right"), [(9, 5, True), (10, 5, True), (8, 5, False), (8, 4, False), (11, 6, False)]
)
def test_a_ranking_may_end_with_either_of_two_equal_devices(device: int, total: int, is_right: bool) -> None:
    columns = [[f"m{number}" for number in (*range(19, 10, -1), device)], [10, 9, 9, 8, 8, 7, 7, 6, 6, total]]
    sql = Query("top_ten").sql(TABLES["plant"], "clickhouse", run=1, seed=1)
    assert (difference_from_peer("top_ten", columns, TiedDevices(), sql) == "") == is_right


@pytest.mark.parametrize(("device", "value", "is_right"), [("m18", 9, True), ("m18", 8, False), ("m17", 9, False)])
def test_first_rows_may_be_any_distinct_stored_rows(device: str, value: int, is_right: bool) -> None:
    columns = [[7, 7], ["s", "s"], ["m17", device], [9, value], [1, 1]]
    assert (difference_from_peer("first_rows", columns, TiedDevices(), "SELECT *, 1 FROM t LIMIT 2") == "") == is_right


def test_query_targets_depend_on_the_query_and_the_part() -> None:
    ranking = {"ms": 500, "clickhouse_ms": 1_000}
    queries = {"count": {"ms": 80, "clickhouse_ms": 10}, "top_ten": ranking, "rare": {"ms": 1}}
    parts = {"queries": {"queries": queries}, "zones": {"queries": {"fleet_daily Asia/Kolkata": ranking}}}
    assert list(targets.query_targets({"plant": parts})) == [
        ("plant queries count, ms", 80, 65),
        ("plant queries top_ten, ms", 500, 100),
        ("queries / ClickHouse, geometric mean", pytest.approx(2), 0.5),
        ("plant zones fleet_daily Asia/Kolkata, ms", 500, 200),
    ]


def test_targets_compare_with_earlier_runs() -> None:
    def figures(days: int, cost: int) -> dict[str, Any]:
        queries = {"last_day": {"ms": cost}, "rare": {"ms": cost}}
        return {"plant": {"view": {"us_per_row": cost}, "queries": {"days": days, "peak_mb": 300, "queries": queries}}}

    runs = figures(112, 300), figures(28, 100)
    assert list(targets.baseline_targets(*runs)) == [("plant view us_per_row / baseline", 3, 0.2)]
    assert list(targets.growth_targets(*runs)) == [
        ("plant 112 days, queries memory, MB", 300, pytest.approx(330)),
        ("plant 112 days, last_day, ms", 300, pytest.approx(115)),
        ("plant 112 days, rare, ms", 300, 400),
    ]


def test_halvings_are_compared_only_within_a_ladder() -> None:
    costs = [{"a": 1, "b": 20, "c": 80}, {"d": 900, "e": 1_800}]
    ladders = [{name: {"rare": {"ms": ms}} for name, ms in ladder.items()} for ladder in costs]
    assert worst_halvings(ladders) == {"rare": (4, "c")}
