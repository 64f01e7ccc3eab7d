"""Results, types and errors of table queries over rows in memory. Expected values were worked out independently."""

import calendar
import random
import re
from datetime import UTC, date, datetime, timedelta, timezone
from zoneinfo import ZoneInfo

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.table_sql.expressions.calls import SqlAggregateFunction
from tests.support.memory_tables import MemoryTables
from tests.table_sql.described_functions import FUNCTIONS

BERLIN = ZoneInfo("Europe/Berlin")


@pytest.fixture
def db() -> MemoryTables:
    tables = MemoryTables()
    tables.create(
        "sample", "x DOUBLE, n INT32, s STRING", [(1, -0.5, 4, "pump"), (2, 0.0, 4, "Fan"), (4, 1.0, 10, None)]
    )
    readings = [(10, "a", 1), (20, "a", None), (40, "a", 7), (10, "b", 5), (30, "b", 2)]
    tables.create("m", "k STRING TAG, v INT32", readings)
    tables.create("words", "values STRING TAG, lock INT32, range INT32, fill INT32, date DATE, value INT32", [])
    return tables.create("e", "k STRING TAG, code INT64", [(15, "a", 100), (30, "b", 200), (5, "b", 300)])


def shown(cell):
    if cell is None or isinstance(cell, bool):
        return {None: "null", True: "true", False: "false"}[cell]
    return repr(round(cell, 3) if isinstance(cell, float) else cell)


@pytest.mark.parametrize("name", [name for name, function in FUNCTIONS.items() if function.example])
def test_function_examples_return_documented_results(db: MemoryTables, name):
    call, expected = FUNCTIONS[name].example.split(" -> ")
    order = "" if isinstance(FUNCTIONS[name], SqlAggregateFunction) else " ORDER BY time"
    header, rows = db.query(f"SELECT {call} FROM sample{order}")
    assert ", ".join(shown(cell) for (cell,) in rows) == expected
    assert FUNCTIONS[name].returns is None or header == [f"_col0:{FUNCTIONS[name].returns.name}"]


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in FUNCTIONS if isinstance(FUNCTIONS[name], SqlAggregateFunction)])
def test_aggregates_work_as_windows_and_with_filters(db: MemoryTables, name):
    call = FUNCTIONS[name].example.split(" -> ")[0]
    ((whole,),) = db.query(f"SELECT {call} FROM sample")[1]
    if "OVER" in FUNCTIONS[name].refuses:
        with pytest.raises(CallerError, match="not supported"):
            db.query(f"SELECT {call} OVER () FROM sample")
    else:
        assert db.query(f"SELECT {call} OVER () FROM sample")[1] == [(pytest.approx(whole),)] * 3
    filtered = db.query(f"SELECT {call} FILTER (WHERE time > 1) FROM sample")
    assert filtered == db.query(f"SELECT {call} FROM sample WHERE time > 1")


# fmt: off
EXPRESSIONS = {
    "-2147483648": "INT32 -2147483648", "2147483648": "INT64 2147483648", "-7 / 2": "INT32 -3", "-7 % 2": "INT32 -1",
    "-9223372036854775808": "INT64 -9223372036854775808", "1e3 + .5": "DOUBLE 1000.5", "0.0 / 0": "DOUBLE nan",
    "mod(7, 4)": "INT32 3", "1 + null": "INT32 null", "null": "STRING null", "+ 3 - - 2": "INT32 5",
    "'it''s -- /* \\'": "STRING \"it's -- /* \\\\\"", "X'00Ff'": "BLOB b'\\x00\\xff'", "1h30m": "INT64 5400000",
    "2025-01-31 + 1mo": "TIMESTAMP 1740700800000", "1970-01-01 00:01 - 1s": "TIMESTAMP 59000",
    "1970/01/01T01:00:00.5+01:00": "TIMESTAMP 500", "1970-01-02T00:00:00Z - 1970-01-01": "INT64 86400000",
    "DATE '2024-02-28' + 2": "DATE 20240301", "TIMESTAMP '1970-01-01 00:00:01'": "TIMESTAMP 1000",
    "current_timestamp - 1d": "TIMESTAMP 1749913600000", "date_bin(10ms, -1)": "TIMESTAMP -10",
    "sqrt(-1) > 0": "BOOLEAN false", "0 <= sqrt(-1)": "BOOLEAN false", "null IS NOT DISTINCT FROM null": "BOOLEAN true",
    "1 NOT IN (2, null)": "BOOLEAN null", "2 NOT BETWEEN 1 AND 1.5": "BOOLEAN true", "null IS NOT TRUE": "BOOLEAN true",
    "'a.b' LIKE 'a_b'": "BOOLEAN true", "'axb' NOT LIKE 'a.b'": "BOOLEAN true", "'a b\n#' LIKE 'a b_#'": "BOOLEAN true",
    "'a%' NOT LIKE 'a!%' ESCAPE '!'": "BOOLEAN false", "'a.bc' LIKE lower('A._%')": "BOOLEAN true",
    "'ab' LIKE lower('A.')": "BOOLEAN false", "null || null": "STRING null", "length('ünï')": "INT32 3",
    "substring('abc', 0, 2)": "STRING 'a'", "substring('abc', -5)": "STRING 'abc'", "substring('abc', 9)": "STRING ''",
    "substring('abc', 1, null)": "STRING null", "position('c' IN 'abc')": "INT32 3",
    "trim(LEADING FROM ' a ')": "STRING 'a '", "trim(TRAILING 'x' FROM 'xax')": "STRING 'xa'",
    "round(-2.5)": "DOUBLE -2.0", "round(1250, -2)": "DOUBLE 1200.0", "round(1e300)": "DOUBLE 1e+300",
    "CASE WHEN false THEN 1 ELSE 2.5 END": "DOUBLE 2.5", "coalesce(null, 3000000000, 1)": "INT64 3000000000",
    "CAST(-2.5 AS INT32)": "INT32 -2", "CAST(0.1 AS BOOLEAN)": "BOOLEAN true", "CAST(true AS DOUBLE)": "DOUBLE 1.0",
    "CAST(1e7 AS STRING)": "STRING '1.0E7'", "CAST(-0.00012 AS STRING)": "STRING '-1.2E-4'",
    "CAST(1.25e-9 AS STRING)": "STRING '1.25E-9'", "CAST(12345678.5 AS TEXT)": "TEXT '1.23456785E7'",
    "CAST(-1 / 0.0 AS STRING)": "STRING '-Infinity'", "CAST(CAST(0.1 AS FLOAT) AS STRING)": "STRING '0.1'",
    "CAST(1970-01-01T00:00:00.100 AS STRING)": "STRING '1970-01-01T00:00:00.100'",
    "CAST(1970-01-01T00:00:10 AS STRING)": "STRING '1970-01-01T00:00:10'", "CAST('é' AS BLOB)": "BLOB b'\\xc3\\xa9'",
    "CAST(20240229 AS DATE)": "DATE 20240229", "CAST(DATE '2024-02-29' AS INT32)": "INT32 20240229",
    "CAST(trim('1970-01-01T01:00:01+01:00') AS TIMESTAMP)": "TIMESTAMP 1000", "CAST(null AS DATE)": "DATE null",
    "CAST(trim('1970-01-02') AS TIMESTAMP)": "TIMESTAMP 86400000", "CAST(trim('2024-02-29') AS DATE)": "DATE 20240229",
    "TRY_CAST('1.5' AS INT32)": "INT32 null", "TRY_CAST(3e9 AS INT32)": "INT32 null", "CAST('-5' AS INT64)": "INT64 -5",
    "TRY_CAST('x' AS DATE)": "DATE null", "TRY_CAST('yes' AS BOOLEAN)": "BOOLEAN null",
    "EXTRACT(DOW FROM 2025-03-02)": "INT64 7", "EXTRACT(ms FROM 1970-01-01T00:00:01.234)": "INT64 234",
}
QUERIES = {
    "TABLE sample LIMIT 1;": [(1, -0.5, 4, "pump")],
    "SELECT time, k, k FROM e WHERE k = 'b' ORDER BY time": [(5, "b", "b"), (30, "b", "b")],
    "SELECT code FROM e WHERE time > 0 ORDER BY time": [(300,), (100,), (200,)],
    "VALUES (1, 'a'), (2.5, null)": [(1.0, "a"), (2.5, None)],
    "SELECT y FROM (VALUES (1, 2), (3, 4)) AS t(x, y) WHERE t.x > 1": [(4,)],
    "SELECT count(\"values\"), max(lock), max(range), max(fill), max(date), max(value) FROM words fill":
        [(0, None, None, None, None, None)],
    "SELECT db.m.v FROM db.M ORDER BY v DESC OFFSET 1 ROW FETCH FIRST 2 ROWS ONLY": [(5,), (2,)],
    "SELECT v AS time FROM m ORDER BY -time LIMIT ALL": [(7,), (5,), (2,), (1,), (None,)],
    "SELECT v % 2 + 1, count(*) FROM m GROUP BY v % 2 ORDER BY count(*) DESC, v % 2": [(2, 3), (1, 1), (None, 1)],
    "SELECT k, sum(v), rank() OVER (ORDER BY sum(v)) FROM m GROUP BY (k) ORDER BY 3": [("b", 7.0, 1), ("a", 8.0, 2)],
    "SELECT k, (SELECT max(code) FROM e WHERE e.k = m.k) FROM m GROUP BY k ORDER BY k": [("a", 100), ("b", 300)],
    "SELECT substring(k FROM 1 FOR 1) FROM m ORDER BY null, v LIMIT 1": [("a",)],
    "SELECT 1 FROM m HAVING count(*) > 1": [(1,)],
    "SELECT first(v), last_by(k, time), sum(DISTINCT v % 2) FROM m": [(1, "a", 1.0)],
    "SELECT DISTINCT upper(k) FROM m ORDER BY upper(k) DESC": [("B",), ("A",)],
    "SELECT sum(v) OVER w FROM m WHERE k = 'a' WINDOW w AS (ORDER BY time RANGE 20ms PRECEDING) ORDER BY time":
        [(1.0,), (1.0,), (7.0,)],
    "SELECT count(*) OVER (ORDER BY time GROUPS BETWEEN 1 PRECEDING AND CURRENT ROW) FROM m ORDER BY time":
        [(2,), (2,), (3,), (2,), (2,)],
    "SELECT diff(v), diff(diff(v)) FROM m ORDER BY k, time":
        [(None, None), (None, None), (6.0, None), (None, None), (-3.0, None)],
    "SELECT time FROM m WHERE k = 'b' AND time > 10 AND diff(v) < 0": [(30,)],
    "SELECT sum(diff(v)) FROM m WHERE k = 'a'": [(6.0,)],
    "SELECT diff(max(v)) FROM m GROUP BY date_bin(20ms, time) ORDER BY 1": [(-3.0,), (5.0,), (None,)],
    "SELECT diff(n) FROM (SELECT n FROM sample ORDER BY time DESC) ORDER BY 1": [(-6.0,), (0.0,), (None,)],
    "SELECT v FROM m WHERE k = 'a' FILL METHOD PREVIOUS": [(1,), (1,), (7,)],
    "SELECT time, v FROM m WHERE k = 'a' FILL METHOD LINEAR ORDER BY -v LIMIT 2": [(40, 7), (20, 3)],
    "SELECT DISTINCT v FROM m WHERE k = 'a' FILL METHOD CONSTANT '7' ORDER BY v": [(1,), (7,)],
    "SELECT v FROM m WHERE v IS NULL UNION SELECT 9 FILL METHOD CONSTANT -1.9 ORDER BY 1": [(-1,), (9,)],
    "SELECT date_bin_gapfill(10ms, time), max(v) FROM m WHERE time BETWEEN 10 AND 30 GROUP BY 1 HAVING max(v) < 5":
        [(10, None), (20, None), (30, 2)],
    "SELECT 1 UNION ALL SELECT 2 INTERSECT SELECT 3": [(1,)],
    "(SELECT v FROM m ORDER BY v LIMIT 1) UNION ALL (SELECT 0.5) ORDER BY v": [(0.5,), (1.0,)],
    "SELECT k FROM m EXCEPT ALL SELECT k FROM e ORDER BY 1": [("a",), ("a",)],
    "SELECT * FROM m NATURAL JOIN e": [(30, "b", 2, 200)],
    "SELECT time, m.time FROM m RIGHT JOIN e USING (time, k) ORDER BY 1": [(5, None), (15, None), (30, 30)],
    "SELECT count(*) FROM sample, m RIGHT JOIN e ON false": [(9,)],
    "SELECT count(*) FROM sample CROSS JOIN (m JOIN (SELECT * FROM e) x ON m.k = x.k)": [(21,)],
    "SELECT code, v FROM e ASOF LEFT JOIN m ON e.k = m.k AND m.time <= e.time ORDER BY 1":
        [(100, 1), (200, 2), (300, None)],
    "SELECT code, v FROM e ASOF JOIN m ON e.time >= m.time ORDER BY 1, 2": [(100, 1), (100, 5), (200, 2)],
    "SELECT code FROM e ASOF (TOLERANCE 4ms) JOIN m ON e.k = m.k AND e.time >= m.time": [(200,)],
    "SELECT code FROM e WHERE time = ANY (SELECT time FROM m) AND NOT EXISTS (SELECT * FROM words)": [(200,)],
    "WITH unused AS (SELECT 1 / 0), m AS (SELECT v + 1 AS v FROM m) SELECT max(v) FROM m": [(8,)],
}
ERRORS = {
    700: [
        "SELECT", "SELECT v, FROM m", "SELECT v FROM", "SELECT FROM m", "SELECT v FROM m; SELECT 1", "SELECT 1abc",
        "SELECT `v` FROM m", "SELECT v FROM m ORDER BY v WHERE v > 1", "SELECT v FROM m LIMIT -1", "SELECT X'0'",
        "SELECT v FROM m /* open", "SELECT * FROM m JOIN e", "SELECT v FROM m FILL METHOD NEAREST", "SELECT (1",
        "SELECT v FROM m GROUP BY", "SELECT v FROM m WHERE v IN ()", "SELECT * FROM root.a.b", "SELECT v + FROM m",
        "SELECT CAST(v AS) FROM m", "SELECT CAST(v AS INT32 FROM m", "SELECT sum(*) FROM m",
        "SELECT v FROM m LIMIT 1 2", "EXPLAIN DROP TABLE m", "SELECT * FROM 'm'", "SELECT v AS FROM m",
        "SELECT substring(k FOR 2) FROM m", "SELECT trim(k FROM m", "EXPLAIN",
    ],
    701: [
        "SELECT v FROM m WHERE v", "SELECT v FROM m WHERE k = 1", "SELECT k FROM m GROUP BY v", "SELECT 2025-02-30",
        "SELECT max(max(v)) FROM m", "SELECT v FROM m GROUP BY 0", "SELECT count(*) FROM m GROUP BY 1", "SELECT abs()",
        "SELECT rank() FROM m", "SELECT v FROM m WHERE rank() OVER () > 1", "SELECT DISTINCT k FROM m ORDER BY v",
        "SELECT 1 UNION SELECT 'a'", "SELECT 1 UNION SELECT 1, 2", "SELECT (SELECT 1, 2)", "SELECT x.* FROM m",
        "SELECT (SELECT v FROM m)", "SELECT if(true, 1, 'a')", "SELECT k || v FROM m", "SELECT date_bin(1mo1d, 5)",
        "SELECT first(v) FROM (SELECT v FROM m)", "SELECT date_bin_gapfill(1h, time) FROM m", "SELECT 1mo",
        "SELECT date_bin_gapfill(1ms, time) FROM m WHERE time BETWEEN 0 AND 1y GROUP BY 1", "SELECT *",
        "SELECT substring('a', 1, -1)", "SELECT regexp_like(k, '(') FROM m", "SELECT 99999999999999999999",
        "SELECT * FROM m ASOF JOIN e ON m.k = e.k", "SELECT k FROM m FILL METHOD PREVIOUS TIME_COLUMN 1",
        "SELECT k, (SELECT v) FROM m GROUP BY k", "SELECT CAST(X'00' AS INT32)", "SELECT * FROM m AS t(a)",
        "SELECT " + "(" * 5_000 + "1" + ")" * 5_000,
    ],
    616: ["SELECT m.v FROM m x", "SELECT v AS w FROM m WHERE w > 1", "SELECT * FROM m JOIN e USING (v)"],
    550: ["SELECT * FROM absent", "WITH q AS (SELECT * FROM q) SELECT 1"],
    750: [
        "SELECT 2147483647 + 1", "SELECT v + 2147483647 FROM m", "SELECT CAST(3e9 AS INT32)", "SELECT abs(-2147483648)",
    ],
    751: ["SELECT v % 0 FROM m", "SELECT 1 / (v - 7) FROM m"],
}
UNSUPPORTED = {
    "SELECT k FROM m GROUP BY ROLLUP (k, true)": "a constant in ROLLUP",
    "SELECT * FROM m TABLESAMPLE (5)": "TABLESAMPLE",
    "SELECT * FROM m MATCH_RECOGNIZE (PATTERN (a) DEFINE a AS true)": "MATCH_RECOGNIZE",
    "SELECT * FROM FORECAST(DATA => m, SIZE => 1h)": "table function", "SELECT v INTO x FROM m": "SELECT INTO",
    "SELECT increase(DISTINCT v) FROM m": "DISTINCT", "SELECT CAST(v AS JSON) FROM m": "JSON",
    "SELECT first(v ORDER BY k) FROM m": "ORDER BY", "SELECT 1 ^ 2": "BITWISE XOR",
    "SELECT v FROM m ORDER BY v FETCH FIRST 1 ROW WITH TIES": "WITH TIES", "SELECT * FROM m FOR UPDATE": "locking",
}
# fmt: on


@pytest.mark.parametrize("expression", EXPRESSIONS)
def test_constant_expression_has_expected_type_and_value(db: MemoryTables, expression):
    (column,), ((cell,),) = db.query(f"SELECT {expression} AS x")
    assert f"{column.removeprefix('x:')} {shown(cell)}" == EXPRESSIONS[expression]


@pytest.mark.parametrize("text", QUERIES)
def test_table_query_returns_expected_rows(db: MemoryTables, text):
    assert db.query(text)[1] == QUERIES[text]


@pytest.mark.parametrize(
    ("code", "text"), [(code, text) for code in ERRORS for text in ERRORS[code]], ids=lambda value: str(value)[:60]
)
def test_invalid_table_query_gets_expected_status_code(db: MemoryTables, code, text):
    with pytest.raises(CallerError) as caught:
        db.query(text)
    assert CURRENT_DIALECT.status.code(caught.value) == code, caught.value.message
    assert not re.search(r"unhex|\bc[0-9]+\b", caught.value.message), "the message shows generated SQL"


@pytest.mark.parametrize("text", UNSUPPORTED)
def test_unsupported_sql_error_names_the_feature(db: MemoryTables, text):
    with pytest.raises(CallerError, match=f"{UNSUPPORTED[text]}.* is not supported"):
        db.query(text)


def test_long_or_chain_does_not_hit_depth_limit(db: MemoryTables):
    assert db.query("SELECT count(*) FROM m WHERE " + " OR ".join(f"v = {n}" for n in range(2, 1_500)))[1] == [(3,)]


def test_translation_cache_respects_schema_and_literal_changes(db: MemoryTables):
    assert db.query("SELECT * FROM e WHERE time = 5")[1] == [(5, "b", 300)]
    assert db.query("SELECT * FROM e WHERE time = 15")[1] == [(15, "a", 100)]
    db.create("e", "day DATE", [(5, date(2025, 1, 2))])
    assert db.query("SELECT * FROM e WHERE time = 5") == (["time:TIMESTAMP", "day:DATE"], [(5, 20250102)])


@pytest.mark.parametrize(("precision", "per_second"), [("ms", 10**3), ("us", 10**6), ("ns", 10**9)])
@pytest.mark.parametrize("zone", [UTC, BERLIN, timezone(-timedelta(hours=3, minutes=30))])
def test_month_bins_and_date_casts_use_session_time_zone(zone, precision, per_second):
    def start(index):  # windows of two months from January 31, 2024
        year, month = divmod(2024 * 12 + 2 * index, 12)
        day = min(31, calendar.monthrange(year, month + 1)[1])
        return int(datetime(year, month + 1, day, 6, tzinfo=zone).timestamp()) * per_second

    rng, starts = random.Random(1), [start(index) for index in range(-10, 10)]
    times = sorted({time + rng.choice((0, -1, rng.randrange(10**6) * per_second)) for time in starts[1:] * 4})
    db = MemoryTables().create("t", "v INT32", [(time, 1) for time in times])
    text = "SELECT date_bin(2mo, time, 2024-01-31T06:00:00), CAST(time AS DATE) FROM t ORDER BY time"
    days = [int(f"{datetime.fromtimestamp(time // per_second, zone):%Y%m%d}") for time in times]
    expected = [max(start for start in starts if start <= time) for time in times]
    assert db.query(text, zone=zone, precision=precision)[1] == list(zip(expected, days, strict=True))
    text = "SELECT date_bin(2mo, time, 2024-01-31T06:00:00), count(*) FROM t GROUP BY 1 ORDER BY 1"
    counts = [(start, expected.count(start)) for start in sorted(set(expected))]
    assert db.query(text, zone=zone, precision=precision)[1] == counts


def test_a_value_in_double_quotes_gets_advice(db):
    for run in (db.query, db.postgres_query):
        for test in ('k = "a"', 'k IN ("a", "b")'):
            with pytest.raises(CallerError, match="column 'a' does not exist: put a string in single quotes"):
                run(f"SELECT v FROM m WHERE {test}")
        with pytest.raises(CallerError, match=r"column 'key' does not exist$"):
            run("""SELECT v FROM m WHERE "key" = 'a'""")


def test_an_unquoted_name_with_a_dot_gets_advice(db):
    source = """(SELECT v AS "door.open", v AS "dc.pv.power" FROM m) AS t"""
    for name in ("door.open", "dc.pv.power"):
        with pytest.raises(CallerError, match=f'put a name with a dot in double quotes, as in "{name}"'):
            db.query(f"SELECT {name} FROM {source}")
    with pytest.raises(CallerError, match=r"column 'door\.shut' does not exist$"):
        db.query(f"SELECT door.shut FROM {source}")
