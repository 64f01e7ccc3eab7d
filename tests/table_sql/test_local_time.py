"""Local time windows and intervals in table sessions, compared with zoneinfo, and their pushdown."""

import re
from collections import Counter, defaultdict
from datetime import UTC, datetime, timedelta
from functools import partial
from zoneinfo import ZoneInfo

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.precision import PER_SECOND
from tests.support.memory_tables import MemoryTables
from tests.support.time_zones import bucket_starts

BERLIN = ZoneInfo("Europe/Berlin")
CLOCK_CHANGES = [
    ("America/Chicago", "2025-03-09T08:00Z", "ms"),
    ("Europe/Berlin", "2024-10-27T01:00Z", "ns"),
    ("America/Havana", "2020-11-01T05:00Z", "ms"),  # midnight occurs twice, on the first of a month
    ("America/Santiago", "2024-09-08T04:00Z", "us"),  # midnight is skipped
    ("Australia/Lord_Howe", "2024-10-05T15:30Z", "ms"),  # by half an hour
    ("America/St_Johns", "2006-10-29T02:31Z", "ms"),  # back into the previous day
    ("Pacific/Apia", "2011-12-30T10:00Z", "ms"),  # a day is skipped
    ("Europe/London", "1965-10-24T02:00Z", "ns"),
]


def midnight(local):
    return local.replace(hour=0, minute=0, second=0, fold=0).timestamp()


WINDOW_STARTS = {
    "date_trunc('hour', time)": lambda local: local.timestamp() - 60 * local.minute - local.second,
    "date_trunc('day', time)": midnight,
    "date_trunc('week', time)": lambda local: midnight(local - timedelta(local.weekday())),
    "date_trunc('month', time)": lambda local: midnight(local.replace(day=1)),
    "CAST(CAST(time AS DATE) AS TIMESTAMP)": midnight,
    "time_bucket(8h, time, '{zone}')": lambda local: local.replace(
        hour=local.hour // 8 * 8, minute=0, second=0, fold=0
    ).timestamp(),
}


@pytest.mark.slow
@pytest.mark.parametrize(("name", "change", "precision"), CLOCK_CHANGES)
def test_windows_follow_clock_changes_in_every_plan(name, change, precision):
    zone, middle, unit = ZoneInfo(name), int(datetime.fromisoformat(change).timestamp()), PER_SECOND[precision]
    seconds = sorted({middle + n * step - early for n in range(-9, 9) for step in (900, 82_800) for early in (0, 1)})
    rows = [((second + 1) * unit - 1, 1) for second in seconds]
    query = partial(MemoryTables().create("t", "v INT32", rows).query, zone=zone, precision=precision)
    for template, start in WINDOW_STARTS.items():
        key = template.format(zone=name)
        starts = [int(start(datetime.fromtimestamp(second, zone))) * unit for second in seconds]
        expected, select = sorted(Counter(starts).items()), f"SELECT {key}, count(*) FROM t"
        for where in ("", "WHERE v > 0", f"WHERE v > 0 AND time BETWEEN {rows[0][0]} AND {rows[-1][0]}"):
            assert query(f"{select} {where} GROUP BY 1 ORDER BY 1")[1] == expected, (key, where)
        assert query(f"{select} GROUP BY 1 ORDER BY 1 DESC LIMIT 2")[1] == expected[:-3:-1], key
        assert query(f"SELECT {key} FROM t ORDER BY time")[1] == [(start,) for start in starts], key
        folded = re.sub(r"\btime\b", f"CAST({middle * unit} AS TIMESTAMP)", key)
        assert query(f"SELECT {folded}")[1] == [(starts[seconds.index(middle)],)], key


@pytest.mark.parametrize(("name", "change", "precision"), CLOCK_CHANGES)
def test_weeks_within_months_are_aggregated_from_days(name, change, precision):
    zone = ZoneInfo(name)
    unit = PER_SECOND[precision]
    middle = int(datetime.fromisoformat(change).timestamp())
    seconds = range(middle - 10 * 86_400, middle + 10 * 86_400, 1_800)
    tables = MemoryTables().create("t", "v INT32", [(second * unit, 1) for second in seconds])
    keys = "date_trunc('month', time)", "date_trunc('week', time)"
    local_times = [datetime.fromtimestamp(second, zone) for second in seconds]
    expected = Counter(tuple(int(WINDOW_STARTS[key](local)) * unit for key in keys) for local in local_times)
    query = partial(tables.query, zone=zone, precision=precision)
    text = f"SELECT {', '.join(keys)}, count(*) FROM t GROUP BY 1, 2"
    assert {(month, week): count for month, week, count in query(text)[1]} == expected
    assert "local window" in str(query(f"EXPLAIN {text}"))


@pytest.mark.parametrize(("name", "change", "precision"), CLOCK_CHANGES)
@pytest.mark.parametrize(("before", "after"), [(10, 10), (200, 10), (10, 200)])
def test_gap_filling_has_exactly_the_windows_around_a_clock_change(name, change, precision, before, after):
    zone, middle, unit = ZoneInfo(name), int(datetime.fromisoformat(change).timestamp()), PER_SECOND[precision]
    seconds = range(middle - 60 * before, middle + 60 * after, 60)
    starts = bucket_starts(zone, seconds, 18)
    db = MemoryTables().create("t", "v INT32", [(second * unit, 1) for second in seconds])
    text = (
        f"SELECT time_bucket_gapfill(18m, time, '{name}'), count(*) FROM t "
        f"WHERE time >= {seconds.start * unit} AND time < {seconds.stop * unit} GROUP BY 1"
    )
    assert db.query(text, precision=precision)[1] == sorted(Counter(int(start) * unit for start in starts).items())


@pytest.fixture
def db():
    noon = int(datetime(2025, 3, 29, 12, tzinfo=BERLIN).timestamp()) * 1_000  # the clocks change in the next night
    return MemoryTables().create("t", "k STRING TAG, v INT32, s STRING", [(noon, "a", 2, "2025-03-29 13:00+02")])


# fmt: off
EXPRESSIONS = {
    "time + INTERVAL '1 day'": "2025-03-30T12:00", "time + 1d": "2025-03-30T13:00",
    "time + v * INTERVAL 1 DAY": "2025-03-31T12:00", "time - INTERVAL '1' MONTH": "2025-02-28T12:00",
    "time + INTERVAL 2 WEEKS": "2025-04-12T12:00", "time - '90 min'::interval": "2025-03-29T10:30",
    "CAST(time AS DATE) + INTERVAL '6 hours'": "2025-03-29T06:00", "CAST(time AS DATE) = 2025-03-29": "true",
    "current_date": "2025-06-15", "current_date - CAST(time AS DATE)": "78", "time - CAST(time AS DATE)": "43200000",
    "now() - time > INTERVAL '11 weeks'": "true", "now() - time < '1 day'": "false", "INTERVAL '1 h' + 1m": "01:01:00",
    "(time - 2025-03-29) / INTERVAL '5 hours'": "2", "least(time - 2025-03-29, INTERVAL '1 s')": "1000",
    "extract(epoch FROM time + 500)": "1.7432460005E9", "extract(epoch FROM time - 2025-03-29)": "43200.0",
    "time AT TIME ZONE 'Asia/Tokyo'": "2025-03-29T20:00", "extract(hour FROM time AT TIME ZONE '+02:00')": "13",
    "time AT TIME ZONE 'UTC' AT TIME ZONE 'Asia/Tokyo'": "2025-03-29T03:00", "date_part('dow', time + 1d)": "7",
    "date_trunc('year', time, 'UTC')": "2025-01-01T01:00", "date_bin(INTERVAL '1 day', time)": "2025-03-29T01:00",
    "time_bucket('1 week', time)": "2025-03-24T01:00", "time_bucket(1d, time, 'Europe/Berlin', 6h)": "2025-03-29T06:00",
    "time = s AND time = '2025-03-29 05:30-0530' AND time = 2025-03-29T13:00:00+02": "true",
    "time + INTERVAL '1' QUARTER": "2025-06-29T12:00", "nullif(time - time, INTERVAL '0 s') IS NULL": "true",
    "to_char(time - 2025-03-28, 'HH24:MI')": "36:00", "to_timestamp('29.3.25', 'DD.MM.YY')": "2025-03-29T00:00",
    "TIMESTAMP '2025-03-30 02:30' AT TIME ZONE 'Asia/Tokyo'": "2025-03-29T18:30", "hour(time) + day(date(time))": "41",
    "timezone('UTC', '2025-03-01'::timestamp)": "2025-03-01T01:00", "2025-03-01 AT TIME ZONE 'UTC'": "2025-03-01T01:00",
    "date(time)::timestamp AT TIME ZONE 'UTC'": "2025-03-29T01:00", "time + '1 day' - '2025-03-30'": "39600000",
    "TIMESTAMPTZ '2025-03-01' AT TIME ZONE 'UTC'": "2025-02-28T23:00", "least(time, '2025-01-01')": "2025-01-01T00:00",
    "2025-03-30T02:45Z AT TIME ZONE 'UTC' BETWEEN '2025-03-30 02:30' AND 2025-03-30T03:00": "true",
    "extract(epoch FROM sum(time - 2025-03-29))": "43200.0", "avg(time - 2025-03-29) / INTERVAL '8 hours'": "1.5",
    "approx_most_frequent(time AT TIME ZONE 'UTC', 1)": '{"2025-03-29T11:00":1}',
}
ERRORS = {
    "date_trunc('fortnight', time)": "no unit", "date_trunc(k, time)": "constant string", "INTERVAL 5": "write an",
    "time AT TIME ZONE 'Mars'": "unknown time zone", "INTERVAL '1 day 2 days'": "not an interval",
    "INTERVAL '1 day' + 1": "cannot apply", "INTERVAL '999999999999 years'": "out of range",
    "time_bucket('0 s', time)": "must not be 0", "date_bin('1 us', time)": "whole ms", "to_char(time, 'RM')": "RM",
    "to_date(k, 'YYYY')": "does not match", "make_date(2025, v, 30)": "out of range", "to_timestamp(1e300)": "range",
    "now() - time > '1000'": "cannot combine",
    "INTERVAL '1 day' / (v - 2)": "division by zero", "time - '5'": "cannot apply", "age(time)": r"use \(t2 - t1\)",
}
# fmt: on


@pytest.mark.parametrize("expression", EXPRESSIONS)
def test_time_expressions(db, expression):
    assert db.query(f"SELECT CAST({expression} AS STRING) FROM t", zone=BERLIN)[1] == [(EXPRESSIONS[expression],)]


@pytest.mark.parametrize("expression", ERRORS)
def test_invalid_time_expressions_are_explained(db, expression):
    with pytest.raises(CallerError, match=ERRORS[expression]):
        db.query(f"SELECT {expression} FROM t")


def test_clients_receive_intervals_as_durations_and_wall_clock_times_as_strings(db):
    result = db.query("SELECT INTERVAL '1 min' AS a, time AT TIME ZONE 'UTC' AS b FROM t")
    assert result == (["a:INT64", "b:STRING"], [(60_000, "2025-03-29T11:00")])


def test_fill_and_asof_joins_take_intervals():
    db = MemoryTables().create("t", "v INT32", [(0, 1), (1_000, None), (2_000, None)])
    filled = db.query("SELECT time, v FROM t FILL METHOD PREVIOUS TIME_BOUND INTERVAL '1 s'")[1]
    assert filled == [(0, 1), (1_000, 1), (2_000, None)]
    assert db.query("SELECT v * INTERVAL '1 s' FROM t FILL METHOD CONSTANT 0")[1] == [(1_000,), (None,), (None,)]
    join = "t a ASOF (TOLERANCE INTERVAL 1 SECOND) JOIN (SELECT time FROM t WHERE v = 1) b ON a.time >= b.time"
    assert db.query(f"SELECT count(*) FROM {join}")[1] == [(2,)]


def test_gap_filling_adds_local_days(db):
    key, bounds = "time_bucket_gapfill(1d, time, 'Europe/Berlin')", "time >= 2025-03-29 AND time < 2025-04-01"
    days = [datetime(2025, 3, day, tzinfo=BERLIN).timestamp() * 1_000 for day in (29, 30, 31)]
    rows = db.query(f"SELECT {key}, max(v) FROM t WHERE {bounds} GROUP BY 1", zone=BERLIN)[1]
    assert rows == list(zip(days, (2, None, None), strict=True))
    with pytest.raises(CallerError, match="bounds"):
        db.query(f"SELECT {key} FROM t WHERE CAST(time AS DATE) = DATE '2025-03-29' GROUP BY 1")


@pytest.mark.parametrize("method", ["query", "postgres_query"])
@pytest.mark.parametrize(
    ("key", "window"),
    [
        ("date_trunc('day', time)", "86400000ms local"),
        ("date_trunc('quarter', time AT TIME ZONE 'Asia/Tokyo')", "3mo"),
        ("extract(dow FROM time) * 24 + extract(hour FROM time)", "3600000ms local"),
        ("to_char(time, 'YYYY-MM') || to_char(date_trunc('week', time), 'DD')", "86400000ms local"),
        ("floor(extract(epoch from time)/300)*300", "300000ms"),
        ("date_trunc('hour', time) + INTERVAL '5 minutes' * floor(extract(minute FROM time) / 5)", "300000ms local"),
    ],
)
def test_time_keys_and_computed_bounds_are_pushed_down(db, method, key, window):
    bounds = "time >= to_timestamp('2025-03-29', 'YYYY-MM-DD') AND time < date_trunc('month', now()) - INTERVAL '63 d'"
    query, text = partial(getattr(db, method), zone=BERLIN), f"SELECT {key}, max(v) FROM t WHERE {bounds} GROUP BY 1"
    low, high = (int(datetime(2025, 3, day, tzinfo=BERLIN).timestamp()) * 1_000 for day in (29, 30))
    plan = str(query(f"EXPLAIN {text}"))
    assert f"time >= {low} AND time <= {high - 1}" in plan
    assert f"Pushed aggregates by {window} window" in plan
    assert query(text) == query(text, pushdown=False)


@pytest.mark.parametrize("test", ["'2025-03-29' = date(time)", "date(time) IN ('2025-03-20', '2025-03-29')"])
def test_local_dates_limit_the_scanned_times(db, test):
    assert db.query(f"SELECT v FROM t WHERE {test}", zone=BERLIN)[1] == [(2,)]
    assert db.requests[-1].high - db.requests[-1].low < 15 * 86_400_000


PERIOD_NAMES = {
    "to_char(time, 'YYYY-MM-DD')": lambda local: local.strftime("%Y-%m-%d"),
    "to_char(time, 'MM/YYYY')": lambda local: local.strftime("%m/%Y"),
    "to_char(time AT TIME ZONE 'UTC', 'YYYY-MM')": lambda local: local.astimezone(UTC).strftime("%Y-%m"),
    "to_char(time, 'MM')": lambda local: local.strftime("%m"),
    "date_trunc('month', time)::date": lambda local: local.date().replace(day=1),
    "date_trunc('week', time)::date": lambda local: local.date() - timedelta(local.weekday()),
    "time::date": lambda local: local.date(),
    "extract(hour FROM time)::int": lambda local: local.hour,
}


@pytest.mark.slow
@pytest.mark.parametrize(("name", "change", "precision"), CLOCK_CHANGES)
def test_local_keys_and_filters_in_fragments_match_zoneinfo(name, change, precision):
    zone = ZoneInfo(name)
    middle = int(datetime.fromisoformat(change).timestamp())
    steps = 900, 82_800, 30_000_000  # the last leaves the years whose offsets are listed
    seconds = sorted({middle + n * step - early for n in range(-7, 7) for step in steps for early in (0, 1)})
    tables = MemoryTables().create("t", "v INT64", [(second * PER_SECOND[precision], second) for second in seconds])
    tables.now = (middle + 86_400) * 1_000
    query = partial(tables.postgres_query, zone=zone, precision=precision)
    for key, name_of in PERIOD_NAMES.items():
        groups = defaultdict(list)
        for second in seconds:
            if (local := datetime.fromtimestamp(second, zone)).hour != 3:
                groups[name_of(local)].append(second)
        rows = "FROM t WHERE extract(hour FROM time) <> 3 GROUP BY 1"
        assert dict(query(f"SELECT {key}, count(*) {rows}")[1]) == {each: len(groups[each]) for each in groups}, key
        increases = f"SELECT {key}, increase(v, within_group => true) {rows}"
        assert dict(query(increases)[1]) == dict(query(increases, pushdown=False)[1]), key


@pytest.mark.parametrize("key", ["to_char(time, 'YYYY-MM')", "date_trunc('month', time)::date", "time::date"])
def test_data_groups_compute_the_increase_of_each_named_period(key):
    tables = MemoryTables().create("t", "v INT64", [(0, 1)])
    text = f"EXPLAIN SELECT {key}, increase(v, within_group => true) FROM t GROUP BY 1"
    _, lines = tables.postgres_query(text, zone=BERLIN)
    assert "Pushed aggregates" in str(lines)
