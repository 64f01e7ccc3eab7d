"""Queries the source or the target in its own dialect, and retries after connection failures."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from typing import Any, TypeVar

from iotdb_cluster.cli.client.connection import Connection, Refused, ResultPage, Results
from iotdb_cluster.cli.import_export.import_session import CONNECTION_ERRORS, Unconfirmed, is_refusal
from iotdb_cluster.cli.tsfile.paths import name_of, split_nodes
from iotdb_cluster.dialects import CURRENT_DIALECT, Dialect, dialect_of_release, with_older_login

QUERY_S_MAX = 1_800
FETCH_ROWS = 20_000
_FIRST_PAUSE_S, _PAUSE_S_MAX = 0.2, 5.0
_PLAIN_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_Result = TypeVar("_Result")


class Unavailable(Exception):
    """A request failed for a reason that may pass."""


class Server:
    """A session that reconnects on demand. Requests raise Refused or Unavailable."""

    def __init__(self, title: str, connect: Callable[[], Connection], dialect: Dialect, *, is_source: bool) -> None:
        self.title, self.dialect, self.is_source = title, dialect, is_source
        self.connect = connect
        self._connection: Connection | None = None

    def close(self) -> None:
        if self._connection is not None:
            self._connection.abandon()
            self._connection = None

    @contextmanager
    def _session(self) -> Iterator[Connection]:
        try:
            if self._connection is None:
                self._connection = self.connect()
                self._connection.socket.settimeout(QUERY_S_MAX)
                self._connection.fetch_rows, self._connection.timeout_ms = FETCH_ROWS, 1_000 * QUERY_S_MAX
                self._connection.cancels_queries = False
            yield self._connection
        except CONNECTION_ERRORS as error:
            self.close()
            raise Unavailable(f"{self.title}: {error}") from error
        except Refused as error:
            if self.is_source or is_refusal(error.code, self.dialect, error.message):
                raise Refused(error.code, f"{error.message} (on {self.title})") from None
            self.close()
            raise Unavailable(f"{self.title}: {error}") from error

    def pages(self, query: str) -> Iterator[ResultPage]:
        with self._session() as connection:
            results = connection.execute(query)
            if isinstance(results, Results):
                yield from results.pages()

    def rows(self, query: str) -> Iterator[dict[str, Any]]:
        """Yield rows by lowercase column name, with decoded strings."""
        for page in self.pages(query):
            names = [column.name.strip().lower() for column in page.columns]
            columns = [
                [cell.decode(errors="replace") if isinstance(cell, bytes) else cell for cell in column.cells.tolist()]
                for column in page.columns
            ]
            yield from (dict(zip(names, row, strict=True)) for row in zip(*columns, strict=True))

    def table(self, *queries: str) -> list[dict[str, Any]]:
        """Return the rows of the first of these spellings that the server accepts."""
        for query in queries[:-1]:
            with suppress(Refused):
                return list(self.rows(query))
        return list(self.rows(queries[-1]))

    def names(self, *queries: str) -> list[str]:
        return [first_cell(row) for row in self.table(*queries)]

    def node(self, node: str) -> str:
        """Quote a node for SQL. A 0.12 or 0.13 server needs it as that server showed it."""
        if self.dialect.backquoted_names:
            return backquoted(name_of(node))
        if not self.dialect.exact_patterns or node[0] in '"`' or _PLAIN_NAME.fullmatch(node):
            return node
        return backquoted(node)

    def path(self, path: str) -> str:
        return ".".join(["root", *map(self.node, split_nodes(path)[1:])])

    def below(self, path: str) -> str:
        """Return the pattern for everything below a path."""
        return self.path(path) + (".**" if self.dialect.exact_patterns else "")


def first_cell(row: dict[str, Any]) -> Any:
    return next(iter(row.values()))


def backquoted(name: str) -> str:
    return "`" + name.replace("`", "``") + "`"


def retrying(action: Callable[[], _Result], retry_s: float) -> _Result:
    """Repeat an action while a server is unavailable. Raises Unconfirmed `retry_s` seconds after the first failure."""
    deadline, pause = None, _FIRST_PAUSE_S
    while True:
        try:
            return action()
        except Unavailable as error:
            deadline = deadline or time.monotonic() + retry_s
            if time.monotonic() >= deadline:
                raise Unconfirmed(f"{error} (retried for {retry_s:g} s)") from error
        time.sleep(pause)
        pause = min(2 * pause, _PAUSE_S_MAX)


def dialect_of_version(version: str) -> Dialect:
    """Raises ValueError for releases before 0.12."""
    dialect = dialect_of_release(version)
    if dialect is None:
        raise ValueError(f"IoTDB {version} is not supported; upgrade it to 0.12 or later first")
    return dialect


def detect_dialect(connect: Callable[[Dialect], Connection], version: str | None) -> tuple[Dialect, str, str]:
    """Return the dialect, the release and the timestamp precision of a server. `version` overrides its own."""
    preferred = CURRENT_DIALECT if version is None else dialect_of_version(version)
    accepted = preferred
    try:
        connection = connect(preferred)
    except (*CONNECTION_ERRORS, Refused):
        if (older := with_older_login(preferred)) is None:
            raise
        connection, accepted = connect(older), older
    with closing(connection):
        properties = connection.call("getProperties")
    version = version or properties.version
    dialect = dialect_of_version(version)
    return accepted if dialect is preferred else dialect, version, properties.timestampPrecision
