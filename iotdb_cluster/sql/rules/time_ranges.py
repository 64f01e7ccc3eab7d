"""Converts a condition on time, as in SHOW and COUNT, to time ranges."""

from __future__ import annotations

import re
from typing import TypeAlias

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.sql.ast.expressions import (
    Between,
    Binary,
    Constant,
    ConstantKind,
    Expression,
    Member,
    TimeOperand,
    Unary,
)
from iotdb_cluster.sql.times import int64_of

Ranges: TypeAlias = tuple[tuple[int, int], ...]  # ascending and apart; both ends belong to each

_MIRRORED = {"<": ">", "<=": ">=", ">": "<", ">=": "<="}


def _joined(ranges: list[tuple[int, int]]) -> Ranges:
    """Those that overlap or touch become one."""
    found: list[tuple[int, int]] = []
    for low, high in sorted(one for one in ranges if one[0] <= one[1]):
        if found and low <= found[-1][1] + 1:
            found[-1] = found[-1][0], max(found[-1][1], high)
        else:
            found.append((low, high))
    return tuple(found)


def _moment(expression: Expression) -> int | None:
    if isinstance(expression, Constant) and expression.kind in (ConstantKind.NUMBER, ConstantKind.TIME):
        return int64_of(expression.text) if re.fullmatch(r"[+-]?[0-9]+", expression.text) else None
    return None


def time_ranges(condition: Expression) -> Ranges | None:
    """The times for which it holds; None where it asks for anything but the time."""
    match condition:
        case Binary("&" | "|" as op, left, right):
            some, others = time_ranges(left), time_ranges(right)
            if some is None or others is None:
                return None
            if op == "|":
                return _joined([*some, *others])
            return _joined([(max(a, c), min(b, d)) for a, b in some for c, d in others])
        case Binary(op, TimeOperand(), value):
            return _compared(op, _moment(value))
        case Binary(op, value, TimeOperand()):
            return _compared(_MIRRORED.get(op, op), _moment(value))
        case Unary("!", child):
            return _but(time_ranges(child))
        case Between(TimeOperand(), low, high, negated):
            first, last = _moment(low), _moment(high)
            found = None if first is None or last is None else _joined([(first, last)])
            return _but(found) if negated else found
        case Member(TimeOperand(), values, negated):
            moments = [_moment(value) for value in values]
            found = None if None in moments else _joined([(one, one) for one in moments if one is not None])
            return _but(found) if negated else found
    return None


def _but(ranges: Ranges | None) -> Ranges | None:
    """All other times."""
    if ranges is None:
        return None
    starts = [INT64_MIN, *(high + 1 for _, high in ranges)]
    ends = [*(low - 1 for low, _ in ranges), INT64_MAX]
    return _joined(list(zip(starts, ends, strict=True)))


def _compared(op: str, moment: int | None) -> Ranges | None:
    if moment is None:
        return None
    below, above = (INT64_MIN, moment - 1), (moment + 1, INT64_MAX)
    forms = {
        "=": [(moment, moment)],
        "!=": [below, above],
        "<": [below],
        "<=": [below, (moment, moment)],
        ">": [above],
        ">=": [(moment, moment), above],
    }
    return _joined(forms[op]) if op in forms else None
