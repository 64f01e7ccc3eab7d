"""Queries the source or the target of a migration, each in its own dialect."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from typing import Any

from iotdb_cluster.cli.client.connection import RemoteResultSet, RequestRefused, ResultPage, ServerConnection
from iotdb_cluster.cli.import_export.import_session import (
    CONNECTION_ERRORS,
    ReconnectingSession,
    TransientError,
    is_refusal,
)
from iotdb_cluster.cli.tsfile.paths import name_of, split_nodes
from iotdb_cluster.common.sql_names import backquoted
from iotdb_cluster.dialects import CURRENT_DIALECT, Dialect, dialect_of_release, with_older_login

QUERY_S_MAX = 1_800
FETCH_ROWS = 20_000
_PLAIN_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


class MigrationSession(ReconnectingSession):
    """A session for long queries on a migration's source or target. It raises `RequestRefused` or `TransientError`."""

    def __init__(
        self, title: str, connect: Callable[[], ServerConnection], dialect: Dialect, *, is_source: bool
    ) -> None:
        self.title, self.dialect, self.is_source = title, dialect, is_source
        self.connect = connect
        super().__init__(self._open)

    def _open(self) -> ServerConnection:
        connection = self.connect()
        connection.socket.settimeout(QUERY_S_MAX)
        connection.fetch_rows, connection.timeout_ms = FETCH_ROWS, 1_000 * QUERY_S_MAX
        connection.cancels_queries = False
        return connection

    def close(self) -> None:
        self.disconnect()

    @contextmanager
    def _session(self) -> Iterator[ServerConnection]:
        try:
            yield self.connection
        except CONNECTION_ERRORS as error:
            self.close()
            raise TransientError(f"{self.title}: {error}") from error
        except RequestRefused as error:
            if self.is_source or is_refusal(error.code, self.dialect, error.message):
                raise RequestRefused(error.code, f"{error.message} (on {self.title})") from None
            self.close()
            raise TransientError(f"{self.title}: {error}") from error

    def pages(self, query: str) -> Iterator[ResultPage]:
        with self._session() as connection:
            results = connection.execute(query)
            if isinstance(results, RemoteResultSet):
                yield from results.pages()

    def rows(self, query: str, *, exact_names: bool = False) -> Iterator[dict[str, Any]]:
        """Yield rows with decoded strings, by column name: trimmed and in lower case, unless `exact_names`."""
        for page in self.pages(query):
            names = [column.name if exact_names else column.name.strip().lower() for column in page.columns]
            columns = [
                [cell.decode(errors="replace") if isinstance(cell, bytes) else cell for cell in column.cells.tolist()]
                for column in page.columns
            ]
            yield from (dict(zip(names, row, strict=True)) for row in zip(*columns, strict=True))

    def fetch_all(self, *queries: str) -> list[dict[str, Any]]:
        """Try alternative forms of a query in order, and return the rows of the first that the server accepts."""
        for query in queries[:-1]:
            with suppress(RequestRefused):
                return list(self.rows(query))
        return list(self.rows(queries[-1]))

    def names(self, *queries: str) -> list[str]:
        return [first_cell(row) for row in self.fetch_all(*queries)]

    def quote_node(self, node: str) -> str:
        """Quote a path node for this server's SQL. For 0.12 and 0.13, pass it exactly as the server returned it."""
        if self.dialect.backquoted_names:
            return backquoted(name_of(node))
        if not self.dialect.exact_patterns or node[0] in '"`' or _PLAIN_NAME.fullmatch(node):
            return node
        return backquoted(node)

    def quote_path(self, path: str) -> str:
        return ".".join(["root", *map(self.quote_node, split_nodes(path)[1:])])

    def subtree_pattern(self, path: str) -> str:
        """Return the pattern for everything below a path."""
        return self.quote_path(path) + (".**" if self.dialect.exact_patterns else "")


def first_cell(row: dict[str, Any]) -> Any:
    return next(iter(row.values()))


def dialect_of_version(version: str) -> Dialect:
    """Return the dialect of an IoTDB release. Raise ValueError for releases before 0.12."""
    dialect = dialect_of_release(version)
    if dialect is None:
        raise ValueError(f"IoTDB {version} is not supported; upgrade it to 0.12 or later first")
    return dialect


def detect_dialect(connect: Callable[[Dialect], ServerConnection], version: str | None) -> tuple[Dialect, str, str]:
    """Return a server's dialect, release and timestamp precision. `version` overrides the reported release."""
    preferred = CURRENT_DIALECT if version is None else dialect_of_version(version)
    accepted = preferred
    try:
        connection = connect(preferred)
    except (*CONNECTION_ERRORS, RequestRefused):
        if (older := with_older_login(preferred)) is None:
            raise
        connection, accepted = connect(older), older
    with closing(connection):
        properties = connection.call("getProperties")
    version = version or properties.version
    dialect = dialect_of_version(version)
    return accepted if dialect is preferred else dialect, version, properties.timestampPrecision
