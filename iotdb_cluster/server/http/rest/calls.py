"""The REST calls without a result set: statements and inserts."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar

import msgspec

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.outcomes import most_severe
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.rpc.handler import ClientHandler, Done, InsertKind, Session
from iotdb_cluster.server.http.rest.bodies import NO_VALUE, Body, Form
from iotdb_cluster.server.http.rest.inserts import Rows

T = TypeVar("T")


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


def read_statement(form: Form, data: bytes) -> str:
    return Body(data, form).need("sql", str)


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
