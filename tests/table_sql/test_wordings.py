"""However a question is worded, it reads only the devices and times that it needs."""

import pytest

from iotdb_cluster.table_sql.execute.inputs import OpenInput
from iotdb_cluster.tables.scans.interface import RowScan
from tests.support.memory_tables import MemoryTables, finish
from tests.table_sql.random_queries import same_rows
from tests.table_sql.test_rules import BATCH, in_dialects

DEVICES = 5
TIMES = 90  # 10 ms apart; the device d0 stops after the first five
ALARMS = 4
SMALL_ROWS_MAX = 20
GRID = "devices d CROSS JOIN generate_series(@800, @840, INTERVAL '20 ms') AS s(h)"
NEWEST = "ORDER BY r.time DESC LIMIT 1"
OF_DEVICE = "FROM readings r WHERE r.device = d.device"
AT_ALARM = "r.device = a.device AND r.time <= a.time"
LAST_TIMES = "SELECT device, max(time) AS time FROM readings GROUP BY 1"
LAST_TIME = "(SELECT max(time) FROM readings)"
SPAN = "INTERVAL '25 ms'"
NAMED = "name = 'Pump 3'"
DISTINCT_WINDOW = "SELECT DISTINCT device, {} OVER (PARTITION BY device {}) FROM readings"
AT_WINDOW_TIME = "SELECT * FROM (SELECT *, {} AS t FROM readings) r WHERE time = t"
WHOLE_FRAME = "ROWS BETWEEN UNBOUNDED PRECEDING AND UNBOUNDED FOLLOWING"
NO_OTHER_ROW = f"SELECT * FROM readings d WHERE NOT EXISTS (SELECT 1 {OF_DEVICE} AND {{}})"
UNMATCHED = "SELECT d.* FROM readings d LEFT JOIN readings r ON r.device = d.device AND r.time > d.time WHERE {}"

# fmt: off
# Each query has the most devices that any scan of the readings may select, and the most rows that it may return.
# A time is written as @ and its milliseconds. A fragment aggregates in two parts.
PREVIOUS_ROWS = {
    f"SELECT count(*), avg(temp) FROM {GRID} LEFT JOIN LATERAL (SELECT temp {OF_DEVICE} AND r.time <= h {NEWEST}) x "
    "ON true": (DEVICES, BATCH + 3 * DEVICES),
    f"table: SELECT count(*), avg(temp) FROM {GRID} ASOF LEFT JOIN readings r ON r.device = d.device AND r.time <= h":
        (DEVICES, BATCH + 3 * DEVICES),
    f"SELECT kwh - (SELECT kwh {OF_DEVICE} AND r.time < d.time {NEWEST}) FROM readings d "
    "WHERE time >= @800 AND time < @810": (DEVICES, BATCH + DEVICES),
    **dict.fromkeys((
        f"table: SELECT temp FROM alarms a ASOF JOIN readings r ON {AT_ALARM}",
        f"table: SELECT temp FROM alarms a ASOF JOIN (SELECT time, device, temp FROM readings) r ON {AT_ALARM}",
        "table: SELECT temp FROM (SELECT * FROM alarms ORDER BY code LIMIT 3) a "
        f"ASOF JOIN readings r ON {AT_ALARM}",
        f"SELECT (SELECT temp FROM readings r WHERE {AT_ALARM} {NEWEST}) FROM alarms a",
        f"SELECT (SELECT temp FROM readings r WHERE {AT_ALARM} AND temp IS NOT NULL {NEWEST}) FROM alarms a",
        f"SELECT (SELECT temp FROM readings r WHERE {AT_ALARM} AND r.time > a.time - {SPAN} {NEWEST}) FROM alarms a",
        "SELECT (SELECT temp FROM readings r WHERE r.device = a.device "
        f"AND r.time BETWEEN a.time - {SPAN} AND a.time {NEWEST}) FROM alarms a",
        f"SELECT (SELECT max_by(temp, r.time) FROM readings r WHERE {AT_ALARM}) FROM alarms a",
        "SELECT (SELECT min(r.time) FROM readings r WHERE r.device = a.device AND r.time > a.time) FROM alarms a",
        f"SELECT code, max(r.time) FROM alarms a LEFT JOIN readings r ON {AT_ALARM} GROUP BY 1",
        f"SELECT DISTINCT ON (code) temp FROM alarms a JOIN readings r ON {AT_ALARM} ORDER BY code, r.time DESC",
        "SELECT temp FROM (SELECT temp, row_number() OVER (PARTITION BY code ORDER BY r.time DESC) AS n "
        f"FROM alarms a, readings r WHERE {AT_ALARM}) p WHERE n = 1",
        "SELECT temp FROM alarms a JOIN readings e ON e.device = a.device "
        f"AND e.time = (SELECT max(r.time) FROM readings r WHERE {AT_ALARM})",
        f"WITH t AS (SELECT a.device, max(r.time) AS time FROM alarms a, readings r WHERE {AT_ALARM} GROUP BY 1, code) "
        "SELECT temp FROM t JOIN readings USING (device, time)",
    ), (3, 2 * BATCH + ALARMS)),
    f"SELECT (SELECT last(temp, r.time) FROM readings r WHERE {AT_ALARM}) FROM alarms a": (3, BATCH + 2 * ALARMS),
}
COMPUTED_BOUNDS = {
    f"SELECT * FROM readings WHERE time = {LAST_TIME}": (DEVICES, DEVICES),
    f"SELECT * FROM readings WHERE time > {LAST_TIME} - {SPAN}": (DEVICES, 3 * DEVICES),
    **dict.fromkeys((
        f"SELECT avg(temp) FROM readings WHERE time > {LAST_TIME} - {SPAN}",
        f"SELECT avg(temp * kwh) FROM readings WHERE {LAST_TIME} - {SPAN} < time AND 9 / (kwh + 1) < 5",
        f"SELECT avg(temp) FROM readings WHERE time >= (SELECT max(time) - {SPAN} FROM readings)",
        f"SELECT avg(temp) FROM readings WHERE time > (SELECT time FROM readings r {NEWEST}) - {SPAN}",
        f"SELECT avg(temp) FROM readings WHERE time BETWEEN {LAST_TIME} - {SPAN} AND {LAST_TIME}",
        f"WITH b(t) AS {LAST_TIME} SELECT avg(temp) FROM readings, b WHERE time > t - {SPAN}",
        f"WITH b(t) AS {LAST_TIME} SELECT avg(temp) FROM readings JOIN b ON time > t - {SPAN} AND time < t",
        f"WITH b(t) AS {LAST_TIME} SELECT avg(temp) FROM readings WHERE time > (SELECT t FROM b) - {SPAN}",
        f"WITH b(t) AS {LAST_TIME} SELECT avg(temp) FROM readings "
        f"WHERE time > (SELECT t FROM b) - {SPAN} AND time < (SELECT t FROM b)",
        f"WITH day AS (SELECT * FROM readings WHERE time > {LAST_TIME} - {SPAN}) SELECT avg(temp) FROM day",
    ), (DEVICES, DEVICES)),
    "WITH b AS (SELECT @200 AS low, @220 AS high) SELECT temp FROM readings, b WHERE time >= low AND time < high":
        (DEVICES, 2 * DEVICES),
    "SELECT h, avg(temp) FROM generate_series(@200, @220, INTERVAL '20 ms') AS s(h) "
    "LEFT JOIN readings ON time >= h AND time < h + INTERVAL '20 ms' GROUP BY 1": (DEVICES, 4 * DEVICES),
}
CHOSEN_DEVICES = {
    f"SELECT * FROM readings WHERE device IN (SELECT device FROM devices WHERE {NAMED})": (1, TIMES),
    **dict.fromkeys((
        f"SELECT avg(temp) FROM readings JOIN devices USING (device) WHERE {NAMED}",
        f"SELECT avg(temp) FROM devices LEFT JOIN readings USING (device) WHERE {NAMED}",
        f"SELECT avg(temp) FROM devices d, readings r WHERE r.device = d.device AND {NAMED}",
        f"SELECT avg(temp) FROM readings WHERE device = (SELECT device FROM devices WHERE {NAMED})",
        f"SELECT avg(temp) FROM readings WHERE device IN (SELECT device FROM devices WHERE {NAMED} LIMIT 5)",
        f"SELECT avg(temp) FROM readings r WHERE EXISTS (SELECT 1 FROM devices WHERE device = r.device AND {NAMED})",
        f"SELECT (SELECT avg(temp) {OF_DEVICE}) FROM devices d WHERE {NAMED}",
        "WITH j AS (SELECT name, temp FROM readings JOIN devices USING (device)) "
        f"SELECT avg(temp) FROM j WHERE {NAMED}",
        "WITH d AS (SELECT DISTINCT ON (device) * FROM devices ORDER BY device, time DESC) "
        f"SELECT avg(temp) FROM readings JOIN d USING (device) WHERE {NAMED}",
        "WITH t AS (SELECT device, avg(temp) AS mean FROM readings GROUP BY 1) "
        f"SELECT mean FROM t JOIN devices USING (device) WHERE {NAMED}",
        "WITH r AS (SELECT device, temp FROM readings WHERE time > @10) "
        f"SELECT avg(temp) FROM r JOIN devices USING (device) WHERE {NAMED}",
        f"WITH d AS (SELECT DISTINCT device FROM devices WHERE {NAMED}) "
        "SELECT avg(temp), (SELECT count(*) FROM d) FROM readings JOIN d USING (device)",
    ), (1, 1)),
    "table: SELECT name, sum(temp * 0.25) FROM readings JOIN devices USING (device) GROUP BY 1":
        (DEVICES, 2 * DEVICES),
    "SELECT name, sum(temp), count(r.time) FROM devices LEFT JOIN readings r USING (device) GROUP BY 1":
        (DEVICES, DEVICES),
}
LATEST_ROWS = {
    f"SELECT temp FROM devices d, LATERAL (SELECT temp {OF_DEVICE} {NEWEST}) x WHERE {NAMED}": (1, 1),
    **dict.fromkeys((
        f"SELECT name, temp FROM devices d, LATERAL (SELECT temp {OF_DEVICE} {NEWEST}) x",
        "SELECT * FROM (SELECT *, row_number() OVER (PARTITION BY device ORDER BY time DESC) AS n FROM readings) r "
        "WHERE n = 1",
        "SELECT DISTINCT ON (device) time, temp FROM readings WHERE temp IS NOT NULL ORDER BY device, time DESC",
        "SELECT DISTINCT ON (name) temp FROM readings r JOIN devices USING (device) ORDER BY name, r.time DESC",
        DISTINCT_WINDOW.format("first_value(temp)", "ORDER BY time DESC"),
        DISTINCT_WINDOW.format("first_value(temp * 2)", "ORDER BY time ROWS UNBOUNDED PRECEDING"),
        DISTINCT_WINDOW.format("last_value(temp)", f"ORDER BY time {WHOLE_FRAME}"),
        DISTINCT_WINDOW.format("max(time)", ""),
        AT_WINDOW_TIME.format("max(time) OVER (PARTITION BY device)"),
        AT_WINDOW_TIME.format("min(time) OVER ()"),
        AT_WINDOW_TIME.format("first_value(time) OVER (PARTITION BY device ORDER BY time DESC)") + " AND temp > 1",
        "table: SELECT * FROM readings QUALIFY time = max(time) OVER (PARTITION BY device)",
        NO_OTHER_ROW.format("r.time > d.time"),
        NO_OTHER_ROW.format("d.time > r.time LIMIT 1").replace("SELECT 1", "SELECT *"),
        NO_OTHER_ROW.format("r.time > d.time AND r.time < @500") + " AND time < @500",
        UNMATCHED.format("r.time IS NULL"),
        UNMATCHED.format("r.device IS NULL"),
        f"SELECT name FROM devices d WHERE NOT EXISTS (SELECT 1 {OF_DEVICE} AND r.time > @100)",
        f"SELECT code FROM alarms d WHERE EXISTS (SELECT * {OF_DEVICE} AND r.time >= d.time + {SPAN})",
        "SELECT name FROM devices LEFT JOIN readings r USING (device) WHERE r.time IS NULL",
        "SELECT count(*), max(temp) FROM devices LEFT JOIN readings r USING (device) WHERE r.device IS NULL",
    ), (DEVICES, DEVICES)),
    **dict.fromkeys((
        f"SELECT temp FROM readings JOIN ({LAST_TIMES}) t USING (device, time)",
        f"SELECT temp FROM readings WHERE (device, time) IN ({LAST_TIMES})",
        f"SELECT temp FROM readings d WHERE time = (SELECT max(time) {OF_DEVICE})",
        f"SELECT temp FROM readings d WHERE time = (SELECT time {OF_DEVICE} {NEWEST})",
    ), (DEVICES, BATCH + DEVICES)),
    "SELECT name, temp FROM readings r JOIN devices USING (device) ORDER BY r.time DESC, name LIMIT 10":
        (DEVICES, 10 * DEVICES),
}
OUTER_CONDITIONS = {
    "SELECT name, temp FROM devices LEFT JOIN readings r USING (device) WHERE r.time >= @880": (DEVICES, 2 * DEVICES),
    "SELECT * FROM (SELECT time, temp FROM readings UNION ALL SELECT time, kwh FROM readings) u WHERE time >= @880":
        (DEVICES, 2 * DEVICES),
    "SELECT * FROM (SELECT device, lag(temp) OVER (PARTITION BY device ORDER BY time) FROM readings) w "
    "WHERE device = 'd3'": (1, TIMES),
}
# fmt: on
NEEDS = PREVIOUS_ROWS | COMPUTED_BOUNDS | CHOSEN_DEVICES | LATEST_ROWS | OUTER_CONDITIONS


@pytest.fixture(scope="module")
def db():
    readings = [
        (10 * step, f"d{device}", None if (step + device) % 7 == 0 else float(step * device % 23), step)
        for device in range(DEVICES)
        for step in range(TIMES if device else 5)
    ]
    tables = MemoryTables().create("readings", "device STRING TAG, temp DOUBLE, kwh INT64", readings)
    tables.create("devices", "device STRING TAG, name STRING", [(0, f"d{n}", f"Pump {n}") for n in range(DEVICES + 1)])
    alarms = [(100, "d0", 1), (205, "d1", 2), (500, "d2", 3), (850, "d0", 4)]
    return tables.create("alarms", "device STRING TAG, code INT32", alarms)


@pytest.fixture(autouse=True)
def short_read_ahead(monkeypatch):
    """Read only one batch ahead of an input that is not small."""
    read_ahead = OpenInput.read_ahead

    def read_if_small(opened, bytes_max):
        cursor = opened.open()
        rows = sum(map(len, iter(lambda: finish(cursor.next()), None)))
        return read_ahead(opened, bytes_max if rows <= SMALL_ROWS_MAX else 1)

    monkeypatch.setattr(OpenInput, "read_ahead", read_if_small)


def check_without_pushdown(run, text):
    header, rows = run(text)
    plain_header, plain_rows = run(text, pushdown=False)
    assert header == plain_header
    assert rows
    assert same_rows(rows, plain_rows), text


def reads_of_readings(run, text):
    """Return the most devices that EXPLAIN ANALYZE reports for a scan of the readings, and the most rows."""
    counts = {"Devices selected": [], "Rows read": []}
    table = ""
    for (line,) in run(f"EXPLAIN ANALYZE {text}")[1]:
        table = line if line.startswith("Scan ") else table
        label, _, count = line.strip().partition(": ")
        if label in counts and table.endswith("readings"):
            counts[label].append(int(count))
    return tuple(map(max, counts.values()))


@pytest.mark.slow
@pytest.mark.parametrize("query", NEEDS)
def test_query_reads_only_what_it_needs(db, query):
    devices_max, rows_max = NEEDS[query]
    for run, text in in_dialects(db, query):
        check_without_pushdown(run, text)
        devices, rows = reads_of_readings(run, text)
        assert devices <= devices_max, text
        assert rows <= rows_max, text


@pytest.mark.slow
@pytest.mark.parametrize(
    "query",
    [
        f"SELECT code, max(r.time), count(*) FROM alarms a JOIN readings r ON {AT_ALARM} GROUP BY 1",
        f"SELECT code, min(r.time) FROM alarms a JOIN readings r ON {AT_ALARM} GROUP BY 1",
        f"SELECT code, max(r.time) FROM alarms a JOIN readings r ON {AT_ALARM} AND temp < code GROUP BY 1",
        f"SELECT code, max(r.time) FROM alarms a RIGHT JOIN readings r ON {AT_ALARM} GROUP BY 1",
        f"SELECT code, max(r.time) FROM alarms a JOIN readings r ON {AT_ALARM} AND r.time < a.time - {SPAN} GROUP BY 1",
        f"SELECT (SELECT kwh FROM readings r WHERE {AT_ALARM} AND temp IS NOT NULL {NEWEST}) FROM alarms a",
        "SELECT r.time, r.device FROM readings r WHERE r.device = 'd0' OR r.time IN (SELECT time FROM alarms)",
        "SELECT name, t FROM devices LEFT JOIN (SELECT device, coalesce(temp, 1) AS t FROM readings) r USING (device)",
        "SELECT name, kwh FROM devices FULL JOIN (SELECT * FROM readings WHERE kwh > 88) r USING (device)",
        "SELECT name, count(*), sum(temp) FROM devices LEFT JOIN readings USING (device) GROUP BY 1",
        f"SELECT count(*) FROM readings LEFT JOIN {LAST_TIME} b(t) ON time = t",
        "SELECT count(*) FROM readings, (SELECT max(time) FROM alarms GROUP BY device) b(t) WHERE time > t",
        "SELECT count(*) FROM readings WHERE time > (SELECT max(time) FROM alarms WHERE code > 9)",
        "SELECT count(*) FROM readings WHERE time < (SELECT max(r.time) FROM readings r JOIN alarms ON kwh = code)",
        "SELECT count(*) FROM readings r WHERE EXISTS (SELECT count(*) FROM alarms WHERE device = r.device)",
        "SELECT count(*) FROM readings r WHERE NOT EXISTS (SELECT 1 FROM alarms WHERE device = r.device)",
        DISTINCT_WINDOW.format("last_value(temp)", "ORDER BY time"),
        DISTINCT_WINDOW.format("max(time)", "ORDER BY time"),
        DISTINCT_WINDOW.format("max(time) FILTER (WHERE temp < 2)", ""),
        DISTINCT_WINDOW.format("kwh, max(time)", ""),
        DISTINCT_WINDOW.format("count(*) OVER (), max(time)", ""),
        DISTINCT_WINDOW.format("min(time) OVER (), max(time)", ""),
        DISTINCT_WINDOW.format("max(time)", ", temp"),
        DISTINCT_WINDOW.format("first_value(kwh)", "ORDER BY time ROWS 2 PRECEDING"),
        DISTINCT_WINDOW.format("first_value(kwh)", "ORDER BY time ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING"),
        "table: " + DISTINCT_WINDOW.format("first_value(temp) IGNORE NULLS", "ORDER BY time"),
        "postgres: " + DISTINCT_WINDOW.format("max(time)", f"ORDER BY time {WHOLE_FRAME} EXCLUDE CURRENT ROW"),
        AT_WINDOW_TIME.format("first_value(time) OVER (ORDER BY device, time DESC)"),
        AT_WINDOW_TIME.format(f"max(time) OVER () - 2 * {SPAN}"),
        AT_WINDOW_TIME.format("max(time) OVER ()") + " OR kwh = 3",
        NO_OTHER_ROW.format("r.time > d.time").replace("NOT ", ""),
        NO_OTHER_ROW.format(f"r.time > d.time + {SPAN}"),
        NO_OTHER_ROW.format(f"r.time > d.time AND r.time < d.time + {SPAN}"),
        NO_OTHER_ROW.format("r.time > d.time AND r.time < @500"),
        NO_OTHER_ROW.format("r.time > d.time AND r.time > @500"),
        NO_OTHER_ROW.format("r.time > d.time AND r.time < (SELECT max(time) FROM alarms)"),
        NO_OTHER_ROW.format("r.time > d.time AND r.device = 'd1'"),
        NO_OTHER_ROW.format("r.time > d.time AND r.device > 'd1'"),
        NO_OTHER_ROW.format("r.time > d.time AND r.temp > d.temp"),
        NO_OTHER_ROW.format("r.time > d.time AND r.temp > 20"),
        NO_OTHER_ROW.format("r.time > d.time OFFSET 1"),
        NO_OTHER_ROW.format("r.time > d.time").replace("readings r", "alarms r"),
        UNMATCHED.format("r.temp IS NULL"),
        *(
            f"postgres: SELECT count(*) FROM readings WHERE time {symbol} {LAST_TIME} - interval '{micros} us'"
            for symbol in ("<", "<=", "=", ">=", ">")
            for micros in (9_999, 10_000, 10_001)
        ),
    ],
)
def test_similar_query_keeps_the_rows_that_it_needs(db, query):
    for run, text in in_dialects(db, query):
        check_without_pushdown(run, text)


@pytest.mark.parametrize("query", [NO_OTHER_ROW.format("r.time > d.time"), UNMATCHED.format("r.time IS NULL")])
def test_no_row_supersedes_one_with_a_null_tag(query):
    db = MemoryTables().create("readings", "device STRING TAG", [(1, None), (2, None), (3, "d1"), (4, "d1")])
    assert db.query(f"{query} ORDER BY 1")[1] == [(1, None), (2, None), (4, "d1")]


def test_a_lookup_of_several_values_finds_them_all(db):
    rows = f"SELECT temp FROM readings r WHERE {AT_ALARM} AND temp IS NOT NULL ORDER BY r.time DESC LIMIT 3"
    for run, text in in_dialects(db, f"SELECT code, temp FROM alarms a, LATERAL ({rows}) x"):
        check_without_pushdown(run, text)


def test_lookups_at_different_times_share_a_row(db):
    rows = f"alarms a JOIN readings r ON {AT_ALARM}"
    ranked = f"SELECT code, kwh, rank() OVER (PARTITION BY code ORDER BY r.time DESC) AS n FROM {rows}"
    assert db.query(f"SELECT code, kwh FROM ({ranked}) WHERE n = 1 ORDER BY 1")[1] == [(1, 4), (2, 20), (3, 50), (4, 4)]


@pytest.mark.parametrize("order", ["ASC", "DESC"])
def test_few_rows_of_each_device_do_not_scan_its_history(order):
    hour = 3_600_000
    times = {f"d{number}": range(0, 1_200 * hour, 6 * hour) for number in range(20)}
    times |= {"rare": range(0, 1_200 * hour, 250 * hour), "brief": [500 * hour], "extreme": [-(2**63) + 1, 2**63 - 1]}
    rows = [(time, device) for device in times for time in times[device]]
    db = MemoryTables().create("t", "device STRING TAG", rows[:-2]).create("far", "device STRING TAG", rows)
    for table in ("far", "t"):
        db.requests.clear()
        ranked = f"SELECT *, rank() OVER (PARTITION BY device ORDER BY time {order}) AS n FROM {table}"
        devices = {row["device"] for row in db.rows[table]}
        expected = [(time, each) for each in devices for time in sorted(times[each], reverse=order == "DESC")[:3]]
        assert sorted(db.query(f"SELECT time, device FROM ({ranked}) WHERE n <= 3")[1]) == sorted(expected)
    regular = [scan for scan in db.requests if isinstance(scan, RowScan) and len(scan.devices) == 20]
    assert {sum(scan.low <= time <= scan.high for time in times["d0"]) for scan in regular} == {5}
