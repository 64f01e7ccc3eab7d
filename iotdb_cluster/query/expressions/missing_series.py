"""Simplifies conditions that refer to missing series, which count as null in every row."""

from __future__ import annotations

from collections.abc import Callable

from iotdb_cluster.sql.ast.expressions import (
    Binary,
    Constant,
    ConstantKind,
    Expression,
    IsNull,
    Unary,
    Untyped,
    paths_of,
)

ALWAYS = Constant(ConstantKind.BOOLEAN, "true")


def simplify_condition(condition: Expression, exists: Callable[[str], bool]) -> Expression | None:
    """Remove tests of missing series from a condition. Return `ALWAYS` if it always holds, None if it never does."""
    if isinstance(condition, Untyped):  # its tests of missing series compile to null
        return condition
    absent = frozenset(path for path in paths_of(condition) if not exists(path))
    return _simplify(condition, absent) if absent else condition


def _simplify(node: Expression, absent: frozenset[str]) -> Expression | None:
    match node:
        case Binary("&" | "|" as op, left, right):
            a, b = _simplify(left, absent), _simplify(right, absent)
            if op == "&":
                return None if a is None or b is None else b if a == ALWAYS else a if b == ALWAYS else Binary(op, a, b)
            return ALWAYS if ALWAYS in (a, b) else b if a is None else a if b is None else Binary(op, a, b)
        case Unary("!", Binary("&" | "|" as op, left, right)):
            return _simplify(Binary("|" if op == "&" else "&", Unary("!", left), Unary("!", right)), absent)
        case Unary("!", Unary("!", child)):
            return _simplify(child, absent)
        case Unary("!", IsNull(child, negated)):
            return _simplify(IsNull(child, not negated), absent)
    if absent.isdisjoint(paths_of(node)):
        return node
    return ALWAYS if isinstance(node, IsNull) and not node.negated else None
