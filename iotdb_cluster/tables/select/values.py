"""Typed expressions in DuckDB's SQL, and the implicit conversions between their types.

Generated SQL follows three rules on which the translator relies. Every column of a statement has a unique name `c<n>`.
Every other expression is enclosed in parentheses. Strings are written in upper-case hexadecimal digits.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import date
from typing import Any, TypeAlias

from iotdb_cluster.common.columns import ClientType
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.select.errors import too_complex

SQL_CHARS_MAX = 2 * MIB  # of generated SQL; some translations repeat their arguments, so nesting multiplies the size

BOOLEAN, INT32, INT64, FLOAT, DOUBLE, TEXT, TIMESTAMP, DATE, BLOB, STRING = ClientType
Type: TypeAlias = ClientType | None  # None is the type of the literal NULL
INTEGERS = (INT32, INT64)
FLOATS = (FLOAT, DOUBLE)
NUMBERS = (*INTEGERS, *FLOATS)
TEXTS = (TEXT, STRING)
SQL_TYPES: dict[Type, str] = {
    **{kind: kind.name for kind in (BOOLEAN, FLOAT, DOUBLE, DATE, BLOB)},
    INT32: "INTEGER",
    INT64: "BIGINT",
    TIMESTAMP: "BIGINT",
    TEXT: "VARCHAR",
    STRING: "VARCHAR",
    None: "VARCHAR",
}
_WORD_CHARACTER = re.compile(r"\w")
_NAME = re.compile(r"\bc[0-9]+\b")


@dataclass(frozen=True, slots=True)
class Facts:
    """What holds for every row on which a condition is true, by column name.

    `ranges` are inclusive. `exact`: the ranges and choices are also sufficient. `equal` are two equal columns.
    `bounds` are inclusive limits of numeric columns, which may be wider than the condition's.
    """

    ranges: Mapping[str, tuple[int, int]] = field(default_factory=dict)
    choices: Mapping[str, frozenset[str]] = field(default_factory=dict)
    exact: bool = False
    equal: tuple[str, str] | None = None
    bounds: Mapping[str, tuple[float, float]] = field(default_factory=dict)


NO_FACTS = Facts()


@dataclass(frozen=True, slots=True)
class Value:
    """An expression. `constant` is its value if known and not null; `months` is the calendar part of a duration."""

    sql: str
    type: Type
    constant: Any = None
    facts: Facts = NO_FACTS
    months: int = 0

    def __post_init__(self) -> None:
        if len(self.sql) > SQL_CHARS_MAX:
            raise too_complex()

    @property
    def is_column(self) -> bool:
        return self.sql[0] == "c"


NULL = Value("(NULL)", None)


def computed(sql: str, kind: Type, facts: Facts = NO_FACTS) -> Value:
    return Value(f"({sql})", kind, facts=facts)


def text_sql(text: str) -> str:
    return f"decode(unhex('{text.encode(errors='replace').hex().upper()}'))"


def constant(value: bool | int | float | str | bytes | date, kind: ClientType) -> Value:
    if isinstance(value, str):
        sql = text_sql(value)
    elif isinstance(value, bytes):
        sql = f"unhex('{value.hex().upper()}')"
    else:
        sql = f"CAST('{value}' AS {SQL_TYPES[kind]})"
    return Value(f"({sql})", kind, value)


def fits(number: int, kind: ClientType) -> bool:
    limit = 1 << (31 if kind is INT32 else 63)
    return -limit <= number < limit


def failure(message: str, shown: str = "") -> str:
    """Return SQL that fails the query with status 701, a message of ours and the start of the string `shown`."""
    return f"error({text_sql(f'iotdb: {message}')}" + (f" || left({shown}, 100))" if shown else ")")


def type_name(kind: Type) -> str:
    return "NULL" if kind is None else kind.name


def common_type(kinds: Iterable[Type], context: str) -> Type:
    """Return the type to which all these types convert implicitly. Raises CallerError if there is none."""
    distinct = {kind for kind in kinds if kind is not None}
    if len(distinct) <= 1:
        return next(iter(distinct), None)
    if distinct <= {*TEXTS}:
        return STRING
    if distinct <= {*INTEGERS, TIMESTAMP}:
        return max(distinct)
    if distinct <= {*NUMBERS, TIMESTAMP}:
        return DOUBLE if TIMESTAMP in distinct else max(distinct)
    raise semantic_error(f"{context} cannot combine {' and '.join(kind.name for kind in sorted(distinct))}: use CAST")


def widened(value: Value, kind: Type) -> Value:
    """Convert a value to a type that `common_type` has returned for it."""
    if value.type is kind or kind is None:
        return value
    if value.type is not None and SQL_TYPES[value.type] == SQL_TYPES[kind]:
        return Value(value.sql, kind, value.constant)
    if isinstance(value.constant, int) and kind not in FLOATS:
        return constant(value.constant, kind)
    source = "NULL" if value.type is None else value.sql
    return computed(f"CAST({source} AS {SQL_TYPES[kind]})", kind)


def unified(values: Sequence[Value], context: str) -> list[Value]:
    kind = common_type((value.type for value in values), context)
    return [widened(value, kind) for value in values]


def condition(value: Value, context: str) -> Value:
    if value.type not in (BOOLEAN, None):
        raise semantic_error(f"{context} needs a BOOLEAN, not {type_name(value.type)}")
    return widened(value, BOOLEAN)


def names_in(sql: str) -> list[str]:
    """Return the column names in generated SQL, with repetitions."""
    return _NAME.findall(sql)


def substituted(sql: str, names: Mapping[str, str]) -> str:
    """Replace each expression that is a key of `names` with the column that holds its value."""
    for expression in sorted(names, key=len, reverse=True):
        if expression[0] == "(" and expression in sql:
            sql = _replaced(sql, expression, names[expression])
    return _NAME.sub(lambda name: names.get(name[0], name[0]), sql)


def _replaced(sql: str, expression: str, name: str) -> str:
    """Replace a parenthesized expression. A pattern would be compiled for each query, since it contains literals."""
    pieces: list[str] = []
    copied = start = 0
    while (start := sql.find(expression, start)) >= 0:
        if start and _WORD_CHARACTER.match(sql, start - 1):  # the parenthesis opens the arguments of a function
            start += 1
        else:
            pieces += sql[copied:start], name
            copied = start = start + len(expression)
    return "".join((*pieces, sql[copied:]))
