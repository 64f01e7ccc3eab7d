"""Marks the expressions whose range implies one for their operand, so that conditions on them can narrow a scan."""

from __future__ import annotations

from dataclasses import replace

from iotdb_cluster.table_sql.expressions.nodes import with_steps
from iotdb_cluster.table_sql.expressions.preimages import Arithmetic, DoubleRounding, Step, Truncation
from iotdb_cluster.table_sql.expressions.types import DOUBLE, WHOLE_NUMBERS, DecimalType, Type
from iotdb_cluster.table_sql.expressions.values import SqlValue


def follows(result: SqlValue, operand: SqlValue, *steps: Step) -> SqlValue:
    """Return a value, marked as the result of applying these steps to an operand. It must be null if that is."""
    sql = with_steps(result.sql, operand.sql, steps)
    return result if sql is result.sql else replace(result, sql=sql)


def is_exact_or_double(kind: Type) -> bool:
    return kind in WHOLE_NUMBERS or kind is DOUBLE or isinstance(kind, DecimalType)


def follows_arithmetic(result: SqlValue, symbol: str, left: SqlValue, right: SqlValue) -> SqlValue:
    """Mark the result of an operator on two numbers if one is a constant, unless it is a remainder or a reciprocal."""
    if left.is_constant == right.is_constant or symbol == "%" or (symbol == "/" and left.is_constant):
        return result
    if not all(is_exact_or_double(value.type) for value in (result, left, right)):
        return result
    operand, number = (right, left) if left.is_constant else (left, right)
    step = Arithmetic(symbol, number.known, symbol == "-" and left.is_constant, result.type is DOUBLE)
    if result.type is DOUBLE:
        return follows(result, operand, DoubleRounding(), step, DoubleRounding())
    return follows(result, operand, step, Truncation()) if symbol == "/" else follows(result, operand, step)
