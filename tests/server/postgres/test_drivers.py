"""Unmodified PostgreSQL drivers read every stored type, with parameters, cursors and COPY."""

import csv
import io
from contextlib import closing
from datetime import UTC, date, datetime, timedelta

import adbc_driver_postgresql.dbapi as adbc
import asyncpg
import pandas as pd
import pg8000.dbapi
import psycopg
import psycopg2
import pytest
import sqlalchemy

from tests.support.postgres_port import PostgresNode

pytestmark = pytest.mark.slow

START = datetime(2025, 3, 30, 0, 59, 59, 500_000, UTC)
NAMES = ["time", "unit", "n", "big", "f", "d", "ok", "s", "born", "raw"]
ROWS = [
    (START, "a", 1, 1 << 62, 1.5, 0.1, True, 'ü,"\n', date(2024, 2, 29), b"\0\xff"),
    (START + timedelta(seconds=1), "bb", 2, *[None] * 7),
    (START + timedelta(days=1), "a", 3, -1, -0.25, 1e-7, False, "", date(1969, 12, 31), b"\\"),
]
ALL = "SELECT * FROM readings ORDER BY time"
BY_ALL_COLUMNS = "SELECT * FROM readings WHERE " + " AND ".join(f"{name} = %s" for name in NAMES)
NUMBERED = BY_ALL_COLUMNS % tuple(f"${number}" for number in range(1, len(NAMES) + 1))


def literal(value: object) -> str:
    if isinstance(value, bytes):
        return f"X'{value.hex()}'"
    if isinstance(value, date):
        value = value.isoformat(timespec="milliseconds") if isinstance(value, datetime) else str(value)
    return "NULL" if value is None else f"'{value}'" if isinstance(value, str) else str(value)


@pytest.fixture(scope="module", autouse=True)
def readings(postgres: PostgresNode) -> None:
    postgres.execute(
        "CREATE TABLE readings (unit STRING TAG, n INT32, big INT64, f FLOAT, d DOUBLE, ok BOOLEAN, s TEXT, born DATE,"
        " raw BLOB)",
        *(f"INSERT INTO readings ({', '.join(NAMES)}) VALUES ({', '.join(map(literal, row))})" for row in ROWS),
    )


def tuples(rows: list) -> list[tuple]:
    return [tuple(bytes(cell) if isinstance(cell, memoryview) else cell for cell in row) for row in rows]


def test_psql(postgres: PostgresNode) -> None:
    text = "SELECT time, n FROM readings WHERE n < 3 ORDER BY n"
    output = postgres.psql("-qAt", "-v", "FETCH_COUNT=1", "-c", "SET TIME ZONE 'Europe/Berlin'", "-c", text)
    assert output == "2025-03-30 01:59:59.5+01|1\n2025-03-30 03:00:00.5+02|2\n"
    output = postgres.psql("-c", r"\copy public.readings (n, s) TO STDOUT CSV HEADER")
    assert sorted(csv.reader(io.StringIO(output))) == [["1", 'ü,"\n'], ["2", ""], ["3", ""], ["n", "s"]]


@pytest.mark.parametrize("binary", [False, True])
def test_psycopg3(postgres: PostgresNode, binary: bool) -> None:
    with postgres.connect(autocommit=False, prepare_threshold=1) as connection:
        for row in (ROWS[0], ROWS[2], ROWS[0]):
            assert connection.execute(BY_ALL_COLUMNS, row, binary=binary).fetchall() == [row]
        with pytest.raises(psycopg.errors.ReadOnlySqlTransaction), connection.transaction():
            connection.execute("DELETE FROM readings")
        with connection.cursor("named", binary=binary) as cursor:
            cursor.itersize = 2
            assert list(cursor.execute("SELECT * FROM readings WHERE n = ANY(%s) ORDER BY n", [[1, 2, 3]])) == ROWS
            oids = [column.type_code for column in cursor.description]
        with connection.cursor().copy(f"COPY ({ALL}) TO STDOUT {'BINARY' * binary}") as copy:
            copy.set_types(oids)
            assert tuples(copy.rows()) == ROWS
        with connection.pipeline():
            cursors = [connection.execute("SELECT * FROM readings WHERE n = %s", [n]) for n in (1, 2, 3)]
        assert [cursor.fetchone() for cursor in cursors] == ROWS


def test_psycopg2(postgres: PostgresNode) -> None:
    with closing(psycopg2.connect(postgres.url())) as connection:
        connection.set_session(readonly=True)
        with connection.cursor() as cursor:
            cursor.execute(BY_ALL_COLUMNS, ROWS[0])
            assert tuples(cursor.fetchall()) == ROWS[:1]
        with connection.cursor("named") as cursor:
            cursor.execute(ALL)
            assert tuples(cursor.fetchmany(2) + cursor.fetchall()) == ROWS
        connection.reset()


def test_pg8000(postgres: PostgresNode) -> None:
    with closing(pg8000.dbapi.connect("root", "127.0.0.1", "plant", postgres.port, "root")) as connection:
        cursor = connection.cursor()
        cursor.execute(BY_ALL_COLUMNS, ROWS[0])
        assert tuples(cursor.fetchall()) == ROWS[:1]
        cursor.execute(ALL)
        assert tuples(cursor.fetchall()) == ROWS
        connection.commit()


async def test_asyncpg(postgres: PostgresNode) -> None:
    async with asyncpg.create_pool(postgres.url(), min_size=1, max_size=1) as pool:
        assert tuples(await pool.fetch(NUMBERED, *ROWS[0])) == ROWS[:1]
        assert await pool.fetchval(ALL) == START
        assert await pool.fetchval("SELECT sum(big) FROM readings WHERE n = ANY($1)", [1, 3]) == (1 << 62) - 1
        async with pool.acquire() as connection, connection.transaction():
            assert tuples([row async for row in connection.cursor(ALL, prefetch=2)]) == ROWS


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "pg8000"])
def test_sqlalchemy_and_pandas(postgres: PostgresNode, driver: str) -> None:
    engine = sqlalchemy.create_engine(postgres.url().replace(":", f"+{driver}:", 1), poolclass=sqlalchemy.NullPool)
    with engine.connect() as connection:
        table = sqlalchemy.Table("readings", sqlalchemy.MetaData(), autoload_with=connection)
        query = table.select().where(table.c.time >= START, table.c.unit.in_(["a", "bb"])).order_by("n").limit(5)
        assert tuples(connection.execute(query)) == ROWS
        frame = pd.read_sql("SELECT time, unit, n FROM readings ORDER BY n", connection)
        assert tuples(frame.itertuples(index=False)) == [row[:3] for row in ROWS]


def test_adbc_and_pandas(postgres: PostgresNode) -> None:
    with adbc.connect(postgres.url()) as connection, connection.cursor() as cursor:
        for arguments, rows in (((ALL,), ROWS), ((NUMBERED, ROWS[0]), ROWS[:1]), ((f"{ALL} LIMIT 0",), [])):
            cursor.execute(*arguments)
            assert cursor.fetchall() == rows
        frame = pd.read_sql("SELECT time, unit, n FROM readings ORDER BY n", connection)
        assert tuples(frame.itertuples(index=False)) == [row[:3] for row in ROWS]
