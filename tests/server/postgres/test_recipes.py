"""On a running node, both ports return the results that docs/recipes.md shows."""

from contextlib import closing
from datetime import UTC, datetime
from typing import Any

import pytest

from iotdb_cluster.cli.client.connection import LoginOptions, PageColumn, RemoteResultSet, ServerConnection
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.dialects import CURRENT_DIALECT
from tests.support.postgres_port import PostgresNode
from tests.support.recipes import BERLIN, RECIPES, SETUP, as_shown

pytestmark = pytest.mark.slow


def cells(column: PageColumn) -> list[Any]:
    if column.client_type is ClientType.TIMESTAMP:
        return [datetime.fromtimestamp(time / 1_000, UTC) for time in column.cells.tolist()]
    return [cell.decode() if isinstance(cell, bytes) else cell for cell in column.cells.tolist()]


def shown_in_session(session: ServerConnection, query: str) -> str:
    result = session.execute(query)
    assert isinstance(result, RemoteResultSet)
    return as_shown(
        result.names, [row for page in result.pages() for row in zip(*map(cells, page.columns), strict=True)]
    )


def test_both_ports_return_the_shown_results(postgres: PostgresNode) -> None:
    login = LoginOptions("127.0.0.1", postgres.cluster.ports[0], "root", "root", BERLIN.key)
    with closing(login.connect(CURRENT_DIALECT, tables=True)) as session:
        for statement in SETUP.rstrip(";").split(";\n"):
            session.execute(statement)
        with postgres.connect(dbname="recipes", options=f"-c TimeZone={BERLIN.key}") as connection:
            for query, result in RECIPES.values():
                assert shown_in_session(session, query) == result, query
                cursor = connection.execute(query)
                assert as_shown([column.name for column in cursor.description or ()], cursor) == result, query

        query, result = RECIPES["Daily energy 2"]
        session.execute(f"CREATE MATERIALIZED VIEW daily AS {query}")
        session.execute("REFRESH MATERIALIZED VIEW daily")
        assert shown_in_session(session, "SELECT meter, day, kwh FROM daily ORDER BY 1, 2") == result
