"""Pushdown never changes a result, and EXPLAIN shows what it did."""

import math
import random
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.table_sql.execute import execution
from iotdb_cluster.table_sql.execute.engine import EngineConnection
from iotdb_cluster.tables.scans.interface import FragmentScan
from tests.support.memory_tables import MemoryTables
from tests.table_sql import random_queries


@pytest.fixture
def db() -> MemoryTables:
    rng, tables = random.Random(5), MemoryTables()
    for name, count in (("m", 150), ("n", 60)):
        tables.create(name, random_queries.COLUMNS, random_queries.random_rows(rng, count))
    return tables


@pytest.mark.slow
@pytest.mark.parametrize("streamed", [False, True])
def test_random_queries_agree_with_pushdown_on_and_off(db: MemoryTables, monkeypatch, streamed):
    if streamed:
        monkeypatch.setattr(execution, "READ_AHEAD_BYTES", 400)
    queries, with_rows = random_queries.Queries(random.Random(streamed)), 0
    for _ in range(80):
        text = queries.query()
        (header, pushed), (same_header, plain) = (
            db.query(text),
            db.query(text, pushdown=False),
        )
        assert header == same_header, text
        assert random_queries.same_rows(pushed, plain), text
        with_rows += bool(plain)
    assert with_rows > 40  # of 80


# fmt: off
PLANS = {
    "SELECT i FROM m WHERE time > 5 AND time < 1h AND site IN ('south', 'north') AND model LIKE 'A%' AND d > 0": [
        "columns: i", "time range: time >= 6 AND time <= 3599999",
        "device filter: site IN ('north', 'south') AND (model LIKE 'A%')", "row filter: (d > 0)",
        "value ranges: d [-1e-30, inf]",
    ],
    "WITH q AS (SELECT *, d + l AS x FROM m) SELECT i FROM q WHERE time = 7 OR time = 9": [
        "columns: i", "time range: time >= 7 AND time <= 9", "row filter: (time = 7 OR time = 9)",
    ],
    "SELECT d FROM m ORDER BY time DESC LIMIT 2 OFFSET 1": [
        "columns: time, d", "limit: last 3 rows of each device", "early stop: after the newest 3 rows",
    ],
    "SELECT d FROM m ORDER BY site, time LIMIT 2": [
        "columns: time, site, d", "limit: first 2 rows of each device", "early stop: after 2 rows in the order of site",
    ],
    "SELECT d FROM m WHERE i / l < 1 ORDER BY time LIMIT 2": [
        "columns: time, d", "row filter: (i / l < 1)", "early stop: after the oldest 2 rows",
    ],
    "SELECT date_bin(1h, time), site, count(d) FROM m GROUP BY 1, 2 ORDER BY 1 DESC LIMIT 5": [
        "early stop: after the newest 5 groups", "aggregates by site, 3600000ms window: rows, d (count)",
    ],
    "SELECT i FROM m ORDER BY d DESC LIMIT 2 OFFSET 1": ["columns: i, d", "limit: top 3 rows"],
    "WITH q AS (SELECT site, AVG(d) AS a FROM m GROUP BY 1) SELECT site FROM q WHERE a = (SELECT max(a) FROM q)": [
        "aggregates by site: rows, d (count, sum)",  # one scan, since two could round differently
    ],
    "SELECT DISTINCT site FROM m": ["latest values: time"],
    "SELECT min(time), max(time) FROM m": ["earliest and latest values: time"],
    "SELECT site, b, stddev(p) FROM (SELECT *, d * f AS p FROM m) GROUP BY 1, 2": [
        "aggregates by site, b: expressions over b, d, f",
    ],
    "SELECT mode(i) FROM m WHERE b": ["columns: i", "row filter: (b)"],
    "SELECT site, last(d), last_by(i, time) FROM m GROUP BY site": ["latest values: time, d, i"],
    "SELECT date_bin(1mo, time), avg(d), max(d), count(*) FROM m GROUP BY 1": [
        "aggregates by 1mo window: rows, d (count, sum, min, max)",
    ],
    "SELECT date_bin(1ms, time), avg(d) FROM m GROUP BY 1": ["aggregates by an expression: expressions over time, d"],
    "SELECT avg(d) FROM m WHERE i > 0": [
        "row filter: (i > 0)", "value ranges: i [-1e-30, inf]", "aggregates: expressions over d, i",
    ],
    "SELECT i FROM m WHERE d BETWEEN 2 AND 5 AND 3 > d AND (i < 1 OR l > 2)": [
        "columns: i", "row filter: (d BETWEEN 2 AND 5) AND (3 > d) AND (i < 1 OR l > 2)", "value ranges: d [2, 3]",
    ],
    "SELECT 1 FROM m LEFT JOIN n USING (time) WHERE m.time < 9 AND n.site = 'x'": [
        "columns: time", "time range: time <= 8",
        "columns: time", "time range: time <= 8", "device filter: site IN ('x')",
    ],
    "SELECT 1 FROM m ASOF JOIN n ON m.time > n.time WHERE n.time > 9": ["columns: time", "columns: time"],
    "SELECT i FROM m WHERE CAST(unit AS INT32) > 1": [
        "columns: unit, i", "device filter: (CAST(unit AS INT32) > 1)",
    ],
    "SELECT /*+ NO_PUSHDOWN */ count(*) FROM m WHERE time > 5": ["columns: time"],
}
# fmt: on


@pytest.mark.parametrize("text", PLANS)
def test_explain_shows_what_is_pushed_down(db: MemoryTables, text):
    header, lines = db.query(f"EXPLAIN {text}")
    assert header == ["distribution plan:TEXT"]
    assert [line.removeprefix("  Pushed ") for (line,) in lines if "Pushed" in line] == PLANS[text]


@pytest.mark.parametrize(
    "order", ["d DESC", "d NULLS FIRST", "site DESC, abs(i)", "nine, f", "d + (SELECT max(i) FROM n)"]
)
@pytest.mark.parametrize("condition", ["true", "l > 0", "i IN (SELECT i FROM n)", "diff(i) > 0"])
def test_top_rows_are_the_first_rows_of_the_whole_result(db: MemoryTables, order, condition):
    text = f"SELECT time, site, unit, 9 AS nine FROM m WHERE {condition} ORDER BY {order}, time, site, unit"
    assert db.query(f"{text} LIMIT 4 OFFSET 2")[1] == db.query(text, pushdown=False)[1][2:6] != []


@pytest.mark.parametrize(
    "select", ["time, site, unit, diff(i)", "time, site, unit, counter_diff(abs(i), strict => false)"]
)
def test_a_shared_cte_keeps_its_row_order_and_devices(db: MemoryTables, select):
    rows = "(SELECT * FROM m ORDER BY time DESC, site, unit LIMIT 60)"
    text = f"SELECT {select} FROM {{0}} WHERE time > (SELECT min(time) FROM {{0}}) ORDER BY 1, 2, 3"
    assert db.query(f"WITH q AS {rows} {text.format('q')}") == db.query(text.format(rows))


CHART_ROWS = [(-3, "a", 1), (4, "a", 2), (5, "a", 5), (14, "a", None), (25, "a", 7), (6, "b", 9)]
CHART = "SELECT date_bin(10ms, time, 2) AS t, {} FROM c WHERE time > -4 AND time < 30 AND {} GROUP BY 1 {}"


@pytest.mark.parametrize(
    ("parts", "rows", "uses_duckdb"),
    [
        (("avg(v), count(v)", "k = 'a'", "ORDER BY t"), [(-8, 1, 1), (2, 3.5, 2), (12, None, 0), (22, 7, 1)], False),
        (("last(v), count(*)", "k = 'a'", ""), [(-8, 1, 1), (2, 5, 2), (12, None, 1), (22, 7, 1)], False),
        (("min(v), min(v), max(time), sum(v)", "k = 'b'", ""), [(2, 9, 9, 6, 9)], False),
        (("max(v)", "k IN ('a', 'b')", "ORDER BY t"), [(-8, 1), (2, 9), (12, None), (22, 7)], False),
        (("last(v)", "k IN ('a', 'b')", "ORDER BY t"), [(-8, 1), (2, 9), (12, None), (22, 7)], True),
        (("max(v)", "k = 'a'", "ORDER BY t DESC"), [(22, 7), (12, None), (2, 5), (-8, 1)], False),
        (("max(v)", "k = 'a'", "ORDER BY t LIMIT 1"), [(-8, 1)], False),
        (("max(v)", "k = 'a'", "HAVING max(v) > 5"), [(22, 7)], False),
        (("max(v)", "k = 'a'", "FILL METHOD PREVIOUS"), [(-8, 1), (2, 5), (12, 5), (22, 7)], True),
        (("max(v) + 1", "k = 'b'", ""), [(2, 10)], True),
        (("max(k)", "k = 'b'", ""), [(2, "b")], True),
        (("max(v)", "k = 'a' AND v > 5", ""), [(22, 7)], True),
        (("max(v)", "k = 'none'", ""), [], False),
        (("max(v)", "k = 'none'", "ORDER BY t"), [], False),
    ],
)
def test_simple_window_aggregates_bypass_duckdb(parts, rows, uses_duckdb):
    db = MemoryTables().create("c", "k STRING TAG, v INT32", CHART_ROWS)
    with patch.object(EngineConnection, "start", autospec=True, side_effect=EngineConnection.start) as start:
        header, pushed = db.query(CHART.format(*parts))
    assert (pushed, start.called) == (rows, uses_duckdb)
    assert header == db.query(CHART.format(*parts), pushdown=False)[0]


@pytest.mark.parametrize(
    ("columns", "order", "uses_duckdb"),
    [
        ("k, j, avg(v), last(v), count(*)", "", False),
        ("j, sum(v), min(v)", "", False),
        ("j, last(v)", "", True),
        ("upper(k), j, max(v)", "", True),
        ("k, j, max(v)", "ORDER BY 1", True),
    ],
)
def test_windows_by_tag_are_streamed_without_duckdb(monkeypatch, columns, order, uses_duckdb):
    monkeypatch.setattr(execution, "READ_AHEAD_BYTES", 1)
    rows = [(time, k, j, time % 5 or None) for time in range(-30, 30, 7) for k in "aA" for j in ("x", "", None)]
    db = MemoryTables().create("c", "k STRING TAG, j STRING TAG, v INT32", rows)
    text = f"SELECT date_bin(10ms, time, 2), {columns} FROM c WHERE time BETWEEN -25 AND 25 GROUP BY ALL {order}"
    with patch.object(EngineConnection, "start", autospec=True, side_effect=EngineConnection.start) as start:
        header, pushed = db.query(text)
    plain_header, plain = db.query(text, pushdown=False)
    assert (header, sorted(pushed, key=repr), start.called) == (plain_header, sorted(plain, key=repr), uses_duckdb)


def test_date_bin_below_minimum_timestamp_reports_overflow():
    db = MemoryTables().create("c", "k STRING TAG, v INT32", [(INT64_MIN + 1, "a", 1)])
    with pytest.raises(CallerError, match="numeric overflow"):
        db.query("SELECT date_bin(1d, time), max(v) FROM c GROUP BY 1")


def test_explain_analyze_counts_what_was_read(db: MemoryTables):
    rows = [row for row in db.rows["m"] if row["site"] == "north" and row["time"] >= 0 and row["b"]]
    lines = [
        line
        for (line,) in db.query(
            "EXPLAIN ANALYZE SELECT i FROM m WHERE site = 'north' AND time >= 0 AND b AND i > (SELECT -99)"
        )[1]
    ]
    assert lines[-3:] == [
        f"  Devices selected: {len({row['unit'] for row in db.rows['m'] if row['site'] == 'north'})}",
        f"  Rows read: {len(rows)}",
        f"Rows: {sum(row['i'] is not None for row in rows)}",
    ]
    assert {(type(request), request.low) for request in db.requests} == {(FragmentScan, 0)}


@pytest.mark.parametrize(
    "values",
    [
        [],
        [3.5],
        [0.1] * 7,
        [1e9 + n % 5 for n in range(40)],
        [1, math.nan, 2],
        [1, math.inf, 2],
        [math.nan],
        [None, 2, 5],
    ],
)
def test_pushed_down_variance_and_covariance_match_single_pass(values):
    rows = [(time, f"k{time % 3}", value, None if time == 4 else time * time) for time, value in enumerate(values)]
    db = MemoryTables().create("c", "k STRING TAG, x DOUBLE, y INT32", rows)
    calls = "variance(x), var_pop(x), stddev(x), stddev_pop(x), corr(x, y), covar_pop(x, y), covar_samp(y, x)"
    (pushed,), (plain,) = (
        db.query(f"SELECT {calls}, count(DISTINCT k) FROM c", pushdown=on)[1] for on in (True, False)
    )
    assert pushed == tuple(cell and pytest.approx(cell, rel=1e-6, nan_ok=True) for cell in plain)


def test_filtered_out_rows_cause_no_division_by_zero():
    rows = [(1, "a", 0), (2, "b", 5)]
    db = MemoryTables().create("c", "k STRING TAG, v INT32", rows)
    assert db.query("SELECT sum(10 / v) FROM c WHERE k || 'x' = 'bx'")[1] == [(2,)]
    assert db.query("SELECT k FROM (SELECT k, 10 / v AS q FROM c WHERE v <> 0) WHERE q > 1")[1] == [("b",)]
    with pytest.raises(CallerError, match="division by zero"):
        db.query("SELECT sum(10 / v) FROM c")
