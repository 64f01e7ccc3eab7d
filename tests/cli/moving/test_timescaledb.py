"""Moves a real PostgreSQL's table with the manual's commands, and compares the rows and the panels of both servers."""

import json
import math
import tempfile
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import NamedTuple

import psycopg
import pytest

from bench.harness.postgres import real_postgres
from tests.cli.moving.guide import QUERIES, START, WHOLE, ZOOMED, Guide, assert_same_rows, commands_of, make_readings

pytestmark = pytest.mark.slow

# The table, and plain definitions of the functions that TimescaleDB would add.
SCHEMA = """
CREATE TABLE pump (
    time timestamptz NOT NULL, device_id integer, "Flow" float8, strokes bigint, state text,
    running boolean, details jsonb);
CREATE FUNCTION time_bucket(bucket_width interval, ts timestamptz, timezone text DEFAULT 'UTC') RETURNS timestamptz
    RETURN date_bin(bucket_width, ts AT TIME ZONE timezone, timestamp '2000-01-03') AT TIME ZONE timezone
"""
_FLOWS = 'pump WHERE $__timeFilter(time) AND "Flow" IS NOT NULL'
_BY_DEVICE = "WINDOW w AS (PARTITION BY device_id ORDER BY time)"
# What PostgreSQL runs in place of the queries that need other functions.
REFERENCES = {
    "Filled gaps": f"""
        WITH means AS (SELECT time_bucket('$__interval', time) t, device_id, avg("Flow") FROM {_FLOWS} GROUP BY 1, 2)
        SELECT slot, device_id, (
            SELECT avg FROM means m WHERE m.device_id IS NOT DISTINCT FROM d.device_id
            AND t <= slot ORDER BY t DESC LIMIT 1)
        FROM (SELECT DISTINCT device_id FROM means) d, (
            SELECT DISTINCT time_bucket('$__interval', time) slot
            FROM generate_series(timestamptz '2025-03-20', '2025-04-10', '1 min') time
            WHERE $__timeFilter(time)) slots""",
    "The latest value": f'SELECT DISTINCT ON (device_id) time, device_id, "Flow" FROM {_FLOWS} ORDER BY 2, 1 DESC',
    "`counter_agg`": f"""
        SELECT device_id, sum(step), sum(step) / extract(epoch FROM max(time) - min(time)) FROM (
            SELECT *, CASE WHEN strokes < lag(strokes) OVER w THEN strokes ELSE strokes - lag(strokes) OVER w END step
            FROM pump WHERE $__timeFilter(time) AND strokes IS NOT NULL {_BY_DEVICE}) steps
        GROUP BY 1""",
    "`time_weight`": f"""
        SELECT device_id, sum(("Flow" + next) / 2 * span) / sum(span), sum("Flow" * span) / sum(span) FROM (
            SELECT *, lead("Flow") OVER w AS next, extract(epoch FROM lead(time) OVER w - time) AS span
            FROM {_FLOWS} {_BY_DEVICE}) spans
        GROUP BY 1""",
    "`lttb`": f"""
        SELECT time, "Flow" FROM (
            SELECT *, min("Flow") OVER w, max("Flow") OVER w FROM {_FLOWS} AND device_id = 1
            WINDOW w AS (PARTITION BY time_bucket('$__interval', time))) extremes
        WHERE "Flow" IN (min, max)""",
}


class Move(NamedTuple):
    """Both servers after the move, and the output of the commands that copy and count the rows."""

    old: psycopg.Connection
    new: psycopg.Connection
    output: str


def fill(connection: psycopg.Connection) -> None:
    connection.execute(SCHEMA)
    with connection.cursor().copy("COPY pump FROM STDIN") as copy:
        for index, reading in enumerate(make_readings()):
            details = json.dumps({"firmware": f"1.{index % 3}", "note": reading.state}) if index % 4 else None
            copy.write_row((*reading, (True, False, None)[index % 3], details))
        for index, flow in enumerate((math.inf, -math.inf, math.nan, -0.0, 1e-300)):
            copy.write_row((START - timedelta(days=30_000 + index), 1, flow, 2**53 + 1, None, None, "null"))
        copy.write_row((START - timedelta(days=9), 1, None, None, None, None, None))


@pytest.fixture(scope="module")
def move(guide: Guide) -> Iterator[Move]:
    with (
        tempfile.TemporaryDirectory() as directory,  # the user that runs PostgreSQL cannot enter pytest's
        real_postgres(Path(directory), fsync="off") as server,
        psycopg.connect(server.url(), autocommit=True, options="-c TimeZone=UTC -c jit=off") as old,
    ):
        fill(old)
        address = {"postgresql://postgres@old-host/factory": server.url()}
        duplicates, _ = (guide.run(block, address) for block in commands_of("Create the table"))
        assert "(0 rows)" in duplicates
        piped, from_file = commands_of("Copy the history")
        output = guide.run(piped, address)
        for block in (commands_of("Create the table")[1], from_file):
            guide.run(block, address | {"factory": "from_file"})
        with guide.connect("factory") as new:
            yield Move(old, new, output)


def rows_of(connection: psycopg.Connection, query: str) -> list[list[object]]:
    """Return a query's rows, with the devices as text."""
    cursor = connection.execute(query)
    is_device = [column.name == "device_id" for column in cursor.description]
    return [[cell and str(cell) if flag else cell for cell, flag in zip(row, is_device, strict=True)] for row in cursor]


@pytest.mark.parametrize("database", ["factory", "from_file"])
def test_every_row_arrives(guide: Guide, move: Move, database: str) -> None:
    columns = """time, device_id, "Flow"::text, strokes, running, state, details::text, details::jsonb ->> 'note'"""
    with guide.connect(database) as new:
        assert_same_rows(*(rows_of(server, f"SELECT {columns} FROM pump") for server in (new, move.old)))


def test_both_servers_print_the_same_counts(move: Move) -> None:
    *_, old_counts, new_counts = move.output.splitlines()
    assert old_counts == new_counts


@pytest.mark.parametrize("title", QUERIES)
def test_a_query_returns_the_rows_that_postgres_computes(move: Move, title: str) -> None:
    sql = QUERIES[title].sql
    for dashboard in (WHOLE, ZOOMED):
        expected = rows_of(move.old, dashboard.expand(REFERENCES.get(title, sql)))
        assert_same_rows(rows_of(move.new, dashboard.expand(sql)), expected)


def test_an_integer_tag_is_text(move: Move) -> None:
    with pytest.raises(psycopg.errors.UndefinedFunction):
        move.new.execute("SELECT * FROM pump WHERE device_id = 1")
    query = "SELECT device_id FROM pump WHERE device_id IS NOT NULL GROUP BY 1 ORDER BY device_id::int"
    assert rows_of(move.new, query) == rows_of(move.old, query)


def test_a_repointed_writer_continues_the_table(guide: Guide, move: Move) -> None:
    guide.run(*commands_of("Repoint the writers"))
    assert move.new.execute("SELECT flow FROM pump WHERE device_id = '99'").fetchall() == [(1.5,)]
    guide.run("iotdb sql --database factory -e \"DELETE FROM pump WHERE device_id = '99'\"")
