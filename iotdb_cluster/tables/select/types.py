"""The types of expressions, and which of them convert to each other implicitly."""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum, auto
from typing import TypeAlias

from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables.errors import semantic_error


class QueryType(Enum):
    """A type that exists only inside a query."""

    DURATION = auto()  # in the cluster's timestamp unit


BOOLEAN, INT32, INT64, FLOAT, DOUBLE, TEXT, TIMESTAMP, DATE, BLOB, STRING = ClientType
DURATION = QueryType.DURATION
Type: TypeAlias = ClientType | QueryType | None  # None is the type of the literal NULL
INTEGERS = (INT32, INT64)
FLOATS = (FLOAT, DOUBLE)
NUMBERS = (*INTEGERS, *FLOATS)
STRING_TYPES = (TEXT, STRING)
# What is accepted where a time, a duration or an amount is expected.
AS_TIME = (TIMESTAMP, *INTEGERS, DURATION)  # numbers and durations count from the epoch
AS_DURATION = (DURATION, *INTEGERS)
AS_NUMBER = (*NUMBERS, DURATION)
SQL_TYPES: dict[Type, str] = {
    **{kind: kind.name for kind in (BOOLEAN, FLOAT, DOUBLE, DATE, BLOB)},
    **dict.fromkeys((INT64, DURATION, TIMESTAMP), "BIGINT"),
    **dict.fromkeys((*STRING_TYPES, None), "VARCHAR"),
    INT32: "INTEGER",
}
_WIDENING = (INT32, INT64, DURATION, TIMESTAMP, FLOAT, DOUBLE)


def client_type(kind: Type) -> ClientType:
    """Return the type that a client sees."""
    return kind if isinstance(kind, ClientType) else STRING if kind is None else INT64


def type_name(kind: Type) -> str:
    return "NULL" if kind is None else kind.name


def fits(number: int, kind: Type) -> bool:
    limit = 1 << (31 if kind is INT32 else 63)
    return -limit <= number < limit


def common_type(kinds: Iterable[Type], context: str) -> Type:
    """Return the type to which all these types convert implicitly. Raises CallerError if there is none."""
    distinct = {kind for kind in kinds if kind is not None}
    if len(distinct) <= 1:
        return next(iter(distinct), None)
    if distinct <= {*STRING_TYPES}:
        return STRING
    if distinct <= {*_WIDENING}:
        widest = max(distinct, key=_WIDENING.index)
        return DOUBLE if widest is FLOAT and TIMESTAMP in distinct else widest
    raise semantic_error(f"{context} cannot combine {' and '.join(sorted(map(type_name, distinct)))}: use CAST")
