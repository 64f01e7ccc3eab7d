"""Clients that load Arrow tables as tablets, and query them over REST."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from typing import Any, ClassVar

import msgspec

from bench.harness.encoding import Chunk, table_tablets, tree_tablets
from bench.harness.http import AUTHORIZATION, HttpClient
from bench.harness.launcher import Server
from bench.harness.thrift import RequestFailed, Session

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

    def execute(self, *statements: str) -> None:
        with self._session() as session:
            for sql in statements:
                session.execute(sql)

    def query(self, sql: str) -> bytes:
        body = {"database": self.database, "sql": sql, "row_limit": ROW_LIMIT}
        return self.request("/rest/table/v1/query", msgspec.json.encode(body))

    def columns(self, content: bytes) -> Columns:
        return list(zip(*_decode(content, "values")["values"], strict=True))


class TreeModelClient(TabletClient):
    """A client that loads and queries the tree model, with a path level for each tag."""

    name = dialect = "tree"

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
