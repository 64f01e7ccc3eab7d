"""Pushdown of tree queries to the data groups, early termination, and how EXPLAIN reports both."""

from __future__ import annotations

import math
from collections import Counter
from random import Random
from typing import Any

import pytest

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.query.requests import Aggregate, PointRequest, Scan
from tests.query.engine import table
from tests.query.naive_database import NaiveDatabase

METERS, TIMES = 6, range(0, 2_000, 10)


def amps(meter: int, time: int) -> float:
    return (meter + time) % 7 + 0.1


@pytest.fixture
def grid() -> NaiveDatabase:
    database = NaiveDatabase(batch_rows=1_000, wire=True)
    for meter in range(METERS):
        for name, factor in (("amps", 1), ("volts", 3)):
            path = database.create(f"root.grid.m{meter}.{name}", DataType.DOUBLE).path
            database.points[path] = {time: factor * amps(meter, time) for time in TIMES}
    return database


def spans(database: NaiveDatabase) -> list[tuple[int, int]]:
    return [request.span for request in database.requests if isinstance(request, Scan | Aggregate)]


@pytest.mark.parametrize(("source", "align"), [("m0", ""), ("*", "ALIGN BY DEVICE")])
def test_expression_aggregates_are_pushed_down(grid: NaiveDatabase, source: str, align: str) -> None:
    text = f"SELECT sum(volts * amps) FROM root.grid.{source} WHERE amps > 3 {align}"
    assert [row[-1] for row in table(grid, text)] == [
        math.fsum(3 * value * value for time in TIMES if (value := amps(meter, time)) > 3)
        for meter in range(METERS if align else 1)
    ]
    assert [type(request) for request in grid.requests if isinstance(request, PointRequest)] == [Aggregate]


@pytest.mark.parametrize(("source", "align"), [("m0", ""), ("*", "ALIGN BY DEVICE")])
def test_a_condition_is_not_evaluated_at_excluded_times(grid: NaiveDatabase, source: str, align: str) -> None:
    grid.points["root.grid.m0.amps"][500] = 1e30
    text = f"SELECT count(amps) FROM root.grid.{source} WHERE time != 500 AND CAST(amps AS INT32) >= 0 {align}"
    assert [row[-1] for row in table(grid, text)] == [len(TIMES) - 1] * (METERS if align else 1)


def test_a_condition_on_another_device_is_not_pushed(grid: NaiveDatabase) -> None:
    rows = table(grid, "SELECT sum(m0.amps) FROM root.grid WHERE m1.amps > 3")
    assert rows[0][-1] == math.fsum(amps(0, time) for time in TIMES if amps(1, time) > 3)


@pytest.mark.parametrize(
    "text",
    [
        "amps FROM root.grid.* ORDER BY TIME {} LIMIT 20 ALIGN BY DEVICE",
        "amps FROM root.grid.* WHERE volts > 15 ORDER BY TIME {} LIMIT 6 ALIGN BY DEVICE",
        "avg(amps) FROM root.grid.* GROUP BY ([0, 2000), 20ms) ORDER BY TIME {} LIMIT 20 ALIGN BY DEVICE",
        "avg(amps) FROM root.grid.m0 GROUP BY ([0, 2000), 5ms) HAVING count(amps) > 0 ORDER BY TIME {} LIMIT 3",
        "avg(amps) FROM root.grid.* GROUP BY ([0, 2000), 20ms), LEVEL = 1 ORDER BY TIME {} LIMIT 3",
        "avg(amps) FROM root.grid.* GROUP BY ([0, 2000), 20ms), TAGS(site) ORDER BY TIME {} LIMIT 3",
    ],
)
@pytest.mark.parametrize("order", ["ASC", "DESC"])
def test_order_by_time_with_limit_reads_only_one_end_of_the_time_range(
    grid: NaiveDatabase, text: str, order: str
) -> None:
    rows = table(grid, f"SELECT {text.format(order)}")
    assert spans(grid)
    assert all(high < 300 if order == "ASC" else low > 1_700 for low, high in spans(grid))
    head, _, tail = text.format(order).partition("LIMIT ")
    limit, _, align = tail.partition(" ")
    assert rows == table(grid, f"SELECT {head} {align}")[: int(limit)]


def test_device_without_recent_points_does_not_widen_a_newest_first_scan(grid: NaiveDatabase) -> None:
    grid.points["root.grid.m3.amps"] = {0: 1.0}
    rows = table(grid, f"SELECT amps FROM root.grid.* ORDER BY TIME DESC LIMIT {METERS} ALIGN BY DEVICE")
    assert [row[0] for row in rows] == [1_990] * (METERS - 1) + [1_980]
    assert min(spans(grid))[0] > 1_900


@pytest.mark.parametrize("seed", range(30))
def test_order_by_time_with_limit_is_correct_for_irregular_devices(seed: int) -> None:
    random, database = Random(seed), NaiveDatabase(wire=True)
    rows: list[tuple[Any, ...]] = []
    for device in ("root.a.d1", "root.a.d2", "root.b.d1", "root.b.d2"):
        database.create(f"{device}.v", DataType.INT32)
        starts = random.choices([INT64_MIN, -(10**9), -5, 0, 10**15, INT64_MAX - 9], k=random.choice([0, 1, 5, 30]))
        points = database.points[f"{device}.v"] = {
            start + random.randrange(10): random.randrange(9) for start in starts
        }
        rows += [(time, device.encode(), value) for time, value in points.items()]
    for order in ("ASC", "DESC"):
        limit, least = random.choice([1, 2, 4, 15, 200]), random.choice([0, 0, 7])
        expected = sorted((row for row in rows if row[2] >= least), key=lambda row: row[0], reverse=order == "DESC")
        text = f"SELECT v FROM root.** WHERE v >= {least} ORDER BY TIME {order} LIMIT {limit} ALIGN BY DEVICE"
        assert table(database, text) == expected[:limit]


def explain(database: NaiveDatabase, text: str) -> list[str]:
    return [line.decode() for _, line in table(database, f"EXPLAIN {text}", CURRENT_DIALECT)]


def test_explain_shows_the_plan_and_analyze_adds_counters(grid: NaiveDatabase, monkeypatch: pytest.MonkeyPatch) -> None:
    text = "SELECT avg(volts * amps) FROM root.grid.* WHERE amps > 3 AND time >= 5 ALIGN BY DEVICE"
    plan = explain(grid, text)
    assert plan == [
        "Columns: Device, avg(volts * amps)",
        "Plan: aligned by device, by measurement set",
        "Device Chunks",
        "  - devices: 6, measurement sets: 1",
        "  - time: [5, inf]",
        "  - filter at the data groups: amps > 3 & Time >= 5",
        "  - aggregate at the data groups: avg(volts * amps)",
    ]
    assert not spans(grid)
    monkeypatch.setattr(grid, "on_ReadCounters", lambda _: Counter(pages_skipped=9, shards_read=2, pages_read=1))
    assert explain(grid, f"ANALYZE {text}") == [*plan, "Pages: 1 read, 9 skipped", "Shards: 2 read", "Rows: 6"]


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("mode(amps) FROM root.grid.m0", "- aggregate at the coordinator: mode(root.grid.m0.amps)"),
        ("count(amps) FROM root.grid.m0 WHERE amps > 1", "- filter at the data groups: root.grid.m0.amps > 1"),
        ("m0.amps FROM root.grid WHERE m1.amps > 1", "- filter at the coordinator: root.grid.m1.amps > 1"),
        ("amps FROM root.grid.* ORDER BY TIME DESC LIMIT 3 ALIGN BY DEVICE", "- newest first, stops after 3 rows"),
        ("count(amps) FROM root.grid.* GROUP BY LEVEL = 1", "Plan: aggregates merged by level, by measurement set"),
        ("LAST * FROM root.grid.*", "- series: 12"),
    ],
)
def test_explain_shows_where_filters_and_aggregates_run(grid: NaiveDatabase, text: str, line: str) -> None:
    assert line in map(str.strip, explain(grid, f"SELECT {text}"))
