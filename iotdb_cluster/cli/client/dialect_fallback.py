"""Retries a statement in the current dialect if the 0.12 dialect cannot parse it."""

from __future__ import annotations

import sys
from collections.abc import Callable

from iotdb_cluster.cli.client.connection import Disconnected, RemoteResultSet, RequestRefused, ServerConnection
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.warning_text import WarningText, labeled
from iotdb_cluster.dialects import CURRENT_DIALECT

NOTICE = labeled(
    WarningText("this is not 0.12 SQL, so it was run in the current dialect (the default of `iotdb sql`).")
)
_CURRENT_PARSE_ERROR = CURRENT_DIALECT.status.code(CallerError(Status.SQL_PARSE_ERROR, ""))


def _to_stderr(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


class DialectFallback:
    """Executes statements on a 0.12 session, and on a second session of the same user if they do not parse there.

    The server parses a statement completely before it executes anything, so a statement runs at most once, and one
    that 0.12 can parse keeps its 0.12 meaning. Close this object after the last result has been read.
    """

    def __init__(self, notify: Callable[[str], None] = _to_stderr) -> None:
        self._notify = notify
        self._current: ServerConnection | None = None

    @property
    def uses_tables(self) -> bool:
        """Whether a statement has made the second session a table session."""
        return self._current is not None and self._current.tables

    def execute(self, connection: ServerConnection, text: str) -> RemoteResultSet | str:
        """Execute a statement in the first dialect that parses it. If neither does, raise the 0.12 parse error."""
        try:
            return connection.execute(text)
        except RequestRefused as error:
            if connection.dialect.exact_patterns or error.code != Status.SQL_PARSE_ERROR:
                raise
            parse_error = error
        try:
            current = self._fallback_session(connection)
        except RequestRefused as error:  # for example, the password has changed since the first login
            self._notify(f"The current dialect was not tried because a second login failed: {error}")
            raise parse_error from None
        try:
            result = current.execute(text)
        except RequestRefused as error:
            if error.code == _CURRENT_PARSE_ERROR:
                raise parse_error from None
            self._notify(NOTICE)
            raise
        except Disconnected:
            self._notify(NOTICE)  # the statement may have taken effect
            raise
        self._notify(NOTICE)
        return result

    def _fallback_session(self, connection: ServerConnection) -> ServerConnection:
        """Return the session in the current dialect, with the settings that `connection` has now."""
        if self._current is None:
            self._current = connection.open_another(CURRENT_DIALECT)
        self._current.set_zone(connection.zone())
        self._current.fetch_rows, self._current.timeout_ms = connection.fetch_rows, connection.timeout_ms
        return self._current

    def close(self) -> None:
        """Log out of the second session, if there is one; never raises."""
        if self._current is not None:
            self._current.close()
            self._current = None

    def abandon(self) -> None:
        """Drop the second session without logging out, after a connection error."""
        if self._current is not None:
            self._current.abandon()
            self._current = None
