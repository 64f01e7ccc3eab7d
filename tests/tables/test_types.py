"""The type rules of queries also hold for stored rows, views, INSERT, UPDATE and DELETE."""

from collections.abc import Iterator

import pytest

from iotdb_cluster.tables.errors import TableStatus
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


@pytest.fixture(scope="module")
def sql() -> Iterator[SqlSession]:
    with Trial(1, nodes=1, replication=1) as trial:
        sql, tree = SqlSession(trial), SqlSession(trial, tables=False)
        sql("CREATE DATABASE plant")
        sql("CREATE TABLE t (k TAG, note ATTRIBUTE, temp FLOAT, day DATE)")
        sql("INSERT INTO t(time, k, temp, day) VALUES (5000, 'a', 21.3, DATE '2025-04-05' - 7d), (5000, 'b', 20, null)")
        for device, value in (("a", 21.3), ("b", 20)):
            tree(f"CREATE TIMESERIES root.p.{device}.temp WITH DATATYPE=FLOAT")
            tree(f"INSERT INTO root.p.{device}(time, temp) VALUES (5000, {value})")
        sql("CREATE VIEW v (k TAG, temp FLOAT FIELD) AS root.p.**")
        yield sql


@pytest.mark.parametrize("table", ["t", "v"])
def test_pushed_down_float_comparison_matches_stored_value(sql: SqlSession, table: str) -> None:
    for condition in ("= 21.3", ">= 21.3", "IN (21.3)", "BETWEEN 21.3 AND 21.3"):
        assert sql(f"SELECT k FROM {table} WHERE temp {condition}") == [("a",)]
    assert sql(f"SELECT last_by(k, time), last_by(temp, time) FROM {table}") == [("b", 20)]


def test_insert_and_update_compute_dates(sql: SqlSession) -> None:
    sql("UPDATE t SET note = CAST(DATE '2025-04-05' - 1d AS STRING)")
    assert sql.code("UPDATE t SET note = 1d") == 701
    assert sql("SELECT day, note FROM t WHERE k = 'a'") == [(20250329, "2025-04-04")]


def test_statement_with_malformed_date_changes_no_rows(sql: SqlSession) -> None:
    assert sql.code("DELETE FROM t WHERE time > 2099-04") == 701
    assert sql.code("INSERT INTO t(time, k, temp) VALUES (2099-04, 'a', 1)") == 701
    assert sql("SELECT time FROM t") == [(5000,), (5000,)]


def test_insert_select_rounds_doubles_to_float(sql: SqlSession) -> None:
    sql("CREATE TABLE means (temp FLOAT)")
    sql("INSERT INTO means SELECT time, avg(temp) FROM t GROUP BY time")
    assert sql.code("INSERT INTO means SELECT 1, 1e300") == TableStatus.TYPE_MISMATCH
    assert sql("SELECT time, temp FROM means") == [(5000, pytest.approx(20.65))]
