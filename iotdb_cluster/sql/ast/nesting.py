"""Keeps expression trees shallow and small enough for the recursive code that compiles them."""

from __future__ import annotations

from collections.abc import Iterable

from iotdb_cluster.common.limits import EXPRESSION_DEPTH_MAX, STATEMENT_TOKENS_MAX
from iotdb_cluster.sql.ast.expressions import Binary, Expression, children_of
from iotdb_cluster.sql.times import semantic_error, too_deep

LINEAR_TERMS_MAX = 16  # a longer chain of AND or of OR is balanced
NODES_MAX = 2 * STATEMENT_TOKENS_MAX  # only `CASE x WHEN` repeats a subtree, and nesting it is exponential


def extend_chain(op: str, left: Expression, right: Expression) -> Binary:
    """Return `left op right` for an associative operator, so that a chain of n terms has depth O(log n).

    After its first terms the chain works like a binary counter: neighbouring subtrees of equal height are merged.
    """
    head, tail = left, right
    while isinstance(head, Binary) and _height(op, head, "left") >= LINEAR_TERMS_MAX:
        previous: Expression = head.right
        if _height(op, previous, "right") != _height(op, tail, "right"):
            break
        head, tail = head.left, Binary(op, previous, tail)
    return Binary(op, head, tail)


def _height(op: str, node: Expression, side: str) -> int:
    """Count the consecutive `op` nodes down one side of a tree, up to `LINEAR_TERMS_MAX`."""
    height = 0
    while isinstance(node, Binary) and node.op == op and height < LINEAR_TERMS_MAX:
        node, height = getattr(node, side), height + 1
    return height


def check_nesting(expressions: Iterable[Expression]) -> None:
    """Raise CallerError if an expression is too deep, or if they have too many nodes together."""
    level, nodes = list(expressions), 0
    for _ in range(EXPRESSION_DEPTH_MAX):
        below: list[Expression] = []
        for node in level:
            below += children_of(node)
            if nodes + len(below) > NODES_MAX:
                raise semantic_error(f"the statement expands to more than {NODES_MAX} terms: nest fewer CASE operands")
        if not below:
            return
        level, nodes = below, nodes + len(below)
    raise too_deep()
