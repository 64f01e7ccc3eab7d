"""Overlapping, gapped and calendar windows, and the folds of all aggregations, against naive computations."""

from __future__ import annotations

import calendar
import statistics
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime, timedelta, tzinfo
from itertools import count, groupby
from random import Random
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.dialects import V0_12, V1_0
from tests.query.engine import table
from tests.query.naive_database import NaiveDatabase

DAY_S = 86_400
DURATIONS = {  # (months, seconds)
    "1mo": (1, 0),
    "2mo": (2, 0),
    "3mo": (3, 0),
    "1y": (12, 0),
    "7d": (0, 7 * DAY_S),
    "30d": (0, 30 * DAY_S),
    "60d": (0, 60 * DAY_S),
    "1mo10d": (1, 10 * DAY_S),
    "252h": (0, 252 * 3600),
}


def months_later(second: int, months: int, zone: tzinfo) -> int:
    local = datetime.fromtimestamp(second, zone)
    year, month = divmod(local.year * 12 + local.month - 1 + months, 12)
    day = min(local.day, calendar.monthrange(year, month + 1)[1])
    return int(local.replace(year=year, month=month + 1, day=day, fold=0).timestamp()) if months else second


def calendar_windows(start: int, end: int, interval: str, step: str, zone: tzinfo) -> list[tuple[int, int]]:
    (months, seconds), (step_months, step_seconds) = DURATIONS[interval], DURATIONS[step]
    windows = []
    for k in count():
        begin = months_later(start, k * step_months, zone) + k * step_seconds
        if begin >= end:
            break
        if step_months:  # months count from the start, so that a clamped day does not drift
            stop = months_later(start, k * step_months + months, zone) + k * step_seconds + seconds
        else:
            stop = months_later(begin, months, zone) + seconds
        windows.append((begin, min(stop, end)))
    return windows


def test_overlapping_windows_with_a_monthly_step_sum_correctly() -> None:
    database = NaiveDatabase(interval=10**9)
    database.create("root.m.d.v", DataType.DOUBLE)
    for month, value in enumerate((1, 2, 4, 8), 1):
        database.put("root.m.d.v", int(datetime(2024, month, 15, tzinfo=UTC).timestamp()) * 1000, value)
    for lengths, sums in (("3mo, 1mo", [7, 14, 12, 8]), ("60d, 1mo", [3, 6, 12, 8]), ("9000y, 2mo", [15, 12])):
        rows = table(database, f"SELECT sum(v) FROM root.m.d GROUP BY ([2024-01-01, 2024-05-01), {lengths})")
        assert [value for _, value in rows] == sums


@pytest.mark.parametrize("precision", ["ms", "us", "ns"])
@pytest.mark.parametrize("zone_name", ["UTC", "Europe/Berlin", "America/Sao_Paulo"])
def test_calendar_windows_match_datetime_arithmetic_in_each_time_zone(precision: str, zone_name: str) -> None:
    random, zone, unit = Random(precision + zone_name), ZoneInfo(zone_name), PER_SECOND[precision]
    start = int(datetime(2017, 12, random.choice((1, 29, 30, 31)), tzinfo=zone).timestamp())
    end = start + 500 * DAY_S
    database = NaiveDatabase(interval=200 * DAY_S * unit, batch_rows=50)
    database.create("root.m.d.v", DataType.INT64)
    midnights = (datetime(2017, 11, 20, tzinfo=zone) + timedelta(days) for days in range(560))
    points = {int(day.timestamp()) * unit + random.choice((-1, 0, 1)): random.randrange(1000) for day in midnights}
    database.points["root.m.d.v"] = points
    cases = [(interval, step, V1_0) for interval in DURATIONS for step in DURATIONS]
    cases = [*random.sample(cases, 16), ("1mo", "30d", V0_12), ("30d", "1mo", V0_12)]
    for interval, step, dialect in cases:
        shift, where = random.randrange(2), random.choice(("", "WHERE v >= 0"))
        bounds = f"({start * unit}, {end * unit}]" if shift else f"[{start * unit}, {end * unit})"
        text = f"SELECT count(v), max_value(v) FROM root.m.d {where} GROUP BY ({bounds}, {interval}, {step})"
        expected = []
        for begin, stop in calendar_windows(start, end, interval, step, zone):
            values = [value for time, value in points.items() if begin * unit <= time - shift < stop * unit]
            expected.append(((stop if shift else begin) * unit, len(values), max(values, default=None)))
        assert table(database, text, dialect, zone=zone, precision=precision) == expected, text


Row = dict[str, Any]


def cells(rows: list[Row], name: str) -> list[Any]:
    return [row[name] for row in rows if name in row]


def best(choose: Callable[..., Row], value: str, key: str) -> Callable[[list[Row]], Any]:
    return lambda rows: choose((row for row in rows if key in row), key=lambda row: row[key], default={}).get(value)


def mode(name: str) -> Callable[[list[Row]], Any]:
    return lambda rows: next((value for value, _ in Counter(cells(rows, name)).most_common(1)), None)


def runs_of(keep: Callable[[int], bool]) -> Callable[[list[Row]], int]:
    return lambda rows: sum(true and keep(len(list(run))) for true, run in groupby(cells(rows, "b")))


SLIDING: dict[str, Callable[[list[Row]], Any]] = {
    "count(i)": lambda rows: len(cells(rows, "i")),
    "sum(i)": lambda rows: sum(cells(rows, "i")) if cells(rows, "i") else None,
    "avg(f + 1)": lambda rows: statistics.fmean(cells(rows, "f")) + 1 if cells(rows, "f") else None,
    "min_value(f)": lambda rows: min(cells(rows, "f"), default=None),
    "first_value(t)": lambda rows: next(iter(cells(rows, "t")), None),
    "last_value(upper(t))": lambda rows: next((text.upper() for text in reversed(cells(rows, "t"))), None),
    "var_pop(f)": lambda rows: statistics.pvariance(cells(rows, "f")) if cells(rows, "f") else None,
    "max_by(t, i)": best(max, "t", "i"),
    "min_by(i, f)": best(min, "i", "f"),
    "max_by(i, cast(t AS STRING))": best(max, "i", "t"),
    "min_value(cast(t AS STRING))": best(min, "t", "t"),
}
DISJOINT = SLIDING | {
    "mode(i)": mode("i"),
    "mode(t)": mode("t"),
    "count_if(b, keep >= 2)": runs_of(lambda length: length >= 2),
    "count_if(b, keep < 3)": runs_of(lambda length: length < 3),
}


def random_rows(database: NaiveDatabase, random: Random) -> dict[int, Row]:
    makers = {
        ("i", DataType.INT64): lambda: random.randrange(6),
        ("f", DataType.DOUBLE): lambda: random.randrange(-40, 40) / 4,
        ("t", DataType.TEXT): lambda: random.choice((b"", b"a", b"ab", b"b")),
        ("b", DataType.BOOLEAN): lambda: random.random() < 0.7,
    }
    rows: dict[int, Row] = {}
    for (name, kind), make in makers.items():
        database.create(f"root.s.d.{name}", kind)
        for time in random.sample([*range(120), *range(170, 300)], 150):
            rows.setdefault(time, {})[name] = value = make()
            database.put(f"root.s.d.{name}", time, value)
    return dict(sorted(rows.items()))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_aggregations_over_sliding_and_gapped_windows_match_plain_python(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    random = Random(seed)
    monkeypatch.setattr("iotdb_cluster.query.operators.states.WINDOWS_MAX", random.choice((7, 10_000)))
    monkeypatch.setattr("iotdb_cluster.query.operators.window_aggregation.FINISH_BYTES", random.choice((0, 1 << 20)))
    database = NaiveDatabase(interval=100, batch_rows=random.choice((3, 40)))
    rows = random_rows(database, random)
    for interval, step in ((random.randrange(20, 200), random.randrange(1, 20)), (13, 13), (9, 31), (400, 400)):
        functions = SLIDING if step < interval else DISJOINT
        text = f"SELECT {', '.join(functions)} FROM root.s.d GROUP BY ([5, 290), {interval}ms, {step}ms)"
        result = table(database, text)
        assert [row[0] for row in result] == list(range(5, 290, step))
        for start, *values in result:
            inside = [row for time, row in rows.items() if start <= time < min(start + interval, 290)]
            assert values == pytest.approx([function(inside) for function in functions.values()]), (text, start)


def test_aggregations_over_sessions_spanning_many_batches_match_plain_python() -> None:
    database = NaiveDatabase(interval=100, batch_rows=2)
    rows = random_rows(database, Random(1))
    sessions = [[row for time, row in rows.items() if (time < 150) == early] for early in (True, False)]
    expected = [[function(session) for function in DISJOINT.values()] for session in sessions]
    for order, direction in (("", 1), ("ORDER BY time DESC", -1)):
        result = table(database, f"SELECT {', '.join(DISJOINT)} FROM root.s.d GROUP BY SESSION(30ms) {order}")
        assert [list(row[1:]) for row in result] == [pytest.approx(values) for values in expected[::direction]]


def test_window_counts_are_correct_if_a_time_filter_splits_or_empties_windows() -> None:
    database = NaiveDatabase()
    database.create("root.s.d.v", DataType.INT64)
    database.points["root.s.d.v"] = dict.fromkeys(range(20), 1)
    text = "SELECT count(v) FROM root.s.d WHERE time < 3 OR (time > 5 AND time < 10) GROUP BY ([0, 20), 10ms)"
    assert table(database, text) == [(0, 7), (10, 0)]


def test_many_aggregations_by_device_return_every_window() -> None:
    database = NaiveDatabase(interval=100_000)
    for index in range(11):
        database.create(f"root.s.d.v{index}", DataType.INT64)
        database.put(f"root.s.d.v{index}", 9_999, 1)
    rows = table(database, "SELECT count(*) FROM root.s.d GROUP BY ([0, 10000), 1ms) ALIGN BY DEVICE")
    assert len(rows) == 10_000
    assert rows[-1] == (9_999, b"root.s.d", *[1] * 11)


def test_group_by_variation_puts_nan_in_its_own_group() -> None:
    database = NaiveDatabase()
    database.create("root.s.d.v", DataType.DOUBLE)
    database.points["root.s.d.v"] = dict(enumerate((1.0, 1.5, float("nan"), 2.0, 2.5)))
    assert table(database, "SELECT count(v) FROM root.s.d GROUP BY VARIATION(v, 1)") == [(0, 2), (2, 1), (3, 2)]


def test_group_by_variation_separates_infinite_and_distant_values() -> None:
    database = NaiveDatabase()
    database.create("root.s.d.v", DataType.DOUBLE)
    database.points["root.s.d.v"] = dict(enumerate((float("inf"), float("inf"), 1e308, -1e308, -1e308)))
    assert table(database, "SELECT count(v) FROM root.s.d GROUP BY VARIATION(v, 1)") == [(0, 1), (1, 1), (2, 1), (3, 2)]
