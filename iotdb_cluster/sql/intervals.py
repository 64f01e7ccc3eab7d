"""Extracts the time intervals from a condition."""

from __future__ import annotations

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.time_ranges import ALL_TIME, Intervals, complement, intersect, unite
from iotdb_cluster.sql.ast.expressions import (
    Between,
    Binary,
    Constant,
    ConstantKind,
    Expression,
    Member,
    TimeOperand,
    Unary,
    Untyped,
)
from iotdb_cluster.sql.times import integer_of

_REVERSED = {"<": ">", "<=": ">=", ">": "<", ">=": "<=", "=": "=", "!=": "!="}


def _timestamp(node: Expression) -> int | None:
    if isinstance(node, Constant) and node.kind in (ConstantKind.NUMBER, ConstantKind.TIME):
        time = integer_of(node.text)
        return time if time is not None and INT64_MIN <= time <= INT64_MAX else None
    return None


def _comparison_intervals(op: str, time: int) -> Intervals:
    """Return the intervals of the timestamps t for which `t op time` holds."""
    if op == "=":
        return ((time, time),)
    if op == "!=":
        return complement(((time, time),))
    if op in ("<", "<="):
        high = time - (op == "<")
        return ((INT64_MIN, high),) if high >= INT64_MIN else ()
    low = time + (op == ">")
    return ((low, INT64_MAX),) if low <= INT64_MAX else ()


def time_intervals_of(node: Expression | None) -> tuple[Intervals, bool]:
    """Return (the intervals in which a condition can hold, whether they are equivalent to the whole condition)."""
    match node:
        case Binary(op, TimeOperand(), right) if op in _REVERSED and (time := _timestamp(right)) is not None:
            return _comparison_intervals(op, time), True
        case Binary("&" | "|" as op, left, right):
            (a, a_exact), (b, b_exact) = time_intervals_of(left), time_intervals_of(right)
            return (intersect([a, b]) if op == "&" else unite([a, b])), a_exact and b_exact
        case Constant(ConstantKind.BOOLEAN, text):
            return (ALL_TIME if text.lower() == "true" else ()), True
        case Untyped(child):
            return time_intervals_of(child)
        case Unary("!", child):
            inside, exact = time_intervals_of(child)
            return (complement(inside), True) if exact else (ALL_TIME, False)
        case Binary(op, left, TimeOperand()) if op in _REVERSED and (time := _timestamp(left)) is not None:
            return _comparison_intervals(_REVERSED[op], time), True
        case Between(TimeOperand(), low, high, negated):
            first, last = _timestamp(low), _timestamp(high)
            if first is not None and last is not None:
                inside = ((first, last),) if first <= last else ()
                return (complement(inside) if negated else inside), True
        case Member(TimeOperand(), constants, negated):
            times = [_timestamp(constant) for constant in constants]
            if None not in times:
                inside = unite([((time, time),) for time in times if time is not None])
                return (complement(inside) if negated else inside), True
    return ALL_TIME, node is None
