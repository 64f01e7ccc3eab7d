"""The types of expressions, and which of them convert to each other implicitly."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum, auto
from typing import ClassVar, NamedTuple

from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables.errors import semantic_error


class QueryType(Enum):
    """A type that exists only inside a query."""

    DURATION = auto()  # in the cluster's timestamp unit
    INTERVAL = auto()
    MICRO_TIMESTAMP = auto()  # a TIMESTAMP in microseconds, whatever the cluster's unit
    LOCAL_TIMESTAMP = auto()  # wall-clock microseconds since 1970
    TIME_OF_DAY = auto()  # microseconds since midnight
    NUMERIC = auto()  # a decimal number of any size and scale, as a string; see `postgres.numerics`
    INT16 = auto()
    OID = auto()
    NAME = auto()
    CHAR = auto()
    VARCHAR = auto()
    JSON = auto()
    JSONB = auto()
    JSON_ROW = auto()  # the JSON of a whole row, as the argument of a function such as json_agg
    REGCLASS = auto()
    REGNAMESPACE = auto()
    REGOPERATOR = auto()
    REGPROC = auto()
    REGPROCEDURE = auto()
    REGROLE = auto()
    REGTYPE = auto()
    INDEXED_ELEMENT = auto()  # a row of information_schema._pg_expandarray


@dataclass(frozen=True, slots=True)
class DecimalType:
    """The type of decimal numbers of up to `DECIMAL_DIGITS` digits that all have the same scale."""

    scale: int
    name: ClassVar[str] = "NUMERIC"


@dataclass(frozen=True, slots=True)
class ArrayType:
    """The type of one-dimensional arrays."""

    element: Type

    @property
    def name(self) -> str:
        return f"{type_name(self.element)}[]"


class Interval(NamedTuple):
    """The value of a constant INTERVAL."""

    months: int
    days: int
    micros: int


BOOLEAN, INT32, INT64, FLOAT, DOUBLE, TEXT, TIMESTAMP, DATE, BLOB, STRING = ClientType
DURATION = QueryType.DURATION
INTERVAL, TIME_OF_DAY = QueryType.INTERVAL, QueryType.TIME_OF_DAY
MICRO_TIMESTAMP, LOCAL_TIMESTAMP = QueryType.MICRO_TIMESTAMP, QueryType.LOCAL_TIMESTAMP
NUMERIC, INT16, OID = QueryType.NUMERIC, QueryType.INT16, QueryType.OID
NAME, CHAR, VARCHAR = QueryType.NAME, QueryType.CHAR, QueryType.VARCHAR
JSON, JSONB, JSON_ROW = QueryType.JSON, QueryType.JSONB, QueryType.JSON_ROW
JSON_TYPES = (JSON, JSONB)
INDEXED_ELEMENT = QueryType.INDEXED_ELEMENT
OBJECT_TYPES = (
    QueryType.REGCLASS,
    QueryType.REGNAMESPACE,
    QueryType.REGOPERATOR,
    QueryType.REGPROC,
    QueryType.REGPROCEDURE,
    QueryType.REGROLE,
    QueryType.REGTYPE,
)
type Type = ClientType | QueryType | DecimalType | ArrayType | None  # None is the type of the literal NULL
DECIMAL_DIGITS = 38
INSTANTS = (TIMESTAMP, MICRO_TIMESTAMP)
INTEGERS = (INT32, INT64)
WHOLE_NUMBERS = (INT16, *INTEGERS, DURATION, *INSTANTS, LOCAL_TIMESTAMP)  # the types that DuckDB holds as integers
FLOATS = (FLOAT, DOUBLE)
NUMBERS = (*INTEGERS, *FLOATS)
POSTGRES_STRINGS = (NAME, CHAR, VARCHAR)
STRING_TYPES = (TEXT, STRING, *POSTGRES_STRINGS)
# What is accepted where a time, a duration or an amount is expected.
AS_TIME = (TIMESTAMP, *INTEGERS, DURATION)  # numbers and durations count from the epoch
AS_DURATION = (DURATION, *INTEGERS)
AS_NUMBER = (*NUMBERS, DURATION)


class _SqlTypes(dict[Type, str]):
    """DuckDB's name for each type."""

    def __missing__(self, kind: DecimalType | ArrayType) -> str:
        return f"{self[kind.element]}[]" if isinstance(kind, ArrayType) else f"DECIMAL({DECIMAL_DIGITS}, {kind.scale})"


_PLAIN_SQL_TYPES: dict[Type, str] = {
    **{kind: kind.name for kind in (BOOLEAN, FLOAT, DOUBLE, DATE, BLOB, INTERVAL)},
    **dict.fromkeys((INT64, DURATION, *INSTANTS, LOCAL_TIMESTAMP, TIME_OF_DAY, OID, *OBJECT_TYPES), "BIGINT"),
    **dict.fromkeys((*STRING_TYPES, *JSON_TYPES, JSON_ROW, NUMERIC, None), "VARCHAR"),
    INT32: "INTEGER",
    INT16: "SMALLINT",
    INDEXED_ELEMENT: "STRUCT(x SMALLINT, n INTEGER)",
}
SQL_TYPES = _SqlTypes(_PLAIN_SQL_TYPES)
_WIDENING = (INT32, INT64, DURATION, TIMESTAMP, FLOAT, DOUBLE)


def client_type(kind: Type) -> ClientType:
    """Return the type that a client sees."""
    return kind if isinstance(kind, ClientType) else STRING if SQL_TYPES[kind] == "VARCHAR" else INT64


def is_numeric(kind: Type) -> bool:
    """Return whether a type is one of the forms of PostgreSQL's numeric."""
    return kind is NUMERIC or isinstance(kind, DecimalType)


def type_name(kind: Type) -> str:
    return "NULL" if kind is None else kind.name


def fits(number: int, kind: Type) -> bool:
    limit = 1 << (31 if kind is INT32 else 15 if kind is INT16 else 63)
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
