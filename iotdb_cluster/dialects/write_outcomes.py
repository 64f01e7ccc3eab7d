"""Classifies the result of a write. Every write interface uses this to decide what it may acknowledge.

Rejections are an allowlist: an error that is not listed here, including a future one, never counts as final.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum

from iotdb_cluster.common.errors import READ_ONLY_MESSAGE, CallerError, CreationDenied, StaleSchema, Status
from iotdb_cluster.dialects.record import Dialect
from iotdb_cluster.dialects.versions import CURRENT_DIALECT


class WriteOutcome(IntEnum):
    """The result of writing a row. A greater value takes precedence when one response covers several rows."""

    STORED = 0
    REJECTED = 1  # sending the row again gives the same error; its valid values may be stored
    RETRYABLE = 2  # not stored; sending it again may succeed
    UNKNOWN = 3  # may or may not be stored; sending it again is safe

    @property
    def is_final(self) -> bool:
        """Whether the row may be acknowledged."""
        return self <= WriteOutcome.REJECTED


_REJECTIONS = frozenset(
    {
        Status.ALIAS_ALREADY_EXIST,
        Status.PATH_ALREADY_EXIST,
        Status.METADATA_ERROR,
        Status.TIMESERIES_NOT_EXIST,
        Status.OUT_OF_TTL,
        Status.STORAGE_ENGINE_ERROR,
        Status.PATH_ILLEGAL,
        Status.ILLEGAL_PARAMETER,
        Status.ALIGNED_TIMESERIES_ERROR,
        Status.SQL_PARSE_ERROR,
        Status.QUERY_PROCESS_ERROR,
        Status.NO_PERMISSION,
    }
)
# The same rejections as 1.0+ clients receive them, including the codes that only they have.
_CURRENT_REJECTIONS = frozenset(
    {CURRENT_DIALECT.status.code(CallerError(code, "")) for code in _REJECTIONS} | {500, 506, 516, 550, 615, 616}
)
# These depend on the state of the cluster, so the same call may succeed later.
_TRANSIENT = frozenset(
    {
        Status.STORAGE_GROUP_NOT_READY,
        Status.STORAGE_GROUP_NOT_EXIST,
        Status.WRITE_PROCESS_REJECT,
        Status.PARTITION_NOT_READY,
        Status.NO_LEADER,
        Status.CONSISTENCY_FAILURE,
        Status.NO_CONNECTION,
    }
)
# Overload and permanent limits share a status code. Only the message reaches the clients and nodes of every release.
_LIMIT_SUFFIX = " (a retry cannot succeed)"
_ACCOUNT_LIMIT = "the account has reached a limit: "
NEW_DEVICES_ADVICE = "correct its tags or paths, or raise account_max_new_devices_per_day"  # import recognizes it


def limit_exceeded(message: str) -> CallerError:
    """Return the final error for rows that exceed a permanent limit. Report it for those rows only."""
    return CallerError(Status.WRITE_PROCESS_REJECT, message + _LIMIT_SUFFIX)


def exceeds_limit(error: CallerError) -> bool:
    """Return whether an error comes from `limit_exceeded`, on this node or another."""
    return error.code is Status.WRITE_PROCESS_REJECT and _LIMIT_SUFFIX in error.message


def account_limit(message: str) -> CallerError:
    """Return the final error for rows beyond a limit or quota of their account, which an operator can lift."""
    return limit_exceeded(_ACCOUNT_LIMIT + message)


def is_account_limit(error: CallerError) -> bool:
    """Return whether an error comes from `account_limit`, or summarizes such an error."""
    return _ACCOUNT_LIMIT in error.message


def future_time_error() -> CallerError:
    return account_limit("the time is too far in the future; correct the clock, or raise account_max_future_time_ms")


def is_transient(error: CallerError) -> bool:
    """Return whether retrying the call may help."""
    return (error.code in _TRANSIENT and not exceeds_limit(error)) or isinstance(error, StaleSchema)


def outcome_of(error: CallerError | None) -> WriteOutcome:
    """Classify the error of a row, or of a request with several parts."""
    if error is None:
        return WriteOutcome.STORED
    if any(error.parts):
        return max(map(outcome_of, error.parts))
    if is_transient(error) or isinstance(error, CreationDenied) or error.message == READ_ONLY_MESSAGE:
        return WriteOutcome.RETRYABLE
    if (
        error.code in _REJECTIONS
        or exceeds_limit(error)
        or (error.code is Status.EXECUTE_STATEMENT_ERROR and error.detailed_code in _CURRENT_REJECTIONS)
    ):
        return WriteOutcome.REJECTED
    return WriteOutcome.UNKNOWN


def outcome_of_code(
    code: int, dialect: Dialect, message: str | None = None, need_retry: bool | None = None
) -> WriteOutcome:
    """Classify a status that a client of `dialect` received. Pass its `message` and `needRetry` fields, too.

    Read-only mode and permanent limits have no status codes of their own, so only the message identifies them.
    """
    if code == Status.SUCCESS:
        return WriteOutcome.STORED
    if need_retry or message == READ_ONLY_MESSAGE:
        return WriteOutcome.RETRYABLE
    if _LIMIT_SUFFIX in (message or "") and code == dialect.status.code(limit_exceeded("")):
        return WriteOutcome.REJECTED
    if dialect.status.reports_retry:
        return WriteOutcome.REJECTED if code in _CURRENT_REJECTIONS else WriteOutcome.UNKNOWN
    if code in _TRANSIENT:
        return WriteOutcome.RETRYABLE
    return WriteOutcome.REJECTED if code in _REJECTIONS else WriteOutcome.UNKNOWN


def most_severe(errors: Iterable[CallerError | None]) -> CallerError | None:
    """Return the error to report if a response has space for only one: the first with the greatest outcome.

    Reporting a rejection while other rows timed out would tell the client that those rows are stored. A denied
    creation yields to other retryable errors, because some interfaces treat it as a rejection.
    """
    return max(errors, key=lambda error: (outcome_of(error), not isinstance(error, CreationDenied)), default=None)
