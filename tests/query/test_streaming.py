"""FILL, ORDER BY, series functions and scans give the right rows however their input is cut into batches."""

from __future__ import annotations

from itertools import groupby
from random import Random
from typing import Any

import pytest

from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.dialects import V0_13
from iotdb_cluster.query.budget import MemoryAccount
from tests.query.engine import table
from tests.query.naive_database import NaiveDatabase

Rows = list[tuple[Any, ...]]


def sparse(seed: int) -> NaiveDatabase:
    """Return a database of two devices whose series have long gaps, start late or end early."""
    random, database = Random(seed), NaiveDatabase(interval=70, batch_rows=4)
    for device in ("d1", "d2"):
        for name, times in {"a": range(200), "b": range(60, 200), "c": range(90), "e": range(200)}.items():
            database.create(f"root.f.{device}.{name}", DataType.DOUBLE)
            for time in random.sample(times, 50 if name == "a" else 4):
                database.put(f"root.f.{device}.{name}", time, float(random.randrange(100)))
    return database


def naive_fill(rows: Rows, linear: bool) -> Rows:
    """Fill each null between two values, by linear interpolation or with the earlier value."""

    def cell(row: int, column: int) -> Any:
        before = [other for other in rows[:row] if other[column] is not None]
        after = [other for other in rows[row:] if other[column] is not None]
        if rows[row][column] is not None or not before or not after:
            return rows[row][column]
        low, high = before[-1], after[0]
        share = (rows[row][0] - low[0]) / (high[0] - low[0]) if linear else 0
        return low[column] + (high[column] - low[column]) * share

    return [tuple(cell(row, column) for column in range(len(rows[0]))) for row in range(len(rows))]


@pytest.mark.parametrize("buffered", [1, 5_000, 1 << 25])
@pytest.mark.parametrize(
    ("select", "suffix"),
    [
        ("SELECT * FROM root.f.*", ""),
        ("SELECT * FROM root.f.* ORDER BY time DESC", ""),
        ("SELECT a, b, c FROM root.f.d1 WHERE time > 9 AND (a > 20 OR a IS NULL)", ""),
        ("SELECT diff(a), diff(b), c * 2 FROM root.f.d1", ""),
        ("SELECT avg(a), avg(b), avg(c) FROM root.f.d1 GROUP BY ([0, 200), 3ms)", ""),
        ("SELECT a, b, c FROM root.f.d1", "ALIGN BY DEVICE"),
    ],
)
def test_linear_fill_is_correct_for_any_buffer_size(
    monkeypatch: pytest.MonkeyPatch, buffered: int, select: str, suffix: str
) -> None:
    monkeypatch.setattr("iotdb_cluster.query.operators.fill.BUFFERED_BYTES_MAX", buffered)
    monkeypatch.setattr("iotdb_cluster.query.operators.states.WINDOWS_MAX", 5)
    database = sparse(buffered)
    expected = naive_fill(table(database, f"{select} {suffix}"), linear=True)
    assert table(database, f"{select} FILL(LINEAR) {suffix}") == expected
    assert table(database, f"{select} FILL(LINEAR) LIMIT 9 {suffix}") == expected[:9]


@pytest.mark.parametrize("buffered", [1, 1 << 25])
@pytest.mark.parametrize(
    "order", ["", "ORDER BY DEVICE DESC, TIME DESC", "ORDER BY TIME", "ORDER BY TIME DESC LIMIT 30"]
)
@pytest.mark.parametrize("method", ["PREVIOUS", "LINEAR"])
def test_fill_takes_no_value_from_another_device(
    monkeypatch: pytest.MonkeyPatch, buffered: int, order: str, method: str
) -> None:
    monkeypatch.setattr("iotdb_cluster.query.operators.fill.BUFFERED_BYTES_MAX", buffered)
    database = sparse(buffered)
    database.create("root.f.d15.a", DataType.DOUBLE)
    database.put("root.f.d15.a", 100, 7.0)
    filled = {}
    for device in ("d1", "d15", "d2"):
        direction = "ORDER BY TIME DESC" * ("DESC" in order)
        for time, *cells in table(database, f"SELECT a, b, c FROM root.f.{device} FILL({method}) {direction}"):
            filled[time, f"root.f.{device}".encode()] = (*cells, None, None)[:3]
    select = "SELECT a, b, c FROM root.f.*"
    expected = [(*row[:2], *filled[row[:2]]) for row in table(database, f"{select} {order} ALIGN BY DEVICE")]
    assert table(database, f"{select} FILL({method}) {order} ALIGN BY DEVICE") == expected


def test_fill_takes_no_value_from_another_group_of_tags() -> None:
    database = NaiveDatabase()
    for room, time, value in ("cold", 0, -18.0), ("hot", 10, 180.0):
        database.execute(f"CREATE TIMESERIES root.k.{room}.t WITH DATATYPE=DOUBLE, ENCODING=PLAIN TAGS(room={room})")
        database.put(f"root.k.{room}.t", time, value)
    rows = table(database, "SELECT avg(t) FROM root.k.* GROUP BY ([0, 20), 10ms), TAGS(room) FILL(PREVIOUS)")
    assert rows == [(0, b"cold", -18), (0, b"hot", None), (10, b"cold", -18), (10, b"hot", 180)]


@pytest.mark.parametrize("buffered", [1, 1 << 25])
def test_previous_until_last_fill_is_correct_for_any_buffer_size(
    monkeypatch: pytest.MonkeyPatch, buffered: int
) -> None:
    monkeypatch.setattr("iotdb_cluster.query.operators.fill.BUFFERED_BYTES_MAX", buffered)
    monkeypatch.setattr("iotdb_cluster.query.operators.states.WINDOWS_MAX", 5)
    database, select = sparse(1), "SELECT last_value(*) FROM root.f.d1 GROUP BY ([0, 200), 3ms)"
    expected = naive_fill(table(database, select), linear=False)
    assert table(database, f"{select} FILL(PREVIOUSUNTILLAST)", V0_13) == expected


@pytest.mark.parametrize("limit", [1, 7, 40, 1000])
def test_order_by_with_a_limit_is_a_stable_top_k(limit: int) -> None:
    database = sparse(2)
    rows = table(database, "SELECT a, b FROM root.f.d1")
    expected = sorted(rows, key=lambda row: (row[1] is None, -((row[1] or 0) // 10)))
    text = f"SELECT a, b FROM root.f.d1 ORDER BY floor(a / 10) DESC LIMIT {limit} OFFSET 2"
    assert table(database, text) == expected[2 : 2 + limit]


@pytest.mark.parametrize("order", ["time", "time DESC", "time DESC, device DESC", "a"])
def test_ordered_align_by_device_with_limit_returns_a_slice_of_the_full_result(order: str) -> None:
    database, select = sparse(5), f"SELECT a, b FROM root.f.* ORDER BY {order}"
    assert (
        table(database, f"{select} LIMIT 9 OFFSET 3 ALIGN BY DEVICE")
        == table(database, f"{select} ALIGN BY DEVICE")[3:12]
    )


def m4(points: Rows) -> Rows:
    extremes = min(points, key=lambda p: p[1]), max(points, key=lambda p: p[1])
    return sorted({points[0], points[-1], *(point for point in extremes if point[1] != points[-1][1])})


@pytest.mark.parametrize("batch_rows", [1, 4, 1000])
def test_series_functions_are_correct_for_any_batch_size(batch_rows: int) -> None:
    random, database = Random(3), NaiveDatabase(batch_rows=batch_rows)
    points = [(time, random.choice((0, 0, 0, 1, 5))) for time in sorted(random.sample(range(3, 300), 100))]
    database.create("root.f.d.v", DataType.INT64)
    database.points["root.f.d.v"] = dict(points)
    runs = [(zero, list(run)) for zero, run in groupby(points, lambda point: point[1] == 0)]
    tens, first = [points[index : index + 10] for index in range(0, 100, 10)], points[0][0]
    shown = [point for point in points if 20 <= point[0] < 250 and (point[0] - 20) % 40 < 30]
    expected = {
        "change_points(v)": [next(run) for _, run in groupby(points, lambda point: point[1])],
        "zero_count(v)": [(run[0][0], len(run)) for zero, run in runs if zero],
        "non_zero_duration(v)": [(run[0][0], run[-1][0] - run[0][0]) for zero, run in runs if not zero],
        "M4(v, 'windowSize'='7', 'slidingStep'='10')": [point for ten in tens for point in m4(ten[:7])],
        "M4(v, 'timeInterval'='50')": [
            point for _, window in groupby(points, lambda p: (p[0] - first) // 50) for point in m4(list(window))
        ],
        "M4(v, 'timeInterval'='30', 'slidingStep'='40', 'displayWindowBegin'='20', 'displayWindowEnd'='250')": [
            point for _, window in groupby(shown, lambda p: (p[0] - 20) // 40) for point in m4(list(window))
        ],
        "equal_size_bucket_agg_sample(v, 'type'='sum')": [(ten[0][0], sum(p[1] for p in ten)) for ten in tens],
    }
    for call, rows in expected.items():
        assert table(database, f"SELECT {call} FROM root.f.d") == rows, call


@pytest.mark.parametrize("order", ["ASC", "DESC"])
def test_scan_returns_all_rows_without_spare_memory(monkeypatch: pytest.MonkeyPatch, order: str) -> None:
    monkeypatch.setattr(MemoryAccount, "has_spare", lambda *_: False)
    monkeypatch.setattr("iotdb_cluster.query.shard_reads.device_batches.COPIED_BYTES", 150)
    monkeypatch.setattr("iotdb_cluster.query.operators.joining.JOINED_CELLS_MAX", 24)
    database = sparse(4)
    series = [database.points[path] for path in sorted(database.points)]
    times = sorted({time for points in series for time in points}, reverse=order == "DESC")
    expected = [(time, *(points.get(time) for points in series)) for time in times]
    assert table(database, f"SELECT * FROM root.f.* ORDER BY time {order}") == expected
