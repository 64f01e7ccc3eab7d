"""Runs a statement on any port of a node, and returns its outcome."""

import http.client
import json
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from typing import Any

import psycopg

from iotdb_cluster.cli.client.connection import LoginOptions, RequestRefused, ServerConnection
from iotdb_cluster.dialects import V0_12, V1_0
from tests.released.compare.outcomes import Outcome
from tests.released.compare.versions import Installation
from tests.support.write_interfaces import WAIT_S, Target
from tests.table_sql.postgres.agree import run
from tests.table_sql.postgres.generator import GeneratedQuery

TOLERANCES = {"FLOAT": 1e-6, "float4": 1e-5, "DOUBLE": 1e-9, "float8": 1e-9}


def _result(columns: list[tuple[str, str]], rows: list[list[Any]], is_ordered: bool) -> Outcome:
    if not is_ordered:  # rounded, so that the last digits of a sum do not change the order
        rows.sort(
            key=lambda row: [f"{cell + 0:.5g}" if isinstance(cell, float) else repr(cell) for cell in row] + [repr(row)]
        )
    header = ", ".join(f"{name}:{kind}" for name, kind in columns)
    return Outcome(f"rows({header})" if columns else "ok", rows, "", [TOLERANCES.get(kind, 0) for _, kind in columns])


def _decoded(cell: Any) -> Any:
    return cell.decode(errors="backslashreplace") if isinstance(cell, bytes) else cell


def run_thrift(connection: ServerConnection, query: GeneratedQuery) -> Outcome:
    try:
        result = connection.execute(query.text)
        if isinstance(result, str):
            return Outcome("ok")
        header, *pages = result.header_and_pages()
    except RequestRefused as refusal:
        return Outcome(f"error {refusal.code}", message=refusal.message)
    rows = [
        list(map(_decoded, row))
        for page in pages
        for row in zip(*(column.cells.tolist() for column in page.columns), strict=True)
    ]
    return _result([(column.name, column.client_type.name) for column in header.columns], rows, query.is_ordered)


def _run_postgres(connection: psycopg.Connection, query: GeneratedQuery) -> Outcome:
    response = run(connection, query)
    if response.sqlstate:
        return Outcome(f"error {response.sqlstate}", message=response.message)

    def parse(text: bytes | None, column: tuple[str, str]) -> Any:
        if text and column[1] == "numeric" and b"." in text and not query.is_ordered:
            text = text.rstrip(b"0").rstrip(b".")  # a group of 1 and 1.0 may show either
        return float(text) if text and column[1] in TOLERANCES else _decoded(text)

    rows = [list(map(parse, row, response.columns)) for row in response.rows]
    return _result(response.columns, rows, query.is_ordered)


def _run_rest(target: Target, database: str, query: GeneratedQuery) -> Outcome:
    response = json.loads(target.http("POST", "/rest/table/v1/query", {"sql": query.text, "database": database}))
    if "values" not in response:
        return Outcome(f"error {response['code']}", message=response["message"])
    columns = list(zip(response["column_names"], response["data_types"], strict=True))
    return _result(columns, response["values"], query.is_ordered)


def _write_line(target: Target, database: str, query: GeneratedQuery) -> Outcome:
    precision, line = query.text.split(" ", 1)
    with closing(http.client.HTTPConnection("127.0.0.1", target.cluster.member(1).web_port, WAIT_S)) as connection:
        path = f"/api/v2/write?bucket={database}&precision={precision}"
        connection.request("POST", path, line.encode(), {"Authorization": "Token root:root"})
        response = connection.getresponse()
        return Outcome("ok" if response.status == 204 else f"error {response.status}", message=response.read().decode())


def open_session(
    stack: ExitStack, installation: Installation, database: str, zone: str, dialect: str
) -> Callable[[GeneratedQuery], Outcome]:
    """Return a function that runs statements. `dialect` is 0.12, tree, table, postgres, rest or line."""
    if dialect in ("rest", "line"):
        return partial(_run_rest if dialect == "rest" else _write_line, installation.target, database)
    if dialect == "postgres":
        url = f"postgresql://root:root@127.0.0.1:{installation.postgres_port}/{database}"
        port = psycopg.connect(url, autocommit=True, options=f"-c TimeZone={zone}")
        return partial(_run_postgres, stack.enter_context(port))

    login = LoginOptions("127.0.0.1", installation.target.port, "root", "root", zone)
    connection = stack.enter_context(closing(login.connect(V0_12 if dialect == "0.12" else V1_0, dialect == "table")))
    if dialect == "table":
        connection.execute(f"CREATE DATABASE IF NOT EXISTS {database}")
        connection.execute(f"USE {database}")
    return partial(run_thrift, connection)
