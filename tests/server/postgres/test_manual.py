"""Runs the manual's example queries on the PostgreSQL port."""

import re

import pytest

from tests.support.postgres_port import PostgresNode
from tests.support.processes import ROOT

pytestmark = pytest.mark.slow

PAGES = [*sorted((ROOT / "docs").glob("postgres*.md")), ROOT / "docs" / "table-arrays.md"]
QUERY = re.compile(r"^```(?:sql)?\n((?:SELECT|WITH) .*?)^```", re.MULTILINE | re.DOTALL)
GRAFANA_MACROS = {
    "$__timeGroupAlias(time, $__interval)": 'floor(extract(epoch from time)/60)*60 AS "time"',
    "$__timeFilter(time)": "time BETWEEN '2025-01-01T00:00:00Z' AND '2200-01-01T00:00:00Z'",
}


def test_example_inserts_store_rows(postgres: PostgresNode) -> None:
    page = (ROOT / "docs" / "postgres-writes.md").read_text()
    postgres.execute("CREATE DATABASE examples", "USE examples", *re.findall(r'-e "(CREATE TABLE .*)"', page))
    with postgres.connect(dbname="examples") as connection:
        counts = [connection.execute(text).rowcount for text in re.findall(r"^INSERT [^;]*", page, re.MULTILINE)]
    assert counts == [2, 2, 1, 1]


def test_example_queries_return_rows(postgres: PostgresNode) -> None:
    for table in ("meters", "readings"):
        postgres.execute(
            f"CREATE TABLE {table} (site TAG, meter TAG, power DOUBLE)",
            f"INSERT INTO {table} VALUES (now(), 'north', 'm1', 1.5)",
        )
    queries = [query for page in PAGES for query in QUERY.findall(page.read_text())]
    assert len(queries) >= 5
    with postgres.connect() as connection:
        for query in queries:
            sql = re.sub(r"\$__\w+\(.*?\)", lambda macro: GRAFANA_MACROS[macro[0]], query)
            rows = connection.execute(sql).fetchall()
            assert rows or "pg_terminate_backend" in sql, sql  # no session has been idle for long
