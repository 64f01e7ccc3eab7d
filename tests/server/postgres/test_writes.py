"""INSERT and COPY FROM store the same rows as in PostgreSQL 15, or are refused."""

import asyncio
import io
import os
import random
import subprocess
import uuid
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import adbc_driver_postgresql.dbapi as adbc
import asyncpg
import numpy as np
import pandas as pd
import psycopg
import psycopg2
import pytest
import sqlalchemy

from tests.support.postgres_port import PostgresNode, postgres_node
from tests.support.write_interfaces import connect, rows_of, unique
from tests.support.written_tables import COLUMNS, POSTGRES_COLUMNS, reference_database, stored_rows

pytestmark = pytest.mark.slow

START = datetime(2025, 3, 30, 0, 59, 59, 500_000, UTC)
STRINGS = ["", "a", 'ü,"\n', "\\N", "\\.", "it's", " \t\r\\", "NULL", "x\n\\.\ny", "\U0001f600;|"]
VALUES = {
    "unit": STRINGS,
    "n": [0, -(2**31), 2**31 - 1, 11],
    "big": [2**53 + 1, -(2**63), 2**63 - 1, 11],
    "f": [0.1, -0.25, 3e38, 1e-40, float("inf")],
    "d": [0.1, 1e-310, 1.7e308, float("nan"), float("-inf"), 0.0],
    "ok": [True, False],
    "s": STRINGS,
    "born": [date(2024, 2, 29), date(1000, 1, 1), date(9999, 12, 30)],
    "raw": [b"", b"\0\xff", b"\\", b"\0\x0b" + b"\xff" * 44],  # the last looks like a row of binary COPY
    "seen": [START, datetime(1969, 12, 31, 23, 59, 59, 999_000, UTC)],
}
NAMES = ["time", *VALUES]
TYPES = ["timestamptz", "text", "int4", "int8", "float4", "float8", "bool", "text", "date", "bytea", "timestamptz"]
Writer = Callable[[str, str], object]  # given the URL and the table


def random_rows(count: int) -> list[tuple[Any, ...]]:
    rng = random.Random(count)
    return [
        (START + timedelta(milliseconds=number), *(rng.choice([None, *values]) for values in VALUES.values()))
        for number in range(count)
    ]


class Servers:
    """This server and PostgreSQL."""

    def __init__(self, node: PostgresNode, reference_url: str) -> None:
        self.node = node
        self.urls = node.url(), reference_url

    def new_table(self, key: str = "") -> str:
        name = unique("written")
        self.node.execute(f"CREATE TABLE {name} ({COLUMNS})")
        with psycopg.connect(self.urls[1]) as connection:
            connection.execute(f"CREATE TABLE {name} ({POSTGRES_COLUMNS}{key})")
        return name

    def compare(self, write: Writer, key: str = "") -> int:
        """Write to both servers, require the same results and rows, and return the number of rows."""
        table = self.new_table(key)
        ours, expected = (write(url, table) for url in self.urls)
        assert ours == expected
        rows, expected_rows = (stored_rows(url, table) for url in self.urls)
        assert rows == expected_rows
        return len(rows)


@pytest.fixture(scope="module")
def servers(postgres: PostgresNode) -> Iterator[Servers]:
    with reference_database() as (_, url):
        yield Servers(postgres, url)


def session(url: str, zone: str = "Europe/Berlin") -> psycopg.Connection:
    return psycopg.connect(url, autocommit=True, options=f"-c TimeZone={zone}")


def outcome(connection: psycopg.Connection, statement: str, data: bytes | None = None) -> str:
    """Return the command tag or the SQLSTATE of a statement."""
    cursor = connection.cursor()
    try:
        if data is None:
            return str(cursor.execute(statement).statusmessage)
        with cursor.copy(statement) as copy:
            copy.write(data)
    except psycopg.Error as error:
        return str(error.sqlstate)
    return f"COPY {cursor.rowcount}"


def frame() -> pd.DataFrame:
    rows = pd.DataFrame(random_rows(1_500), columns=NAMES, dtype=object)
    types = {"n": "Int32", "big": "Int64", "f": "float32", "d": "float64", "ok": "boolean"}
    rows = rows.astype({**types, "time": "datetime64[us, UTC]", "seen": "datetime64[us, UTC]"})
    return rows.replace([np.inf, -np.inf], 1.5)


@pytest.mark.parametrize(("driver", "method"), [("psycopg", None), ("psycopg2", None), ("psycopg", "multi")])
def test_pandas_appends_through_sqlalchemy(servers: Servers, driver: str, method: str | None) -> None:
    def write(url: str, table: str) -> int | None:
        engine = sqlalchemy.create_engine(url.replace("postgresql", f"postgresql+{driver}"))
        try:
            rows = frame().drop(columns="raw").set_index("time")
            return rows.to_sql(table, engine, if_exists="append", method=method, chunksize=1_000)
        finally:
            engine.dispose()

    assert servers.compare(write) == 1_500


def test_pandas_appends_through_adbc(servers: Servers) -> None:
    def write(url: str, table: str) -> int | None:
        with adbc.connect(url) as connection:
            return frame().to_sql(table, connection, if_exists="append", index=False)

    assert servers.compare(write) == 1_500


@pytest.mark.parametrize(
    "options", ["", "CSV HEADER", "BINARY", "(FORMAT csv, DELIMITER ';', ESCAPE '\\', NULL 'nil')"]
)
def test_psql_copies_a_file_that_postgres_has_exported(servers: Servers, options: str, tmp_path: Path) -> None:
    source, file = servers.new_table(), tmp_path / "rows"
    with session(servers.urls[1]) as connection:
        with connection.cursor().copy(f"COPY {source} FROM STDIN") as copy:
            for row in random_rows(12_000):  # more than one piece
                copy.write_row([value.replace("\n\\.", "") if isinstance(value, str) else value for value in row])
        with connection.cursor().copy(f"COPY {source} TO STDOUT {options}") as copy:
            file.write_bytes(b"".join(copy))

    def write(url: str, table: str) -> str:
        command = ["psql", "-X", "-d", url, "-c", f"\\copy {table} FROM '{file}' {options}"]
        environment = {"PATH": os.environ["PATH"], "LC_ALL": "C.UTF-8"}
        run = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)
        return run.stdout + run.stderr

    assert servers.compare(write) == 12_000


@pytest.mark.parametrize("options", [[], ["--column-inserts", "--rows-per-insert=20"]])
def test_psql_restores_the_data_of_pg_dump(servers: Servers, options: list[str]) -> None:
    ours, reference = servers.urls
    table = servers.new_table()
    with session(reference) as connection, connection.cursor().copy(f"COPY {table} FROM STDIN") as copy:
        for row in random_rows(50):
            copy.write_row(row)
    dump = subprocess.check_output(["pg_dump", "--data-only", "--table", table, *options, reference])
    script = b"SET transaction_timeout = 0;\n" + dump  # as from pg_dump 17
    command = ["psql", "-X", "--single-transaction", "--set", "ON_ERROR_STOP=1", "-d", ours]
    subprocess.run(command, input=script, stdout=subprocess.DEVNULL, check=True, timeout=60)
    assert stored_rows(ours, table) == stored_rows(reference, table)


def psycopg_batch(url: str, table: str) -> int:
    with psycopg.connect(url) as connection:
        cursor = connection.cursor()
        cursor.executemany(f"INSERT INTO {table} VALUES ({', '.join(['%s'] * len(NAMES))})", random_rows(299))
        count = cursor.rowcount
        cursor.execute(f"INSERT INTO {table} (time, unit) VALUES ('2020-01-01', %s)", [uuid.UUID(int=2**100 + 11)])
        return count


def psycopg_binary_copy(url: str, table: str) -> None:
    with psycopg.connect(url) as connection, connection.cursor().copy(f"COPY {table} FROM STDIN BINARY") as copy:
        copy.set_types(TYPES)
        for row in random_rows(300):
            copy.write_row(row)


def psycopg2_literals(url: str, table: str) -> None:
    with closing(psycopg2.connect(url)) as connection, connection, connection.cursor() as cursor:
        cursor.executemany(f"INSERT INTO {table} VALUES ({', '.join(['%s'] * len(NAMES))})", random_rows(299))
        cursor.copy_from(io.StringIO("2020-01-01 00:00Z\t5\n"), table, columns=("time", "n"))


def asyncpg_batch_and_copy(url: str, table: str) -> list[str]:
    async def write() -> list[str]:
        connection = await asyncpg.connect(url)
        try:
            parameters = ", ".join(f"${number + 1}" for number in range(len(NAMES)))
            statement = await connection.prepare(f"INSERT INTO {table} VALUES ({parameters})")
            await statement.executemany(random_rows(300)[:100])
            tag = await connection.copy_records_to_table(table, records=random_rows(300)[100:299])
            await connection.execute(f"INSERT INTO {table} (d, time, n) VALUES ($2, to_timestamp($3), $1 + 1)", 1, 2, 3)
            return [tag, *(kind.name for kind in statement.get_parameters())]
        finally:
            await connection.close()

    return asyncio.run(write())


@pytest.mark.parametrize("write", [psycopg_batch, psycopg_binary_copy, psycopg2_literals, asyncpg_batch_and_copy])
def test_drivers_write_all_types(servers: Servers, write: Writer) -> None:
    assert servers.compare(write) == 300


TEXTS = {
    "n": ["7", " +7 ", "007", "2147483648", "1.0", "1e3", "0x10", "", "--1"],
    "big": ["-9223372036854775808", "9223372036854775808"],
    "f": ["0.1", "1e39", "1e-50", "-0", "NaN", " -Infinity", "16777217"],
    "d": ["1e400", "1e-400", "0.000", "inf", ".5", "5.", "+1E+2", "1,5", "1_0", ""],
    "ok": ["t", "FALSE", " yes ", "0", "of", "2", ""],
    "born": ["2024-02-29", "2023-02-29", "20240229", "2024-02-29 00:00:00+05", "2/3/2024", "soon"],
    "raw": ["\\x00fF", "\\x0", "\\x 00", "a\\000\\\\", "\\9", "\\x"],
    "seen": [
        *("2025-03-30 02:30", "2025-10-26 02:30:00", "2025-10-26T01:59:59.999", "2025-07-01", "1890-01-01 12:00"),
        *("2025-07-01T12:00:00Z", "2025-07-01 12:00:00.120000000+05:30", "2025-07-01 12:00 Asia/Tokyo", "epoch"),
        *("2025-07-01 24:00", "2025-07-01 25:00", "2025/07/01 1:02 PM", ""),
        *("9999-12-31 23:59:59", "9999-12-30 12:00", "0001-01-02"),
    ],
}


@pytest.mark.parametrize("form", ["literal", "copy", "query"])
def test_texts_are_parsed_as_in_postgres(servers: Servers, form: str) -> None:
    def write(url: str, table: str) -> dict[tuple[str, str], str]:
        outcomes = {}
        with session(url) as connection:
            for column, text in ((column, text) for column, texts in TEXTS.items() for text in texts):
                time, target = START + timedelta(seconds=len(outcomes)), f"{table} (time, {column})"
                if form == "copy":
                    result = outcome(connection, f"COPY {target} FROM STDIN CSV", f'{time},"{text}"'.encode())
                else:
                    source = f"VALUES ('{time}', '{text}')" if form == "literal" else f"SELECT '{time}', '{text}'"
                    result = outcome(connection, f"INSERT INTO {target} {source}")
                outcomes[column, text] = result
        return outcomes

    assert servers.compare(write) > 30


STATEMENTS = """
    INSERT INTO {t} VALUES ({time}, 'a', 1), ({time}, 'b', DEFAULT)
    INSERT INTO public.{t} AS x ("time", unit, s) VALUES ({time}, 12.50, true)
    INSERT INTO plant.public.{t} (time, n, big, f, d) VALUES ({time}, 2.0, -1e3, 0.1, 9007199254740993)
    INSERT INTO {t} (time, n, d, f) VALUES ({time}, 2.5::int, '0.1'::real, CAST('0.1' AS double precision))
    INSERT INTO {t} (time, born, seen) VALUES ({time}, timestamp '2025-01-02', date '2025-07-01')
    INSERT INTO {t} (time, seen) VALUES ({time}, ('2025-07-01 12:00+09'::timestamp))
    INSERT INTO {t} (time, born) VALUES ({time}, '2025-01-02 00:00+01'::timestamptz)
    INSERT INTO {t} (time, n) VALUES ({time}::timestamptz, 2), ({time}, 1) ORDER BY 2 LIMIT 1
    INSERT INTO {t} (time, n, s, d) VALUES ({time}::timestamptz + interval '1 ms', (SELECT 3), upper('a') || 1, pi())
    INSERT INTO {t} (time, s, raw) VALUES ({time}, E'a\\tb', $$\\x01$$)
    INSERT INTO {t} (time, born, seen) VALUES ({time}, '2025-01-02 10:00'::date, date '2025-01-02 23:30-08')
    INSERT INTO {t} (time, born) VALUES (CAST('2020-01-02 10:00:00.1234567' AS date), '2025-01-02 24:00'::date)
    INSERT INTO {t} (time, n) VALUES ({time}, 2147483648)
    INSERT INTO {t} (time, f) VALUES ({time}, 1e39)
    INSERT INTO {t} (time, n) VALUES ({time}, true)
    INSERT INTO {t} (time, n) VALUES ({time}, '1'::text)
    INSERT INTO {t} (time, n) VALUES ({time}, 1 / 0)
    INSERT INTO {t} (time, n) VALUES ({time}, $1)
    INSERT INTO {t} (time, n) VALUES ({time}, 1), (NULL, 2)
    INSERT INTO {t} (time) VALUES (1700000000000)
    INSERT INTO {t} (n) VALUES (1)
    INSERT INTO {t} (time, n) VALUES ({time})
    INSERT INTO {t} (time) VALUES ({time}, 1)
    INSERT INTO {t} (time, n) VALUES ({time}, 1), ({time})
    INSERT INTO {t} (time, n, n) VALUES ({time}, 1, 2)
    INSERT INTO {t} (time, nothing) VALUES ({time}, 1)
    INSERT INTO nothing VALUES ({time})
    INSERT INTO {t} (time) VALUES ({time}) garbage
    INSERT INTO {t} SELECT time + interval '1 day', unit, n, big, f, d, ok, s, born, raw, seen FROM {t}
    INSERT INTO {t} (time, unit, n, d, big) SELECT {time}, i, i, i / 3.0, i * 2.0 FROM generate_series(1, 40000) i
    INSERT INTO {t} (time, n, f, s, born) (SELECT {time}, count(*), 0.1::float8, max(born), max(born) FROM {t})
    INSERT INTO {t} (time, seen) WITH x AS (SELECT timestamp '2025-10-26 02:30' AS at) SELECT {time}, at FROM x
    INSERT INTO {t} (time, n) SELECT {time}, 3000000000
    INSERT INTO {t} (time, ok) SELECT {time}, 1 WHERE false
    INSERT INTO {t} (time, n) SELECT {time}, NULL WHERE false
    PREPARE p AS INSERT INTO {t} (time, n, born) VALUES ($1, $2, $3)
    EXECUTE p({time}, 1 + 1, '2025-01-01')
    INSERT INTO {t} (time) VALUES ({time}); SELECT 1 / 0
    BEGIN READ ONLY; INSERT INTO {t} (time) VALUES ({time})
    ROLLBACK
"""


def run_statements(statements: str, url: str, table: str) -> dict[str, str]:
    with session(url) as connection:
        return {
            f"{number}: {line}": outcome(
                connection, line.format(t=table, time=f"'{START + timedelta(seconds=number)}'")
            )
            for number, line in enumerate(statements.strip().splitlines())
        }


def test_statements_have_the_results_of_postgres(servers: Servers) -> None:
    assert servers.compare(lambda url, table: run_statements(STATEMENTS, url, table)) > 40_000


def test_casts_of_parameters_have_the_results_of_postgres(servers: Servers) -> None:
    casts = [
        *(("n", "int", value) for value in (2.5, 3.5, -0.5, Decimal("2.5"), Decimal("-2.5"), True, 3e9, float("inf"))),
        *(
            ("born", "date", value)
            for value in (START - timedelta(hours=1), datetime(1969, 1, 1, 9), "2025-01-01 9:00")
        ),
        *(("s", "text", value) for value in (1.5, START, None)),
        ("ok", "bool", 70_000),
    ]

    def write(url: str, table: str) -> dict[int, str | None]:
        failures = {}
        with session(url) as connection:
            for number, (column, cast, value) in enumerate(casts):
                statement = f"INSERT INTO {table} (time, {column}) VALUES (%s, %s::{cast})"
                try:
                    connection.execute(statement, [START + timedelta(number), value])
                except psycopg.Error as error:
                    failures[number] = error.sqlstate
        return failures

    assert servers.compare(write) == len(casts) - 2


def test_selected_parameters_get_the_types_of_their_columns(servers: Servers) -> None:
    queries = [
        "SELECT $1, $2, $3",
        '(SELECT ALL ($1) AS time, $2 unit, $3 "D" WHERE true LIMIT 1)',
        "WITH u AS (SELECT $2::text) SELECT $1, u.*, $3 FROM u",
        "SELECT $1, coalesce($2, 'a'), $3 * 2::float8",
    ]

    async def write(url: str, table: str) -> list[str]:
        connection = await asyncpg.connect(url)
        types = []
        try:
            for number, query in enumerate(queries):
                statement = await connection.prepare(f"INSERT INTO {table} (time, unit, d) {query}")
                await statement.fetch(START, f"u{number}", 0.1)
                types += [kind.name for kind in statement.get_parameters()]
        finally:
            await connection.close()
        return types

    assert servers.compare(lambda url, table: asyncio.run(write(url, table))) == len(queries)


@pytest.mark.parametrize(("driver", "count"), [(psycopg, 32_768), (psycopg2, 1_000)])
def test_arrays_are_inserted_through_unnest(servers: Servers, driver: Any, count: int) -> None:
    times = [START + timedelta(seconds=number) for number in range(count)]
    arrays = times, [f'u,"{number % 7}' for number in range(count)], [number / 8 for number in range(count)]
    source = "unnest(%s::timestamptz[], %s::text[], %s::float8[]) u(a, b, c)"

    def write(url: str, table: str) -> None:
        with closing(driver.connect(url)) as connection:
            statement = f"INSERT INTO {table} (time, unit, d) SELECT a, upper(b) || %s, c FROM {source}"
            connection.cursor().execute("SET statement_timeout = '4min'")  # planning is slow on a busy machine
            connection.cursor().execute(statement, ["x", *arrays])
            connection.commit()

    assert servers.compare(write) == count


@pytest.mark.parametrize("clause", ["", "WHERE true"], ids=["direct", "query"])
def test_long_arrays_keep_the_values_of_all_types(servers: Servers, clause: str) -> None:
    arrays = list(map(list, zip(*random_rows(400), strict=True)))
    arrays[NAMES.index("s")][:7] = "null", "[a", "]", "{'}", "(\\'", " ", '\\"'
    source = ", ".join(f"%s::{kind}[]" for kind in TYPES)
    numerics = [Decimal("-1.50"), None, Decimal("1e30"), Decimal("NaN")] * 100

    def write(url: str, table: str) -> list[tuple[str]]:
        with session(url) as connection:
            connection.execute(f"INSERT INTO {table} SELECT * FROM unnest({source}) {clause}", arrays)
            return connection.execute("SELECT unnest(%s::numeric[])::text", [numerics]).fetchall()

    assert servers.compare(write) == 400


@pytest.mark.parametrize(
    ("query", "count"),
    [
        ("SELECT * FROM unnest(%s::timestamptz[], %s::text[], %s::int[])", 3),
        ("(SELECT * FROM unnest(%b::timestamp[], %s::varchar[], CAST(%b AS bigint[])) AS u(a, b, c))", 3),
        ("SELECT unnest(%s::date[]), unnest(%s::text[]), unnest(%s::int[]) AS n", 3),
        ("SELECT unnest(%s::timestamptz[]), unnest(%s::text[]), unnest(%s::int[]) + 1", 3),
        ("SELECT * FROM unnest(%s::timestamptz[], %s::text[], %s::int[]) LIMIT (1)", 1),
        ("SELECT * FROM unnest(%s::timestamptz[], %s::text[], %s::int[]) u(a, b, c) WHERE c > 2", 1),
    ],
)
def test_unnest_casts_and_pads_its_arrays(servers: Servers, query: str, count: int) -> None:
    times = [START + timedelta(hours=23 * number) for number in range(3)]

    def write(url: str, table: str) -> list[int]:
        statement = f"INSERT INTO {table} (time, unit, n) {query}"
        with session(url) as connection:
            with pytest.raises(psycopg.errors.InvalidTextRepresentation):
                connection.execute(statement, [times, "{x,y", [1.0]])
            cases = [None, [], None], [times, ["a", None, "NULL"], [2.5, 3.5]]
            return [connection.execute(statement, arrays).rowcount for arrays in cases]

    assert servers.compare(write) == count


def test_plain_unnest_takes_more_elements_than_a_query(servers: Servers) -> None:
    times = [START + timedelta(seconds=number) for number in range(33_000)]

    def write(url: str, table: str) -> None:
        with session(url) as connection:
            connection.execute(
                f"INSERT INTO {table} (time, n) SELECT * FROM unnest(%s::timestamptz[], %s::int[])",
                [times, list(range(len(times)))],
            )

    assert servers.compare(write) == len(times)


def test_upserts_that_are_accepted_equal_those_of_postgres(servers: Servers) -> None:
    head = "INSERT INTO {t} AS t (time, unit, n, s) VALUES ('2025-01-01', "
    statements = f"""
        {head} 'a', 1, 'x'), ('2025-01-01', 'b', 1, 'x'), ('2025-01-01', 'c', 1, 'x')
        {head} 'a', 2, 'y') ON CONFLICT (unit, time) DO UPDATE SET s = EXCLUDED.s, "n" = excluded."n", \
            unit = excluded.unit
        {head} 'b', 3, 'z') ON CONFLICT (time, unit) DO UPDATE SET (n, s) = (excluded.n, excluded.s)
        {head} 'c', NULL, 'w') ON CONFLICT (time, unit) DO UPDATE SET n = coalesce(excluded.n, t.n), s = excluded.s
        {head} 'c', 4, 'w') ON CONFLICT (time) DO UPDATE SET n = excluded.n, s = excluded.s
        INSERT INTO {{t}} (time, unit, d) SELECT a.time, a.unit, b.n FROM {{t}} a JOIN {{t}} b ON a.unit = b.unit \
            ON CONFLICT (time, unit) DO UPDATE SET d = excluded.d
    """
    assert servers.compare(lambda url, table: run_statements(statements, url, table), ", UNIQUE (time, unit)") == 3


COPIES = [
    ("", b"{time}\t\\101\\x41\\x4g\\xg\\18\\b\\q\\\t\\\n\\\\N\n"),
    ("", b"{time}\t\\N\n\\.\n"),
    ("", b"{time}\ta\r\n{time}\tb\\r"),
    ("", b"{time}\ta\n{time}\tb\r\n"),
    ("", b"{time}\ta\r\n{time}\tb\n"),
    ("", b"{time}\ta\\.b\n"),
    ("", b"{time}\ta\tb\n"),
    ("", b"{time}\ta\n{time}\n"),
    ("", b"{time}\t\xff\n"),
    ("", b"{time}\t\\0\n"),
    ("", b"\\N\ta\n"),
    ("", b""),
    ("(DELIMITER '|', NULL '', HEADER, FREEZE off)", b"any\n{time}|\n"),
    ("CSV", b'{time},a"b,""c"d\r\n"{time}","\r\n"\r\n'),
    ("CSV", b'{time},\n{time},""\n{time},\\.\n\\.\n'),
    ("CSV", b'{time},"a\n'),
    ("CSV QUOTE '''' ESCAPE '!'", b"{time},!'a!!!'!b,'!!\n"),
    ("CSV FORCE NOT NULL s", b'{time},\n{time},""\n'),
    ("(FORMAT csv, FORCE_NULL (s))", b'{time},\n{time},""\n'),
    ("(FORMAT csv, FORCE_NULL (n))", b"{time},\n"),
    ("(FORMAT csv, HEADER match)", b'time,"s"\n{time},a\n'),
    ("(FORMAT csv, HEADER match)", b"s,time\n{time},a\n"),
    ("BINARY", b"time,s\n"),
    ("BINARY", b"PGCOPY\n\xff\r\n\0" + bytes(7) + b"\2ab\0\2\0\0\0\x08" + bytes(8) + b"\0\0\0\1a"),
    ("BINARY", b"PGCOPY\n\xff\r\n\0" + bytes(8) + b"\0\2\0\0\0\x08" + bytes(8) + b"\0\0\0\2a"),
    ("BINARY", b"PGCOPY\n\xff\r\n\0" + bytes(8) + b"\0\2\0\0\0\x09" + bytes(9) + b"\0\0\0\1a"),
    ("BINARY", b"PGCOPY\n\xff\r\n\0" + bytes(8) + b"\0\3"),
    ("BINARY", b"PGCOPY\n\xff\r\n\0" + bytes(8) + b"\xff\xffmore"),
]


def test_copy_formats_are_read_as_in_postgres(servers: Servers) -> None:
    def write(url: str, table: str) -> dict[tuple[str, bytes], str]:
        times = (str(START + timedelta(seconds=number)).encode() for number in range(1_000))
        outcomes = {}
        with session(url) as connection:
            for options, template in COPIES:
                first, *parts = template.split(b"{time}")
                data = first + b"".join(next(times) + part for part in parts)
                outcomes[options, template] = outcome(connection, f"COPY {table} (time, s) FROM STDIN {options}", data)
        return outcomes

    assert servers.compare(write) > 15


UPSERT = "INSERT INTO {t} (time, unit, n, d) VALUES (now(), 'a', 1, NULL) ON CONFLICT"


@pytest.mark.parametrize(
    ("state", "statements"),
    [
        ("22008", ["VALUES ('2300-01-01')"]),
        (
            "22008",
            [
                "(time, born) VALUES (now(), '2025-01-01 10:00')",
                "(time, born) SELECT now(), timestamp '2025-01-01 10:00'",
            ],
        ),
        ("22008", ["(time, born) VALUES (now(), '0999-01-01')", "(time, born) SELECT now(), date '0999-01-01'"]),
        (
            "22003",
            ["(time, n) VALUES (now(), 1.5)", "(time, n) SELECT now(), 1.5", "(time, n) SELECT now(), 1.5::real"],
        ),
        ("22003", ["(time, big) VALUES (now(), 'NaN'::float8)", "(time, big) SELECT now(), 2 ^ 63"]),
        ("42804", ["(time, unit) VALUES (now(), 1.5::float8)", "(time, s) SELECT now(), now()"]),
        ("0A000", ["VALUES ('infinity')", "VALUES (now()) RETURNING *", "SELECT now() RETURNING 1", "DEFAULT VALUES"]),
        ("0A000", ["(time, n) VALUES (now(), generate_series(1, 2))"]),
    ],
)
def test_values_that_would_change_are_refused(servers: Servers, state: str, statements: list[str]) -> None:
    table = servers.new_table()
    with session(servers.urls[0]) as connection:
        for statement in statements:
            assert outcome(connection, f"INSERT INTO {table} {statement}") == state, statement
    assert stored_rows(servers.urls[0], table) == []


def test_clauses_that_would_not_be_honored_are_refused(servers: Servers) -> None:
    table, update = servers.new_table(), f"{UPSERT} (time, unit) DO UPDATE SET n = excluded.n"
    keeping = f"{update}, d = coalesce(excluded.d, {{t}}.d)"
    statements = [
        *(f"{UPSERT} DO NOTHING", f"{UPSERT} (time, unit) DO NOTHING", f"{UPSERT} ON CONSTRAINT c DO NOTHING", update),
        *(f"{update}, d = excluded.d", f"{update}, d = excluded.n", f"{update} + 1", f"{update}, d = 'excluded'"),
        *(f"{keeping} WHERE {{t}}.n < 1", f"{keeping}, s = excluded.s", f"{keeping} RETURNING n"),
        *("WITH x AS (SELECT now()) INSERT INTO {t} SELECT * FROM x", "EXPLAIN INSERT INTO {t} VALUES (now())"),
        *("COPY {t} FROM '/etc/hostname'", "COPY {t} FROM STDIN CSV WHERE n > 1"),
    ]
    with session(servers.urls[0]) as connection:
        for statement in statements:
            assert outcome(connection, statement.format(t=table)) == "0A000", statement
        assert outcome(connection, f"COPY {table} (time) FROM STDIN", b"2025-01-01\n\\.\n2025-01-02\n") == "22P04"
        assert stored_rows(servers.urls[0], table) == []
        assert outcome(connection, keeping.format(t=table)) == "INSERT 0 1"
        with pytest.raises(psycopg.errors.ReadOnlySqlTransaction, match='iotdb sql --database plant -e "DELETE FROM'):
            connection.execute(f"TRUNCATE {table}")


def test_error_names_the_row_and_the_column(servers: Servers) -> None:
    table = servers.new_table()
    with session(servers.urls[0]) as connection:
        with (
            pytest.raises(psycopg.DataError, match=r'"x" \(row 100001, column "n"\)$'),
            connection.cursor().copy(f"COPY {table} (time, n) FROM STDIN") as copy,
        ):
            copy.write(b"2025-01-01\t1\n" * 100_000 + b"2025-01-01\tx\n")
        with pytest.raises(psycopg.DataError, match=r'\(row 2, column "n"\)$'):
            connection.execute(f"INSERT INTO {table} (time, n) VALUES (now(), 1), (now(), 3 / 2.0)")
    assert stored_rows(servers.urls[0], table) == []


def test_nanoseconds_are_kept_on_a_cluster_that_has_them(tmp_path: Path) -> None:
    with postgres_node(tmp_path, timestamp_precision="ns") as node, node.connect() as connection:
        node.execute("CREATE TABLE a (n INT32)", "CREATE TABLE b (n INT32)")
        connection.execute("INSERT INTO a VALUES ('1970-01-01 00:00:01.000000001Z', 1)")
        assert outcome(connection, "COPY a FROM STDIN CSV", b"1970-01-01 00:00:01.000000002,2\n") == "COPY 1"
        assert outcome(connection, "INSERT INTO b SELECT * FROM a") == "INSERT 0 2"
        connection.execute("INSERT INTO b SELECT %s, 2", ["1970-01-01 00:00:01.000000002"])
        assert outcome(connection, "COPY a FROM STDIN CSV", b"2270-01-01,2\n") == "22008"
        with closing(connect(node.cluster.ports[0], tables=True)) as reader:
            assert rows_of(reader, "SELECT * FROM plant.b ORDER BY time") == [(10**9 + 1, 1), (10**9 + 2, 2)]
