"""The transaction state of a session. A transaction scopes settings, portals and the rows that wait to be written."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from sys import getsizeof
from typing import NamedTuple

from iotdb_cluster.common.errors import check
from iotdb_cluster.coordinator.table_queries.spool import RowSpool
from iotdb_cluster.rpc.session_memory import SessionMemory
from iotdb_cluster.server.postgres.errors import PostgresError, SqlState
from iotdb_cluster.server.postgres.settings import SessionSettings, SettingValues, settings_bytes


class _Savepoint(NamedTuple):
    name: str
    scope: int
    settings: SettingValues
    row_counts: Mapping[int, int]  # of the waiting rows, by table id


class TransactionState:
    """The current transaction. Outside a BEGIN block it is implicit, and ends with a Query or Sync message.

    `scope` increases with every transaction and savepoint. A portal records it, so that a rollback can find the portals
    that it must close.
    """

    def __init__(
        self, settings: SessionSettings, memory: SessionMemory, rows: RowSpool, now_ms: Callable[[], int]
    ) -> None:
        self._settings, self._memory, self._now_ms = settings, memory, now_ms
        self.rows = rows
        self.is_block = False
        self.has_failed = False
        self.has_queried = False
        self.has_upsert = False  # a statement has asked for rows to be overwritten
        self.scope = 0
        self._start_ms: int | None = None
        self._savepoints = [_Savepoint("", 0, settings.state, {})]  # the first is the start of the transaction

    @property
    def status(self) -> bytes:
        """The status byte of ReadyForQuery."""
        return b"E" if self.has_failed else b"T" if self.is_block else b"I"

    def start_ms(self) -> int:
        """Return the value of now(), which the first call in a transaction determines."""
        if self._start_ms is None:
            self._start_ms = self._now_ms()
        return self._start_ms

    def begin(self) -> None:
        self.is_block = True
        self.start_ms()

    def fail(self) -> None:
        """Abort the block up to its last savepoint."""
        self.has_failed = True
        self._settings.state = self._savepoints[-1].settings

    def end(self, *, commits: bool) -> int:
        """End the transaction, and return the first scope that was rolled back. A commit must have written its rows."""
        check(not (commits and self.rows.counts), "a transaction was committed before its rows were written")
        self.rows.clear()
        self.has_upsert = False
        self.has_queried = False
        start = self._savepoints[0]
        if not commits:
            self._settings.state = start.settings
        self._settings.end_transaction()
        self.is_block, self.has_failed, self._start_ms = False, False, None
        self.scope += 1
        self._truncate(1)
        self._savepoints = [_Savepoint("", self.scope, self._settings.state, {})]
        return self.scope if commits else start.scope

    def require_block(self, statement: str) -> None:
        if not self.is_block:
            raise PostgresError(SqlState.NO_TRANSACTION, f"{statement} needs a transaction block: run BEGIN first")

    def check_change(self, name: str, value: str) -> None:
        """Raise if a new value of a setting would make a read-only transaction writable after it has begun its work."""
        is_lifted = (name, value) == ("transaction_read_only", "off") and self._settings.get(name) == "on"
        if is_lifted and (self.has_queried or len(self._savepoints) > 1):
            reason = "transaction read-write mode must be set before any query or savepoint"
            raise PostgresError(SqlState.ACTIVE_TRANSACTION, reason)

    def save(self, name: str) -> None:
        self.require_block("SAVEPOINT")
        state = self._settings.state
        row_counts = dict(self.rows.counts)
        size = getsizeof(name) + getsizeof(row_counts) + sum(map(settings_bytes, state))
        self._memory.resize(("savepoint", self.scope + 1), size)
        self.scope += 1
        self._savepoints.append(_Savepoint(name, self.scope, state, row_counts))

    def release(self, name: str) -> None:
        self.require_block("RELEASE SAVEPOINT")
        self._truncate(self._index(name))

    def roll_back_to(self, name: str) -> int:
        """Return to a savepoint, which stays defined, and return its scope."""
        self.require_block("ROLLBACK TO SAVEPOINT")
        index = self._index(name)
        self._truncate(index + 1)
        self.has_failed = False
        _, scope, self._settings.state, row_counts = self._savepoints[-1]
        self.rows.truncate(row_counts)
        return scope

    def _index(self, name: str) -> int:
        for index in range(len(self._savepoints) - 1, 0, -1):
            if self._savepoints[index].name == name:
                return index
        raise PostgresError(SqlState.UNKNOWN_SAVEPOINT, f'savepoint "{name}" does not exist')

    def _truncate(self, count: int) -> None:
        while len(self._savepoints) > count:
            self._memory.resize(("savepoint", self._savepoints.pop().scope), 0)
