"""information_schema.statements: shapes without literals, their totals, privileges and limits."""

import asyncio
import random
import re
from collections.abc import Iterator

import pytest

from iotdb_cluster.common.cache import clear_caches
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.read import statement_statistics
from iotdb_cluster.coordinator.read.statement_statistics import statement_shape
from tests.coordinator.views.support import create_meters, create_user, insert
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


@pytest.mark.parametrize(
    ("text", "shape"),
    [
        (
            "SELECT f1,\n \"it's 2\" FROM t2 WHERE a='it''s' AND b > .5e-3",
            'SELECT f1, "it\'s 2" FROM t2 WHERE a=? AND b > ?',
        ),
        ("a IN (1, 2,'x') AND b = TRUE AND true_kw = $1", "a IN (?) AND b = ? AND true_kw = ?"),
        ("time > 2026-01-02T03:04:05.6+01:00 - 1h30m", "time > ? - ?"),
        ("a /* it's secret */ = -- it's secret\n 'secret' AND b LIKE 'c:\\d'", "a = ? AND b LIKE ?"),
        ("a = E'it\\'s secret' OR b", "a = E..."),
        ("a = $x$ secret $x$", "a = ..."),
        ("a /* /* */ secret */", "a ..."),
        pytest.param(f"a = '{'secret ' * 1_000}'", "a = ...", id="long string"),
        pytest.param(f"a IN ({'12345, ' * 1_000}0)", "a IN ( ...", id="long list"),
    ],
)
def test_shape_of_a_table_query_has_no_literals_or_comments(text: str, shape: str) -> None:
    assert statement_shape(text, is_table_sql=True) == shape


def test_shape_of_a_tree_query_has_no_strings_or_device_numbers() -> None:
    text = 'SELECT kw FROM root.plant.d17.`a b` WHERE note = "secret" AND kw > 1.5'
    assert statement_shape(text, is_table_sql=False) == "SELECT kw FROM root.plant.d?.? WHERE note = ? AND kw > ?"


def test_texts_that_differ_only_in_digits_keep_the_digits_of_their_names() -> None:
    for number in range(10, 100):
        text = f"SELECT größe{number} % {number} FROM \"t {number}\" WHERE a = 'é{number}' -- {number}"
        assert statement_shape(text, is_table_sql=True) == f'SELECT größe{number} % ? FROM "t {number}" WHERE a = ?'
        assert statement_shape(text, is_table_sql=False) == "SELECT größe? % ? FROM ? WHERE a = ? ..."


@pytest.mark.parametrize("is_table_sql", [False, True])
def test_shape_does_not_depend_on_earlier_texts(is_table_sql: bool) -> None:
    rng = random.Random(1)
    tokens = [*"'\"`$\\.,-/* \n%seé\ud800٣", "1", "23", "2026-01-02", "true", "isk1_a2", "password"]
    for _ in range(500):
        first = "".join(rng.choices(tokens, k=rng.randrange(12)))
        second = re.sub("[0-9]", lambda _: rng.choice("0129"), first)
        statement_shape(first, is_table_sql=is_table_sql)
        shape = statement_shape(second, is_table_sql=is_table_sql)
        clear_caches()
        assert statement_shape(second, is_table_sql=is_table_sql) == shape


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=2, replication=1) as trial:
        insert(create_meters(trial), [(time, meter, 1.0) for time in range(10) for meter in "abc"])
        SqlSession(trial, tables=False)("INSERT INTO root.grid.d (time, kw) VALUES (1, 1), (2, 2), (3, 3)")
        yield trial


def totals(sql: SqlSession, pattern: str) -> list[tuple[object, ...]]:
    columns = "user_name, calls, rows_read, rows_returned"
    return sql(f"SELECT {columns} FROM information_schema.statements WHERE statement LIKE '{pattern}'")


@pytest.mark.parametrize(
    ("shape", "rows_read", "rows_returned"),
    [
        ("SELECT kw FROM meters WHERE time < ?", 30, 30),
        ("SELECT avg(kw) FROM meters WHERE time < ?", 30, 1),
        ("SELECT sum(kw * kw) FROM meters WHERE time < ?", 30, 1),
        ("SELECT meter, last(kw) FROM meters WHERE time < ? GROUP BY meter", 3, 3),
        ("SELECT kw FROM root.grid.d WHERE time < ?", 3, 3),
        ("SELECT max_value(kw) FROM root.grid.d WHERE time < ?", 3, 1),
    ],
)
def test_totals_of_each_node_are_listed(trial: Trial, shape: str, rows_read: int, rows_returned: int) -> None:
    for node in (1, 2):  # one of them has the data
        for limit in ("100", "200"):
            SqlSession(trial, node, tables="root" not in shape)(shape.replace("?", limit))
    assert totals(SqlSession(trial), shape) == [("root", 2, 2 * rows_read, 2 * rows_returned)] * 2


def test_listing_needs_the_maintain_privilege_and_has_no_secrets(trial: Trial) -> None:
    user = create_user(trial, "viewer", "SELECT ON ANY")
    user("SELECT note FROM meters WHERE meter = 'secret'")
    with pytest.raises(CallerError):
        user("SELECT note FROM meters WHERE meter = 'a AND note = 'secret'")
    assert totals(user, "%") == []
    SqlSession(trial, tables=False)("GRANT MAINTAIN ON root.** TO USER viewer")
    assert totals(user, "SELECT note%") == [("viewer", 1, 0, 0)]
    assert totals(user, "%secret%") == []


def test_expensive_and_recent_shapes_outlast_a_flood_but_expire(trial: Trial, monkeypatch: pytest.MonkeyPatch) -> None:
    sql = SqlSession(trial)
    statistics = trial.nodes[1].coordinator.queries.statistics
    statistics.record(sql.session, "SELECT costly", 1e6, 0, 0)
    for number in range(2_000):
        statistics.record(sql.session, f"SELECT c{number}", 1.0, 0, 0)
    assert len(totals(sql, "SELECT c%")) <= statement_statistics.SHAPES_MAX
    assert totals(sql, "SELECT costly") == totals(sql, "SELECT c1999") == [("root", 1, 0, 0)]
    monkeypatch.setattr(statement_statistics, "UNUSED_MS_MAX", 100)
    trial.run(asyncio.sleep(0.2))
    assert totals(sql, "%") == []
