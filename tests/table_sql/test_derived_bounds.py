"""The time ranges that follow from conditions on expressions of the time keep every row that passes."""

import random
import re
from datetime import UTC, datetime, timedelta, timezone
from functools import cache, partial
from zoneinfo import ZoneInfo

import pytest

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.table_sql.execute import early_stops, event_windows
from iotdb_cluster.tables.scans.interface import AggregateScan
from tests.support.memory_tables import MemoryTables
from tests.table_sql.bounded_queries import BoundedQueries
from tests.table_sql.random_queries import COLUMNS, random_rows, same_rows
from tests.table_sql.test_rules import in_dialects

HOUR = 3_600_000
DAY = 24 * HOUR
# For each zone, instants at which its clocks change, or near which its months or years end.
ZONES = {
    ZoneInfo("Europe/Berlin"): ("2024-03-31 01:00", "2024-10-27 01:00", "1947-05-11 01:00"),
    ZoneInfo("Australia/Lord_Howe"): ("2024-04-06 15:00", "2024-10-05 15:30", "2024-01-31 13:00"),
    ZoneInfo("America/St_Johns"): ("2006-10-29 02:31", "2006-04-02 03:31", "1969-12-31 23:00"),
    ZoneInfo("Pacific/Apia"): ("2011-12-30 10:00", "2012-03-31 14:00", "2012-02-29 10:00"),
    ZoneInfo("America/Havana"): ("2024-11-03 05:00", "2024-03-10 05:00", "2023-01-31 05:00"),
    timezone(timedelta(hours=5, minutes=45)): ("1969-12-31 18:15", "1970-01-01 00:00", "1968-02-29 18:15"),
}
PIVOT = "TIMESTAMPTZ '2024-06-01 00:00Z'"
EXPRESSIONS = (
    *(f"date_trunc('{unit}', time)" for unit in ("minute", "hour", "day", "week", "month", "quarter", "year")),
    *(
        f"time_bucket('{width}', time, 'Australia/Lord_Howe')"
        for width in ("45 minutes", "2 hours", "1 day", "2 months")
    ),
    *(f"time {shift}" for shift in ("+ INTERVAL '1 hour'", "- INTERVAL '1 day'", "+ INTERVAL '1 month'")),
    *(f"extract({field} FROM time)" for field in ("epoch", "year")),
    *(f"to_char(time, '{pattern}')" for pattern in ("YYYY", "YYYY-MM", "YYYYMMDD", "YYYY-MM-DD HH24:MI")),
    "time - INTERVAL '1 year 1 month -3 days 5 minutes'",
    "date_trunc('day', time + INTERVAL '6 hours') - INTERVAL '1 month'",
    "date_trunc('day', time, 'America/Havana')",
    "date_bin(INTERVAL '7 hours', time, TIMESTAMPTZ '2001-01-01 00:20Z')",
    "time_bucket('1 month', time, 'Europe/Berlin', TIMESTAMPTZ '2001-01-31 02:30Z')",
    "CAST(time AS DATE)",
    "CAST(date_trunc('month', time) AS DATE)",
    "time AT TIME ZONE 'America/St_Johns'",
    "time AT TIME ZONE zone",
    "date_trunc('day', time AT TIME ZONE 'Europe/Berlin') AT TIME ZONE 'Europe/Berlin'",
    "(time AT TIME ZONE 'UTC') + INTERVAL '1 month'",
    f"{PIVOT} - time",
    f"time - {PIVOT}",
    f"extract(epoch FROM {PIVOT} - time)",
    "extract(epoch FROM time) * 1000",
    "5 - extract(epoch FROM time) * 0.25",
    "CAST(extract(epoch FROM time) AS BIGINT) / 3600",
    "CAST(extract(epoch FROM time) AS BIGINT) / -7",
    "date_part('year', time)",
    "date_part('epoch', time) / 3",
    "floor(extract(epoch FROM time) / 300) * 300",
    "to_timestamp(extract(epoch FROM time) + 1)",
    "table: time + 1mo",
    "table: time - 1y2d",
    "table: date_bin(2mo, time)",
    f"table: ({PIVOT} - time) / 1h",
    "postgres: time::timestamp",
    "postgres: time::date + 3",
    "postgres: time::date - DATE '2000-01-01'",
)
CASES = [(zone, precision) for zone, precision in zip(ZONES, ("ms", "ns", "us", "ms", "ms", "ns"), strict=True)]


@cache
def rows_around_changes(zone, precision):
    second = PER_SECOND[precision]
    centers = (int(datetime.fromisoformat(text).replace(tzinfo=UTC).timestamp()) for text in ZONES[zone])
    shifts = {*range(-7_200, 7_201, 900), *range(-3 * 86_400, 3 * 86_400, 7 * 3_600)}
    shifts |= {days * 86_400 + half for days in (-31, -30, -29, -1, 1, 29, 30, 31) for half in (-1_800, 0, 1_800)}
    times = sorted({(center + shift) * second + unit for center in centers for shift in shifts for unit in (-1, 0)})
    rows = [(time, "Asia/Tokyo" if number % 2 else "America/Anchorage") for number, time in enumerate(times)]
    return MemoryTables().create("t", "zone STRING", rows)


def literal(text):
    return text if re.fullmatch(r"-?[0-9.]+([eE][-+]?[0-9]+)?", text) else f"'{text}'"


def comparisons(rng, name, values):
    first, second = sorted(rng.sample(range(len(values)), 2))
    tests = [f"{name} {symbol} {rng.choice(values)}" for symbol in ("<", "<=", "=", ">=", ">")]
    pair = values[first], values[second]
    return [*tests, "{} BETWEEN {} AND {}".format(name, *pair), "{} IN ({}, {})".format(name, *pair)]


@pytest.mark.slow
@pytest.mark.parametrize("expression", EXPRESSIONS)
@pytest.mark.parametrize("shift", [0, 3])
def test_a_derived_range_keeps_the_rows_that_pass(shift, expression):
    zone, precision = CASES[(EXPRESSIONS.index(expression) + shift) % len(CASES)]
    db = rows_around_changes(zone, precision)
    rng = random.Random(f"{zone} {expression}")
    for query, value in in_dialects(db, expression):
        run = partial(query, zone=zone, precision=precision)
        texts = [text for (text,) in run(f"SELECT CAST({value} AS VARCHAR) FROM t", pushdown=False)[1]]
        values = [f"'{text}'" if "to_char" in value else literal(text) for text in texts]
        rows, name = rng.choice((("t", value), (f"(SELECT {value} AS x, time FROM t GROUP BY 1, 2) g", "x")))
        tests = comparisons(rng, name, values)
        counts = ", ".join(f"count(*) FILTER (WHERE {test})" for test in tests)
        (expected,) = run(f"SELECT {counts} FROM {rows}", pushdown=False)[1]
        for test, count in zip(tests, expected, strict=True):
            db.requests.clear()
            assert run(f"SELECT count(*) FROM {rows} WHERE {test}")[1] == [(count,)], test
            assert (INT64_MIN, INT64_MAX) not in map(range_of, db.requests), test


def range_of(scan):
    return (scan.starts[0], scan.ends[-1]) if isinstance(scan, AggregateScan) else (scan.low, scan.high)


def count_and_range(run, test, **options):
    """Return the number of rows that pass a condition, which rules must not change, and the range that is read."""
    text = f"SELECT count(*) FROM t WHERE {test}"
    ((count,),) = run(text, **options)[1]
    assert run(text, pushdown=False, **options)[1] == [(count,)], test
    lines = (line for (line,) in run(f"EXPLAIN {text}", **options)[1] if "Pushed time range" in line)
    return count, [int(bound) for line in lines for bound in re.findall(r"-?[0-9]+", line)]


def millis(text):
    return int(datetime.fromisoformat(text).timestamp()) * 1_000


@pytest.fixture(scope="module")
def days():
    """A row at noon UTC of each day from December 2023 to March 2025."""
    first = millis("2023-12-01 12:00Z")
    return MemoryTables().create("t", "n INT32", [(first + day * DAY, day) for day in range(487)])


@pytest.mark.parametrize(
    ("test", "count", "first", "end"),
    [
        ("extract(year FROM time) = 2024", 366, "2024-01-01", "2025-01-01"),
        ("date_part('year', time) > 2023 AND date_part('year', time) < 2025", 366, "2024-01-01", "2025-01-01"),
        ("extract(month FROM time) = 2 AND extract(year FROM time) = 2024", 29, "2024-02-01", "2024-03-01"),
        ("extract(year FROM time) = 2024 AND extract(quarter FROM time) >= 3", 184, "2024-07-01", "2025-01-01"),
        ("extract(year FROM time) IN (2024, 2025) AND extract(month FROM time) < 2", 62, "2024-01-01", "2025-02-01"),
        ("to_char(time, 'YYYY-MM') = '2024-02' AND extract(day FROM time) > 27", 2, "2024-02-28", "2024-03-01"),
        (
            "time >= '2024-06-01' AND time < '2025-06-01' AND extract(month FROM time) = 2",
            28,
            "2025-02-01",
            "2025-03-01",
        ),
        ("CAST(time AS DATE) BETWEEN '2024-03-31' AND '2024-04-01'", 2, "2024-03-31", "2024-04-02"),
        ("date_trunc('month', time) IN ('2024-01-01', '2024-05-01', '2024-05-02')", 62, "2024-01-01", "2024-06-01"),
    ],
)
def test_whole_periods_give_their_exact_range(days, test, count, first, end):
    for run, text in in_dialects(days, test):
        bounds = [millis(f"{first} 00:00+05:45"), millis(f"{end} 00:00+05:45") - 1]
        assert count_and_range(run, text, zone=ZoneInfo("Asia/Kathmandu")) == (count, bounds)


@pytest.mark.parametrize(
    ("test", "count"),
    [
        ("time + INTERVAL '1 month' < '2024-02-29 13:00'", 62),  # all of January
        ("time - INTERVAL '1 month' < '2024-02-29 13:00'", 122),
        ("time + INTERVAL '1 month' >= '2024-02-29 12:00'", 428),
        ("extract(month FROM time) = 2", 57),
        ("extract(month FROM time) = 2 AND time > '2024-02-20'", 38),
        ("extract(month FROM time + INTERVAL '3 years') = 1 AND extract(year FROM time) = 2024", 31),
        ("extract(year FROM time) = 2023 OR n = 400", 32),
        ("NOT extract(year FROM time) = 2024", 121),
        ("extract(year FROM time) <> 2024", 121),
        ("extract(year FROM time) % 2 = 1", 121),
        ("extract(year FROM time) * 0 = 0", 487),
        ("4048 / extract(year FROM time) >= 2", 397),
        ("extract(year FROM time) - n > 2000", 23),
        ("extract(year FROM time) IN (2023, NULL)", 31),
        ("extract(year FROM time) BETWEEN -1e300 AND 1e300", 487),
        ("to_char(time, 'MM-YYYY') >= '12'", 62),
        ("to_char(time, 'YYYY-DD') = '2024-31'", 7),
        ("to_char(time, 'YYYY-FMMM') >= '2024-9'", 120),
        ("to_char(time, 'YYYY{MM}') > '2025'", 90),
        ("to_char(time, 'YYYY-MM') < 'x'", 487),
        ("postgres: date_part('epoch', time) < 'NaN'", 487),
        ("postgres: date_trunc('day', time) < 'infinity'", 487),
        ("postgres: time - timestamptz '2024-01-01Z' < interval '1 mon -29 days'", 32),
    ],
)
def test_conditions_at_the_limit_of_the_derivation_keep_their_rows(days, test, count):
    for run, text in in_dialects(days, test):
        assert count_and_range(run, text)[0] == count


@pytest.mark.parametrize(
    "test",
    [
        "to_char(time, 'YYYY-MM') < '1900'",
        "to_char(time, 'YYYY-MM') = '11476-08'",
        "extract(year FROM time) > 9999",
        "extract(year FROM time) > 30000",
        "time / 1000 >= 0",
        "time / 1000 <= 0",
        "extract(epoch FROM time) + 1e17 >= 100000000000000000",
        "extract(epoch FROM time) - 1e20 >= -1e20",
        "extract(epoch FROM time) >= 1000000000000",
    ],
)
def test_extreme_times_keep_their_rows(test):
    times = (-999, 0, 999, 3 * 10**14, 10**15)
    assert count_and_range(MemoryTables().create("t", "n INT32", [(time, 0) for time in times]).query, test)[0]


@pytest.mark.parametrize(
    ("test", "count"),
    [
        ("time AT TIME ZONE 'Europe/Berlin' >= '2024-10-27 02:30'", 10),
        ("time AT TIME ZONE 'Europe/Berlin' < '2024-10-27 02:30'", 6),
        ("time + INTERVAL '1 day' < '2024-10-28 01:30Z'", 6),
    ],
)
def test_both_passes_of_a_repeated_hour_keep_their_rows(test, count):
    first = millis("2024-10-26 23:00Z")
    db = MemoryTables().create("t", "n INT32", [(first + step * HOUR // 4, step) for step in range(2, 18)])
    for run, text in in_dialects(db, test):
        assert count_and_range(run, text, zone=ZoneInfo("Europe/Berlin"))[0] == count


def test_a_window_that_a_clock_change_starts_keeps_its_rows():
    change = millis("2024-04-06 15:00Z")  # back to 01:30, within the window from 01:20 to 02:20
    db = MemoryTables().create("t", "n INT32", [(change + minute * 60_000, minute) for minute in range(-30, 30)])
    window = "time_bucket('1 hour', time, 'Australia/Lord_Howe', INTERVAL '20 minutes')"
    assert count_and_range(db.query, f"{window} = {change}")[0] == 30


def test_a_cached_plan_derives_the_range_of_each_literal(days):
    for years, shift, count in ((2023, 0, 31), (2024, 0, 366), (2024, 1, 31), (2026, 1, 90), (2030, 0, 0)):
        for run, text in in_dialects(days, f"SELECT count(*) FROM t WHERE extract(year FROM time) + {shift} = {years}"):
            assert run(text)[1] == [(count,)]


# --- the nodes that a derived range passes, and separate ranges -------------------------------------------------------

DAILY = "SELECT device, date_trunc('day', time) AS day, {} AS x FROM r GROUP BY {}"
TWO_DAYS = "(time >= '1970-01-02 03:00Z' AND time < '1970-01-03 00:00Z' OR CAST(time AS DATE) = '1970-01-09')"
BOTH = "(SELECT time, device, kw, n FROM r UNION ALL SELECT time, device, kw, n FROM e) u"
NEAR = "r.time BETWEEN e.time - INTERVAL '9 hours' AND e.time"
BEFORE = "FROM r WHERE r.device = e.device AND r.time {} e.time ORDER BY r.time {} LIMIT 4"


@pytest.fixture(scope="module")
def plant():
    """Readings `r` on twelve daily partitions, and events `e`, some of which are close together or have no device."""
    rng = random.Random(1)
    readings = [
        (hour * HOUR, device, None if rng.random() < 0.4 else float(hour % 7), None if rng.random() < 0.4 else hour)
        for device, step in (("a", 3), ("b", 5), ("c", 50), (None, 20))
        for hour in range(-24, 264, step)
    ]
    hours = {"a": (-22, 30, 33, 34, 36, 39, 40, 45, 200, 300), "b": (36, 41, 130), "c": (220,), "x": (9,), None: (99,)}
    events = [(hour * HOUR, device, 1.5, hour) for device in hours for hour in hours[device]]
    columns = "device STRING TAG, kw DOUBLE, n INT32"
    db = MemoryTables().create("r", columns, readings).create("e", columns, events)
    db.partition_interval = DAY
    return db


def check_without_rules(db, query):
    for run, text in in_dialects(db, query):
        rows = run(text)[1]
        assert rows, text
        assert same_rows(rows, run(text, pushdown=False)[1]), text


@pytest.mark.parametrize(
    "query",
    [
        f"SELECT * FROM ({DAILY.format('sum(kw)', '1, 2')}) d WHERE day IN ('1970-01-02', '1970-01-07') AND x > 0",
        f"SELECT * FROM ({DAILY.format('sum(kw)', '1, 2')}) d WHERE day = '1970-01-02' OR x > 15",
        f"SELECT * FROM ({DAILY.format('sum(kw)', 'ROLLUP (1, 2)')}) d WHERE day > '1970-01-08' OR day IS NULL",
        f"SELECT * FROM ({DAILY.format('sum(count(*)) OVER ()', '1, 2')}) d WHERE day > '1970-01-08'",
        f"SELECT * FROM ({DAILY.format('count(*)', '1, 2')} ORDER BY 2, 1 LIMIT 9) d WHERE day > '1970-01-01'",
        f"SELECT * FROM ({DAILY.format('count(*)', '1, 2')}) d WHERE CAST(day AS DATE) <= '1970-01-02'",
        f"{DAILY.format('count(*)', '1, 2')} HAVING date_trunc('day', time) = '1970-01-05'",
        "SELECT device, count(*) FROM r GROUP BY 1 HAVING CAST(max(time) AS DATE) > '1970-01-05'",
        "SELECT * FROM (SELECT date_trunc('week', time) AS w, count(*) FROM r GROUP BY 1) g "
        "WHERE w + INTERVAL '1 hour' > '1970-01-05 00:30Z'",
        "SELECT * FROM (SELECT time, lag(n) OVER (PARTITION BY device ORDER BY time) FROM r) w "
        "WHERE CAST(time AS DATE) = '1970-01-05'",
        *(
            f"SELECT * FROM (SELECT time, CAST(time AS DATE) AS d, count(*) OVER (PARTITION BY CAST(time AS DATE)) "
            f"AS x, count(*) OVER (PARTITION BY {key}) AS y FROM r) w WHERE {test}"
            for key in ("CAST(time AS DATE), device", "device")
            for test in ("d = '1970-01-05'", "time + INTERVAL '1 hour' > '1970-01-05 12:00Z'")
        ),
        "SELECT e.n, r.n FROM e LEFT JOIN r USING (device, time) WHERE CAST(e.time AS DATE) = '1970-01-02'",
        "SELECT e.n, r.n FROM e LEFT JOIN r USING (device, time) WHERE CAST(r.time AS DATE) = '1970-01-02'",
        "SELECT e.n FROM e LEFT JOIN r USING (device, time) WHERE CAST(r.time AS DATE) = '1970-01-02' OR e.n > 99",
        "SELECT e.n, r.n FROM e LEFT JOIN r ON r.time = e.time AND CAST(e.time AS DATE) = '1970-01-02'",
        "SELECT * FROM (SELECT CAST(time AS DATE) AS d FROM r EXCEPT SELECT CAST(time AS DATE) FROM e) x "
        "WHERE d > '1970-01-03'",
        "SELECT * FROM (SELECT time_bucket_gapfill('1 day', time) AS day, device, count(*) FROM e "
        "WHERE time >= '1970-01-01' AND time < '1970-01-12' GROUP BY 1, 2) g WHERE day > '1970-01-07'",
        "SELECT time_bucket_gapfill('1 day', time), count(*) FROM r WHERE time >= '1970-01-01' AND time < '1970-01-12' "
        "AND CAST(time AS DATE) > '1970-01-07' GROUP BY 1",
        f"SELECT * FROM r WHERE {TWO_DAYS}",
        f"SELECT device, count(*), avg(kw) FROM r WHERE {TWO_DAYS} GROUP BY 1",
        "SELECT * FROM (SELECT date_trunc('week', time) AS w, count(*) FROM r GROUP BY 1) g "
        "WHERE w < '1969-12-30' OR w > '1970-01-01' AND w < '1970-01-06'",
        f"SELECT time, device FROM r WHERE {TWO_DAYS} ORDER BY time DESC, device LIMIT 18",
        f"SELECT max(d), sum(d) FROM (SELECT n - lag(n) OVER (PARTITION BY device ORDER BY time) AS d FROM r "
        f"WHERE {TWO_DAYS}) w",
    ],
)
def test_a_derived_range_passes_only_the_nodes_that_allow_it(plant, query):
    check_without_rules(plant, query)


@pytest.mark.parametrize(
    "query",
    [
        f"SELECT * FROM {BOTH} ORDER BY time DESC, device, kw LIMIT 7",
        f"SELECT * FROM {BOTH} ORDER BY time, device, kw LIMIT 20 OFFSET 9",
        f"SELECT * FROM {BOTH} ORDER BY n DESC NULLS LAST, time, device, kw LIMIT 5",
        f"SELECT * FROM {BOTH} ORDER BY device, time DESC, kw LIMIT 5",
        f"SELECT * FROM {BOTH.replace('UNION ALL', 'EXCEPT')} ORDER BY time DESC, device LIMIT 5",
        "SELECT * FROM (SELECT CAST(time AS DATE) FROM r UNION SELECT CAST(time AS DATE) FROM e) u ORDER BY 1 LIMIT 5",
        "SELECT * FROM (SELECT time FROM r UNION SELECT time FROM e WHERE n = 9) u ORDER BY 1 LIMIT 2",
        f"SELECT * FROM ({DAILY.format('count(*)', '1, 2')}) d ORDER BY day DESC, device LIMIT 5",
        "SELECT time, kw FROM (SELECT time, kw FROM e WHERE n < 50 UNION ALL SELECT time, kw FROM r "
        "UNION ALL SELECT time, kw FROM e WHERE device = 'x') u ORDER BY time DESC, kw LIMIT 150",
        "SELECT time FROM (SELECT time FROM e WHERE device = 'c' UNION ALL SELECT time FROM r) u "
        "ORDER BY time DESC LIMIT 60",
        f"SELECT device, max(time), max_by(n, time) FROM {BOTH} GROUP BY 1",
        f"SELECT device, last(kw, time), last(n, time), max(time) FROM {BOTH} WHERE time < '1970-01-09' GROUP BY 1",
        f"SELECT device, first(kw, time), first(n, time) FROM {BOTH} GROUP BY 1",
        f"SELECT device, max(time), count(*) FROM {BOTH} GROUP BY 1",
        f"SELECT device, max(time), min(time) FROM {BOTH} GROUP BY 1",
        f"SELECT n, max(time) FROM {BOTH} GROUP BY 1",
        f"SELECT device, max(time) FROM {BOTH} WHERE kw < 2 AND time < '1970-01-09' GROUP BY 1",
        "SELECT device, last(x, time) FROM (SELECT time, device, nullif(n, 261) AS x FROM r "
        "UNION ALL SELECT time, device, n FROM e WHERE n < 99) u GROUP BY 1",
        "SELECT odd, max(time) FROM (SELECT time, n % 2 AS odd FROM r UNION ALL SELECT time, 7 FROM e) u GROUP BY 1",
        f"SELECT DISTINCT ON (device) * FROM {BOTH} ORDER BY device, time DESC, kw",
        f"SELECT * FROM (SELECT *, rank() OVER (PARTITION BY device ORDER BY time) AS k FROM {BOTH}) w WHERE k <= 3",
    ],
)
def test_the_end_rows_of_a_union_are_those_of_all_its_rows(plant, monkeypatch, query):
    monkeypatch.setattr(early_stops, "LEAP_SECONDS", 3_600)
    check_without_rules(plant, query)


@pytest.mark.parametrize("rows_per_request", [0, 10_000])
@pytest.mark.parametrize(
    "query",
    [
        f"SELECT e.n, r.* FROM e JOIN r ON r.device = e.device AND {NEAR}",
        f"SELECT e.n, r.* FROM e LEFT JOIN r ON {NEAR} AND r.kw > 1",
        f"SELECT e.n, r.* FROM e RIGHT JOIN r ON r.device = e.device AND {NEAR}",
        f"SELECT e.n, count(*) FROM e, r WHERE r.device <> e.device AND {NEAR} GROUP BY 1",
        "SELECT e.n, r.* FROM e JOIN r ON r.time > e.time AND r.time < e.time + INTERVAL '6 hours' AND r.device = 'a'",
        "SELECT e.n, r.* FROM e JOIN r ON r.time > e.time + e.n * INTERVAL '1 minute' AND r.time < e.time + "
        "INTERVAL '3 hours'",
        f"SELECT * FROM r WHERE EXISTS (SELECT 1 FROM e WHERE e.device = r.device AND {NEAR})",
        f"SELECT * FROM r WHERE NOT EXISTS (SELECT 1 FROM e WHERE e.device = r.device AND {NEAR})",
        "SELECT * FROM r WHERE time >= ANY (SELECT time FROM e) AND time <= ANY (SELECT time FROM e)",
        "SELECT count(*) FROM e, e AS f, r WHERE r.time >= e.time AND r.time <= f.time",
        *(
            f"SELECT e.n, x.* FROM e, LATERAL (SELECT r.* {BEFORE.format(*order)}) x"
            for order in (("<=", "DESC"), ("<", "DESC"), (">", "ASC"), (">=", "ASC"), ("<", "ASC"))
        ),
        f"SELECT e.n, x.* FROM e, LATERAL (SELECT r.* {BEFORE.format('<', 'DESC')} OFFSET 9) x",
        f"SELECT e.n, x.* FROM e, LATERAL (SELECT r.kw {BEFORE.format('<', 'DESC')}) x".replace(
            "WHERE", "WHERE r.kw IS NOT NULL AND"
        ),
        "SELECT e.n, x.* FROM e, LATERAL (SELECT * FROM r WHERE time < e.time ORDER BY time DESC, device LIMIT 4) x",
        "SELECT * FROM (SELECT e.n, r.time, rank() OVER (PARTITION BY e.n ORDER BY r.time DESC) AS k "
        "FROM e JOIN r ON r.device = e.device AND r.time <= e.time) w WHERE k <= 3",
    ],
)
def test_the_rows_around_events_are_all_found_once(plant, monkeypatch, query, rows_per_request):
    monkeypatch.setattr(event_windows, "ROWS_PER_REQUEST", rows_per_request)
    check_without_rules(plant, query)


@pytest.mark.parametrize(
    "test", ["r.time <= h AND r.time > h - INTERVAL '1 second'", "r.time < h AND r.time >= h - INTERVAL '1 us'"]
)
def test_a_window_in_microseconds_has_all_their_nanoseconds(test):
    db = MemoryTables().create("r", "n INT32", [(time, time) for time in (3_999, 4_000, 4_999, 5_000, 5_999, 6_000)])
    text = f"SELECT n FROM (VALUES (timestamptz '1970-01-01 00:00:00.000005Z')) v(h) JOIN r ON {test} ORDER BY 1"
    expected = [3_999, 4_000, 4_999, 5_000, 5_999] if "<=" in test else [4_000, 4_999]
    assert db.postgres_query(text, precision="ns")[1] == [(number,) for number in expected]


def test_a_lookup_in_microseconds_finds_their_last_nanosecond():
    db = MemoryTables().create("r", "n INT32", [(time, time) for time in (4_000, 5_000, 5_999, 6_000)])
    nearest = "SELECT n FROM r WHERE time <= h ORDER BY time DESC LIMIT 1"
    text = f"SELECT ({nearest}) FROM (VALUES (timestamptz '1970-01-01 00:00:00.000005Z')) v(h)"
    assert db.postgres_query(text, precision="ns")[1] == [(5_999,)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_random_queries_agree_on_short_partitions(monkeypatch, seed):
    rng = random.Random(seed)
    monkeypatch.setattr(event_windows, "ROWS_PER_REQUEST", rng.choice((0, 5, 10_000)))
    db = MemoryTables().create("m", COLUMNS, random_rows(rng, 150)).create("n", COLUMNS, random_rows(rng, 24))
    db.partition_interval = rng.choice((1, 7, 30)) * DAY
    run = partial(db.query, zone=rng.choice(list(ZONES)))
    queries = BoundedQueries(rng)
    for text in (queries.query() for _ in range(40)):
        assert same_rows(run(text)[1], run(text, pushdown=False)[1]), text
