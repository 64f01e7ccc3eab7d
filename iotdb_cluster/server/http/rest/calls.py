"""The calls of the REST interface: statements, inserts and the newest values."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar

import msgspec

from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import FETCH_ROWS_MAX, MIB, WEB_ANSWER_BYTES_MAX, WEB_ROWS_DEFAULT
from iotdb_cluster.common.outcomes import most_severe
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.rpc.calls import in_time
from iotdb_cluster.rpc.handler import ClientHandler, Done, InsertKind, ResultSet, Session
from iotdb_cluster.server.http.rest.bodies import NO_VALUE, Body, Form
from iotdb_cluster.server.http.rest.inserts import Rows
from iotdb_cluster.server.http.rest.responses import Found

T = TypeVar("T")
_TOO_MANY_ROWS = 708  # of 1.0 and later


class Clients(Protocol):
    """The service of the client port: ids of sessions and queries are unique among all clients of a node."""

    @property
    def handler(self) -> ClientHandler: ...

    def next_id(self, what: str) -> int: ...

    def next_query_id(self) -> int: ...

    async def counted(self, method: str, session: Session, work: Awaitable[T]) -> T:
        """The result of the work, which counts as a call of this method in the node's metrics."""
        ...

    def unexpected(self, error: Exception, operation: str) -> str:
        """Log an exception that is not the caller's fault; the message for the client."""
        ...


@dataclass(frozen=True, slots=True)
class Call:
    """`read` and `write` may take long and touch nothing of the node; `run` belongs to its event loop.

    `is_query`: whether `run` may be cancelled when the client has gone.
    """

    read: Callable[[bytes], Any]
    run: Callable[[Clients, Session, Any], Awaitable[Any]]
    write: Callable[[Any], bytes]
    is_query: bool = False


def _told(code: int, message: str) -> bytes:
    return msgspec.json.encode({"code": code, "message": message})


SUCCESS = _told(200, "SUCCESS_STATUS")


def failure(error: CallerError) -> bytes:
    """The answer to a call that failed; of several failures the most severe."""
    failed = [part for part in error.parts if part is not None]
    first = most_severe(failed) or error
    more = f" (and {len(failed) - 1} more)" if len(failed) > 1 else ""
    return _told(CURRENT_DIALECT.status.code(first), (first.message or first.code.name) + more)


def success(done: Done | None) -> bytes:
    return SUCCESS if done is None else _told(200, done.message)


@dataclass(frozen=True, slots=True)
class Asked:
    """A query; `rows_max` None: only the size of the answer is limited.

    `cut`: more rows are left out, where they otherwise make the call fail.
    """

    sql: str
    rows_max: int | None
    cut: bool = False


def read_query(form: Form, data: bytes) -> Asked:
    body = Body(data, form)
    sql, rows = body.need("sql", str), body.optional("row_limit", int)
    if rows is not None and rows <= 0:
        text = f"{form.wire_name('row_limit')} should be positive"
        raise CallerError(Status.ILLEGAL_PARAMETER, text, detailed_code=NO_VALUE)
    return Asked(sql, WEB_ROWS_DEFAULT if rows is None else rows)


def read_statement(form: Form, data: bytes) -> str:
    return Body(data, form).need("sql", str)


def read_last(form: Form, data: bytes) -> Asked:
    """The newest values at and below a path, which is given as a list of its nodes."""
    nodes = Body(data, form).need("prefix_paths", list[str])
    if not nodes:
        raise CallerError(
            Status.ILLEGAL_PARAMETER, 'prefix_paths is empty: list the nodes of a path, such as ["root","sg"]'
        )
    return Asked(f"SELECT LAST ** FROM {'.'.join(nodes)}", WEB_ROWS_DEFAULT)


async def query(clients: Clients, session: Session, asked: Asked) -> Found:
    """All rows of a statement with a result set."""
    handler, timeout_ms = clients.handler, clients.handler.query_timeout_ms()
    query_id = clients.next_query_id()

    async def run() -> Found:
        rows = FETCH_ROWS_MAX if asked.rows_max is None else min(asked.rows_max + 1, FETCH_ROWS_MAX)
        result = await handler.execute(
            session, asked.sql, "query", fetch_rows=rows, timeout_ms=timeout_ms, query_id=query_id
        )
        if result is None or isinstance(result, Done):
            raise CallerError(Status.EXECUTE_STATEMENT_ERROR, "Statement is not a query statement.")
        try:
            batches, more = await _rows(result, rows, asked)
            return Found(result.header, batches, more=more)
        finally:
            await result.close()

    with session.account.watch(lambda: handler.cancel(query_id)):
        return await in_time(timeout_ms, run())


async def _rows(result: ResultSet, fetched: int, asked: Asked) -> tuple[list[RowBatch], bool]:
    """The rows, and whether there are more of them."""
    if result.header.non_align:
        raise CallerError(Status.UNSUPPORTED_OPERATION, "DISABLE ALIGN is not supported here: omit it")
    batches: list[RowBatch] = []
    count = size = 0
    while (batch := await result.fetch(fetched)) is not None:
        count, size = count + len(batch), size + batch.nbytes
        if asked.rows_max is not None and count > asked.rows_max:
            if asked.cut:
                return [*batches, batch[: len(batch) - (count - asked.rows_max)]], True
            text = f"Dataset row size exceeded the given max row size ({asked.rows_max})"
            raise CallerError(Status.QUERY_PROCESS_ERROR, text, detailed_code=_TOO_MANY_ROWS)
        if size > WEB_ANSWER_BYTES_MAX:
            text = f"the response exceeds {WEB_ANSWER_BYTES_MAX // MIB} MiB: select fewer rows or columns"
            raise CallerError(Status.QUERY_PROCESS_ERROR, text, detailed_code=_TOO_MANY_ROWS)
        if len(batch):
            result.retain(batch.nbytes)
            batches.append(batch)
    return batches, False


async def update(clients: Clients, session: Session, sql: str) -> Done | None:
    """A statement without a result set."""
    handler, query_id = clients.handler, clients.next_query_id()
    with session.account.watch(lambda: handler.cancel(query_id)):
        done = await handler.execute(
            session, sql, "update", fetch_rows=1, timeout_ms=handler.query_timeout_ms(), query_id=query_id
        )
    return done if isinstance(done, Done) else None


async def insert(clients: Clients, session: Session, rows: Rows) -> None:
    if not rows.blocks:
        raise CallerError(Status.ILLEGAL_PARAMETER, "nothing to insert: timestamps is empty", detailed_code=NO_VALUE)
    kind = InsertKind.TABLET if len(rows.blocks) == 1 else InsertKind.RECORDS
    await clients.handler.insert(session, rows.blocks, kind, aligned=rows.aligned)
