"""The same table on the PostgreSQL port and on a real PostgreSQL, for comparing what clients write to both."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psycopg

from bench.harness.postgres import real_postgres

COLUMNS = (
    "unit STRING TAG, n INT32, big INT64, f FLOAT, d DOUBLE, ok BOOLEAN, s TEXT, born DATE, raw BLOB, seen TIMESTAMP"
)
POSTGRES_COLUMNS = (
    "time timestamptz NOT NULL, unit text, n integer, big bigint, f real, d double precision, ok boolean, s text, "
    "born date, raw bytea, seen timestamptz"
)


@contextmanager
def reference_database() -> Iterator[tuple[int, str]]:
    """Run PostgreSQL 15 with an empty database `plant`, and yield its port and URL."""
    with tempfile.TemporaryDirectory(dir="/tmp") as directory, real_postgres(Path(directory), fsync="off") as server:
        with psycopg.connect(server.url(), autocommit=True) as connection:
            assert connection.info.server_version // 10_000 == 15, "put the initdb of PostgreSQL 15 on the PATH"
            connection.execute("CREATE DATABASE plant")
        yield server.port, server.url("plant")


def stored_rows(url: str, table: str) -> list[bytes]:
    """Return the rows of a table in COPY's text format, which shows every difference between two values."""
    with (
        psycopg.connect(url, options="-c TimeZone=UTC") as connection,
        connection.cursor().copy(f"COPY {table} TO STDOUT") as copy,
    ):
        return sorted(map(bytes, copy))
