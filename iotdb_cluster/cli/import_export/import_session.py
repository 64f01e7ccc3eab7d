"""Sessions of import and migrate, which reconnect and retry until the server gives a final response."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import closing
from random import Random
from typing import Any

from thriftpy2.thrift import TApplicationException

from iotdb_cluster.cli.client.connection import (
    Disconnected,
    RemoteResultSet,
    RequestRefused,
    ResultPage,
    ServerConnection,
    first_failure,
)
from iotdb_cluster.common.backoff import Backoff
from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.dialects import CURRENT_DIALECT, Dialect
from iotdb_cluster.dialects.write_outcomes import WriteOutcome, outcome_of_code
from iotdb_cluster.rpc.codec.idl import client

RETRY_S_DEFAULT = 60.0
FETCH_ROWS = 50_000
RESPONSE_S_MAX = 120.0  # the server responds within its own timeouts, so a longer wait means that it hangs
_BACKOFF = Backoff(first_ms=100, longest_ms=5_000)
CONNECTION_ERRORS = (Disconnected, TApplicationException)
_REFUSALS = frozenset({300, *range(500, 600), 615, 616, *range(803, 820)})  # unsupported; schema; accounts


class RetriesExhausted(Exception):
    """The server neither accepted nor permanently rejected a request within the retry time."""


class QueryRefused(Exception):
    """The server permanently refuses a query, or would hide a part of its result."""


class TransientError(Exception):
    """A request failed for a reason that may be temporary."""


def call_with_retries[Result](action: Callable[[], Result], retry_s: float) -> Result:
    """Repeat an action while it raises `TransientError`, and return its result.

    Raise `RetriesExhausted` if it still fails `retry_s` seconds after the first failure.
    """
    deadline = None
    failures = 0
    while True:
        try:
            return action()
        except TransientError as error:
            deadline = deadline or time.monotonic() + retry_s
            if (remaining_s := deadline - time.monotonic()) <= 0:
                raise RetriesExhausted(f"{error} (retried for {retry_s:g} s)") from error
        failures += 1
        time.sleep(min(_BACKOFF.pause_ms(failures, Random()) / 1000, remaining_s))


def is_refusal(code: int, dialect: Dialect, message: str | None) -> bool:
    """Return whether an error is permanent, for a request other than a write of points."""
    outcome = outcome_of_code(code, dialect, message)
    return outcome.is_final or (outcome is WriteOutcome.UNKNOWN and code in _REFUSALS)


class ReconnectingSession:
    """A connection that is opened on demand, and again after `disconnect`."""

    def __init__(self, open_connection: Callable[[], ServerConnection]) -> None:
        self._open_connection = open_connection
        self._connection: ServerConnection | None = None

    @property
    def connection(self) -> ServerConnection:
        if self._connection is None:
            self._connection = self._open_connection()
        return self._connection

    def disconnect(self) -> None:
        """Drop the connection, which ends its session. Responses may still be outstanding."""
        if self._connection is not None:
            self._connection.abandon()
            self._connection = None


class ImportSession(ReconnectingSession):
    """A session in the current dialect. Every request must be safe to repeat, and is retried for `retry_s`."""

    def __init__(self, connect: Callable[[], ServerConnection], retry_s: float, *, tables: bool = False) -> None:
        super().__init__(self._open)
        self._connect = connect
        self._retry_s = retry_s
        self.database: str | None = "" if tables else None  # None selects the tree model
        self.configuration: dict[str, str] = {}  # further settings for each login
        self.check_connection: Callable[[ServerConnection], None] = lambda _: None  # may refuse a new one

    def _open(self) -> ServerConnection:
        connection, tables = self._connect(), self.database is not None
        if tables or self.configuration or not connection.dialect.extended_types:
            with closing(connection) as first:
                connection = first.open_another(CURRENT_DIALECT, tables, self.configuration)
        connection.socket.settimeout(RESPONSE_S_MAX)
        connection.fetch_rows = FETCH_ROWS
        try:
            self.check_connection(connection)
            if self.database:
                connection.execute(f"USE {quote_name(self.database)}")
        except BaseException:
            connection.abandon()
            raise
        return connection

    def use(self, database: str | None) -> str | None:
        """Switch to a database of tables, creating it if necessary, or to the tree. Return the reason for a failure."""
        if (database is None) != (self.database is None):
            self.disconnect()
        self.database = None if database is None else ""
        if database is not None:
            # USE comes first, because the audit log records a CREATE that the account may not run.
            statement = f"USE {quote_name(database)}"
            if self.execute(statement):
                refused = self.execute(f"CREATE DATABASE IF NOT EXISTS {quote_name(database)}")
                if reason := self.execute(statement):
                    return refused or reason
            self.database = database
        return None

    def write(self, method: str, request_for: Callable[[int], Any]) -> Any:
        """Send a write, built for a session id. Return None if it is stored, or the status that rejects it."""

        def attempt(connection: ServerConnection) -> Any:
            status = first_failure(connection.call(method, request_for(connection.session)), CURRENT_DIALECT)
            if (
                status is None
                or outcome_of_code(status.code, CURRENT_DIALECT, status.message, status.needRetry).is_final
                # A write to a table can also change its definition.
                or (self.database and not status.needRetry and is_refusal(status.code, CURRENT_DIALECT, status.message))
            ):
                return status
            raise TransientError(f"{status.code}: {status.message}")

        return self._retry(attempt)

    def query(self, statement: str) -> list[tuple[Any, ...]]:
        """Return the rows of a small result; none if it is permanently refused, as for a missing privilege."""

        pages = self.read(statement, list) or []
        return [row for page in pages for row in zip(*(column.cells.tolist() for column in page.columns), strict=True)]

    def read[Result](self, statement: str, consume: Callable[[Iterator[ResultPage]], Result]) -> Result | None:
        """Like `select`, but return None if the query is permanently refused."""
        try:
            return self.select(statement, consume)
        except QueryRefused:
            return None

    def select[Result](self, statement: str, consume: Callable[[Iterator[ResultPage]], Result]) -> Result:
        """Pass the pages of a result to `consume`, again on each retry. Raise `QueryRefused` for a final error."""

        def attempt(connection: ServerConnection) -> Result:
            try:
                result = connection.execute(statement)
                return consume(result.pages() if isinstance(result, RemoteResultSet) else iter(()))
            except RequestRefused as error:
                if not outcome_of_code(error.code, CURRENT_DIALECT, error.message).is_final:
                    raise
                raise QueryRefused(str(error)) from None

        return self._retry(attempt)

    @property
    def user(self) -> str:
        return self._retry(lambda connection: connection.user)

    @property
    def server_configuration(self) -> dict[str, str]:
        return self._retry(lambda connection: connection.server_configuration)

    def change(self, method: str, request_for: Callable[[int], Any]) -> str | None:
        """Change the schema or an account. Return the reason if the server refuses."""

        def attempt(connection: ServerConnection) -> str | None:
            status = first_failure(connection.call(method, request_for(connection.session)), CURRENT_DIALECT)
            if status is None:
                return None
            if status.needRetry or not is_refusal(status.code, CURRENT_DIALECT, status.message):
                raise TransientError(f"{status.code}: {status.message}")
            return f"{status.code}: {status.message}"

        return self._retry(attempt)

    def execute(self, statement: str) -> str | None:
        """Run a statement that has no result set. Return the reason if the server refuses."""
        request = client().TSExecuteBatchStatementReq
        return self.change("executeBatchStatement", lambda session: request(session, [statement]))

    def _retry[Result](self, attempt: Callable[[ServerConnection], Result]) -> Result:
        def action() -> Result:
            try:
                return attempt(self.connection)
            except (*CONNECTION_ERRORS, RequestRefused, TransientError) as error:
                self.disconnect()  # the session may have expired, and a new one always works
                raise TransientError(str(error)) from error

        return call_with_retries(action, self._retry_s)
