"""How the history benchmark loads and queries each server."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import closing
from datetime import datetime
from typing import Any, ClassVar

import msgspec
import numpy as np
import psycopg

from bench.harness.http import AUTHORIZATION, POLL_S, HttpClient
from bench.harness.launcher import Server
from bench.harness.thrift import RequestFailed, Session
from bench.history.encoding import Chunk, line_bodies, table_tablets, tree_tablets

TIMEOUT_S, ROW_LIMIT = 300, 100_000_000
Columns = list[Sequence[Any]]


def _decode(content: bytes, member: str) -> dict[str, Any]:
    result = msgspec.json.decode(content)
    if member not in result:
        raise RequestFailed(content[:300].decode(errors="replace"))
    return result


class TabletClient(HttpClient):
    """A client that loads tables with binary tablets and queries them over REST."""

    name = dialect = "table"
    reference_dialect = "duckdb"
    warm_up_ms = 500  # of CPU time, before each type of analytic query
    headers: ClassVar[dict[str, str]] = {"Authorization": AUTHORIZATION, "Content-Type": "application/json"}

    def __init__(self, server: Server, database: str, node: int = 1) -> None:
        super().__init__(server.processes.member(node).web_port, TIMEOUT_S)
        self.database = database
        self.client_port = server.ports[node - 1]

    def _session(self) -> closing[Session]:
        session = Session(self.client_port, TIMEOUT_S)
        if self.dialect == "table":
            for sql in ("SET SQL_DIALECT = TABLE", "CREATE DATABASE IF NOT EXISTS {}", "USE {}"):
                session.execute(sql.format(self.database))
        return closing(session)

    def write(self, chunk: Chunk) -> None:
        with self._session() as session:
            for table, rows in chunk.items():
                for request in table_tablets(session.id, table, rows):
                    session.call("insertTablet", request)

    def finish_load(self, deletes: Sequence[str]) -> None:
        self.execute(*deletes, "FLUSH")

    def execute(self, *statements: str) -> None:
        with self._session() as session:
            for sql in statements:
                session.execute(sql)

    def query(self, sql: str) -> bytes:
        body = {"database": self.database, "sql": sql, "row_limit": ROW_LIMIT}
        return self.request("/rest/table/v1/query", msgspec.json.encode(body))

    def columns(self, content: bytes) -> Columns:
        return list(zip(*_decode(content, "values")["values"], strict=True))


class LineProtocolClient(TabletClient):
    """A table client that loads with line protocol."""

    name = "lines"

    def write(self, chunk: Chunk) -> None:
        _write_lines(self, self.database, chunk)


def _write_lines(client: HttpClient, database: str, chunk: Chunk) -> None:
    for table, rows in chunk.items():
        for body in line_bodies(table, rows):
            client.request("/write", body, db=database, precision="ms")


class TreeModelClient(TabletClient):
    """A client that loads and queries the tree model, with a path level for each tag."""

    name = dialect = "tree"
    reference_dialect = "duckdb for tree"

    def write(self, chunk: Chunk) -> None:
        (rows,) = chunk.values()
        with self._session() as session:
            for request in tree_tablets(session.id, self.database, rows):
                session.call("insertTablets", request)

    def query(self, sql: str) -> bytes:
        return self.request("/rest/v2/query", msgspec.json.encode({"sql": sql, "row_limit": ROW_LIMIT}))

    def columns(self, content: bytes) -> Columns:
        """Return the times if there are any, the meters if there is a column of paths, and the values."""
        result = _decode(content, "values")
        columns = result["values"]
        if columns and result["expressions"][0] in ("Device", "Timeseries"):
            columns = [[path.split(".")[3] for path in columns[0]], columns[1]]
        return [result["timestamps"], *columns] if any(result["timestamps"] or ()) else columns


class PostgresClient:
    """A client that queries tables on the PostgreSQL port."""

    def __init__(self, server: Server, database: str) -> None:
        url = f"postgresql://root:root@127.0.0.1:{server.processes.member(1).postgres_port}/{database}"
        self._connection = psycopg.connect(url, autocommit=True, options="-c TimeZone=UTC")

    def close(self) -> None:
        self._connection.close()

    def query(self, sql: str) -> list[tuple[Any, ...]]:
        try:
            return self._connection.execute(sql.encode()).fetchall()
        except psycopg.Error as error:
            raise RequestFailed(str(error)) from None

    def columns(self, rows: list[tuple[Any, ...]]) -> Columns:
        return [
            [round(1_000 * cell.timestamp()) for cell in cells] if isinstance(cells[0], datetime) else cells
            for cells in zip(*rows, strict=True)
        ]


class QuestDbClient(HttpClient):
    name = dialect = "questdb"
    reference_dialect = "duckdb"
    warm_up_ms = 4_000  # the JVM compiles meanwhile

    def __init__(self, server: Server, database: str) -> None:
        super().__init__(server.ports[0], TIMEOUT_S)
        self.database = database

    def write(self, chunk: Chunk) -> None:
        _write_lines(self, self.database, chunk)

    def finish_load(self, deletes: Sequence[str]) -> None:
        """Wait until the acknowledged rows are visible."""
        assert not deletes, "QuestDB has no DELETE"
        deadline = time.monotonic() + TIMEOUT_S
        while self.columns(self.query("SELECT name FROM wal_tables() WHERE writerTxn < sequencerTxn")):
            if time.monotonic() > deadline:
                raise RequestFailed(f"the write-ahead log is not applied after {TIMEOUT_S} s")
            time.sleep(POLL_S)

    def query(self, sql: str) -> bytes:
        return self.request("/exec", query=sql)

    def columns(self, content: bytes) -> Columns:
        result = _decode(content, "dataset")
        return [
            np.array(cells, "U23").astype("datetime64[ms]").astype(np.int64) if "TIMESTAMP" in column["type"] else cells
            for column, cells in zip(result["columns"], zip(*result["dataset"], strict=True), strict=False)
        ]


Client = TabletClient | QuestDbClient
