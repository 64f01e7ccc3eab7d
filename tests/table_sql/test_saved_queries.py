"""A view gives the rows of its query in both dialects, whatever the reader's time zone."""

import random
from datetime import UTC, date, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from msgspec import structs

from iotdb_cluster.common.errors import CallerError
from tests.support.memory_tables import NOW_MS, MemoryTables
from tests.table_sql.combined_queries import CombinedQueries
from tests.table_sql.random_queries import COLUMNS, HOUR, Queries, random_rows, same_rows
from tests.table_sql.series_queries import SeriesQueries
from tests.table_sql.view_queries import with_views

BERLIN, TOKYO = ZoneInfo("Europe/Berlin"), ZoneInfo("Asia/Tokyo")
QUERY_COUNT = 25
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def random_tables(rng):
    db = MemoryTables()
    for name, rows in (("m", 90), ("moved", 0), ("n", 24)):
        db.create(name, COLUMNS, random_rows(rng, rows))
    return db


def as_in_table_session(rows):
    def cell(value):
        if isinstance(value, datetime):
            return (value - EPOCH) // timedelta(milliseconds=1)
        return int(value.strftime("%Y%m%d")) if isinstance(value, date) else value

    return [tuple(map(cell, row)) for row in rows]


@pytest.mark.slow
@pytest.mark.parametrize("generator", [Queries, CombinedQueries, SeriesQueries])
def test_parts_of_random_queries_can_be_views(generator):
    rng = random.Random(1)
    db, created = random_tables(rng), []

    def define(name, query):
        try:
            created.append(db.create_view(name, query, zone="Europe/Berlin"))
        except CallerError:
            return False
        return True

    for _ in range(QUERY_COUNT):
        query = generator(rng).query()
        try:
            header, rows = db.query(query, zone=BERLIN, pushdown=False)
        except CallerError:
            continue
        text = with_views(rng, query, define)
        actual_header, actual_rows = db.query(text, zone=BERLIN)
        assert actual_header == header, query
        assert same_rows(actual_rows, rows), f"{query}\n{text}"
        names = [f"c{number}" for number in range(len(header))]
        assert define("whole", f"SELECT * FROM ({text}) q({', '.join(names)})"), query
        assert same_rows(as_in_table_session(db.postgres_query("SELECT * FROM whole", zone=TOKYO)[1]), rows), query
    assert len(created) > QUERY_COUNT


@pytest.fixture
def db():
    rows = [(hour * HOUR, "a", hour) for hour in range(0, 72, 6)]
    return MemoryTables().create("t", "site STRING TAG, n INT32", rows)


def test_a_view_keeps_the_dialect_of_table_sessions(db):
    db.create_view(
        "v",
        "SELECT time - lag(time) OVER (ORDER BY time) AS Gap, time + 1d AS later, 1.5 * n AS x, n / 0.0 AS infinite, "
        "time AT TIME ZONE 'Asia/Tokyo' AS local, ARRAY[n, 2] AS list, NULL AS nothing, INTERVAL '1 s' AS span FROM t",
    )
    row = 6 * HOUR, 30 * HOUR, 9.0, float("inf"), "1970-01-01T15:00", "{6,2}", None, 1_000
    header, rows = db.query("SELECT * FROM v WHERE gap = 6h AND x = 9")
    assert [name.partition(":")[2] for name in header] == [column.type.name for column in db.tables["v"].columns]
    assert rows == [row]
    header, rows = db.postgres_query('SELECT * FROM v WHERE "Gap" / 1000 = 21600 AND v.x = $1', [(0, "9")])
    assert header == [
        "gap:int8",
        "later:timestamptz",
        "x:float8",
        "infinite:float8",
        "local:text",
        "list:text",
        "nothing:text",
        "span:int8",
    ]
    assert as_in_table_session(rows) == [row]


@pytest.mark.parametrize("run", [MemoryTables.query, MemoryTables.postgres_query])
def test_the_zones_of_a_view_and_its_reader_do_not_mix(db, run):
    db.create_view("v", "SELECT time, date_trunc('day', time) AS day, n FROM t", zone="Asia/Tokyo")
    query = "SELECT day, date_trunc('day', time), date_trunc('day', day), count(*) FROM v GROUP BY 1, 2, 3"
    starts = [[(hour + east) // 24 * 24 - east for east in (9, 1)] for hour in range(0, 72, 6)]
    keys = [(tokyo * HOUR, berlin * HOUR, ((tokyo + 1) // 24 * 24 - 1) * HOUR) for tokyo, berlin in starts]
    assert same_rows(
        as_in_table_session(run(db, query, zone=BERLIN)[1]), [(*key, keys.count(key)) for key in set(keys)]
    )


def test_fragments_find_the_offsets_of_a_view_as_those_of_the_session(db):
    query = "SELECT n FROM t WHERE extract(hour FROM time) = 7"
    db.create_view("v", query, zone="Europe/Berlin")
    assert db.query("SELECT * FROM v")[1] == db.query(query, zone=BERLIN)[1] == [(6,), (30,), (54,)]
    through_view, direct = (request.fragment.sql for request in db.requests[-2:])
    assert through_view == direct


def test_a_cached_plan_follows_the_clock_inside_a_view(db):
    db.create_view("recent", f"SELECT n FROM t WHERE time > now() - {NOW_MS}ms")
    for hours, count in ((0, 11), (30, 6), (60, 1), (0, 11)):
        db.now = NOW_MS + hours * HOUR
        assert db.query(f"SELECT count(*) FROM recent WHERE n < {100 + hours}")[1] == [(count,)]


def test_functions_that_need_devices_see_them_through_a_view(db):
    db.rows["t"] += [{"time": hour * HOUR, "site": "b", "n": 1_000 + hour} for hour in (1, 7)]
    db.create_view("v", "SELECT time AS at, n, ARRAY[n] AS list FROM t")
    assert db.query("SELECT increase(n), last(n) FROM v")[1] == db.query("SELECT increase(n), last(n) FROM t")[1]


def test_the_long_strings_of_a_view_are_reserved(db):
    db.create_view("wide", "SELECT lpad(CAST(n AS STRING), 900, 'x') AS s FROM t")
    db.query("SELECT count(*) FROM wide WHERE concat(s, s) > 'b'")
    assert max(db.requests[-1].fragment.built_bytes.values()) >= 3 * 900


UNSTORED = (
    "SELECT time AT TIME ZONE 'Europe/Berlin' AS local, date_trunc('day', time AT TIME ZONE 'Europe/Berlin') AS day, "
    "time - lag(time) OVER (ORDER BY time) AS gap, ARRAY[n] AS list, n FROM t"
)


@pytest.fixture
def unstored(db):
    db.create_view("inner_view", UNSTORED)
    db.create_view("v", "SELECT * FROM inner_view")
    return db


@pytest.mark.parametrize("run", [MemoryTables.query, MemoryTables.postgres_query])
@pytest.mark.parametrize(
    ("condition", "hours"),
    [
        ("local BETWEEN '1970-01-01 06:00' AND '1970-01-01 14:00'", [6, 12]),
        ("day = '1970-01-02'", [24, 30, 36, 42]),
        ("day BETWEEN '1970-01-01' AND '1970-01-02'", range(0, 48, 6)),
        ("local IN ('1970-01-01 07:00:00', '1970-01-01T13:00')", [6, 12]),
        ("extract(hour FROM local) = 7", [6, 30, 54]),
        ("local - INTERVAL '1 hour' = day", [0, 24, 48]),
        # These need the listed types.
        ("local LIKE '%T07:00' AND local > '1970-01-01 08:00'", [30, 54]),
        ("substring(local, 9, 5) = '02T13'", [36]),
        ("(local) ~ 'T07' AND day <= '1970-01-02'", [6, 30]),
        ("CASE WHEN n > 6 THEN local ELSE 'early' END = 'early'", [0, 6]),
        ("local >= '1970-01' AND local < '1970-01-01 08' AND local < '1971'", [0, 6]),
        ("(local) BETWEEN '1970-01' AND '1970-01-01 07:00:00'", [0, 6]),
        ("local IN ('total', '1970-01-01 07:00')", [6]),
        ("day = CASE WHEN n < 12 THEN '1970-01-01' ELSE 'never' END", [0, 6]),
        ("local = CASE WHEN n < 99 THEN '1970-01-01T07:00:00+09:00' END", [6]),
        ("(n, local) IN (SELECT n, CASE WHEN n = 6 THEN '1970-01-01 07:00' ELSE '' END FROM t)", [6]),
        ("local IN (SELECT CASE WHEN n = 6 THEN '1970-01-01 07:00' ELSE '' END FROM t)", [6]),
        ("(local, concat('a ', n::text)) <= ('1970-01-01 07:00', 'a 6')", [0, 6]),
        ("(concat('a ', n::text), local) <= ('a 0', '1970-02')", [0]),
        ("local = ANY (ARRAY['total', '1970-01-01 07:00:00'])", [6]),
        ("list < '{1'", [0]),
        ("list LIKE '{1%'", [12, 18]),
        ("list = '{12}'", [12]),
        ("gap * gap > 0 AND gap / 3600000 = n", [6]),
    ],
)
def test_conditions_on_local_times_durations_and_arrays_of_a_view(unstored, run, condition, hours):
    assert run(unstored, f"SELECT n FROM v WHERE {condition} ORDER BY n", zone=TOKYO)[1] == [(n,) for n in hours]


@pytest.mark.parametrize(
    "expression", ["extract(epoch FROM gap)", "local + gap", "list[1]", "rank() OVER (ORDER BY list)", "date(local)"]
)
def test_a_table_session_computes_on_a_view_as_on_its_query(unstored, expression):
    through_view, direct = (
        unstored.query(f"SELECT {expression} FROM {source} ORDER BY n", zone=TOKYO) for source in ("v", f"({UNSTORED})")
    )
    assert through_view == direct


def test_a_local_time_of_a_view_is_returned_as_listed_and_not_compared_with_impossible_dates(unstored):
    text = "SELECT d FROM (SELECT day AS d FROM v UNION SELECT day FROM v) u GROUP BY 1 ORDER BY 1 LIMIT 1"
    assert unstored.postgres_query(text) == (["d:text"], [("1970-01-01T00:00",)])
    for run in unstored.query, unstored.postgres_query:
        for expression in "day < 'last week'", "day <= '1970-04-31'", "day > '1970-3'", "day IN ('x', '1970-13')":
            with pytest.raises(CallerError):
                run(f"SELECT {expression} FROM v")


@pytest.mark.parametrize("source", ["v", "v GROUP BY day", "(SELECT day FROM v) u"])
def test_a_cast_of_a_local_time_keeps_its_type(unstored, source):
    query = f"SELECT day::timestamp AS exact, day FROM {source} ORDER BY 1 LIMIT 1"
    for text in query, f"SELECT * FROM ({query}) w":
        assert unstored.postgres_query(text)[1] == [(EPOCH.replace(tzinfo=None), "1970-01-01T00:00")]


@pytest.mark.parametrize("run", [MemoryTables.query, MemoryTables.postgres_query])
@pytest.mark.parametrize(
    "query",
    [
        "SELECT day FROM v WHERE n = 0 UNION ALL SELECT 'total'",
        "SELECT 'total' UNION SELECT min(day) FROM v",
        "SELECT coalesce(day, 'total') FROM v WHERE n < 9 GROUP BY ROLLUP (day)",
        "SELECT lag(day, 1, 'total') OVER (ORDER BY n) FROM v WHERE n < 9",
        "SELECT string_agg(DISTINCT day, ',') FILTER (WHERE n < 9) FROM v UNION SELECT 'total'",
        "SELECT * FROM (VALUES ((SELECT min(day) FROM v)), ('total')) u",
        "SELECT day FROM (SELECT day FROM v WHERE n = 0) a FULL JOIN (SELECT lower('total') AS day) b USING (day)",
        "WITH RECURSIVE r(a) AS (SELECT min(day) FROM v UNION SELECT 'total' FROM r) SELECT a FROM r",
    ],
)
def test_a_local_time_of_a_view_combines_with_text(unstored, run, query):
    assert sorted(run(unstored, query)[1]) == [("1970-01-01T00:00",), ("total",)]


def test_one_statement_takes_whole_and_partial_times_in_turn(unstored):
    query = "SELECT min(n) FROM v WHERE local >= "
    for bound, hour in [("1970-01-02", 24), ("1970-01", 0), ("1970-01-01 08", 12), ("1970-01-01 07:00:00", 6)] * 2:
        assert unstored.query(f"{query}'{bound}'")[1] == [(hour,)]
        for oid in 25, 1114:  # text, and the timestamp that is inferred for an untyped parameter
            assert unstored.postgres_query(f"{query}$1", [(oid, bound)])[1] == [(hour,)]


def test_a_duration_of_a_view_has_fields_and_is_a_number(unstored):
    items = "extract(day FROM gap * 5), extract(hour FROM gap * 5), date_part('hour', gap), bitwise_or(gap, 1)"
    assert unstored.query(f"SELECT {items} FROM v WHERE n = 6", zone=TOKYO)[1] == [(1, 6, 6, 6 * HOUR + 1)]


def test_a_view_keeps_the_spellings_of_line_protocol():
    db = MemoryTables().create("z", "battery DOUBLE, battery__2 DOUBLE", [(1, 3.1, 87.0)])
    *others, last = db.tables["z"].columns
    db.tables["z"] = structs.replace(db.tables["z"], columns=(*others, structs.replace(last, spelling="Battery")))
    db.create_view("v", "SELECT * FROM z")
    db.create_view("w", "SELECT battery__2, battery FROM v")
    for name in "zvw":
        assert db.postgres_query(f'SELECT "Battery", battery FROM {name}')[1] == [(87.0, 3.1)]
