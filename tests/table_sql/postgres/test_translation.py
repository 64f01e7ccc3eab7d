"""Properties of the PostgreSQL dialect that a comparison with PostgreSQL does not show."""

from __future__ import annotations

from datetime import UTC

import pytest

from iotdb_cluster.common.postgres.queries import BoundParameter
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.planner import translate
from iotdb_cluster.table_sql.postgres.dialect import POSTGRES_DIALECT
from iotdb_cluster.table_sql.postgres.lexer import split_query
from tests.support.memory_tables import MemoryTables


@pytest.fixture
def db():
    return MemoryTables().create(
        "t", "k STRING TAG, x DOUBLE", [(999, "a", 1.0), (1_500, "a", None), (2_000, "b", 3.0)]
    )


def generated_sql(db, text, *values):
    parameters = [BoundParameter(0, value) for value in values]
    workspace = Workspace(
        POSTGRES_DIALECT,
        split_query(text),
        Calendar(UTC, "ms", POSTGRES_DIALECT.rules.conventions),
        0,
        False,
        parameters=parameters,
    )
    return translate(workspace, db.table).sql


def test_caches_distinguish_dialects_and_parameters(db):
    text = "select x from t order by x desc"
    for _ in range(2):
        assert db.query(text)[1] == [(3.0,), (1.0,), (None,)]
        assert db.postgres_query(text)[1] == [(None,), (3.0,), (1.0,)]
        assert [db.postgres_query("SELECT count(*) FROM t WHERE k = $1", [(0, k)])[1] for k in "ab"] == [[(2,)], [(1,)]]


@pytest.mark.parametrize(("symbol", "micros"), [("=", [1]), ("<>", [0, 2]), (">", [2]), ("<=", [0, 1]), ("<", [0])])
def test_nanosecond_times_compare_as_they_are_shown(db, symbol, micros):
    text = f"SELECT time FROM t WHERE time {symbol} '1970-01-01 00:00:00.000001' ORDER BY 1"
    assert [time.microsecond for (time,) in db.postgres_query(text, precision="ns")[1]] == micros


def test_names_may_start_with_the_current_database(db):
    find_table = db.table
    db.table = lambda _schema, name: find_table(None, name)
    assert db.postgres_query("SELECT db.public.t.x FROM db.public.t WHERE k = 'b'")[1] == [(3.0,)]


def test_an_aggregating_cte_is_read_once(db):
    text = "WITH s AS (SELECT k, sum(x) AS v FROM t GROUP BY k) SELECT k FROM s WHERE v = (SELECT max(v) FROM s)"
    assert db.postgres_query(text)[1] == [("b",)]
    assert generated_sql(db, text).count("input") == 1


def test_common_numeric_arithmetic_does_not_call_python(db, monkeypatch):
    monkeypatch.delattr("iotdb_cluster.table_sql.execute.engine.calculate_text")
    text = "SELECT round((x::numeric / 7 + 1) * 1.5, 2), floor(-x::numeric / 2) FROM t WHERE k = 'b'"
    assert db.postgres_query(text)[1] == [("2.14", "-2")]


def test_generated_sql_contains_no_user_text(db):
    text = """SELECT $1 || E'secret' AS "Secret", regexp_replace(k, 'secret', $$secret$$) FROM t secret WHERE k ~ $1"""
    assert "secret" not in generated_sql(db, text, "secret'; --").lower()


def test_table_sessions_accept_casts_quotes_and_pattern_operators(db):
    text = r"SELECT x::INT32, E'a\tb', $q$it's$q$, k ILIKE 'B%', 'abc' ~ k, k ~* '^B', k !~ 'b' FROM t WHERE k = 'b'"
    assert db.query(text)[1] == [(3, "a\tb", "it's", True, True, True, False)]


@pytest.mark.parametrize(
    "template",
    [
        "{} / x",
        "{}::int / 3.0",
        "round({}::numeric, 2)",
        "{}::text || k",
        "upper({}::text)",
        "({} = 0 OR 1 / x > 1)::int",
        "{}::numeric * x::numeric + 1",
        "nullif({}, 1)",
        "ln({})",
        "width_bucket({}, 0, 9, 3)",
        "((1, {}) < (x, 2))::int",
        "(({}, 1) IN ((1, 1), (2, 1), (3, 1)))::int",
        "(SELECT stddev({}::numeric) FROM t)",
    ],
)
def test_generated_sql_grows_linearly_with_nesting(db, template):
    expression, sizes = "x", []
    for _ in range(4):
        expression = f"({template.format(expression)})::float8"
        sizes.append(len(generated_sql(db, f"SELECT {expression} FROM t")))
    assert sizes[3] < 3 * sizes[1]
