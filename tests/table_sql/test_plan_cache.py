"""A cached plan with new literals, parameters and time gives what planning the query anew gives."""

from __future__ import annotations

import random
import re
from datetime import UTC, datetime
from functools import partial
from unittest.mock import patch
from zoneinfo import ZoneInfo

import pytest

from iotdb_cluster.common.cache import clear_caches
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.table_sql.bind.table_dialect import TABLE_DIALECT
from iotdb_cluster.table_sql.execute import plan_cache
from iotdb_cluster.table_sql.optimize.direct_reads import bypass_engine
from iotdb_cluster.table_sql.optimize.rules import RULES
from iotdb_cluster.table_sql.parse.known_texts import KnownText
from iotdb_cluster.table_sql.postgres.dialect import POSTGRES_DIALECT
from tests.support.memory_tables import NOW_MS, MemoryTables
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.table_sql.combined_queries import CombinedQueries
from tests.table_sql.random_queries import COLUMNS, HOUR, Queries, random_rows, same_rows

BERLIN = ZoneInfo("Europe/Berlin")
# fmt: off
COMMON_PANELS = [
    "SELECT v FROM p WHERE k = '{k}' AND time BETWEEN '{start}' AND '{end}' ORDER BY time DESC LIMIT 1",
    "SELECT time, k, v FROM p WHERE v > {n} AND time >= now() - INTERVAL '1 day' ORDER BY 1 DESC",
    "SELECT k, last(v) FROM p WHERE k IN ('{k}', 'b') AND time >= date_trunc('day', now()) GROUP BY k",
    "SELECT floor(extract(epoch FROM time) / 3600) * 3600, avg(v) FROM p WHERE k = '{k}' "
    "AND time BETWEEN '{start}' AND '{end}' GROUP BY 1 ORDER BY 1",
    "SELECT date_trunc('day', time), sum(v * 2) FROM p WHERE k LIKE '{k}%' AND time < '{end}' GROUP BY 1",
    "SELECT time_bucket_gapfill('1 hour', time), max(v) FROM p WHERE time >= '{start}' AND time < '{end}' GROUP BY 1",
    "SELECT k, now() - max(time) FROM p WHERE f < {n}.5 AND time > current_date GROUP BY k HAVING count(*) < {n}",
    "SELECT count(*) FROM p a JOIN p b ON a.k = b.k AND a.time = b.time WHERE a.k = '{k}' AND a.time > '{start}'",
    "SELECT v FROM p WHERE time = (SELECT max(time) FROM p WHERE k = '{k}' AND time < to_timestamp({seconds}))",
    "SELECT time_bucket_gapfill('1 hour', time, '{start}', '{end}'), max(v) FROM p WHERE k = '{k}' GROUP BY 1",
    "SELECT {n}",
]
TABLE_PANELS = [
    "SELECT time, v FROM p WHERE k = '{k}' AND time BETWEEN {low} AND {high} ORDER BY 1",
    "SELECT date_bin(1h, time) AS h, avg(v) FROM p WHERE k = '{k}' AND time >= now() - 7d GROUP BY 1 ORDER BY 1",
    "SELECT count(*) FROM p WHERE time >= {start} AND time < TIMESTAMP '{end}' AND v > -{n}",
]
POSTGRES_PANELS = [
    "SELECT DISTINCT ON (k) k, v FROM p WHERE k <> '{k}' AND time >= '{start}'::timestamptz ORDER BY k, time DESC",
    "SELECT time, v FROM p WHERE k = $1 AND time >= $2 AND v < $3 ORDER BY 1",
    "SELECT sum(v) FROM p WHERE k = ANY($4) AND time >= to_timestamp({low} / 1000.0)",
]
# In these, the literals decide types, errors, or which expressions are the same.
SENSITIVE = [
    "SELECT {} + {}, - {}", "SELECT n + {} FROM p GROUP BY n + {}", "SELECT DISTINCT n * {} FROM p ORDER BY n * {}",
    "SELECT count(*), grouping(n % 2) FROM p GROUP BY ROLLUP (n % 2, n % {})", "SELECT {} / {}, CAST('{}' AS INTEGER)",
    "SELECT n FROM p ORDER BY {} LIMIT {}", "SELECT n FROM p WHERE n BETWEEN {} AND {}", "SELECT round(1.255, {})",
    "SELECT (SELECT {}), (SELECT {})", "SELECT sum(n + {}), sum(n + {}) FROM p", "SELECT TRY_CAST('{}' AS TIMESTAMP)",
    "SELECT count(*) FROM p WHERE time > '{}'", "SELECT count(*) FROM p WHERE time > {}-{}",
]
# fmt: on
PANELS = [
    *((text, False) for text in (*COMMON_PANELS, *TABLE_PANELS)),
    *((text, True) for text in (*COMMON_PANELS, *POSTGRES_PANELS)),
]


@pytest.fixture
def db():
    rows = [(NOW_MS + (n - 20) * 600_000, "abc"[n % 3], n / 2, n / 4, n) for n in range(40)]
    return MemoryTables().create("p", "k STRING TAG, v DOUBLE, f FLOAT, n INT32", rows)


@pytest.fixture
def plannings():
    """Yield a mock that counts the plans that are made for an initially empty cache."""
    clear_caches()
    with patch.object(plan_cache, "late_translation", wraps=plan_cache.late_translation) as planner:
        yield planner


def outcome(run):
    try:
        return run()
    except CallerError as error:
        return (type(error), vars(error), error.message), []


def check(query, text, *parameters):
    """Compare a query's outcome through the cache with that of a plan without variables that uses the engine."""
    run = partial(query, text, *parameters, zone=BERLIN)
    header, rows = outcome(run)
    with patch.object(plan_cache, "LONG_CHARS_MAX", 0):
        fresh_header, fresh_rows = outcome(
            partial(run, rules=tuple(rule for rule in RULES if rule is not bypass_engine))
        )
    assert header == fresh_header, text
    assert same_rows(rows, fresh_rows), text
    return rows


def refreshed(panel, number):
    """Return the text, parameters and time of one refresh of a panel."""
    high = NOW_MS + 1 + number * 700_001
    low = high - 3 * HOUR
    start, end = (datetime.fromtimestamp(ms / 1000, UTC).isoformat(timespec="milliseconds") for ms in (low, high))
    k = "abc"[number % 3]
    text = panel.format(k=k, n=15 + number, low=low, high=high, start=start, end=end, seconds=high // 1000)
    parameters = [(0, k), (1184, start), (701, str(9 + number)), (0, f"{{{k},x}}")]
    return text, parameters if "$" in text else [], high


@pytest.mark.slow
@pytest.mark.parametrize(("panel", "is_postgres"), PANELS)
def test_a_panel_is_planned_once(db, plannings, panel, is_postgres):
    for number in range(4):
        text, parameters, db.now = refreshed(panel, number)
        assert check(db.postgres_query, text, parameters) if is_postgres else check(db.query, text)
    assert plannings.call_count == 1


def test_a_long_query_is_planned_once_unless_it_lists_many_values(db, plannings):
    columns = ", ".join(f"max(v) AS {'column' * 20}{number}" for number in range(40))
    for k, maximum in zip("abc", (19.5, 18.5, 19.0), strict=True):
        assert db.query(f"SELECT {columns} FROM p WHERE k = '{k}'")[1] == [(maximum,) * 40]
    assert db.query(f"SELECT count(*) FROM p WHERE n IN {tuple(range(30, 1_200))}")[1] == [(10,)]
    assert plannings.call_count == 1


@pytest.mark.slow
@pytest.mark.parametrize("template", SENSITIVE)
def test_literals_that_change_types_errors_or_equalities(db, template):
    rng = random.Random(template)
    for _ in range(10):
        text = template.format(*rng.choices((1, 1, 2, 2, 0, 2025, 2**31 - 1, 2**31, 2**63), k=3))
        check(db.query, text)
        check(db.postgres_query, text)


def with_other_literals(rng, text):
    """Replace some numbers and strings of a query, but not the positions that make its order complete."""

    def other(literal):
        if literal[0][0] == "O" or rng.random() < 0.6:
            return literal[0]
        if literal[0].isdigit():
            return str(rng.choice((0, int(literal[0]) + 1, int(literal[0]) * 2)))
        return rng.choice(("'north'", "'u2'", "''", "'2025-03-28'"))

    return re.sub(r"ORDER BY [^)]*|'(?:[^']|'')*'|(?<![\w$])[0-9]+\b", other, text)


@pytest.mark.slow
def test_generated_queries_with_other_literals(plannings):
    rng = random.Random(55)
    db = MemoryTables().create("m", COLUMNS, random_rows(rng, 60)).create("n", COLUMNS, random_rows(rng, 30))
    for generator in (Queries(rng), CombinedQueries(rng)) * 20:
        text = generator.query()
        for variant in (text, with_other_literals(rng, text), with_other_literals(rng, text)):
            check(db.query, variant)
    assert plannings.call_count < 90  # of 120


def test_a_plan_follows_the_definition_of_its_table_and_the_zone(db):
    assert db.query("SELECT * FROM p WHERE n = 1")[0][-1] == "n:INT32"
    db.create("p", "n INT64", [(-HOUR, 2), (0, 3)])
    assert db.query("SELECT * FROM p WHERE n = 2") == (["time:TIMESTAMP", "n:INT64"], [(-HOUR, 2)])
    text = "SELECT n FROM p WHERE time = '1970-01-01'"
    assert [db.query(text, zone=zone)[1] for zone in (UTC, BERLIN)] == [[(3,)], [(2,)]]


def test_a_plan_follows_privileges_and_ttl(plannings):
    with Trial(1, nodes=1, replication=1) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql("CREATE TABLE p (k TAG, n INT32)")
        sql("INSERT INTO p VALUES (1, 'a', 5), (1, 'b', 6)")
        sql("CREATE USER anna 'secret12'")
        anna = SqlSession(trial, user="anna")
        text = "SELECT n FROM p WHERE k = '{}'".format
        assert sql(text("a")) == [(5,)]
        assert anna.code(text("b")) == 803
        sql("GRANT SELECT ON p TO USER anna")
        plannings.reset_mock()
        assert anna(text("b")) == [(6,)]
        assert not plannings.called
        sql("REVOKE SELECT ON p FROM USER anna")
        assert anna.code(text("a")) == 803
        sql("ALTER TABLE p SET PROPERTIES TTL = 1000")
        assert sql(text("b")) == []


def test_a_string_that_names_a_time_follows_the_clock(db):
    for bound in ("2025-06-15 16:00", "now", "infinity", "now", "today", "2025-06-31", "today", "-infinity") * 2:
        db.now += HOUR
        check(db.postgres_query, "SELECT count(*) FROM p WHERE time < $1", [(0, bound)])


@pytest.mark.parametrize("split", [TABLE_DIALECT.split, POSTGRES_DIALECT.split])
def test_a_recalled_text_is_split_as_by_the_lexer(split):
    rng = random.Random(1)
    parts = [*[" {}", "{}", "'{}'", " "] * 4, *"=,(-/.:'\"\nexhT", "--", "/*", "*/", "$$", "DATE ", "2025-01-02", "\\"]
    recalled = 0
    for _ in range(3_000):
        template = "SELECT " + "".join(rng.choices(parts, k=rng.randint(2, 7)))
        first, second = (template.format(*rng.choices(("0", "04", "12", "2025", "1.5"), k=7)) for _ in range(2))
        try:
            KnownText(first, split).remember(split(first))
        except CallerError:
            continue
        if (statement := KnownText(second, split).recall()) is not None:
            assert statement == split(second), (first, second)
            recalled += first != second
    assert recalled > 100
