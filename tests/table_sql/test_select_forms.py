"""Earlier aliases in a select list, and FROM before SELECT, equal the queries that are written out."""

import pytest

from iotdb_cluster.cli.shell.splitter import split_statements
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.table_sql.bind.table_dialect import TABLE_DIALECT
from iotdb_cluster.table_sql.expressions.calls import Volatility
from tests.support.memory_tables import MemoryTables


@pytest.fixture(scope="module")
def db():
    rows = [(time, "ab"[time % 2], None if time == 3 else time * time % 7) for time in range(9)]
    return MemoryTables().create("t", "k STRING TAG, v INT32", rows).create("u", "w INT32", [(1, 5), (2, 6)])


@pytest.mark.parametrize(
    ("short", "long"),
    [
        ("SELECT v + 1 AS a, A * 2 AS b, b - a, a FROM t", "SELECT v + 1 a, 2 * v + 2 b, v + 1, v + 1 a FROM t"),
        ("SELECT -v AS v, v + 1 FROM t", "SELECT -v AS v, t.v + 1 FROM t"),
        ("SELECT 1 AS current_date, current_date", "SELECT 1 AS current_date, (SELECT current_date) AS current_date"),
        ("SELECT (SELECT b FROM (SELECT 0 AS w, w AS b)) FROM u", "SELECT w + 0 FROM u"),
        ("SELECT k, sum(v) s, s / 2 FROM t GROUP BY ALL", "SELECT k, sum(v) s, sum(v) / 2 FROM t GROUP BY k"),
        (
            "SELECT v % 2 a, a + 1 b, sum(a) FROM t GROUP BY a",
            "SELECT v % 2 a, v % 2 + 1 b, sum(v % 2) FROM t GROUP BY 1",
        ),
        ("SELECT k a, grouping(a) FROM t GROUP BY ROLLUP (a)", "SELECT k a, grouping(k) FROM t GROUP BY ROLLUP (k)"),
        (
            "SELECT -v a, rank() OVER (ORDER BY a) r, -r FROM t",
            "SELECT *, -r FROM (SELECT -v a, rank() OVER (ORDER BY -v) r FROM t)",
        ),
        ("SELECT (SELECT max(w) FROM u) AS m, m - v FROM t", "SELECT 6 m, 6 - v FROM t"),
        ("SELECT 2 f, f * COLUMNS('v') AS x FROM t", "SELECT 2 f, 2 * v AS x FROM t"),
        ("FROM t", "SELECT * FROM t"),
        ("from t x WHERE x.v > 1 ORDER BY time LIMIT 2", "SELECT * FROM t WHERE v > 1 ORDER BY time LIMIT 2"),
        ("FROM t SELECT k, max(v) WHERE v < 4 GROUP BY k", "SELECT k, max(v) FROM t WHERE v < 4 GROUP BY k"),
        ("FROM t LEFT JOIN u USING (time) SELECT v, w", "SELECT v, w FROM t LEFT JOIN u USING (time)"),
        ("FROM t, u a RIGHT JOIN u b ON a.w < b.w", "SELECT * FROM t, u a RIGHT JOIN u b ON a.w < b.w"),
        ("FROM (FROM t SELECT v) a JOIN u ON v < w", "SELECT v, u.* FROM t JOIN u ON v < w"),
        ("FROM t SELECT v UNION FROM u SELECT w", "SELECT v FROM t UNION SELECT w FROM u"),
        ("WITH c AS (FROM u) FROM c SELECT DISTINCT w", "SELECT w FROM u"),
        ("FROM t WHERE time IN (FROM u SELECT time)", "SELECT * FROM t WHERE time IN (1, 2)"),
        ("FROM t WHERE EXISTS (FROM u WHERE u.time = t.time)", "SELECT * FROM t WHERE time IN (1, 2)"),
        ("SELECT (FROM u SELECT max(w)), trim(FROM ' a')", "SELECT 6, 'a'"),
        ("FROM TUMBLE(DATA => t, SIZE => 2ms) SELECT count(*)", "SELECT count(*) FROM t"),
        ("FROM t FILL METHOD NEXT", "SELECT * FROM t FILL METHOD NEXT"),
    ],
)
def test_a_short_form_equals_the_long_one(db, short, long):
    header, rows = db.query(short)
    expected_header, expected = db.query(long)
    assert header == expected_header
    assert sorted(rows, key=repr) == sorted(expected, key=repr)


def test_a_repeated_shape_gets_its_own_literals(db):
    for number in range(4):
        assert db.query(f"SELECT w + {number} AS a, a * 2 FROM u WHERE time = 1")[1] == [(5 + number, 10 + 2 * number)]


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("SELECT a + 1, v AS a FROM t", "'a'"),
        ("SELECT v AS a, t.a FROM t", "'t.a'"),
        ("SELECT 1 AS a, 2 AS a, a", "ambiguous"),
        ("SELECT sum(v) AS a, sum(a) FROM t", "not allowed in an aggregate"),
        (f"SELECT v a0, {', '.join(f'a{n} + a{n} a{n + 1}' for n in range(40))} FROM t", "too large"),
        ("FROM t SELECT v FROM u", "syntax error"),
        ("FROM t WHERE v > 1 SELECT v", "syntax error"),
        ("FROM t VALUES (1)", "syntax error"),
        ("FROM t TABLE u", "syntax error"),
        ("FROM", "syntax error"),
    ],
)
def test_invalid_forms_are_refused(db, text, reason):
    with pytest.raises(CallerError, match=reason):
        db.query(text)


def test_no_function_gives_another_value_when_an_alias_repeats_it():
    assert Volatility.VOLATILE not in {getattr(each, "volatility", None) for each in TABLE_DIALECT.functions.values()}


def test_the_postgres_dialect_has_no_earlier_aliases(db):
    with pytest.raises(CallerError, match="column"):
        db.postgres_query("SELECT v AS a, a FROM t")


@pytest.mark.parametrize(
    "first",
    [
        "FROM t\nSELECT v\nWHERE v > 1",
        "WITH c AS (SELECT 1)\nFROM c\nSELECT *",
        "FROM t LIMIT 1",
        "SELECT count(*) FROM t",
        "DELETE FROM t",
        "SHOW TABLES FROM db",
    ],
)
def test_the_shell_keeps_a_select_list_with_its_from_clause(first):
    assert list(split_statements(f"{first}\nSELECT 2".splitlines())) == [first, "SELECT 2"]
