"""Queries over many devices, against a direct computation and against the plans that read series by series."""

from __future__ import annotations

import math
from collections import Counter
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.dialects import V1_0
from iotdb_cluster.query import QueryContext, drive, prepare, requests
from iotdb_cluster.query.devices.series_reads import read_states
from iotdb_cluster.query.functions.registry import AGGREGATES
from iotdb_cluster.query.planner import choice, compiler, device_chunks, last_rows, merged_states
from iotdb_cluster.query.planner.matching import format_devices
from iotdb_cluster.query.shard_reads import pushdown
from iotdb_cluster.query.shard_reads import rows as part_rows
from iotdb_cluster.schema.java_columns import java_column
from iotdb_cluster.schema.javatext import java_text
from iotdb_cluster.sql import ParseContext, parse
from iotdb_cluster.sql.names import display_path
from tests.query import naive_points
from tests.query.engine import table
from tests.query.fleet_database import FleetDatabase, reference_plans

WINDOWS, SLIDING, GAPS = (
    "GROUP BY ([10, 290), 70ms)",
    "GROUP BY ((0, 200], 90ms, 40ms)",
    "GROUP BY ([0, 300), 20ms, 110ms)",
)
BY_DEVICE = f"""
SELECT * FROM root.**
SELECT alpha, b FROM root.a.*, root.b.north.*, root.a.d1*
SELECT a + b, note, a FROM root.** WHERE time > 20 AND time != 100 AND (a > 0 OR b IS NULL)
SELECT b FROM root.** WHERE note LIKE 'o%' OR r BETWEEN 1 AND 5 OR time < 30
SELECT a, note FROM root.** WHERE note LIKE 'o%' OR note = '' OR note LIKE '%a_%'
SELECT count(b) FROM root.** WHERE note IN ('ok', 'hot') AND note LIKE '_%'
SELECT r FROM root.** WHERE r IN (1.25, 2) OR CASE WHEN flag THEN r ELSE 0 END > CAST(b AS DOUBLE)
SELECT a FROM root.** WHERE time > 50 AND time < 20
SELECT * FROM root.** LIMIT 7 OFFSET 30 SLIMIT 3 SOFFSET 1
SELECT a, note FROM root.** ORDER BY DEVICE DESC, TIME DESC LIMIT 90
SELECT a, b FROM root.** WHERE a > -5 ORDER BY TIME DESC, DEVICE LIMIT 5
SELECT note FROM root.** ORDER BY TIME LIMIT 9
SELECT note FROM root.** ORDER BY note DESC NULLS FIRST, TIME LIMIT 20
SELECT b FROM root.** ORDER BY b * b DESC, TIME LIMIT 12 OFFSET 2
SELECT a, b FROM root.** FILL(LINEAR)
SELECT count(*), first_value(*), last_value(note), min_time(a), time_duration(b) FROM root.**
SELECT sum(a), avg(r), extreme(b), max_value(c), min_value(r) FROM root.** WHERE time < 90 OR time > 140
SELECT count(a), sum(b) FROM root.** WHERE time > 50 AND time < 20
SELECT count(*) FROM root.**
SELECT avg(a) FROM root.** WHERE time >= 5 ORDER BY avg(a) DESC LIMIT 4
SELECT __endTime, count(*), sum(n), last_value(note) FROM root.** {WINDOWS}
SELECT count(a), max_time(b) FROM root.** WHERE b > 0 OR time IN (5, 10, 15) {GAPS} ORDER BY DEVICE, TIME DESC
SELECT avg(a), first_value(note), count(b) FROM root.** WHERE time != 50 {SLIDING}
SELECT sum(a) / count(b) FROM root.** {WINDOWS} HAVING count(b) > 1 FILL(PREVIOUS) LIMIT 25
SELECT stddev(a), mode(b), max_by(note, b), sum(a * 2), min_time(b) FROM root.** WHERE time > 7
SELECT var_pop(a), count_if(flag, 2), last_value(b + 1) FROM root.** WHERE b < 8 {WINDOWS}
SELECT variance(b), max_value(b) FROM root.** {SLIDING}
SELECT avg(a * b), sum(r + 1), last_value(CAST(b AS TEXT)), count(a) FROM root.** WHERE b < 8 {WINDOWS}
SELECT sum(CASE WHEN a > 0 THEN 1 ELSE 0 END), count(b), max_value(a + time), count(* IS NULL) FROM root.**
SELECT count(a) FROM root.** WHERE time % 2 = 0
SELECT abs(a), note FROM root.** WHERE a > 7 AND time != 280 ORDER BY TIME DESC, a LIMIT 9 OFFSET 2
SELECT * FROM root.** WHERE time < 250 ORDER BY TIME DESC LIMIT 100
SELECT b FROM root.** WHERE time > 30 ORDER BY TIME, DEVICE DESC LIMIT 1000
SELECT avg(a), mode(b) FROM root.** {WINDOWS} ORDER BY TIME DESC LIMIT 35
SELECT sum(b) FROM root.** GROUP BY ([0, 400), 10ms) HAVING count(b) > 0 ORDER BY TIME DESC LIMIT 25
SELECT count(b) FROM root.** {SLIDING} ORDER BY TIME DESC LIMIT 9
SELECT count(b) FROM root.** {WINDOWS} ORDER BY DEVICE, TIME DESC LIMIT 2 OFFSET 1
SELECT count_time(*) FROM root.** {GAPS}
SELECT DIFF(a), b FROM root.** WHERE time > 20 ORDER BY DEVICE, TIME DESC
SELECT DIFFERENCE(b), TOP_K(a, 'k'='2') FROM root.** WHERE b > -7
SELECT sum(DIFF(b)), count(a) FROM root.** {WINDOWS}
SELECT count(a), last_value(b) FROM root.** GROUP BY SESSION(30ms)
SELECT sum(b) FROM root.** GROUP BY COUNT(b, 3) ORDER BY TIME DESC LIMIT 6
""".strip().splitlines()
OTHERS = f"""
SELECT LAST * FROM root.**
SELECT LAST note, alpha, a FROM root.b.**, root.a.* WHERE time >= 200 LIMIT 20 OFFSET 3
SELECT LAST ** FROM root WHERE time < 120 OR time = 200
SELECT LAST * FROM root.** ORDER BY TIME DESC, TIMESERIES DESC LIMIT 15
SELECT count(*) FROM root.** GROUP BY LEVEL = 1
SELECT count(a), count(*) FROM root.** WHERE time < 250 GROUP BY LEVEL = 2
SELECT count(**), sum(b), avg(r) FROM root.b, root.a WHERE time > 30 AND time != 200 GROUP BY LEVEL = 2
SELECT count(a), max_value(a), max_time(*) FROM root.** {WINDOWS}, LEVEL = 0, 3 ORDER BY TIME DESC
SELECT first_value(b), last_value(note), sum(alpha) FROM root.b.*, root.a.* {SLIDING}, LEVEL = 0
SELECT sum(a) / count(a) FROM root.a.* {GAPS}, LEVEL = 1 HAVING count(b) > 2
SELECT count(a) FROM root.a.*, root.b.*, root.a.none {GAPS}, LEVEL = 0 HAVING count(b) > 2
SELECT min_value(b) FROM root.** GROUP BY LEVEL = 1, 2 SLIMIT 3 SOFFSET 2
SELECT count(*), last_value(a), count(b) FROM root.b.**, root.a.** WHERE time > 10
SELECT avg(alpha), min_time(*) FROM root.** {SLIDING} ORDER BY TIME DESC LIMIT 3 SLIMIT 30 SOFFSET 4
SELECT avg(a * 2), first_value(-b), count(a) FROM root.** {SLIDING}, LEVEL = 1
SELECT count(*), last_value(*) FROM root.b.d11 WHERE time != 100 AND (a > 0 OR b > 0) {GAPS}
SELECT max_value(*.a), sum(d1*.a), count(*.*), last_value(d2*.a) FROM root.a GROUP BY LEVEL = 1
SELECT count(a IS NULL), sum(b + 1) FROM root.b.*
SELECT count(alpha), max_time(b) FROM root.b.d1*, root.*.north.*, root.b.d11
SELECT count(*), avg(a), last_value(b) FROM root.** GROUP BY TAGS(site)
SELECT sum(b), first_value(note) FROM root.b.**, root.a.** {WINDOWS}, TAGS(site)
""".strip().splitlines()
STATEMENTS = [*(f"{text} ALIGN BY DEVICE" for text in BY_DEVICE), *OTHERS]


@pytest.fixture(scope="module")
def database(tmp_path_factory: pytest.TempPathFactory) -> FleetDatabase:
    return FleetDatabase(tmp_path_factory.mktemp("fleet"), seed=1, devices=30)


@pytest.fixture(scope="module")
def nested_database(tmp_path_factory: pytest.TempPathFactory) -> FleetDatabase:
    """Return a database whose devices sort differently from the paths of their series."""
    named = [f"root.a.z.{name}" for name in ("d", "d-1", "d.ab", "d1")]
    return FleetDatabase(tmp_path_factory.mktemp("nested"), seed=1, devices=3, named=named)


def header(database: FleetDatabase, text: str, **context: Any) -> Any:
    settings = QueryContext(dialect=V1_0, **context)
    return drive(prepare(parse(text, ParseContext(), V1_0), settings), database.respond).header


def kinds_requested(database: FleetDatabase, text: str) -> tuple[list[tuple[Any, ...]], Counter[type]]:
    database.requests.clear()
    return table(database, text), Counter(map(type, database.requests))


def assert_same(rows: list[tuple[Any, ...]], expected: list[tuple[Any, ...]], text: str) -> None:
    assert len(rows) == len(expected)
    for row, wanted in zip(rows, expected, strict=True):
        # Variances depend on how their points are batched; everything else is exact.
        assert row == (pytest.approx(wanted, abs=1e-9) if "var" in text or "stddev" in text else wanted)


@pytest.mark.slow
@pytest.mark.parametrize("text", STATEMENTS)
def test_multi_device_plans_match_series_by_series_plans(
    database: FleetDatabase, text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(choice, "WIDE_SERIES_MIN", 5)
    with reference_plans():
        expected, expected_header = table(database, text), header(database, text)
    assert expected or "time < 20" in text or "none" in text
    assert header(database, text) == expected_header
    rows, requested = kinds_requested(database, text)
    assert_same(rows, expected, text)
    assert requested[requests.MatchSets] + requested[requests.MatchSeries] == 1
    point_requests = {requests.ReadPages, requests.OpenScan, requests.Aggregate, requests.Latest}
    assert requested.keys() & point_requests or "time < 20" in text
    # Small responses and chunks: pages are cut, and one device has more rows than fit.
    monkeypatch.setattr(device_chunks, "SCAN_BATCH_BYTES", 1_000)
    monkeypatch.setattr(device_chunks, "CHUNK_DEVICES_MAX", 7)
    monkeypatch.setattr(merged_states, "CHUNK_DEVICES_MAX", 7)
    monkeypatch.setattr(last_rows, "CHUNK_SERIES_MAX", 11)
    monkeypatch.setattr(part_rows, "SLICE_CELLS", 100)
    monkeypatch.setattr("iotdb_cluster.query.aggregation.device_states.SORTED_ROWS_MIN", 1)
    monkeypatch.setattr(pushdown, "has_long_history", lambda read: np.array([name[-1] == "5" for name in read.devices]))
    assert_same(table(database, text), expected, text)


@pytest.mark.parametrize(
    "text",
    [
        "SELECT count(*), max_time(a) FROM root.**",
        "SELECT count(*) FROM root.a.z.** SLIMIT 3 SOFFSET 1",
        "SELECT count(*) FROM root.a.z.*, root.a.z.**",
    ],
)
def test_wide_aggregation_plan_returns_the_same_columns_as_the_regular_plan(
    nested_database: FleetDatabase, text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with reference_plans():
        expected = header(nested_database, text), table(nested_database, text)
    monkeypatch.setattr(choice, "WIDE_SERIES_MIN", 2)
    rows, _ = kinds_requested(nested_database, text)
    assert (header(nested_database, text), rows) == expected


def points_of(database: FleetDatabase, measurement: str) -> dict[bytes, dict[int, Any]]:
    series = sorted((info.device, path) for path, info in database.series.items() if info.measurement == measurement)
    return {display_path(device).encode(): database.visible(path) for device, path in series}


def test_value_filter_over_many_devices_uses_one_scan(database: FleetDatabase) -> None:
    rows, requested = kinds_requested(database, "SELECT a FROM root.** WHERE time > 9 AND a > 4.5 ALIGN BY DEVICE")
    assert rows == [
        (time, device, value)
        for device, points in points_of(database, "a").items()
        for time, value in points.items()
        if time > 9 and value > 4.5
    ]
    assert requested == {requests.MatchSets: 1, requests.ReadPages: 1}


def test_sums_by_device_and_window_are_exact(database: FleetDatabase) -> None:
    rows, requested = kinds_requested(database, "SELECT sum(a) FROM root.** GROUP BY ([0, 300), 150ms) ALIGN BY DEVICE")
    windows = [
        (start, device, [value for time, value in points.items() if start <= time < start + 150])
        for device, points in points_of(database, "a").items()
        for start in (0, 150)
    ]
    assert rows == [(start, device, math.fsum(values) if values else None) for start, device, values in windows]
    assert requested == {requests.MatchSets: 1, requests.Aggregate: 1}


def test_last_and_count_over_all_series_match_the_stored_points(database: FleetDatabase) -> None:
    visible = {path: points for path in database.series if (points := database.visible(path))}
    expected = {
        (max(points), display_path(path), java_text(points[max(points)], database.series[path].type))
        for path, points in visible.items()
    }
    rows, _ = kinds_requested(database, "SELECT LAST * FROM root.**")
    assert sorted((time, name.decode(), value.decode()) for time, name, value, _ in rows) == sorted(expected)
    ((_, *counts),), _ = kinds_requested(database, "SELECT count(*) FROM root.** GROUP BY LEVEL = 0")
    assert sum(counts) == sum(map(len, visible.values()))


@pytest.mark.parametrize("align", ["", "ALIGN BY DEVICE"])
def test_functions_of_whole_series_are_refused_in_where(database: FleetDatabase, align: str) -> None:
    with pytest.raises(CallerError, match="cannot be used in WHERE"):
        table(database, f"SELECT a FROM root.a.* WHERE DIFFERENCE(a) > 0 {align}")


def test_align_by_device_with_a_small_limit_scans_few_devices(database: FleetDatabase) -> None:
    rows, _ = kinds_requested(database, "SELECT * FROM root.** LIMIT 2 ALIGN BY DEVICE")
    scans = [request for request in database.requests if isinstance(request, requests.ReadPages)]
    assert len(rows) == 2
    assert sum(len(part.devices) for request in scans for part in request.parts) <= 10


def test_path_limits_count_result_columns_and_suggest_align_by_device(
    database: FleetDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert len(table(database, "SELECT count(*) FROM root.a.* GROUP BY LEVEL = 1", series_max=2)[0]) == 2
    with pytest.raises(CallerError, match=r"Too many paths.*ALIGN BY DEVICE"):
        table(database, "SELECT * FROM root.a.*", series_max=2)
    expected = table(database, "SELECT * FROM root.** SLIMIT 2")
    monkeypatch.setattr(choice, "WIDE_SERIES_MIN", 5)
    monkeypatch.setattr(compiler, "EXPANSIONS_MAX", 10)
    assert table(database, "SELECT * FROM root.** SLIMIT 2") == expected
    assert table(database, "SELECT count(*) FROM root.**")
    with pytest.raises(CallerError, match="use ALIGN BY DEVICE"):
        table(database, "SELECT * FROM root.**")


@pytest.mark.parametrize(
    "needs", [requests.Needs.COUNT, requests.Needs.SUM | requests.Needs.EXTREMES | requests.Needs.ENDS]
)
def test_aggregate_request_batches_devices_and_matches_the_naive_result(
    database: FleetDatabase, needs: requests.Needs
) -> None:
    series = [info for info in database.select("root.a.**") if info.type.is_numeric]
    starts, ends = np.array([0, 150]), np.array([99, 299])
    arguments = series, [needs] * len(series), starts, ends
    expected = drive(read_states(*arguments), lambda request: naive_points.aggregate(database.points, request))
    states = drive(read_states(*arguments), database.respond)
    assert len(database.requests[-1].parts) < len({info.device for info in series})
    for function in ("count", "max_time", *(("sum", "min_value", "last_value") if needs else ())):
        assert [AGGREGATES[function.upper()].finish(state).tolist() for state in states] == [
            AGGREGATES[function.upper()].finish(state).tolist() for state in expected
        ]


@pytest.mark.parametrize("names", [["a", "d_1"], ["d-1", "12", "1a", "a b.é", "温度.7"], ['"a.b"', "1"]])
def test_names_of_many_devices_are_quoted_like_single_ones(names: list[str]) -> None:
    devices = [f"root.sg.{name}" for name in names]
    assert format_devices(devices).tolist() == [display_path(device).encode() for device in devices]


@pytest.mark.parametrize("kind", [DataType.FLOAT, DataType.DOUBLE, DataType.INT64, DataType.INT32])
def test_vectorized_number_formatting_matches_scalar_formatting(kind: DataType) -> None:
    random = np.random.default_rng(1)
    values = np.frombuffer(random.bytes(2_000 * kind.width), kind.dtype)
    if values.dtype.kind == "f":
        edges = [0.0, -0.0, 1e-3, 9.99e-4, 1e7, 9999999.0, np.nan, np.inf, -np.inf, 5e-324, 1e-45, 1e23]
        decimals = random.uniform(-1, 1, 2_000).round(3) * 10.0 ** random.integers(-8, 18, 2_000)
        values = np.concatenate([values, np.array([*edges, *decimals, *2.0 ** np.arange(-149, 127)], kind.dtype)])
    assert java_column(values, kind).tolist() == [java_text(value, kind).encode() for value in values.tolist()]
