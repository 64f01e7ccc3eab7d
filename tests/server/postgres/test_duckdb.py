"""DuckDB reads and writes tables through ATTACH, with its default settings."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import psycopg
import pytest

from tests.support.postgres_port import PostgresNode

pytestmark = pytest.mark.slow
needs_client = pytest.mark.skipif("DUCKDB_CLIENT" not in os.environ, reason="needs .ci/with-tools full")

PROGRAM = """
import duckdb, json, sys
connection = duckdb.connect(config={"autoinstall_known_extensions": False, "threads": 4})
print(json.dumps([connection.execute(statement).fetchall() for statement in json.load(sys.stdin)]))
"""


def run_in_duckdb(postgres: PostgresNode, *statements: str) -> list[Any]:
    """Return the rows of each statement, in a new process that has attached the database as `plant`."""
    directory = Path(os.environ["DUCKDB_CLIENT"])
    (extension,) = directory.rglob("postgres_scanner.duckdb_extension")
    setup = [
        "SET enable_progress_bar = false",
        f"LOAD '{extension}'",
        f"ATTACH '{postgres.url()}' AS plant (TYPE postgres)",
    ]
    run = subprocess.run(
        [sys.executable, "-c", PROGRAM],
        input=json.dumps([*setup, *statements]),
        env={"PYTHONPATH": str(directory)},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert run.returncode == 0, run.stderr
    return json.loads(run.stdout)[len(setup) :]


@needs_client
def test_duckdb_lists_filters_and_joins_tables(postgres: PostgresNode) -> None:
    postgres.execute(
        "CREATE TABLE pumps (pump STRING TAG, flow DOUBLE, is_on BOOLEAN, note TEXT)",
        "INSERT INTO pumps VALUES (1000, 'a', 1.5, true, 'ü'), (2000, 'a', 2.5, false, NULL), (1000, 'b', 8, true, '')",
    )
    tables, rows, filtered, joined, passed = run_in_duckdb(
        postgres,
        "SELECT column_names FROM (SHOW ALL TABLES) WHERE name = 'pumps'",
        "SELECT epoch_ms(time), * EXCLUDE (time) FROM plant.pumps ORDER BY flow",
        "SELECT flow FROM plant.pumps WHERE pump = 'a' AND time > TIMESTAMPTZ '1970-01-01 00:00:01+00'",
        "SELECT hall, sum(flow) FROM plant.pumps JOIN (VALUES ('a', 'east')) h (pump, hall) USING (pump) GROUP BY 1",
        "FROM postgres_query('plant', 'SELECT pump, last(flow) FROM pumps GROUP BY 1') ORDER BY 1",
    )
    assert tables == [[["time", "pump", "flow", "is_on", "note"]]]
    assert rows == [[1000, "a", 1.5, True, "ü"], [2000, "a", 2.5, False, None], [1000, "b", 8.0, True, ""]]
    assert (filtered, joined, passed) == ([[2.5]], [["east", 4.0]], [["a", 2.5], ["b", 8.0]])


@needs_client
@pytest.mark.parametrize("count", [20_000, 1_200_000])  # DuckDB reads the larger table over several connections
def test_duckdb_reads_each_row_of_its_own_large_insert_once(postgres: PostgresNode, count: int) -> None:
    name = f"load_{count}"
    postgres.execute(f"CREATE TABLE {name} (meter STRING TAG, n INT64)")
    insert = f"INSERT INTO plant.{name} SELECT to_timestamp(i // 4), 'm' || i % 4, {{}} FROM range({count}) r(i)"
    totals = f"SELECT count(*), sum(n) FROM plant.{name}"
    results = run_in_duckdb(
        postgres,
        *(insert.format("i"), totals, f"{totals} WHERE meter = 'm1'", f"SELECT n >= 0 FROM plant.{name} LIMIT 3"),
        *("BEGIN", insert.format("0"), "ROLLBACK", totals),
    )
    all_rows, one_meter = ([[len(numbers), sum(numbers)]] for numbers in (range(count), range(1, count, 4)))
    assert results == [[[count]], all_rows, one_meter, [[True]] * 3, [], [[count]], [], all_rows]


def test_ranges_of_ctid_return_each_row_once_and_select_no_single_row(postgres: PostgresNode) -> None:
    postgres.execute(
        "CREATE TABLE plain (n INT32)",
        "CREATE TABLE named (ctid STRING)",
        "INSERT INTO plain VALUES (1, 1), (2, 2)",
        "INSERT INTO named VALUES (1, '(7,1)')",
    )
    with postgres.connect() as connection:
        query = "SELECT n FROM plain WHERE ctid BETWEEN '({},0)'::tid AND '({},0)'::tid ORDER BY n"
        ranges = [(0, 1000), (1000, 2000), (2000, 4294967295)] * 3  # a repeated query uses a cached plan
        assert [connection.execute(query.format(*pages)).fetchall() for pages in ranges] == [[(1,), (2,)], [], []] * 3
        named = "SELECT ctid FROM named WHERE ctid BETWEEN '(6,0)'::text AND '(8,0)'::text"
        assert connection.execute(named).fetchall() == [("(7,1)",)]
        with pytest.raises(psycopg.errors.UndefinedColumn):
            connection.execute("SELECT ctid FROM plain")
