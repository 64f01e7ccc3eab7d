"""Queries that follow devices through time avoid a global sort, and return what DuckDB returns with one."""

import math
import random
from collections import defaultdict
from datetime import datetime, timedelta
from itertools import pairwise
from zoneinfo import ZoneInfo

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.table_sql.execute import neighbor_edges, stages
from iotdb_cluster.table_sql.execute.inputs import OpenInput
from tests.support.memory_tables import MemoryTables
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import FIELD, TAG, SqlSession
from tests.table_sql.random_queries import same_rows
from tests.table_sql.test_rules import in_dialects

BERLIN = ZoneInfo("Europe/Berlin")
START_MS = 1_761_400_000_000  # eleven hours before the clocks go back
STEP_MS = 1_200_000
WINDOW = "PARTITION BY meter ORDER BY time"
RUNNING = f"sum(kw) OVER ({WINDOW})"
P90 = "percentile_cont(0.9) WITHIN GROUP (ORDER BY {})"


def by_meter(call, rest=""):
    return f"SELECT meter, max(x), min(x), count(x) FROM (SELECT meter, {call} AS x FROM readings {rest}) s GROUP BY 1"


# fmt: off
AT_DATA_GROUPS = [
    "SELECT site, date_trunc('day', time), sum(counter_diff(kwh)), avg(kw) FROM readings GROUP BY 1, 2",
    "SELECT date_trunc('day', time - INTERVAL '1 ms'), sum(counter_diff(kwh)) FROM readings GROUP BY 1",
    "SELECT state, sum(counter_diff(kwh - floor(kwh / 7) * 7)), max(counter_diff(n)) FROM readings WHERE kw > 2 "
    "GROUP BY ROLLUP (state)",
    "SELECT meter, increase(kwh), increase(n), count(*), last(kw, time) FROM readings GROUP BY 1",
    "SELECT increase(kwh) FILTER (WHERE state = 'on'), time_weighted_avg(kw) FROM readings",
    "SELECT increase(kwh) FROM readings WHERE kw > 99",
    "SELECT date_trunc('hour', time), increase(kwh, within_group => true), "
    "time_weighted_avg(n, 'previous', within_group => true) FROM readings GROUP BY 1",
    "SELECT upper(site), CAST(time AS DATE), time_weighted_avg(kw, within_group => true) FROM readings GROUP BY 1, 2",
    by_meter(f"kw - lag(kw) OVER ({WINDOW})"),
    by_meter(f"lead(n, 3, -1) OVER ({WINDOW} DESC) * n", "WHERE state <> 'off' OR site = 's1'"),
    by_meter(f"lag(state) OVER ({WINDOW}) || site"),
    by_meter(f"avg(kw) OVER ({WINDOW} ROWS 3 PRECEDING)"),
    by_meter(f"sum(kw) FILTER (WHERE n > 3) OVER ({WINDOW} DESC ROWS BETWEEN 5 PRECEDING AND 2 PRECEDING)"),
    by_meter("max(n) OVER w - min(kw) OVER w + count(*) OVER w",
             f"WINDOW w AS ({WINDOW} ROWS BETWEEN 1 PRECEDING AND 2 FOLLOWING)"),
    by_meter("kw * lag(kw) OVER (PARTITION BY site ORDER BY time)"),
    by_meter("kw * lag(kw) OVER (ORDER BY time)", "WHERE meter = 'm2'"),
    f"SELECT site, sum(d) FROM (SELECT site, lag(kw) OVER ({WINDOW}) AS d FROM readings) s "
    "WHERE site = 's1' GROUP BY 1",
    f"SELECT state, sum(extract(epoch FROM d)) FROM (SELECT state, lead(time) OVER ({WINDOW}) - time AS d "
    "FROM readings WHERE state IS NOT NULL) s GROUP BY 1",
    f"SELECT * FROM (SELECT time, meter, state, lag(state) OVER ({WINDOW}) AS old FROM readings) s WHERE state <> old",
    f"SELECT time FROM (SELECT time, kw - lag(kw) OVER ({WINDOW}) AS d FROM readings) s WHERE d > 2 ORDER BY 1 LIMIT 5",
    f"table: SELECT time, meter FROM readings QUALIFY kw > 1.5 * avg(kw) OVER ({WINDOW} ROWS 4 PRECEDING)",
    "SELECT count(*) FROM sites WHERE site IN (SELECT site FROM (SELECT site, counter_diff(kwh) AS d FROM readings) s "
    "WHERE d > 3)",
]
IN_BATCHES = [
    f"SELECT time, meter, state, {RUNNING}, rank() OVER (PARTITION BY site, meter ORDER BY kw) FROM readings",
    by_meter(RUNNING, "WHERE n > 2"),
    by_meter(RUNNING, "WHERE time > (SELECT min(time) FROM sites)"),
    by_meter(f"avg(kw) OVER ({WINDOW} RANGE INTERVAL '1 hour' PRECEDING)"),
    by_meter("lag(kw) OVER (PARTITION BY meter ORDER BY n, time)"),
    by_meter("lag(kw) OVER (PARTITION BY meter, state ORDER BY time)"),
    by_meter(f"lag(kw) OVER ({WINDOW}) - lag(kw) OVER (PARTITION BY site, meter ORDER BY time)"),
    "table: " + by_meter(f"lag(kw) IGNORE NULLS OVER ({WINDOW})"),
    f"SELECT site, max(x) FROM (SELECT site, {RUNNING} AS x FROM readings) s GROUP BY 1",
    f"SELECT meter, max(x) FROM (SELECT meter, {RUNNING} AS x FROM readings) s GROUP BY ROLLUP (meter)",
    "SELECT meter, state, increase(kwh, within_group => true) FROM readings GROUP BY 1, 2",
    "SELECT meter, extract(minute FROM time), increase(kwh, within_group => true) FROM readings GROUP BY 1, 2",
    f"SELECT meter, {P90.format('kw')}, {P90.format('n DESC')}, median(odd), count(*) FROM readings GROUP BY 1",
    f"SELECT site, state, {P90.format('odd')} FILTER (WHERE n > 8), increase(kwh, within_group => true) "
    "FROM readings GROUP BY 1, 2",
    "SELECT meter, percentile_disc(0.3) WITHIN GROUP (ORDER BY time), "
    "percentile_disc(0) WITHIN GROUP (ORDER BY n DESC),"
    " percentile_disc(1) WITHIN GROUP (ORDER BY state) FROM readings GROUP BY 1",
    "table: SELECT meter, approx_percentile(n, 0.35), approx_percentile(kw, n, 0.5) FROM readings GROUP BY 1",
    "table: SELECT time, meter, kw FROM readings FILL METHOD LINEAR FILL_GROUP 2",
    f"table: SELECT date_bin_gapfill(10m, time), meter, avg(kw) FROM readings WHERE time BETWEEN {START_MS} "
    f"AND {START_MS + 9 * STEP_MS} GROUP BY 1, 2 FILL METHOD PREVIOUS FILL_GROUP 2",
    "SELECT a.time, b.kw FROM readings a FULL JOIN readings b ON a.meter = b.meter AND a.kwh = b.kwh + 0.125",
    "SELECT count(*) FROM readings a, readings b WHERE a.site = b.site AND a.kw = b.n",
    "SELECT meter, sum(a.kw * b.n) FROM readings a JOIN readings b USING (meter, time) GROUP BY 1",
    "SELECT b.meter, count(*), median(a.kw) FROM readings a LEFT JOIN readings b ON a.meter = b.meter "
    "AND a.kwh = b.kwh + 0.125 GROUP BY 1",
    "table: SELECT a.time, b.kw FROM readings a ASOF LEFT JOIN readings b ON a.meter = b.meter AND a.time > b.time",
    "table: SELECT a.time, a.kw, s.factor FROM readings a ASOF JOIN sites s ON a.time > s.time AND a.site = s.site",
    "table: SELECT a.time, a.kw, s.time FROM readings a ASOF LEFT JOIN sites s ON a.time > s.time",
    "SELECT meter, median(kw * factor) FROM readings r LEFT JOIN sites s ON r.site = s.site GROUP BY 1",
    f"SELECT max(x) FROM (SELECT {RUNNING} AS x FROM readings) s "
    "UNION ALL SELECT median(factor) FROM sites GROUP BY site",
]
FROM_COUNTS = [
    f"SELECT {P90.format('kw')}, {P90.format('n DESC')} FILTER (WHERE kw > 3), median(odd), avg(kw) FROM readings",
    "SELECT date_trunc('hour', time), median(n * 2), count(DISTINCT meter) FROM readings WHERE kw > 1 GROUP BY 1",
    "SELECT state, percentile_disc(0.4) WITHIN GROUP (ORDER BY n DESC), "
    "percentile_disc(0) WITHIN GROUP (ORDER BY site),"
    " percentile_disc(1) WITHIN GROUP (ORDER BY kw) FROM readings GROUP BY 1",
    "SELECT meter, median(kw), median(7) FROM readings GROUP BY ROLLUP (meter)",
    "SELECT median(kw) FROM readings WHERE kw > 99",
]
SORTED_AT_ONCE = [
    "SELECT state, median(kw), increase(kwh, within_group => true) FROM readings GROUP BY 1",
    "SELECT meter, median(DISTINCT kw) FROM readings GROUP BY ROLLUP (meter)",
    by_meter(f"{RUNNING} / sum(kw) OVER (PARTITION BY site)"),
    f"SELECT time, {RUNNING} FROM (SELECT * FROM readings ORDER BY kwh, time OFFSET 9) s",
    "SELECT meter, median(kw), count(*) FROM sites s LEFT JOIN readings r ON r.site = s.site GROUP BY 1",
]
# fmt: on


@pytest.fixture(scope="module")
def db():
    """Meter m0 changes its site, and m1 reports from two sites in turn. No two rows have the same time."""
    rng = random.Random(1)
    rows = []
    for number, meter in enumerate(("m0", "m1", "m2", "m3", None)):
        for step in range(1 if meter == "m3" else 50):
            site = {"m0": step // 30, "m1": step % 2}.get(meter, number % 2)
            odd = rng.choice((math.nan, math.inf, -math.inf, 0.1, 0.7, 5.0))
            fields = rng.randint(1, 40) / 4, step**2 % 79 // 8, rng.randint(0, 9), rng.choice(("on", "off")), odd
            cells = (None if rng.random() < 0.15 else cell for cell in fields)
            rows.append((START_MS + step * STEP_MS + number, f"s{site}", meter, *cells))
    columns = "site STRING TAG, meter STRING TAG, kw DOUBLE, kwh DOUBLE, n INT32, state STRING, odd DOUBLE"
    sites = [(START_MS + STEP_MS, "s1", 2.0), (START_MS + STEP_MS, "s7", 3.0)]
    return MemoryTables().create("readings", columns, rows).create("sites", "site STRING TAG, factor DOUBLE", sites)


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    read_ahead = OpenInput.read_ahead
    monkeypatch.setattr(stages, "BATCH_BYTES", 500)
    monkeypatch.setattr(
        OpenInput,
        "read_ahead",
        lambda opened, size: read_ahead(opened, size if opened.plan.table.name == "sites" else 1),
    )


def checked_plans(db, query):
    """Compare a query's result with that of no rules, and yield its analyzed plan, in each dialect."""
    for run, text in in_dialects(db, query):
        header, rows = run(text, zone=BERLIN)
        expected_header, expected = run(text, zone=BERLIN, rules=())
        assert header == expected_header
        assert expected
        assert same_rows(rows, expected), (sorted(rows, key=repr)[:6], sorted(expected, key=repr)[:6])
        yield "\n".join(line for (line,) in run(f"EXPLAIN ANALYZE {text}", zone=BERLIN)[1])


@pytest.mark.slow
@pytest.mark.parametrize("query", AT_DATA_GROUPS)
def test_counters_and_short_windows_run_at_the_data_groups(db, query):
    for plan in checked_plans(db, query):
        assert "Pushed window" in plan


@pytest.mark.slow
@pytest.mark.parametrize("query", IN_BATCHES)
def test_sorts_and_joins_by_tags_run_in_batches_of_devices(db, query):
    for plan in checked_plans(db, query):
        assert "Batches of devices" in plan
        assert "Batches of devices: 1" not in plan


@pytest.mark.parametrize("query", FROM_COUNTS)
def test_percentiles_of_many_devices_come_from_the_counts_of_their_values(db, query):
    for plan in checked_plans(db, query):
        assert "Pushed aggregates" in plan


@pytest.mark.parametrize("query", SORTED_AT_ONCE)
def test_operators_that_combine_devices_get_all_rows(db, query):
    for plan in checked_plans(db, query):
        assert "Batches of devices" not in plan
        assert "Pushed window" not in plan


@pytest.mark.parametrize(
    ("zone", "key", "first_hour", "change", "is_pushed"),
    [
        ("America/St_Johns", "date_trunc('day', time)", 0, "2010-11-07T02:31Z", False),
        ("America/St_Johns", "CAST(time AS DATE)", 0, "2010-11-07T02:31Z", False),
        ("America/St_Johns", "date_trunc('day', time)", 0, "2025-11-02T04:30Z", True),
        ("America/Havana", "CAST(time AS DATE)", 0, "2025-11-02T05:00Z", True),
        (
            "Europe/Berlin",
            "time_bucket('1 day', time, 'Europe/Berlin', INTERVAL '150 minutes')",
            2.5,
            "2025-10-26T01:00Z",
            False,
        ),
        (
            "Europe/Berlin",
            "time_bucket('1 day', time, 'Europe/Berlin', INTERVAL '3 hours')",
            3,
            "2025-10-26T01:00Z",
            True,
        ),
    ],
)
def test_a_day_that_resumes_after_a_clock_change_spans_all_its_readings(zone, key, first_hour, change, is_pushed):
    middle = int(datetime.fromisoformat(change).timestamp())
    rows = [((middle + minutes * 60) * 1_000, "m", float(minutes)) for minutes in range(-181, 181, 10)]
    days = defaultdict(list)
    for time, _, kwh in rows:
        days[(datetime.fromtimestamp(time / 1_000, ZoneInfo(zone)) - timedelta(hours=first_hour)).date()].append(kwh)
    db = MemoryTables().create("readings", "meter STRING TAG, kwh DOUBLE", rows)
    query = "SELECT increase(kwh, within_group => true) FROM readings"
    query += f" WHERE time > '{change[:4]}-01-01' GROUP BY {key} ORDER BY min(time)"
    for run, text in in_dialects(db, query):
        assert run(text, zone=ZoneInfo(zone))[1] == [(day[-1] - day[0],) for day in days.values()]
        assert ("Pushed window" in str(run(f"EXPLAIN {text}", zone=ZoneInfo(zone)))) == is_pushed


def test_a_window_over_filtered_windows_sees_only_the_remaining_rows(db):
    rises = f"SELECT * FROM (SELECT *, kw - lag(kw) OVER ({WINDOW}) AS d FROM readings) s WHERE d > 0"
    for plan in checked_plans(db, f"SELECT sum(x) FROM (SELECT lag(n) OVER ({WINDOW}) AS x FROM ({rises}) r) t"):
        assert "Pushed aggregates" not in plan


@pytest.mark.parametrize(("edge_bytes", "form"), [(2_000, "Pushed window"), (500, "Batches of devices")])
def test_edges_are_held_for_few_keys_or_not_at_all(db, monkeypatch, edge_bytes, form):
    monkeypatch.setattr(neighbor_edges, "EDGE_BYTES_MAX", edge_bytes)
    steps = f"(SELECT time, meter, kw - lag(kw) OVER ({WINDOW}) AS d FROM readings) s"
    for query in (f"SELECT meter, sum(d * d) FROM {steps} GROUP BY 1", f"SELECT * FROM {steps} WHERE d > 1"):
        for plan in checked_plans(db, query):
            assert form in plan


def test_a_small_filtered_result_stays_in_time_order(db):
    _, rows = db.query(f"SELECT time FROM readings WHERE meter = 'm2' QUALIFY kw > lag(kw) OVER ({WINDOW})")
    assert len(rows) > 5
    assert rows == sorted(rows)


@pytest.mark.parametrize("call", ["lag(n)", "min(n)"])
def test_an_error_in_a_nested_query_reaches_the_client(db, call):
    with pytest.raises(CallerError, match="division by zero"):
        db.query(by_meter(f"7 / {call} OVER ({WINDOW})", "WHERE meter = 'm1'"))


def test_neighbors_stay_in_time_order_behind_a_long_list():
    # DuckDB makes a join of the list, in which a full vector overtakes an earlier one with few matching rows.
    rows = [(time, "m", time * time, int(time // 2_048 % 2 == 0 or time % 100 == 0)) for time in range(9_000)]
    kept = [kwh for _, _, kwh, code in rows if code]
    steps = [after - before for before, after in pairwise(kept)]
    columns = [("meter", ClientType.STRING, TAG), ("kwh", ClientType.INT64, FIELD), ("code", ClientType.INT32, FIELD)]
    source = "FROM t WHERE code IN (1, 3, 5, 7, 9)"
    with Trial(1, nodes=1, replication=1) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql.insert("t", columns, rows)
        assert sql(f"SELECT increase(kwh), sum(counter_diff(kwh * 2)) {source}") == [(sum(steps), 2 * sum(steps))]
        lagged = f"SELECT kwh - lag(kwh) OVER ({WINDOW}) AS step {source}"
        assert sql(f"SELECT min(step), max(step) FROM ({lagged})") == [(min(steps), max(steps))]
