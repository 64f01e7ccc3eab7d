"""Status codes of the table model, and the errors that several modules raise."""

from __future__ import annotations

import string
from enum import IntEnum

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import COMPUTED_BYTES_MAX, MIB
from iotdb_cluster.common.postgres.quoting import LexicalError
from iotdb_cluster.dialects.write_outcomes import limit_exceeded, outcome_of

DEVICE_DENIED = "No permissions for a row"  # begins the rejection by a grant by tag, which `iotdb import` recognizes


class TableStatus(IntEnum):
    """Status codes as 2.0 clients receive them."""

    DATABASE_NOT_EXIST = 500
    DATABASE_ALREADY_EXISTS = 501
    TYPE_MISMATCH = 507
    ILLEGAL_NAME = 509
    TABLE_NOT_EXIST = 550
    TABLE_ALREADY_EXISTS = 551
    COLUMN_ALREADY_EXISTS = 552
    CATEGORY_MISMATCH = 615
    COLUMN_NOT_EXIST = 616
    SYNTAX_ERROR = 700
    SEMANTIC_ERROR = 701
    NUMERIC_OVERFLOW = 750
    DIVISION_BY_ZERO = 751


_SQLSTATES: dict[int, str] = {
    TableStatus.DATABASE_NOT_EXIST: "3D000",
    TableStatus.TABLE_NOT_EXIST: "42P01",
    TableStatus.COLUMN_NOT_EXIST: "42703",
    TableStatus.SEMANTIC_ERROR: "0A000",
    TableStatus.NUMERIC_OVERFLOW: "22003",
    TableStatus.DIVISION_BY_ZERO: "22012",
}
_BASE_36 = string.digits + string.ascii_uppercase
_PACKED_SQLSTATE_MIN = int("01000", 36)


class SemanticError(CallerError):
    """A statement is well-formed, but invalid or not supported."""

    def __init__(self, message: str, sqlstate: str) -> None:
        super().__init__(Status.QUERY_PROCESS_ERROR, message, detailed_code=TableStatus.SEMANTIC_ERROR)
        self.sqlstate = sqlstate


class TimeCollision(SemanticError):
    """A row would overwrite another one only because their times were truncated."""

    def __init__(self) -> None:
        other = "another point whose timestamp differs only below the cluster's timestamp_precision"
        super().__init__(f"the line would overwrite {other}", "22008")


class FineTimestamp(SemanticError):
    """A time would have to be truncated, which `influx_exact_timestamps` forbids."""

    def __init__(self) -> None:
        super().__init__("the timestamp is finer than the cluster's precision: round it in the sender", "22008")


class OtherDevice(CallerError):
    """A row names another device in a tag that the grants of its sender compare with `current_user`."""


class RejectedLines(CallerError):
    """An error for rejected lines of line protocol. `lines` has the numbers and messages of the first ones."""

    def __init__(self, cause: CallerError, message: str, lines: list[tuple[int, str]]) -> None:
        super().__init__(cause.code, message, detailed_code=cause.detailed_code)
        self.lines = lines


class PartialWrite(RejectedLines):
    """An error for a request of which some lines were rejected and at least one was stored."""


def table_error(code: TableStatus, message: str) -> CallerError:
    """Return an error that is final: the same request fails again."""
    return CallerError(Status.QUERY_PROCESS_ERROR, message, detailed_code=code)


def semantic_error(message: str, sqlstate: str = "0A000") -> CallerError:
    """Return the error for an invalid statement. PostgreSQL clients get `sqlstate`, by default "not supported"."""
    return SemanticError(message, sqlstate)


def postgres_error(message: str, sqlstate: str) -> CallerError:
    """Return an error for PostgreSQL clients only. Its detailed code carries the SQLSTATE between nodes."""
    return CallerError(Status.QUERY_PROCESS_ERROR, message, detailed_code=int(sqlstate, 36))


def sqlstate_of(error: CallerError) -> str:
    """Return the SQLSTATE of an error in a query's text or values, and '' for any other error."""
    if isinstance(error, SemanticError | LexicalError):
        return error.sqlstate
    if error.code == Status.SQL_PARSE_ERROR:
        return "42601"
    if error.detailed_code >= _PACKED_SQLSTATE_MIN:
        return "".join(_BASE_36[error.detailed_code // 36**place % 36] for place in range(4, -1, -1))
    return _SQLSTATES.get(error.detailed_code, "")


def syntax_error(message: str) -> CallerError:
    return CallerError(Status.SQL_PARSE_ERROR, message)


def no_database_selected() -> CallerError:
    return semantic_error("no database is selected: run USE, or write the table as database.table")


def unknown_database(name: str) -> CallerError:
    return table_error(TableStatus.DATABASE_NOT_EXIST, f"database '{name}' does not exist")


def unknown_table(database: str, name: str, advice: str = "") -> CallerError:
    return table_error(TableStatus.TABLE_NOT_EXIST, _with_advice(f"table '{database}.{name}' does not exist", advice))


def unknown_alert(database: str, name: str) -> CallerError:
    return table_error(TableStatus.TABLE_NOT_EXIST, f"alert '{database}.{name}' does not exist: see SHOW ALERTS")


def unknown_column(name: str, advice: str = "") -> CallerError:
    return table_error(TableStatus.COLUMN_NOT_EXIST, _with_advice(f"column '{name}' does not exist", advice))


def _with_advice(message: str, advice: str) -> str:
    return f"{message}: {advice}" if advice else message


def colliding_rows(count: int, advice: str = "add a tag that tells them apart") -> CallerError:
    return semantic_error(
        f"{count} of the rows would overwrite a value whose time differs only below the cluster's timestamp_precision, "
        f"so only the other rows are stored: {advice}, or round the times to overwrite",
        "22008",
    )


def expired_row(table_name: str) -> CallerError:
    text = f"the time is older than the TTL of {table_name} allows: leave out such rows, or raise the TTL"
    return semantic_error(text, "23514")


def with_collisions(error: CallerError | None, collisions: CallerError) -> CallerError:
    """Return one error for a statement that has colliding rows, and possibly an error of its other rows."""
    if error is None:
        return collisions
    if outcome_of(error).is_final and error.code is not Status.NO_PERMISSION:
        message = f"{error.message}. Also, {collisions.message}"
        return CallerError(error.code, message, error.parts, detailed_code=error.detailed_code)
    return error  # the collisions are reported when the statement is sent again


def check_computed_size(size: int) -> None:
    """Refuse a VALUES list whose expressions have returned this many bytes, if that exceeds the limit."""
    if size > COMPUTED_BYTES_MAX:
        raise limit_exceeded(
            f"the expressions in VALUES return more than {COMPUTED_BYTES_MAX // MIB} MiB: send fewer rows"
        )
