"""Errors on the wire between nodes: a `CallerError` arrives as the same class with the same fields.

A response starts with one byte: 0 followed by the response's body, or 1 followed by an encoded `RemoteFailure`.
"""

from __future__ import annotations

import msgspec

from iotdb_cluster.cluster.transport.messages import RemoteFailure
from iotdb_cluster.cluster.transport.methods import encode_body
from iotdb_cluster.common.errors import (
    CallerError,
    CorruptData,
    Moved,
    NoRoom,
    NotLeader,
    OutcomeUnknown,
    OverBudget,
    StaleSchema,
    Status,
)
from iotdb_cluster.common.packing import Buffer, split
from iotdb_cluster.data.outcomes import NotReady, Retiring, StaleRequest

_MESSAGE_ONLY: dict[str, type[Moved | StaleSchema | OutcomeUnknown | StaleRequest | NoRoom]] = {
    "moved": Moved,
    "stale schema": StaleSchema,
    "unknown": OutcomeUnknown,
    "stale request": StaleRequest,
    "no room": NoRoom,
}
_KINDS: dict[type[CallerError], str] = {
    **{kind: name for name, kind in _MESSAGE_ONLY.items()},
    NotLeader: "not leader",
    NotReady: "not ready",
    Retiring: "retiring",
    OverBudget: "over budget",  # a node that does not know a kind raises a plain CallerError
}


def failure_of(error: CallerError) -> RemoteFailure:
    """Convert an error to the message from which `error_of` rebuilds it."""
    return RemoteFailure(
        _KINDS.get(type(error), "caller"),
        int(error.code),
        error.message,
        leader=error.leader if isinstance(error, NotLeader) else None,
        shard_closed=error.shard_closed if isinstance(error, NotReady) else None,
        number=error.number if isinstance(error, Retiring) else None,
        partitions=error.partitions if isinstance(error, Retiring) else None,
        parts=[None if part is None else failure_of(part) for part in error.parts],
        detailed_code=int(error.detailed_code),
    )


def error_of(failure: RemoteFailure) -> CallerError:
    """Rebuild the error that another node has sent."""
    message = failure.message
    if failure.kind in _MESSAGE_ONLY:
        return _MESSAGE_ONLY[failure.kind](message)
    if failure.kind == "not leader":
        return NotLeader(failure.leader or 0, message)
    if failure.kind == "not ready":
        return NotReady(message, bool(failure.shard_closed))
    if failure.kind == "retiring":
        return Retiring(message, failure.number or 0, tuple(failure.partitions or ()))
    if failure.kind == "over budget":
        return OverBudget(message, failure.detailed_code)
    parts = [None if part is None else error_of(part) for part in failure.parts]
    return CallerError(Status(failure.code), message, parts, detailed_code=failure.detailed_code)


def success_response(body: Buffer) -> tuple[Buffer, Buffer]:
    """Return the buffers of a successful response."""
    return b"\x00", body


def error_response(error: CallerError) -> tuple[Buffer, Buffer]:
    """Return the buffers of a response that raises `error` in the caller."""
    return b"\x01", encode_body(failure_of(error))


def unwrap_response(data: bytes | memoryview) -> memoryview:
    """Return the body of a successful response, or raise the error that a failed one carries."""
    view = memoryview(data)
    if not len(view) or view[0] > 1:
        raise CorruptData("a response from another node begins with neither 0 (success) nor 1 (failure)")
    if view[0] == 1:
        raise error_of(msgspec.json.decode(split(view[1:])[0], type=RemoteFailure))
    return view[1:]
