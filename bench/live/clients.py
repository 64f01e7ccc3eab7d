"""The concurrent clients of the dashboard benchmark. All write line protocol over HTTP."""

from __future__ import annotations

from datetime import datetime
from itertools import cycle
from typing import Any

import aiohttp
import msgspec
import numpy as np
import psycopg

from bench.harness.http import AUTHORIZATION
from bench.harness.launcher import Server
from bench.harness.thrift import RequestFailed
from bench.history.clients import Columns

DATABASE = "live"


class RestPanels:
    """A client that queries this server's nodes in turn, over REST."""

    dialect = "table"
    visibility_delay_ms = 0

    def __init__(self, server: Server) -> None:
        self._ports = cycle([member.web_port for member in server.cluster.members] if server.cluster else server.ports)
        self._http = aiohttp.ClientSession(headers={"Authorization": AUTHORIZATION})

    async def aclose(self) -> None:
        await self._http.close()

    async def _request(self, method: str, path: str, **options: Any) -> bytes:
        async with self._http.request(method, f"http://127.0.0.1:{next(self._ports)}{path}", **options) as response:
            content = await response.read()
        if response.status >= 300:
            raise RequestFailed(f"{response.status}: {content[:300]!r}")
        return content

    async def write(self, body: bytes) -> None:
        await self._request("POST", f"/write?db={DATABASE}&precision=ms", data=body)

    async def query(self, sql: str) -> Any:
        """Return a response that `columns` can decode."""
        body = {"database": DATABASE, "sql": sql}
        return _member("values", await self._request("POST", "/rest/table/v1/query", json=body))

    def columns(self, response: Any) -> Columns:
        """Return the columns of a response, with times in milliseconds."""
        return list(zip(*msgspec.json.decode(response), strict=True))


def _member(name: str, content: bytes) -> msgspec.Raw:
    members = msgspec.json.decode(content, type=dict[str, msgspec.Raw])
    if name not in members:
        raise RequestFailed(repr(content[:300]))
    return members[name]


class QuestDbPanels(RestPanels):
    """A client of QuestDB, which acknowledges rows before queries can see them."""

    dialect = "questdb"
    visibility_delay_ms = 3_000

    async def query(self, sql: str) -> Any:
        return _member("dataset", await self._request("GET", "/exec", params={"query": sql}))

    def columns(self, response: Any) -> Columns:
        columns = super().columns(response)
        if columns and str(columns[0][0]).endswith("Z"):
            columns[0] = np.array(columns[0], "U23").astype("datetime64[ms]").astype(np.int64)
        return columns


class PostgresPanels(RestPanels):
    """A client that queries the first node's PostgreSQL port, with a connection for each concurrent query."""

    dialect = "postgres"

    def __init__(self, server: Server) -> None:
        super().__init__(server)
        self._url = f"postgresql://root:root@127.0.0.1:{server.processes.member(1).postgres_port}/{DATABASE}"
        self._idle: list[psycopg.AsyncConnection] = []

    async def aclose(self) -> None:
        for connection in self._idle:
            await connection.close()
        await super().aclose()

    async def query(self, sql: str) -> Any:
        if not self._idle:
            self._idle.append(await psycopg.AsyncConnection.connect(self._url, autocommit=True))
        connection = self._idle.pop()
        try:
            cursor = await connection.execute(sql)
            return cursor.description[0].name, await cursor.fetchall()
        finally:
            self._idle.append(connection)

    def columns(self, response: Any) -> Columns:
        first_name, rows = response
        columns: Columns = list(zip(*rows, strict=True))
        if rows and first_name in ("time", "h"):
            seconds = map(datetime.timestamp, columns[0]) if first_name == "time" else columns[0]
            columns[0] = [round(1_000 * second) for second in seconds]
        return columns
