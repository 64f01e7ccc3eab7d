"""Prepared statements, portals and their rows. A cursor is a portal that DECLARE has created."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from sys import getsizeof
from typing import TYPE_CHECKING

import pyarrow as pa

from iotdb_cluster.common.limits import KIB, SESSION_QUERIES_MAX
from iotdb_cluster.common.postgres.queries import BoundParameter, PostgresColumn
from iotdb_cluster.common.postgres.types import PostgresType
from iotdb_cluster.rpc.session_memory import SessionMemory
from iotdb_cluster.server.postgres.commands import (
    CopyIn,
    CopyOut,
    ExecutePrepared,
    InsertRows,
    PrepareQuery,
    SessionCommand,
)
from iotdb_cluster.server.postgres.errors import PostgresError, SqlState
from iotdb_cluster.server.postgres.queries import QueryEnvironment
from iotdb_cluster.server.postgres.settings import settings_bytes

if TYPE_CHECKING:
    from iotdb_cluster.coordinator.table_queries.arrow_results import ArrowResult

STATEMENT_BYTES, PORTAL_BYTES, ITEM_BYTES = KIB, 4 * KIB, 128  # estimates; an item is a column or a parameter
FREE_UNNAMED_BYTES = 16 * KIB  # not charged, so that a session without memory can still run CLOSE or ROLLBACK


@dataclass(frozen=True, slots=True)
class PreparedStatement:
    """A statement with its types. `columns` is None if it returns no rows, or has not been described.

    `text` is what the system views show, usually the whole message that contained the statement.
    """

    command: SessionCommand
    text: str
    parameters: Sequence[PostgresType] = ()
    columns: Sequence[PostgresColumn] | None = None
    created_ms: int = 0
    is_from_sql: bool = False

    @property
    def size(self) -> int:
        text_bytes = 2 * getsizeof(self.text)  # the command has a copy
        if isinstance(self.command, ExecutePrepared | PrepareQuery | CopyIn | CopyOut | InsertRows):  # they have lists
            text_bytes += ITEM_BYTES * self.text.count(",")
        return STATEMENT_BYTES + text_bytes + ITEM_BYTES * (len(self.parameters) + len(self.columns or ()))


class RowStream:
    """The rows of a result that is in memory. They can be consumed in steps of any size."""

    def __init__(
        self, columns: Sequence[PostgresColumn], memory: SessionMemory, batch: pa.RecordBatch | None = None
    ) -> None:
        self.columns = columns
        self.position = 0
        self.at_end = False
        self._memory = memory
        self._unfetched = batch
        self._pending: pa.RecordBatch | None = None
        self._is_closed = False

    async def consume(self, limit: int | None, handle: Callable[[pa.RecordBatch], Awaitable[None]] | None) -> int:
        """Pass up to `limit` rows to `handle`, or skip them, and return their number.

        A failure closes the stream, because continuing would silently omit rows.
        """
        if self._is_closed:
            raise PostgresError(SqlState.WRONG_STATE, "the cursor has failed or was closed: run its query again")
        start = self.position
        try:
            while limit is None or self.position - start < limit:
                batch = self._pending if self._pending is not None else await self._fetch()
                if batch is None:
                    self.at_end = True
                    break
                count = len(batch) if limit is None else min(len(batch), start + limit - self.position)
                if count == len(batch):
                    self._drop_pending()
                else:
                    if self._pending is None:  # any rest of a batch keeps all of it in memory
                        self._memory.resize(self, batch.nbytes)
                    self._pending = batch.slice(count)
                self.position += count
                if handle is not None and count:
                    await handle(batch.slice(0, count))
        except BaseException:
            self.close()
            raise
        return self.position - start

    async def _fetch(self) -> pa.RecordBatch | None:
        batch, self._unfetched = self._unfetched, None
        return batch

    def _drop_pending(self) -> None:
        self._memory.resize(self, 0)
        self._pending = None

    def processing(self, _size: int, /) -> AbstractContextManager[None]:
        """Return a context that charges the memory for encoding rows to their query."""
        return nullcontext()

    def close(self) -> None:
        self._is_closed = True
        self._drop_pending()


class QueryRowStream(RowStream):
    """The rows of a running query. The query is closed as soon as its last batch has been fetched."""

    def __init__(self, result: ArrowResult, close: Callable[[ArrowResult], None], memory: SessionMemory) -> None:
        super().__init__(result.columns, memory)
        self._result: ArrowResult | None = result
        self._close = close

    async def _fetch(self) -> pa.RecordBatch | None:
        if self._result is None:
            return None
        batch = await self._result.fetch()
        if batch is None or self._result.done:
            self._release()
        return batch

    def processing(self, size: int, /) -> AbstractContextManager[None]:
        return nullcontext() if self._result is None else self._result.processing(size)

    def _release(self) -> None:
        result, self._result = self._result, None
        if result is not None:
            self._close(result)

    def close(self) -> None:
        super().close()
        self._release()


@dataclass(slots=True)
class CommandResult:
    """The outcome of a statement. A FETCH has the rows of its `cursor`, of which it may still take `rows_left`."""

    tag: str
    rows: RowStream | None = None
    cursor: Portal | None = None
    rows_left: int | None = None


@dataclass(eq=False, slots=True)
class Portal:
    """A statement with its parameters. It starts when its first rows are requested.

    `formats` are those of a Bind message, and `scope` is that of `TransactionState`.
    """

    statement: PreparedStatement
    parameters: Sequence[BoundParameter]
    formats: list[bool]
    environment: QueryEnvironment
    scope: int
    created_ms: int
    is_held: bool = False
    is_binary_cursor: bool = False  # determines the format of a FETCH in the simple protocol
    result: CommandResult | None = None

    def close(self) -> None:
        if self.result is not None and self.result.rows is not None and self.result.cursor is None:
            self.result.rows.close()


class SessionObjects:
    """The prepared statements and portals of a session by name. An unnamed one is replaced by the next."""

    def __init__(self, memory: SessionMemory) -> None:
        self._memory = memory
        self._statements: dict[str, PreparedStatement] = {}
        self._portals: dict[str, Portal] = {}

    def _charge(self, kind: str, name: str, size: int) -> None:
        self._memory.resize((kind, name), size if name or size > FREE_UNNAMED_BYTES else 0)

    def named_statements(self) -> Iterator[tuple[str, PreparedStatement]]:
        return ((name, statement) for name, statement in self._statements.items() if name)

    def named_portals(self) -> Iterator[tuple[str, Portal]]:
        return ((name, portal) for name, portal in self._portals.items() if name)

    def add_statement(self, name: str, statement: PreparedStatement) -> None:
        if name and name in self._statements:
            raise PostgresError(SqlState.DUPLICATE_STATEMENT, f'prepared statement "{name}" already exists')
        self._charge("statement", name, getsizeof(name) + statement.size)
        self._statements[name] = statement

    def statement(self, name: str) -> PreparedStatement:
        if name not in self._statements:
            reason = f'prepared statement "{name}" does not exist'
            raise PostgresError(SqlState.UNKNOWN_STATEMENT, reason, routine="FetchPreparedStatement")
        return self._statements[name]

    def close_statement(self, name: str) -> None:
        self._statements.pop(name, None)
        self._memory.resize(("statement", name), 0)

    def close_named_statements(self) -> None:
        for name in self._statements.keys() - {""}:
            self.close_statement(name)

    def add_portal(self, name: str, portal: Portal) -> None:
        if not name:
            self.close_portal(name)
        elif name in self._portals:
            raise PostgresError(SqlState.DUPLICATE_CURSOR, f'cursor "{name}" already exists')
        elif len(self._portals) >= SESSION_QUERIES_MAX:
            raise PostgresError(SqlState.LIMIT_EXCEEDED, f"the session has {SESSION_QUERIES_MAX} cursors: close some")
        size = getsizeof(name) + portal.statement.size + sum([getsizeof(value) for _, value in portal.parameters])
        self._charge("portal", name, PORTAL_BYTES + size + settings_bytes(portal.environment.session.settings))
        self._portals[name] = portal

    def portal(self, name: str) -> Portal:
        if name not in self._portals:
            raise PostgresError(SqlState.UNKNOWN_CURSOR, f'cursor "{name}" does not exist')
        return self._portals[name]

    def close_portal(self, name: str) -> None:
        if (portal := self._portals.pop(name, None)) is not None:
            self._memory.resize(("portal", name), 0)
            portal.close()

    def close_portals(self, condition: Callable[[Portal], bool] = lambda _: True) -> None:
        for name in [name for name, portal in self._portals.items() if condition(portal)]:
            self.close_portal(name)
