"""The three families of failure and the status codes of the client protocol.

* `InvariantViolation`: a bug. In consensus or storage it stops the node; elsewhere it fails one request or task.
* `SystemFault`: a failure of the disk or the system. The group or the node reports it and stops serving.
* `CallerError`: a request that cannot be served. The response has the exception's status code.

Every package may import this module, which imports nothing from the project.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import Self


class Status(IntEnum):
    """The status codes of the 0.12.5 client protocol that this server uses, under their customary names."""

    SUCCESS = 200
    INCOMPATIBLE_VERSION = 203
    UNSUPPORTED_SQL_DIALECT = 205
    ALIAS_ALREADY_EXIST = 299
    PATH_ALREADY_EXIST = 300
    PATH_NOT_EXIST = 301
    METADATA_ERROR = 303
    TIMESERIES_NOT_EXIST = 304
    OUT_OF_TTL = 305
    STORAGE_ENGINE_ERROR = 313
    PATH_ILLEGAL = 315
    STORAGE_GROUP_NOT_READY = 317
    ILLEGAL_PARAMETER = 318
    ALIGNED_TIMESERIES_ERROR = 319  # added in 0.13
    UNDEFINED_TEMPLATE = 321
    STORAGE_GROUP_NOT_EXIST = 322
    TEMPLATE_IN_USE = 326
    CONTINUOUS_QUERY_ERROR = 323
    EXECUTE_STATEMENT_ERROR = 400
    SQL_PARSE_ERROR = 401
    GENERATE_TIME_ZONE_ERROR = 402
    SET_TIME_ZONE_ERROR = 403
    QUERY_NOT_ALLOWED = 405
    QUERY_PROCESS_ERROR = 411
    WRITE_PROCESS_ERROR = 412
    WRITE_PROCESS_REJECT = 413
    QUERY_ID_NOT_EXIST = 414
    INTERNAL_SERVER_ERROR = 500
    CLOSE_OPERATION_ERROR = 501
    READ_ONLY_SYSTEM = 502
    START_UP_ERROR = 504
    MULTIPLE_ERROR = 506
    WRONG_LOGIN_PASSWORD = 600
    NOT_LOGIN = 601
    NO_PERMISSION = 602
    PARTITION_NOT_READY = 700
    TIME_OUT = 701
    NO_LEADER = 702
    UNSUPPORTED_OPERATION = 703
    NODE_READ_ONLY = 704
    CONSISTENCY_FAILURE = 705
    NO_CONNECTION = 706
    NEED_REDIRECTION = 707


class InvariantViolation(Exception):
    """A bug has violated an invariant. Code that catches this must pass it to `NodeTasks.record_failure`."""


def check(condition: object, message: str, *numbers: object) -> None:
    """Raise `InvariantViolation(message % numbers)` unless the condition holds; stays on in production."""
    if not condition:
        raise InvariantViolation(message % numbers if numbers else message)


class SystemFault(Exception):
    """The disk, the network or the system failed in a way that the code raising this cannot recover from."""


class CorruptData(SystemFault):
    """Stored bytes do not match their checksum, or have an unsupported format version."""


class CallerError(Exception):
    """A request that cannot be carried out; `code` and `message` form the response.

    If the request had several parts, `parts` holds one entry per part in the caller's order, None for a success.
    `detailed_code` is the status code for 1.0+ clients if they distinguish failures that share `code`; 0 if the
    dialect maps `code`.
    """

    code: Status
    offset: int | None = None  # where in the text of a statement the error is, if that is known
    prepared_text = ""  # the statement that failed, if the request only referred to it

    def __init__(
        self, code: Status, message: str, parts: Sequence[CallerError | None] = (), *, detailed_code: int = 0
    ) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.parts = tuple(parts)
        self.detailed_code = detailed_code

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.code.name}={int(self.code)}, {self.message!r})"

    def drop_tracebacks(self) -> None:
        """Forget where this error and its parts were raised, and which errors caused them.

        A frame that has the error in a variable forms a reference cycle with it, which would keep the rows of a failed
        request in memory until the next garbage collection.
        """
        for error in filter(None, (self, *self.parts)):
            error.__traceback__ = error.__context__ = error.__cause__ = None

    def at(self, offset: int | None) -> Self:
        """Set the error's place in the text of a statement, and return the error."""
        self.offset = offset
        return self


class OverBudget(CallerError):
    """A query needs more memory than one query may use."""

    def __init__(self, message: str, detailed_code: int = 0) -> None:
        super().__init__(Status.QUERY_PROCESS_ERROR, message, detailed_code=detailed_code)


READ_ONLY_MESSAGE = "Current system mode is read-only, does not support non-query operation"


class UnhandledStatement(CallerError):
    """The error for a parsed statement that no dispatcher executes. That is a bug, but one that changes nothing."""

    def __init__(self, kind: str) -> None:
        text = f"the statement was not executed, because the server has no handler for {kind}: report this as a bug"
        super().__init__(Status.UNSUPPORTED_OPERATION, text)


class CreationDenied(CallerError):
    """The user may write the data, but may not create the series, database or template column that it needs.

    Interfaces that cannot return an error keep such a write pending, so that it succeeds after a GRANT.
    """

    def __init__(self, message: str) -> None:
        super().__init__(Status.NO_PERMISSION, message)


class NotLeader(CallerError):
    """This replica does not lead the group; `leader` is the node identifier of the one that does, or 0."""

    def __init__(self, leader: int, message: str) -> None:
        super().__init__(Status.NO_LEADER, message)
        self.leader = leader


class Moved(CallerError):
    """The group does not own the slot at that epoch, or has not opened the shard. Retry with a new request id."""

    def __init__(self, message: str) -> None:
        super().__init__(Status.PARTITION_NOT_READY, message)


class NoRoom(CallerError):
    """A copy of files does not fit above a node's disk reserve. It can be repeated once space has been freed."""

    def __init__(self, message: str) -> None:
        super().__init__(Status.QUERY_PROCESS_ERROR, message)


class StaleSchema(CallerError):
    """A write used a schema epoch older than its shard accepts. Resolve it again, with a new request id."""

    def __init__(self, message: str) -> None:
        super().__init__(Status.METADATA_ERROR, message)


class OutcomeUnknown(CallerError):
    """The request may still take effect: it timed out, or the leader was lost, before the result was known."""

    def __init__(self, message: str) -> None:
        super().__init__(Status.TIME_OUT, message)


def incomplete_restore_error() -> CallerError:
    """Return the retryable error for a change or a query during a full restore. The meta state stores its text."""
    return CallerError(Status.STORAGE_GROUP_NOT_READY, "a restore is incomplete: try again when it is done")
