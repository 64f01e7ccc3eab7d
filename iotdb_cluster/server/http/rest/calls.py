"""The REST calls without a result set: statements and inserts."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, fields, replace
from operator import attrgetter
from typing import Any, Protocol

import msgspec

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.dialects.write_outcomes import most_severe
from iotdb_cluster.rpc.client_records import ClientRecords
from iotdb_cluster.rpc.clients.replies import EXECUTED
from iotdb_cluster.rpc.handler import ClientHandler, Completion, InsertKind, Session
from iotdb_cluster.rpc.rejected_writes import RejectedWrites
from iotdb_cluster.server.http.rest.bodies import INVALID_FIELD, JsonBody, RestVersion
from iotdb_cluster.server.http.rest.inserts import RestInsert

_session_fields = attrgetter(*(field.name for field in fields(Session)))


class CallService(Protocol):
    """The part of `ClientService` that HTTP calls use. Sharing it keeps session and query ids unique on a node."""

    @property
    def handler(self) -> ClientHandler: ...

    @property
    def rejected_writes(self) -> RejectedWrites: ...

    @property
    def client_records(self) -> ClientRecords: ...

    def next_id(self, kind: str) -> int: ...

    def next_query_id(self) -> int: ...

    async def canonical_zone(self, text: str) -> str:
        """Return the canonical name of a time zone. Raises ValueError if it is unknown."""
        ...

    async def track_call[T](self, method: str, session: Session, work: Awaitable[T]) -> T:
        """Await `work`, and record it in the node's metrics as a call of `method`."""
        ...

    def report_unexpected(self, error: Exception, operation: str) -> str:
        """Log an exception that is not the caller's fault, and return the message for the client."""
        ...


@dataclass(frozen=True, slots=True)
class RestCall:
    """A REST route without a result set, as three steps: parse the body, run the call, and encode the result.

    `read` and `write` may be slow and must not access the node; `run` executes on its event loop. If `is_query`, `run`
    is cancelled when the client disconnects.
    """

    read: Callable[[bytes], Any]
    run: Callable[[CallService, Session, Any], Awaitable[Any]]
    write: Callable[[Any], bytes]
    is_query: bool = False


def copy_session(session: Session) -> Session:
    """Return a copy that one request may change. `dataclasses.replace` takes several times as long."""
    return Session(*_session_fields(session))


def _status_json(code: int, message: str) -> bytes:
    return msgspec.json.encode({"code": code, "message": message})


_SUCCESS_MESSAGE = "SUCCESS_STATUS"
SUCCESS = _status_json(200, _SUCCESS_MESSAGE)


def failure(error: CallerError) -> bytes:
    """Encode the JSON response for an error. Of several failed parts, the most severe is reported."""
    failed = [part for part in error.parts if part is not None]
    first = most_severe(failed) or error
    more = f" (and {len(failed) - 1} more)" if len(failed) > 1 else ""
    return _status_json(CURRENT_DIALECT.status.code(first), (first.message or first.code.name) + more)


def success(done: Completion | None) -> bytes:
    if done is None or (done.counts is None and not done.warnings and not done.undo):
        return SUCCESS if done is None else _status_json(200, done.message)
    message = _SUCCESS_MESSAGE if done.message == EXECUTED else done.message
    members: dict[str, object] = {"code": 200, "message": message}
    if done.counts is not None:
        members |= {"counts": done.counts, "summary": done.summary}
    if done.warnings:
        members["warnings"] = done.warnings
    if done.undo:
        members["undo"] = done.undo
    return msgspec.json.encode(members)


def tree_success(done: Completion | None) -> bytes:
    """Encode a response as Apache IoTDB does, unless it must warn. Generated clients reject unknown members."""
    if done is None or done.is_final or not done.undo:
        return success(done)
    return success(None if done == Completion(EXECUTED, undo=done.undo) else replace(done, undo=""))


def read_statement(version: RestVersion, data: bytes) -> str:
    return JsonBody(data, version).required("sql", str)


async def update(clients: CallService, session: Session, sql: str) -> Completion | None:
    """Execute a statement that has no result set."""
    handler, query_id = clients.handler, clients.next_query_id()
    with session.credential.watch(lambda: handler.cancel(query_id)):
        try:
            done = await handler.execute(session, sql, "update", fetch_rows=1, timeout_ms=0, query_id=query_id)
        except CallerError as error:
            clients.rejected_writes.add_statements([sql], session, error)
            raise
    return done if isinstance(done, Completion) else None


async def insert(clients: CallService, session: Session, rows: RestInsert) -> None:
    if not rows.blocks:
        raise CallerError(
            Status.ILLEGAL_PARAMETER, "nothing to insert: timestamps is empty", detailed_code=INVALID_FIELD
        )
    kind = InsertKind.TABLET if len(rows.blocks) == 1 else InsertKind.RECORDS
    await clients.handler.insert(session, rows.blocks, kind, aligned=rows.aligned)
