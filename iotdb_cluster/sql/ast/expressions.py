"""Expressions of SELECT, WHERE, HAVING and ORDER BY as frozen values.

A `Path` holds a suffix path, or a full one in WHERE, in the form of `schema.paths` and with the wildcards of
`schema.globs`. The class names are sent to data groups as part of serialized expressions.
"""

from __future__ import annotations

from enum import Enum

import msgspec


class ConstantKind(Enum):
    """The syntactic kind of a literal."""

    NUMBER = "number"  # `text` as written, with its sign
    STRING = "string"  # `text` without quotes
    BOOLEAN = "boolean"
    NULL = "null"
    BINARY = "binary"  # `text` is X'0aff', as written
    TIME = "time"  # `text` is the int64 in the server's precision


class Constant(msgspec.Struct, frozen=True, omit_defaults=True, repr_omit_defaults=True):
    """A literal, kept as text."""

    kind: ConstantKind
    text: str
    remainder_ns: int = 0  # the part of a date that is below the cluster's precision


class Path(msgspec.Struct, frozen=True):
    """A path or pattern that refers to series."""

    text: str


class TimeOperand(msgspec.Struct, frozen=True):
    """The keyword `time`, which refers to a row's timestamp."""


class Unary(msgspec.Struct, frozen=True):
    """A unary operation: `op` is - (negation) or ! (NOT)."""

    op: str
    child: Expression


class Binary(msgspec.Struct, frozen=True):
    """A binary operation: `op` is one of + - * / % = != < <= > >= & (AND) and | (OR)."""

    op: str
    left: Expression
    right: Expression


class Between(msgspec.Struct, frozen=True):
    """The test `child [NOT] BETWEEN low AND high`."""

    child: Expression
    low: Expression
    high: Expression
    negated: bool


class Member(msgspec.Struct, frozen=True):
    """The test `child [NOT] IN (values)`."""

    child: Expression
    values: tuple[Constant, ...]
    negated: bool


class IsNull(msgspec.Struct, frozen=True):
    """The test `child IS [NOT] NULL`."""

    child: Expression
    negated: bool


class Match(msgspec.Struct, frozen=True):
    """The test `child [NOT] LIKE 'pattern' [ESCAPE 'c']`, or REGEXP if `like` is false."""

    child: Expression
    pattern: str
    like: bool
    negated: bool
    escape: str | None = None


class Case(msgspec.Struct, frozen=True):
    """A CASE expression with (condition, result) branches. The parser rewrites `CASE x WHEN v` to `WHEN x = v`."""

    branches: tuple[tuple[Expression, Expression], ...]
    otherwise: Expression | None


class Cast(msgspec.Struct, frozen=True):
    """A CAST to `type`, as written. `function_name` is set if it was written as a call with the attribute "type"."""

    child: Expression
    type: str
    function_name: str = ""


class Call(msgspec.Struct, frozen=True):
    """A function call, with its name as written and its quoted 'key'='value' attributes.

    `uses_keywords` marks the form SUBSTRING(x FROM 1 FOR 2).
    """

    name: str
    arguments: tuple[Expression, ...]
    attributes: tuple[tuple[str, str], ...] = ()
    uses_keywords: bool = False


class Untyped(msgspec.Struct, frozen=True):
    """Marks a WHERE condition whose literals take the types of its series. The planner adds it for older dialects."""

    child: Expression


Expression = (
    Constant | Path | TimeOperand | Unary | Binary | Between | Member | IsNull | Match | Case | Cast | Call | Untyped
)


def children_of(node: Expression) -> tuple[Expression, ...]:
    """Return the direct subexpressions of an expression, in the order written."""
    if isinstance(node, Constant | Path | TimeOperand):
        return ()
    match node:
        case Binary(_, left, right):
            return left, right
        case Unary(_, child) | Member(child) | IsNull(child) | Match(child) | Cast(child) | Untyped(child):
            return (child,)
        case Between(child, low, high):
            return child, low, high
        case Case(branches, otherwise):
            pairs = tuple(part for branch in branches for part in branch)
            return pairs if otherwise is None else (*pairs, otherwise)
    return node.arguments


def paths_of(node: Expression) -> tuple[str, ...]:
    """Return the distinct paths in an expression, in the order written."""
    if isinstance(node, Path):
        return (node.text,)
    return tuple(dict.fromkeys(path for child in children_of(node) for path in paths_of(child)))


def has_paths(node: Expression) -> bool:
    if type(node) is Binary:
        return has_paths(node.left) or has_paths(node.right)
    if type(node) in (Constant, TimeOperand):
        return False
    return isinstance(node, Path) or any(map(has_paths, children_of(node)))


def reads_time(node: Expression) -> bool:
    """Return whether an expression refers to the time column."""
    return isinstance(node, TimeOperand) or any(map(reads_time, children_of(node)))
