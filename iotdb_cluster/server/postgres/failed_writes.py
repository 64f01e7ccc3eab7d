"""Decides which errors of a session concern a write, and counts them with those of the other ports."""

from __future__ import annotations

import re

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.lexical_rules import POSTGRES, closed
from iotdb_cluster.server.postgres import commands
from iotdb_cluster.server.postgres.errors import PostgresError, SqlState, is_final, state_of
from iotdb_cluster.server.postgres.queries import SessionQueries

SEARCHED_CHARS_MAX = 4_096
_WRITE = re.compile(rf"(?>\s|{closed(POSTGRES.comments)}|begin\s*;)*+(?:insert\b|copy\b[^;]*\bstdin\b)", re.IGNORECASE)
# Telegraf only queries in order to write. It takes this lock before it changes a table, and drops values if that fails.
_TELEGRAF = "telegraf"
_SCHEMA_LOCK = "pg_advisory_xact_lock"
_MISSING_SCHEMA = (
    "Telegraf drops the values of a table or column that is missing or has capitals; its log has the name, and "
    "docs/influxdb-timescaledb.md the settings"
)


class FailedWrites:
    """The failed writes of one session. `is_writing` says whether its current message is part of a write."""

    def __init__(self, queries: SessionQueries) -> None:
        self._queries = queries
        self.is_writing = False

    def begin_text(self, text: str) -> None:
        """Note the text that is about to be parsed."""
        self.is_writing = _WRITE.match(text, 0, SEARCHED_CHARS_MAX) is not None

    def begin_command(self, command: commands.SessionCommand) -> None:
        self.is_writing = isinstance(command, commands.InsertRows | commands.CopyIn)

    def record(self, error: CallerError) -> None:
        """Count the error of the current message, if it concerns a write."""
        queries = self._queries
        is_telegraf = queries.activity.application == _TELEGRAF
        if not (self.is_writing or is_telegraf) or state_of(error) == SqlState.FAILED_TRANSACTION:
            return
        if is_telegraf and is_final(error) and _SCHEMA_LOCK in queries.activity.query:
            error = PostgresError(SqlState.NOT_SUPPORTED, _MISSING_SCHEMA)
        queries.clients.rejected_writes.add("PostgreSQL", queries.session, error, is_final=is_final(error))
