"""Queries on the PostgreSQL port give the same results as on a real PostgreSQL. `make agree-postgres` runs more."""

from __future__ import annotations

from pathlib import Path

import pytest
from psycopg.pq import DiagnosticField
from psycopg.types.json import Jsonb

from tests.table_sql.postgres.agree import Verdict, compare, loaded_servers, run, set_zone
from tests.table_sql.postgres.analyst_queries import QUERIES
from tests.table_sql.postgres.dataset import ZONES
from tests.table_sql.postgres.generator import GeneratedQuery, generate

pytestmark = pytest.mark.slow

SEED = 1
QUERIES_PER_ZONE = 50


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with loaded_servers(tmp_path_factory.mktemp("agreement"), SEED) as connections:
        yield connections


def listed_queries():
    for line in Path(__file__).with_name("queries.sql").read_text(encoding="utf-8").splitlines():
        if line and not line.startswith("--"):
            text, _, parameters = line.partition(" USING: ")
            yield GeneratedQuery(text, parameters=tuple(parameters.split(",")) if parameters else ())


def test_listed_queries_give_the_same_rows_or_sqlstate(servers):
    set_zone(servers, "America/New_York")
    outcomes = {query.text: compare(*servers, query) for query in listed_queries()}
    same = Verdict.SAME_ROWS, Verdict.SAME_ERROR
    assert [f"{text}: {why}" for text, (verdict, why) in outcomes.items() if verdict not in same] == []


def test_time_functions_and_analytic_clauses_give_the_same_rows(servers):
    set_zone(servers, "America/New_York")
    # Unordered results are compared with the tolerance that sums of products need.
    outcomes = {text: compare(*servers, GeneratedQuery(text, is_ordered="regr_" not in text)) for text in QUERIES}
    assert [f"{text}: {why}" for text, (verdict, why) in outcomes.items() if verdict is not Verdict.SAME_ROWS] == []


@pytest.mark.parametrize(
    "value", ["(i * 1.01::float8 ^ i)::real", "-i * 1.02::float8 ^ i", "(i / 40 || 'e' || i % 40)::float8"]
)
def test_floats_are_printed_with_the_same_digits(servers, value):
    query = GeneratedQuery(f"SELECT x, x::text FROM (SELECT {value} AS x FROM generate_series(1, 3000) i) s")
    expected, actual = (run(server, query).rows for server in servers)
    assert len(expected) == 3_000
    assert actual == expected


@pytest.mark.parametrize("binary", [False, True])
def test_long_intervals_have_the_same_bytes(servers, binary):
    text = "SELECT i, -i, ARRAY[i, NULL] FROM (SELECT sum(interval '1 mon 1000000 hours') i FROM readings) s"
    expected, actual = (server.pgconn.exec_params(text.encode(), [], result_format=binary) for server in servers)
    assert [actual.get_value(0, index) for index in range(3)] == [expected.get_value(0, index) for index in range(3)]


def test_an_array_may_be_longer_than_other_literals(servers):
    sites = [*(f"{number:036}" for number in range(2_000)), "north"]
    numbers = [*range(10**15, 10**15 + 4_000), *range(50)]
    for text, values in (("site = ANY(%s)", sites), ("site <> ALL(%b)", sites), ("n = ANY(%s)", numbers)):
        expected, actual = (
            server.execute(f"SELECT count(*) FROM readings WHERE {text}", [values]).fetchone() for server in servers
        )
        assert actual == expected != (0,)


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("SELECT site = $1 FROM readings", "{" + "abc," * 20_000 + "a}"),
        ("SELECT site = ANY($1) FROM readings", "{" + "a" * 70_000 + "}"),
        ("SELECT site = ANY($1) FROM readings", "{" + "a," * 40_000 + "a}"),
        ("SELECT " + " OR ".join(["'a' = ANY($1)"] * 200), "{" + ("a" * 50_000 + ",") * 2 + "a}"),
    ],
    ids=["not used as an array", "long element", "many elements", "many uses"],
)
def test_long_arrays_have_limits(servers, text, value):
    assert run(servers[1], GeneratedQuery(text, parameters=(value,))).sqlstate == "54000"


@pytest.mark.parametrize("zone", ["2", "-3.5", "'EST5'", "'utc+2'", "'europe/berlin'", "'Japan'", "'<+03>-03'"])
def test_the_zone_of_a_session_is_valid_in_queries(servers, zone):
    text = "SELECT time, time AT TIME ZONE current_setting('timezone') FROM readings ORDER BY id"
    assert compare(*servers, GeneratedQuery(f"SET TIME ZONE {zone}; {text}")) == (Verdict.SAME_ROWS, "")


@pytest.mark.parametrize("literal", [r"E'\ud83d\ude00'", r"E'\303\244\t'", "$°$a;'$°$", r"E'\u12'", r"E'\xff'"])
def test_settings_and_queries_decode_strings_alike(servers, literal):
    for text in (f"SET application_name={literal}; SET a.b={literal}; SHOW a.b", f"SELECT {literal}"):
        assert compare(*servers, GeneratedQuery(text))[0] in (Verdict.SAME_ROWS, Verdict.SAME_ERROR)


@pytest.mark.parametrize(
    "text",
    [
        "SELECT 'ä', /* a /* b */ */ 1.50 AS \"Two\nLines\",\n  missing FROM readings;",
        "SELECT 1;  EXPLAIN (COSTS off) SELECT n FROM readings r WHERE r.missing > 1",
        "COPY (SELECT x.n FROM readings) TO STDOUT",
        "SELECT 'text', n FROM readings ORDER BY n WHERE n > 1",
        "SELECT 1, missing FROM readings",
        "SELECT n,, id FROM readings",
        "SELECT 1; SELEC 2",
        "SELECT 'unclosed",
        "SHOW",
    ],
)
def test_errors_have_the_same_position(servers, text):
    expected, first, repeated = (
        server.pgconn.exec_(text.encode()).error_field(DiagnosticField.STATEMENT_POSITION)
        for server in (*servers, servers[1])
    )
    assert int(first) == int(repeated) == int(expected)


@pytest.mark.parametrize(
    ("options", "analyzes"), [("(ANALYZE, BUFFERS)", True), ("(ANALYZE false, FORMAT TEXT)", False), ("VERBOSE", False)]
)
def test_explain_takes_options(servers, options, analyzes):
    plain, actual = (
        servers[1].execute(f"EXPLAIN {words} SELECT n FROM readings").fetchall() for words in ("", options)
    )
    assert len(actual) > len(plain) if analyzes else actual == plain


@pytest.mark.parametrize("bounds", ["$1, $2", "$1, $2::date + 0", "'UTC', $1, $2"])
def test_the_bounds_of_gap_filling_can_be_parameters(servers, bounds):
    set_zone(servers, "UTC")
    text = f"SELECT time_bucket_gapfill('1 day', time, {bounds}), locf(max(n), 7) FROM readings WHERE id < 0 GROUP BY 1"
    response = run(servers[1], GeneratedQuery(text, parameters=("2030-01-01", "2030-01-03")))
    assert response.rows == [[b"2030-01-01 00:00:00+00", b"7"], [b"2030-01-02 00:00:00+00", b"7"]], response.message


def test_jsonb_has_a_binary_format(servers):
    assert servers[1].execute("SELECT %b -> 'a', NULL::jsonb", [Jsonb({"a": [1]})], binary=True).fetchall() == [
        ([1], None)
    ]


@pytest.mark.parametrize("zone", ZONES)
def test_generated_queries_give_the_same_results(servers, zone):
    set_zone(servers, zone)
    queries = [generate(SEED, len(ZONES) * index + ZONES.index(zone)) for index in range(QUERIES_PER_ZONE)]
    outcomes = [(query, *compare(*servers, query)) for query in queries]
    assert [f"{query}: {why}" for query, verdict, why in outcomes if verdict is Verdict.DIFFERENT] == []
    assert sum(verdict is Verdict.SAME_ROWS for _, verdict, _ in outcomes) > 0.8 * QUERIES_PER_ZONE


@pytest.mark.parametrize(
    "text",
    [
        "SELECT substring('abcd' FROM 'a|abc')",
        "SELECT regexp_replace('abc', 'b*', '-', 'g')",
        r"SELECT 'aa' ~ '(a)\1'",
        r"""SELECT regexp_like('öß' COLLATE "C", '\W{2,}')""",
        """SELECT regexp_replace('Ö' COLLATE "POSIX", 'ö', '', 'i')""",
        """SELECT 'ö' ~ '[[:alpha:]]' COLLATE "C\"""",
        """SELECT 'ö' ~* 'Ö' COLLATE "C\"""",
        r"""SELECT substring('ö' COLLATE "C" FROM '\w')""",
        r"""SELECT 'ö' COLLATE "C" SIMILAR TO '\w'""",
        """SELECT n FROM readings WHERE note COLLATE "C" ILIKE '%Ö%'""",
        """SELECT n FROM readings ORDER BY upper(trim(note COLLATE "C") || 'ö')""",
        """SELECT initcap(x) FROM (SELECT 'ö' COLLATE ucs_basic AS x) s""",
        """SELECT lower(x) FROM (VALUES ('Ö' COLLATE "C")) v(x)""",
        """SELECT upper(x) FROM unnest(ARRAY['ö' COLLATE "C"]) x""",
        """WITH s AS (SELECT 'ö' COLLATE "C" AS x) SELECT upper(x) FROM s""",
        "SELECT 'a'::char(3)",
        "SELECT '{}'::jsonb || '[]'",
        "SELECT '1'::jsonb = '1.0'",
        "SELECT to_jsonb(n) FROM readings ORDER BY 1",
        "SELECT count(DISTINCT to_jsonb(n)) FROM readings",
        "WITH RECURSIVE a AS (SELECT * FROM events), events AS (SELECT 1) SELECT * FROM a",
        "SELECT timestamptz '2025-01-01 10:00 IST'",
        "SELECT now() AT TIME ZONE 'IST'",
        "EXPLAIN (FORMAT XML) SELECT 1",
        "SELECT 1e2000",
        "SELECT ARRAY[[1], [2]]",
        "SELECT big::numeric * big * big FROM readings",
        "SELECT (SELECT max(r.n)) FROM readings r",
        "SELECT (SELECT max((SELECT v.k))) FROM (VALUES (1), (2)) v(k)",
        "SELECT site, (SELECT n FROM readings x WHERE x.id = max(r.id)) FROM readings r GROUP BY 1",
        "SELECT DISTINCT n FROM readings ORDER BY n FETCH FIRST 1 ROW WITH TIES",
    ],
)
def test_valid_queries_that_would_give_another_result_are_refused(servers, text):
    assert [run(server, GeneratedQuery(text)).sqlstate for server in servers] == ["", "0A000"]


@pytest.mark.parametrize(
    ("text", "pushed"),
    [
        ("SELECT n FROM readings WHERE time >= '1970-01-01 00:00:01.0004Z'", "Pushed time range: time >= 1001"),
        ("SELECT n FROM readings WHERE time::date = '1970-01-05'", "Pushed time range"),
        ("SELECT n FROM readings WHERE site = 'north'::varchar", "Pushed device filter: site IN ('north')"),
        ("SELECT n FROM readings WHERE site ILIKE 'N%' AND meter ~ '1'", "Devices selected: 1"),
        ("SELECT n FROM readings WHERE power > 2.5", "Pushed value ranges: power [2.5, inf]"),
        ("SELECT site, avg(n), sum(big) FROM readings GROUP BY 1", "Pushed aggregates by site: rows, n (count, sum)"),
        ("SELECT sum(n * 0.5), stddev(n) FROM readings", "Pushed aggregates: expressions over n"),
        ("SELECT n FROM readings ORDER BY time DESC LIMIT 3", "Pushed early stop: after the newest 3 rows"),
    ],
)
def test_conditions_and_aggregates_are_pushed_down(servers, text, pushed):
    assert pushed in "\n".join(line for (line,) in servers[1].execute(f"EXPLAIN {text}"))
