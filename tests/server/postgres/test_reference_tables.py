"""On the PostgreSQL port, an undated reference table has no time, and that of a dated one defaults to now()."""

import psycopg
import pytest

from tests.support.postgres_port import PostgresNode

pytestmark = pytest.mark.slow


def test_an_undated_table_has_no_time(postgres: PostgresNode) -> None:
    postgres.execute("CREATE REFERENCE TABLE turbines (turbine TAG, model STRING, rated DOUBLE)")
    with postgres.connect() as connection:
        cursor = connection.cursor()
        cursor.execute("INSERT INTO turbines VALUES ('T1', 'E82', 1)")
        cursor.executemany("INSERT INTO turbines VALUES (%s, %s, %s)", [(f"T{n % 2 + 1}", "V90", n) for n in range(50)])
        with cursor.copy("COPY turbines FROM STDIN") as copy:
            copy.write_row(("T3", "N117", 2400))
        cursor.execute("INSERT INTO turbines (turbine, rated) SELECT 'T4', 4")
        upsert = "ON CONFLICT (turbine) DO UPDATE SET rated = excluded.rated"
        cursor.execute(f"INSERT INTO turbines (turbine, rated) VALUES ('T4', 5) {upsert}")
        with pytest.raises(psycopg.errors.UniqueViolation), cursor.copy("COPY turbines FROM STDIN") as copy:
            copy.write("T5\ta\t1\nT5\ta\t2\n")
        rows = [("T1", "V90", 48.0), ("T2", "V90", 49.0), ("T3", "N117", 2400.0), ("T4", None, 5.0)]
        assert cursor.execute("SELECT * FROM turbines ORDER BY 1").fetchall() == rows
        matched = "SELECT count(t) FROM (VALUES ('T1'), ('T9')) v(name) LEFT JOIN turbines t ON name = turbine"
        assert cursor.execute(matched).fetchall() == [(1,)]
        columns = "SELECT column_name, ordinal_position FROM information_schema.columns WHERE table_name = 'turbines'"
        assert cursor.execute(f"{columns} ORDER BY 2").fetchall() == [("turbine", 1), ("model", 2), ("rated", 3)]
    assert "time" not in postgres.psql("-c", r"\d+ turbines", "-c", r"\copy turbines TO STDOUT CSV HEADER")


def test_the_time_of_a_dated_table_defaults_to_now(postgres: PostgresNode) -> None:
    postgres.execute("CREATE REFERENCE TABLE terms (since TIME, turbine TAG, owner STRING, price DOUBLE)")
    with postgres.connect() as connection:
        connection.execute("INSERT INTO terms VALUES ('1960-01-01', 'T1', 'seller', 0.5)")
        connection.execute("INSERT INTO terms (turbine, owner) VALUES ('T1', 'buyer')")
        times = "(VALUES (now() - interval '1 minute'), (now())) v(at)"
        facts = connection.execute(f"SELECT owner, price FROM {times} ASOF JOIN terms ON at >= since ORDER BY at")
        assert facts.fetchall() == [("seller", 0.5), ("buyer", 0.5)]
