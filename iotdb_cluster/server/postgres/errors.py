"""SQLSTATE codes, and the translation of the node's errors to them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum

from iotdb_cluster.common.errors import READ_ONLY_MESSAGE, CallerError, OverBudget, Status
from iotdb_cluster.coordinator.read.active_query import QueryKilled
from iotdb_cluster.dialects.write_outcomes import WriteOutcome, exceeds_limit, is_transient, outcome_of
from iotdb_cluster.tables.errors import sqlstate_of


class SqlState(StrEnum):
    """The error codes that the port itself reports."""

    WARNING = "01000"
    PROTOCOL_VIOLATION = "08P01"
    NOT_SUPPORTED = "0A000"
    DATA_EXCEPTION = "22000"
    DATETIME_OVERFLOW = "22008"
    INVALID_ENCODING = "22021"
    INVALID_VALUE = "22023"
    INVALID_BINARY = "22P03"
    BAD_COPY_FORMAT = "22P04"
    ACTIVE_TRANSACTION = "25001"
    READ_ONLY = "25006"
    NO_TRANSACTION = "25P01"
    FAILED_TRANSACTION = "25P02"
    IDLE_TRANSACTION_TIMEOUT = "25P03"
    UNKNOWN_STATEMENT = "26000"
    LOGIN_REFUSED = "28000"
    WRONG_PASSWORD = "28P01"
    UNKNOWN_CURSOR = "34000"
    UNKNOWN_SAVEPOINT = "3B001"
    UNKNOWN_DATABASE = "3D000"
    NO_PRIVILEGE = "42501"
    SYNTAX_ERROR = "42601"
    UNKNOWN_OBJECT = "42704"
    UNKNOWN_PARAMETER = "42P02"
    DUPLICATE_CURSOR = "42P03"
    DUPLICATE_STATEMENT = "42P05"
    INVALID_COLUMN = "42P10"
    UNKNOWN_PARAMETER_TYPE = "42P18"
    OUT_OF_MEMORY = "53200"
    TOO_MANY_CONNECTIONS = "53300"
    LIMIT_EXCEEDED = "54000"
    WRONG_STATE = "55000"
    FIXED_SETTING = "55P02"
    CANCELED = "57014"
    SHUTDOWN = "57P01"
    CANNOT_CONNECT = "57P03"  # also for an unavailable cluster: collectors drop their rows after 40003 or 58000
    IDLE_SESSION_TIMEOUT = "57P05"
    SYSTEM_ERROR = "58000"
    INTERNAL_ERROR = "XX000"


_STATES = {
    Status.SQL_PARSE_ERROR: SqlState.SYNTAX_ERROR,
    Status.NO_PERMISSION: SqlState.NO_PRIVILEGE,
    Status.NOT_LOGIN: SqlState.LOGIN_REFUSED,
    Status.WRONG_LOGIN_PASSWORD: SqlState.WRONG_PASSWORD,
    Status.TIME_OUT: SqlState.CANCELED,
    Status.WRITE_PROCESS_REJECT: SqlState.OUT_OF_MEMORY,
    Status.UNSUPPORTED_OPERATION: SqlState.NOT_SUPPORTED,
    Status.INTERNAL_SERVER_ERROR: SqlState.INTERNAL_ERROR,
}
_STATUSES = {state: status for status, state in _STATES.items()}
_FINAL_CLASSES = ("08", "0A", "21", "22", "23", "3D", "42", "54")


class PostgresError(CallerError):
    """An error with a SQLSTATE. Drivers read `routine` to recognize errors after which they must prepare again."""

    def __init__(self, state: SqlState, message: str, routine: str = "") -> None:
        super().__init__(_STATUSES.get(state, Status.EXECUTE_STATEMENT_ERROR), message)
        self.state = state
        self.routine = routine


class FatalError(PostgresError):
    """An error that ends the connection."""


class CopyAbandoned(PostgresError):
    """The client has ended a COPY with an error, as drivers do for a value that they cannot convert."""

    def __init__(self, reason: str) -> None:
        super().__init__(SqlState.CANCELED, f"COPY from stdin failed: {reason}")


class IncompleteCommit(CallerError):
    """A COMMIT has failed with `error` while it stored rows. `note` says how many of them are stored."""

    def __init__(self, error: CallerError, note: str) -> None:
        super().__init__(error.code, error.message, detailed_code=error.detailed_code)
        self.error = error
        self.note = note


def not_supported(construct: str) -> PostgresError:
    return PostgresError(SqlState.NOT_SUPPORTED, f"{construct} is not supported; see docs/postgres.md")


def write_error(error: CallerError) -> CallerError:
    """Return the error of a write with a SQLSTATE that tells the client whether to send the rows again."""
    if error.message == READ_ONLY_MESSAGE:
        return PostgresError(SqlState.READ_ONLY, "the node is in read-only mode: send the rows again later")
    outcome = outcome_of(error)
    if outcome is WriteOutcome.UNKNOWN:
        return PostgresError(SqlState.CANNOT_CONNECT, f"{error.message}; sending the rows again is safe")
    if outcome is WriteOutcome.REJECTED and state_of(error) == SqlState.SYSTEM_ERROR:
        return PostgresError(SqlState.DATA_EXCEPTION, error.message)
    return error


@contextmanager
def retryable_timeouts() -> Iterator[None]:
    """Report a timeout of the cluster as unavailability. Clients take 57014 for their own limit, and do not retry."""
    try:
        yield
    except CallerError as error:
        if error.code is not Status.TIME_OUT or isinstance(error, PostgresError):
            raise
        raise PostgresError(SqlState.CANNOT_CONNECT, error.message) from None


def is_final(error: CallerError) -> bool:
    """Return whether an error tells a writer not to send the same rows again."""
    return isinstance(error, CopyAbandoned) or state_of(error).startswith(_FINAL_CLASSES)


def state_of(error: CallerError) -> str:
    """Return the SQLSTATE of any error of the node."""
    if isinstance(error, PostgresError):
        return error.state
    if isinstance(error, QueryKilled):
        return SqlState.CANCELED
    if exceeds_limit(error):
        return SqlState.LIMIT_EXCEEDED
    if isinstance(error, OverBudget):
        return SqlState.OUT_OF_MEMORY
    fallback = SqlState.CANNOT_CONNECT if is_transient(error) else SqlState.SYSTEM_ERROR
    return sqlstate_of(error) or _STATES.get(error.code, fallback)
