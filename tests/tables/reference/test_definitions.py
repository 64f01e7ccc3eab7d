"""The definitions of reference tables, and the statements that write and list them."""

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.support.simulated_sessions import SqlSession


def test_an_undated_table_has_one_row_per_key(sql: SqlSession) -> None:
    sql("INSERT INTO turbines VALUES ('T1', 'E82', 2000), ('T2', 'V90', 3000)")
    sql("INSERT INTO turbines (turbine, rated) VALUES ('T1', 2300)")
    rows = [("T1", "E82", 2300.0), ("T2", "V90", 3000.0)]
    for query in ("SELECT * FROM turbines", "SELECT t.* FROM turbines t", "SELECT turbines.* FROM turbines"):
        assert sql(f"{query} ORDER BY turbine") == rows
    assert [row[0] for row in sql("DESCRIBE turbines")] == ["turbine", "model", "rated"]


def test_a_dated_table_keeps_old_and_future_rows(sql: SqlSession) -> None:
    sql("INSERT INTO terms VALUES (1000, 'T1', 'seller', 0.08), (2200-01-01T00:00:00Z, 'T1', 'buyer', NULL)")
    assert sql("SELECT owner, price FROM terms ORDER BY since") == [("seller", 0.08), ("buyer", None)]


def test_a_reference_table_inherits_no_ttl(sql: SqlSession) -> None:
    sql("ALTER TABLE terms SET PROPERTIES ttl=DEFAULT")
    listed = [(name, ttl, kind) for name, ttl, _, _, kind in sql("SHOW TABLES DETAILS")]
    assert listed == [("terms", "INF", "REFERENCE TABLE"), ("turbines", "INF", "REFERENCE TABLE")]


@pytest.mark.parametrize(
    ("statement", "error"),
    [
        ("CREATE REFERENCE TABLE other (a TAG) WITH (ttl=1d)", "cannot have a TTL"),
        ("ALTER TABLE terms SET PROPERTIES ttl=1d", "cannot have a TTL"),
        ("CREATE REFERENCE TABLE other (a TAG, b ATTRIBUTE)", "make 'b' a STRING field"),
        ("ALTER TABLE turbines ADD COLUMN b ATTRIBUTE", "make 'b' a STRING field"),
        ("INSERT INTO turbines (time, turbine) VALUES (5, 'T1')", "does not exist"),
        ("CREATE ALERT big ON turbines WHEN rated > 0", "has no times"),
        ("SELECT * FROM HOLD(DATA => turbines)", "has no times"),
        ("CREATE REFERENCE TABLE other ()", "needs a column"),
        ("ALTER TABLE terms ADD COLUMN until TIME", "only one TIME column"),
        ("ALTER TABLE turbines ADD COLUMN model TIME", "already exists"),
        ('ALTER TABLE terms RENAME COLUMN since TO "$time"', "is reserved"),
        ('ALTER TABLE turbines RENAME COLUMN "$time" TO since', "does not exist"),
        ("""INSERT INTO turbines ("$time", turbine) VALUES (5, 'T1')""", "does not exist"),
    ],
)
def test_refusals(sql: SqlSession, statement: str, error: str) -> None:
    with pytest.raises(CallerError, match=error):
        sql(statement)


def test_a_time_column_makes_a_table_dated(sql: SqlSession) -> None:
    sql("INSERT INTO turbines VALUES ('T1', 'E82', 2000)")
    sql("ALTER TABLE turbines ADD COLUMN since TIME")
    sql("INSERT INTO turbines (since, turbine, rated) VALUES (5, 'T1', 2300)")
    assert sql("SELECT * FROM turbines ORDER BY since") == [(0, "T1", "E82", 2000.0), (5, "T1", None, 2300.0)]


@pytest.mark.parametrize("name", ["turbines", "terms"])
def test_show_create_table_recreates_it(sql: SqlSession, name: str) -> None:
    ((_, statement),) = sql(f"SHOW CREATE TABLE {name}")
    before = sql(f"DESCRIBE {name}"), sql("SHOW TABLES DETAILS")
    sql(f"DROP TABLE {name}")
    sql(statement)
    assert (sql(f"DESCRIBE {name}"), sql("SHOW TABLES DETAILS")) == before
