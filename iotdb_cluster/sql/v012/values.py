"""The grammar rules of paths, constants and conditions."""

from __future__ import annotations

from functools import partial, reduce

import msgspec
from lark.lexer import Token

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.sql.ast.expressions import (
    Binary,
    Constant,
    ConstantKind,
    Expression,
    Match,
    Member,
    Path,
    TimeOperand,
    Unary,
)
from iotdb_cluster.sql.ast.nesting import extend_chain
from iotdb_cluster.sql.ast.statements import Duration
from iotdb_cluster.sql.source import SOURCE
from iotdb_cluster.sql.times import duration_of, int64_of, remainder_of, semantic_error, time_of

Pair = tuple[str, str]
_OPERATORS = {"EQ": "=", "NE": "!=", "GT": ">", "GE": ">=", "LT": "<", "LE": "<="}
_TIME_NAMES = ("time", "timestamp")


class V012Literal(msgspec.Struct, frozen=True):
    """A constant as it was written, with the sign of a number and the quotes of a string; a date as its int64."""

    kind: ConstantKind
    text: str

    @property
    def unquoted(self) -> str:
        return plain_string(self.text) if self.kind is ConstantKind.STRING else self.text


class IndexPredicate:
    """A marker for a WHERE clause that needs an index, which this server does not support."""


def plain_string(token: str) -> str:
    """Remove a string literal's outer quotes, leaving backslashes unchanged."""
    return str(token)[1:-1]


def plan_error_text(text: str) -> str:
    """Add the prefix of 0.12's planning errors to a message."""
    return f"Error occurred in query process: {text}"


class ValueRules:
    """The 0.12 grammar rules of paths, times, constants and conditions."""

    # --- paths
    def prefix_path(self, *nodes: str) -> str:
        return ".".join(nodes)

    def suffix_path(self, *nodes: str) -> str:
        return ".".join(nodes)

    def prefix_node(self, *parts: str) -> str:
        return "".join(parts)

    negative_node = date_node = now_text = date_shift = bracket_node = prefix_node

    # --- times
    def date_shift_value(self, sign: Token, duration: Duration) -> int:
        return duration.total if sign.type == "PLUS" else -duration.total

    def date_point(self, token: Token) -> int:
        source = SOURCE.get()
        if token.type == "NOW":
            source.used_now = True
            return source.context.now
        source.used_zone = True
        return time_of(str(token), source.context)

    def date_expression(self, base: int, *shifts: int) -> int:
        time = base + sum(shifts)
        return int64_of(str(time))

    def duration(self, token: Token) -> Duration:
        return duration_of(str(token), SOURCE.get().context.precision)

    def time_value(self, value: int | Token) -> int:
        return value if isinstance(value, int) else int64_of(value)

    def insert_time(self, token: Token) -> tuple[int, int]:
        """Return the time of a row, and the nanoseconds that were cut off."""
        time = int64_of(token) if token.type == "INT" else self.date_point(token)
        return time, remainder_of(token, SOURCE.get().context.precision)

    # --- constants
    def date_literal(self, time: int) -> V012Literal:
        return V012Literal(ConstantKind.TIME, str(time))

    def int_literal(self, *parts: str) -> V012Literal:
        return V012Literal(ConstantKind.NUMBER, "".join(map(str, parts)))

    real_literal = nan_literal = int_literal

    def string_literal(self, token: Token) -> V012Literal:
        return V012Literal(ConstantKind.STRING, str(token))

    def boolean_literal(self, token: str) -> V012Literal:
        return V012Literal(ConstantKind.BOOLEAN, token)

    def true(self, token: Token) -> str:
        return str(token)

    false = true

    def string(self, token: Token) -> str:
        return plain_string(token)

    def property(self, name: Token, _equals: Token, value: str | V012Literal) -> Pair:
        return str(name), value.unquoted if isinstance(value, V012Literal) else str(value)

    def properties(self, *pairs: Pair) -> tuple[Pair, ...]:
        return pairs

    def string_pair(self, name: str, _equals: Token, value: str) -> Pair:
        return name, value

    def privileges(self, *names: str) -> tuple[str, ...]:
        return names

    def paths(self, *paths: str) -> tuple[str, ...]:
        return paths

    # --- conditions
    def any_of(self, *children: Expression) -> Expression:
        return reduce(partial(extend_chain, "|"), children)

    def all_of(self, *children: Expression) -> Expression:
        return reduce(partial(extend_chain, "&"), children)

    def negation(self, child: Expression) -> Unary:
        return Unary("!", child)

    def comparison(self, path: str, operator: Token, literal: V012Literal) -> Binary:
        return Binary(_OPERATORS[operator.type], _operand(path), _comparison_constant(path, literal))

    def negated(self, _token: Token) -> bool:
        return True

    def membership(self, path: str, *rest: bool | V012Literal) -> Member:
        constants = tuple(_comparison_constant(path, literal) for literal in rest if isinstance(literal, V012Literal))
        return Member(_operand(path), constants, negated=len(constants) < len(rest))

    def like(self, path: str, pattern: V012Literal, *, like: bool = True) -> Match:
        if not pattern.text.startswith("'"):
            message = f"Unsupported type: [{pattern.text}]. Please use single quotation marks"
            raise CallerError(Status.QUERY_PROCESS_ERROR, plan_error_text(message))
        return Match(Path(path), pattern.unquoted, like, negated=False)

    def regexp(self, path: str, pattern: V012Literal) -> Match:
        return self.like(path, pattern, like=False)

    def index_predicate(self, *_parts: object) -> IndexPredicate:
        return IndexPredicate()

    def where(self, condition: Expression | IndexPredicate) -> dict[str, object]:
        return {"where": condition}


def _operand(path: str) -> Expression:
    return TimeOperand() if path.lower() in _TIME_NAMES else Path(path)


def _comparison_constant(path: str, literal: V012Literal) -> Constant:
    if path.lower() not in _TIME_NAMES:
        if literal.kind is ConstantKind.TIME:
            raise semantic_error(f"Unsupported type: [{path}]. Date can only be used to time")
    elif literal.text.removeprefix("-").isdecimal():
        int64_of(literal.text)
    else:
        raise semantic_error(f"Unsupported type: [{literal.text}]. Time can only be an integer or a date")
    return Constant(literal.kind, literal.unquoted)
