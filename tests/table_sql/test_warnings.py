"""Queries that probably mean something else get a warning, and similar correct ones get none."""

from zoneinfo import ZoneInfo

import pytest

from tests.support.memory_tables import MemoryTables

BERLIN = ZoneInfo("Europe/Berlin")
HOUR = 3_600_000
BOTH_PORTS = pytest.mark.parametrize("port", ["query", "postgres_query"])
ENERGY = "SELECT sum(counter_diff(kwh)) FROM m"
PEAK = "extract(hour FROM time) BETWEEN 17 AND 19"
DAY = "date_trunc('day', time)"
SPANS = "(SELECT time, state, lead(time) OVER (PARTITION BY meter ORDER BY time) - time AS d FROM m) s"
PRICED = "SELECT sum(counter_diff(m.kwh, m.time)) FROM m ASOF JOIN m p ON m.time >= p.time"
FILLED = (
    "SELECT time_bucket_gapfill('1 hour', time), locf({}) FROM m "
    "WHERE time >= '1970-01-02' AND time < '1970-01-03' GROUP BY 1"
)
# The queries, by the advice in their only warning.
WARNED = {
    "FILTER": [
        f"{ENERGY} WHERE {PEAK}",
        f"{ENERGY} WHERE state = 'run'",
        f"{ENERGY} WHERE is_peak",
        f"{ENERGY} WHERE time < '1970-01-02' OR time > '1970-01-03'",
        f"{ENERGY} WHERE time NOT BETWEEN '1970-01-02' AND '1970-01-03'",
        f"{ENERGY} WHERE time::date IN ('1970-01-01', '1970-01-03')",
        f"{ENERGY} WHERE time::date <> '1970-01-02'",
        f"{ENERGY} WHERE extract(month FROM time) = 1",
        f"{ENERGY} WHERE to_char(time, 'HH24:MI') >= '07:30'",
        f"{PRICED} WHERE p.state = 'run'",
        f"SELECT increase(kwh) FILTER (WHERE {PEAK}) FROM m",
        "SELECT increase(kwh) FROM (SELECT *, extract(isodow FROM time) AS d FROM m) s WHERE d < 6",
        f"WITH p AS MATERIALIZED (SELECT * FROM m WHERE {PEAK}) SELECT counter_diff(kwh, tolerance => 1) FROM p "
        "UNION ALL SELECT kwh FROM p",
    ],
    "sum(seconds) over HOLD": [f"SELECT sum(extract(epoch FROM d)) FROM {SPANS} GROUP BY {DAY}"],
    "time_bucket(width, time, zone, offset)": [
        "SELECT date_bin(INTERVAL '8 hours', time, TIMESTAMP '2025-03-28 06:00:00') FROM m"
    ],
    "midnight in UTC": ["SELECT date_bin(INTERVAL '1 day', time) FROM m"],
    "prev": [FILLED.format("last(kwh, time)")],
    "1.0 *": ["SELECT 100 * count(*) FILTER (WHERE is_peak) / count(*) FROM m"],
    "isodow": ["SELECT extract(isodow FROM time) IN (0, 6) FROM m"],
}
SILENT = [
    f"{ENERGY} WHERE time BETWEEN now() - INTERVAL '7 days' AND to_timestamp(1e9 / 2) - INTERVAL '1 day'",
    f"{ENERGY} WHERE meter LIKE 'a%' AND time >= '1970-01-02' AND time < now() - INTERVAL '1 day'",
    f"{ENERGY} WHERE time BETWEEN '1970-01-02' AND (SELECT max(time) FROM m)",
    f"{ENERGY} WHERE time::date BETWEEN '1970-01-02' AND '1970-01-03' AND {DAY} = '1970-01-02'",
    f"{ENERGY} WHERE extract(year FROM time) = 1970 AND extract(month FROM time) = 1",
    f"{ENERGY} WHERE extract(epoch FROM time) > 5 AND (meter = 'b' OR time > '1970-01-02')",
    f"{ENERGY} WHERE kwh > 0 AND kwh IS NOT NULL GROUP BY {DAY}, state",
    f"{PRICED} WHERE p.meter = 'a'",
    f"SELECT sum(counter_diff(kwh)) FILTER (WHERE {PEAK}) FROM m",
    f"SELECT sum(d) FROM (SELECT time, counter_diff(kwh) AS d FROM m) s WHERE {PEAK}",
    "SELECT sum(counter_diff(CASE WHEN state = 'run' THEN kwh END)) FROM m",
    "SELECT increase(kwh), time_weighted_avg(kwh) FROM m GROUP BY meter",
    f"SELECT increase(kwh, time, {DAY}, {DAY} + INTERVAL '1 day') FROM m GROUP BY {DAY}",
    f"SELECT sum(extract(epoch FROM d)) FROM {SPANS} GROUP BY state",
    f"SELECT max(d), sum(CASE WHEN d > INTERVAL '1 hour' THEN 1 END) FROM {SPANS} GROUP BY {DAY}",
    "SELECT date_bin(INTERVAL '1 hour', time, TIMESTAMP '2025-03-28'), time_bucket('1 day', time) FROM m",
    FILLED.format("last(kwh, time), prev => NULL"),
    "SELECT 1.0 * count(kwh) / count(*), count(*) / 2 FROM m",
    "SELECT extract(isodow FROM time) IN (6, 7), extract(dow FROM time) % 7 = 0, kwh = 9 FROM m",
]


@pytest.fixture
def db():
    rows = [(n * HOUR, "a", n, ("run", "off")[n % 2], n % 3 == 0) for n in range(0, 72, 6)]
    return MemoryTables().create("m", "meter STRING TAG, kwh DOUBLE, state STRING, is_peak BOOLEAN", rows)


def warnings_of(db, port, *query):
    getattr(db, port)(*query, zone=BERLIN)
    return db.warnings


@pytest.mark.parametrize(("advice", "text"), [(advice, text) for advice, texts in WARNED.items() for text in texts])
@BOTH_PORTS
def test_a_warning_names_the_right_form(db, port, advice, text):
    (warning,) = warnings_of(db, port, text)
    assert advice in warning


@pytest.mark.parametrize("text", SILENT)
@BOTH_PORTS
def test_a_correct_query_has_no_warning(db, port, text):
    assert warnings_of(db, port, text) == ()


@pytest.mark.parametrize(
    "text",
    [
        "SELECT extract(dow FROM time) IN ({}, 6) FROM m",
        "SELECT '{}' <> (date_part('dow', time))::int FROM m",
        "SELECT extract(dow FROM time) = ANY (ARRAY[6, {}]) FROM m",
        "SELECT CASE extract(dow FROM time) WHEN {} THEN 10 ELSE 20 END FROM m",
        "SELECT d BETWEEN {} AND 6 FROM (SELECT extract(dow FROM time)::int AS d FROM m GROUP BY 1) s",
    ],
)
@pytest.mark.parametrize(("port", "impossible"), [("query", 0), ("postgres_query", 7)])
def test_a_cached_plan_warns_only_about_an_impossible_weekday(db, port, impossible, text):
    for day in (1, 0, 7, 0, 7):
        assert len(warnings_of(db, port, text.format(day))) == (day == impossible), day


@BOTH_PORTS
def test_warnings_reach_through_saved_queries(db, port):
    db.create_view("peak", f"SELECT time, meter, kwh, extract(dow FROM time) AS day FROM m WHERE {PEAK}")
    db.create_view("energy", "SELECT sum(counter_diff(kwh)) AS kwh FROM peak")
    assert "FILTER" in warnings_of(db, port, "SELECT * FROM energy")[0]
    assert "7 (Sunday)" in warnings_of(db, port, "SELECT * FROM peak WHERE day = 0")[0]
    assert not warnings_of(db, port, "SELECT * FROM peak WHERE day = 7")


def test_a_series_of_local_times_is_reported_only_where_it_has_instants(db):
    text = (
        "SELECT s AT TIME ZONE 'Europe/Berlin' FROM "
        "generate_series(TIMESTAMP '2025-03-29 22:00', TIMESTAMP '2025-03-30 22:00', INTERVAL '8 hours') AS g(s)"
    )
    assert "time_bucket" in warnings_of(db, "query", text)[0]
    assert not warnings_of(db, "query", text.replace("TIMESTAMP", "TIMESTAMPTZ"))
    assert not warnings_of(db, "postgres_query", text)


@pytest.mark.parametrize(
    "text",
    [
        "SELECT meter, {} FROM m GROUP BY ROLLUP (meter) ORDER BY 1",
        "SELECT meter FROM m GROUP BY 1 HAVING {0} > 0 ORDER BY {0}, 1 LIMIT 1",
        "SELECT (SELECT {} FROM m WHERE meter = o.meter AND time < o.time) FROM m o ORDER BY meter, time",
        "SELECT k, e FROM (VALUES ('a'), ('x')) v(k), LATERAL (SELECT {} AS e, count(*) FROM m WHERE meter = k) s "
        "ORDER BY 1",
        "SELECT (SELECT count(*) + coalesce({}, 0) FROM m WHERE meter = k) FROM (VALUES ('a'), ('x')) v(k) ORDER BY k",
        "SELECT date_bin_gapfill(4ms, time), {} FROM m WHERE time BETWEEN 0 AND 9 GROUP BY 1",
        "SELECT count(*) FROM m WHERE meter IN (SELECT meter FROM m GROUP BY 1 HAVING {} > 5)",
        "SELECT * FROM (SELECT meter, {} FROM m GROUP BY 1) WHERE meter LIKE 'a%'",
    ],
)
@pytest.mark.parametrize("call", ["sum(counter_diff(kwh))", "increase(kwh, within_group => true)"])
def test_the_search_for_impossible_readings_changes_neither_rows_nor_scans(call, text):
    rows = [(time, meter, kwh) for meter in "ab" for time, kwh in enumerate((100, 101, 0, 4))]
    outcomes = []
    for checks_resets in (False, True):
        db = MemoryTables().create("m", "meter STRING TAG, kwh DOUBLE", rows)
        result = db.query(text.format(call), checks_resets=checks_resets)
        outcomes.append((result, [(type(scan), len(scan.devices.selection.rows)) for scan in db.requests]))
    assert outcomes[0] == outcomes[1]
