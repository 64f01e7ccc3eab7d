"""PostgreSQL's arithmetic on integers and floats. Floats report overflow, underflow and division by zero."""

from __future__ import annotations

import math
import operator
from collections.abc import Callable

from iotdb_cluster.table_sql.expressions.tree import EMPTY, Sql
from iotdb_cluster.table_sql.expressions.types import DOUBLE
from iotdb_cluster.table_sql.expressions.values import SqlValue, computed_value, constant, evaluate_once, failure
from iotdb_cluster.table_sql.expressions.variables import assume, derive
from iotdb_cluster.table_sql.postgres.text_input import integer_constant


def _quotient(left: int, right: int) -> int:
    return abs(left) // abs(right) * (1 if (left < 0) == (right < 0) else -1)


_FLOAT_FOLDS = {"+": operator.add, "-": operator.sub, "*": operator.mul, "/": operator.truediv}
_INTEGER_FOLDS: dict[str, Callable[[int, int], int]] = {
    **_FLOAT_FOLDS,
    "/": _quotient,
    "%": lambda left, right: left - right * _quotient(left, right),
}
FLOAT_RANGE_FAILURE = failure("value out of range: overflow or underflow", sqlstate="22003")


def integer_arithmetic(symbol: str, left: SqlValue, right: SqlValue) -> SqlValue:
    """Apply an operator to two integers of the same type."""
    if left.is_constant and right.is_constant and (symbol in "+-*" or right.known):
        return integer_constant(derive(_INTEGER_FOLDS[symbol], left.known, right.known), left.type)
    sql = Sql("({} {} {})", left, "//" if symbol == "/" else symbol, right)
    return SqlValue(sql, left.type, is_repeatable=left.is_repeatable and right.is_repeatable)


def float_arithmetic(symbol: str, left: SqlValue, right: SqlValue) -> SqlValue:
    """Apply an operator to two floats of the same type."""
    if left.type is DOUBLE and left.known and right.known:
        number = derive(_FLOAT_FOLDS[symbol], left.known, right.known)
        if number and assume(math.isfinite, number):
            return constant(number, DOUBLE)

    def checked(first: SqlValue, second: SqlValue) -> Sql:
        a, b = first.sql, second.sql
        result, cases = Sql("{} {} {}", a, symbol, b), EMPTY
        if symbol == "/" and not second.known:
            cases = Sql("WHEN {} = 0 AND NOT isnan({}) THEN {} ", b, a, failure("division by zero", sqlstate="22012"))
        underflow = Sql(" OR {} = 0 AND {} <> 0 AND {} <> 0", result, a, b) if symbol in "*/" else EMPTY
        is_lost = Sql("(isinf({result}){underflow}) AND isfinite({a}) AND isfinite({b})", result, underflow, a, b)
        return Sql("CASE {cases}WHEN {is_lost} THEN {} ELSE {result} END", cases, is_lost, FLOAT_RANGE_FAILURE, result)

    return computed_value(evaluate_once((left, right), checked), left.type)
