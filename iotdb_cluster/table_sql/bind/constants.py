"""Converts the literals of a statement to values."""

from __future__ import annotations

import re
from dataclasses import replace

from sqlglot import exp

from iotdb_cluster.common.limits import KIB
from iotdb_cluster.sql.times import duration_of, integer_of
from iotdb_cluster.table_sql.bind.parameters import resolved_literal
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.errors import shorten
from iotdb_cluster.table_sql.expressions.casts import coerce_to_time
from iotdb_cluster.table_sql.expressions.types import (
    BLOB,
    BOOLEAN,
    DATE,
    DOUBLE,
    DURATION,
    FLOAT,
    INT32,
    INT64,
    STRING,
    TIMESTAMP,
    fits,
)
from iotdb_cluster.table_sql.expressions.values import NULL, SqlValue, constant
from iotdb_cluster.table_sql.expressions.variables import assume, derive, pinned
from iotdb_cluster.table_sql.parse.literals import LiteralToken, string_content
from iotdb_cluster.tables.ambiguous_dates import may_be_arithmetic
from iotdb_cluster.tables.errors import semantic_error, syntax_error

LITERAL_CHARS_MAX = 64 * KIB


def literal_of(node: exp.Expr, workspace: Workspace) -> LiteralToken | None:
    if not isinstance(node, exp.Literal):
        return None
    return resolved_literal(workspace.statement.literals[int(node.name)], workspace)


def literal_value(literal: LiteralToken, workspace: Workspace, sign: str = "") -> SqlValue:
    literal = resolved_literal(literal, workspace)
    kind, source, _ = literal
    if assume(lambda text: len(text) > LITERAL_CHARS_MAX, source):
        raise semantic_error(f"a literal in a query may have at most {LITERAL_CHARS_MAX} characters")
    if kind in ("null", "boolean"):
        return NULL if kind == "null" else constant(literal.text == "true", BOOLEAN)
    if kind in ("integer", "negative"):
        if (integer := integer_value(literal, sign)) is None:
            raise semantic_error(f"{shorten(literal.text)} is out of the range of INT64")
        return integer
    if kind in ("decimal", "float"):
        return constant(derive(float, source), DOUBLE if kind == "decimal" else FLOAT)
    if kind == "time":
        time = constant(derive(workspace.calendar.parse, source), TIMESTAMP)
        return replace(time, ambiguous_text=literal.text) if assume(may_be_arithmetic, source) else time
    if kind == "duration":
        duration = duration_of(literal.text, workspace.calendar.precision, calendar_years=True)
        return replace(constant(duration.fixed, DURATION), months=duration.months)
    content = derive(string_content, source)
    if kind == "blob":
        digits = "".join(pinned(content).split())
        if len(digits) % 2 or not re.fullmatch("[0-9a-fA-F]*", digits):
            raise syntax_error(f"{shorten(literal.text)} is not a BLOB: write two hexadecimal digits for each byte")
        return constant(bytes.fromhex(digits), BLOB)
    value = constant(content, STRING)
    if kind == "string":
        return value
    return coerce_to_time(
        value, assume(lambda text: DATE if text[0] in "dD" else TIMESTAMP, source), workspace.calendar
    )


def integer_value(literal: LiteralToken, sign: str) -> SqlValue | None:
    """Return an integer literal as an INT32 or else an INT64, or None if it fits neither."""
    number = derive(lambda digits: integer_of(sign + digits) or 0, literal.source)
    kind = assume(lambda value: INT32 if fits(value, INT32) else INT64 if fits(value, INT64) else None, number)
    return None if kind is None else constant(number, kind)


def integer_literal(node: exp.Expr, workspace: Workspace) -> int | None:
    """Return the value of an unsigned integer literal, or None for any other expression."""
    literal = literal_of(node, workspace)
    return integer_of(literal.text) if literal is not None and literal.kind == "integer" else None


def position_literal(node: exp.Expr, workspace: Workspace) -> int | None:
    """Return the select list position that a sort or group key denotes, or None if the key is an expression."""
    if not workspace.dialect.clauses.constant_keys_are_positions:
        is_parameter = (
            isinstance(node, exp.Literal) and workspace.statement.literals[int(node.name)].kind == "parameter"
        )
        return None if is_parameter else integer_literal(node, workspace)
    sign = 1
    while isinstance(node, exp.Paren | exp.Neg):
        node, sign = node.this, -sign if isinstance(node, exp.Neg) else sign
    if (number := integer_literal(node, workspace)) is not None:
        return sign * number
    literal = literal_of(node, workspace)
    if isinstance(node, exp.Null | exp.Boolean) or (literal is not None and literal.kind != "parameter"):
        raise syntax_error("a constant in ORDER BY or GROUP BY must be a position: put names in double quotes")
    return None


def position(number: int, count: int, clause: str) -> int:
    """Convert a 1-based select list position, as in ORDER BY 2, to an index. Raise if it is out of range."""
    if not 1 <= number <= count:
        raise semantic_error(
            f"{clause} position {number} is not in the select list, which has {count} columns", "42P10"
        )
    return number - 1
