"""Status structs and reply messages of the client service."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cache
from typing import Any

from thriftpy2.thrift import TApplicationException

from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.dialects import Dialect
from iotdb_cluster.dialects.write_outcomes import WriteOutcome, is_transient, outcome_of
from iotdb_cluster.rpc.codec.idl import call_struct, client
from iotdb_cluster.rpc.codec.structs import encode
from iotdb_cluster.rpc.codec.wire import MessageHead, MessageKind, Wire
from iotdb_cluster.rpc.handler import Redirect, Session
from iotdb_cluster.runtime.offload import INLINE_ITEMS_MAX

UNKNOWN_METHOD, INTERNAL_ERROR, PROTOCOL_ERROR = 1, 6, 7  # TApplicationException types
EXECUTED = "Execute successfully"
NOT_LOGGED_IN = "Log in failed. Either you are not authorized or the session has timed out."

STATUS_REPLIES_CACHED_MAX = 1_024


def status(
    code: int, message: str | None = None, parts: list[Any] | None = None, redirect: Redirect | None = None
) -> Any:
    """Build a TSStatus struct."""
    idl = client()
    node = None if redirect is None else idl.EndPoint(redirect.host, redirect.port)
    return idl.TSStatus(int(code), message, parts, node)


@cache
def plain_success() -> Any:
    """Return the TSStatus of a success without a message. It is shared, and must not be changed."""
    return status(Status.SUCCESS)


def _error_status(error: CallerError, dialect: Dialect) -> Any:
    """Convert one error to a TSStatus. It always has a message, because the Go client dereferences it."""
    failure = status(dialect.status.code(error), dialect.status.message(error) or error.code.name)
    if dialect.status.reports_retry:
        failure.needRetry = is_transient(error)
    return failure


def part_statuses(parts: Iterable[CallerError | None], dialect: Dialect) -> list[Any]:
    """Return a TSStatus for each part of a call, with success for None."""
    return [status(Status.SUCCESS) if part is None else _error_status(part, dialect) for part in parts]


def multiple_error_status(parts: Sequence[CallerError | None], dialect: Dialect, count: int | None = None) -> Any:
    """Return the MULTIPLE_ERROR status of a call in which at least one of `count` parts (default: `parts`) failed."""
    failed = [part for part in parts if part is not None]
    first = failed[0].message or failed[0].code.name
    message = f"{len(failed)} of {len(parts) if count is None else count} failed; the first: {first}"
    code = dialect.status.code(CallerError(Status.MULTIPLE_ERROR, message))
    return status(code, message, part_statuses(parts, dialect))


def status_of(error: CallerError, dialect: Dialect) -> Any:
    """Convert an error to a TSStatus with the dialect's codes, and with a sub-status per part if any part failed."""
    if any(part is not None for part in error.parts):
        return multiple_error_status(error.parts, dialect)
    return _error_status(error, dialect)


def unambiguous_error(error: CallerError, session: Session) -> CallerError:
    """Return the error of a write or delete with a code that no client takes for success.

    A client that sends no version may be a Go 1.x client, to which 400 means that the call succeeded.
    """
    if session.sent_version or error.code is not Status.EXECUTE_STATEMENT_ERROR:
        return error
    code = Status.PATH_ILLEGAL if outcome_of(error) is WriteOutcome.REJECTED else Status.INTERNAL_SERVER_ERROR
    return CallerError(code, error.message)


def reply_cost(success: Any) -> float:
    """Return the cost of encoding a result, for `run_by_cost`. It depends on the number of columns."""
    if not hasattr(success, "queryDataSet"):
        return 0
    block = success.queryDataSet or success.nonAlignQueryDataSet
    return len(getattr(success, "columns", None) or (block.valueList if block else ())) / INLINE_ITEMS_MAX


def reply(wire: Wire, message: MessageHead, success: Any) -> bytes:
    """Encode the reply to a call whose result is `success`."""
    result = call_struct(message.name, "result")(success)
    return wire.head(MessageKind.REPLY, message.name, message.seqid) + encode(wire, result)


@cached("status_replies", STATUS_REPLIES_CACHED_MAX)
def _status_result(wire: Wire, message: str | None, redirect: Redirect | None, with_part: bool) -> bytes:
    parts = [status(Status.SUCCESS)] if with_part else None
    result = client().TSIService.insertRecord_result(status(Status.SUCCESS, message, parts, redirect))
    return encode(wire, result)


def status_reply(
    wire: Wire,
    message: MessageHead,
    redirect: Redirect | None = None,
    *,
    with_part: bool = False,
    text: str | None = EXECUTED,
) -> bytes:
    """Encode a successful TSStatus reply, using a cache. `with_part` adds one successful sub-status."""
    body = _status_result(wire, text, redirect, with_part)
    return wire.head(MessageKind.REPLY, message.name, message.seqid) + body


def exception_reply(wire: Wire, message: MessageHead, kind: int, text: str) -> bytes:
    """Encode a reply that carries a TApplicationException."""
    body = encode(wire, TApplicationException(kind, text))
    return wire.head(MessageKind.EXCEPTION, message.name, message.seqid) + body
