"""Recognizes the conditions that only compare columns with constants.

It matches the generated expression, whose meaning is the engine's, so the rules of a dialect are not repeated here.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import chain, product
from typing import Any, TypeAlias

import numpy as np

from iotdb_cluster.table_sql.expressions.nodes import And, Cast, Compare, Integer, Or, null_test
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Literal, Sql
from iotdb_cluster.table_sql.expressions.variables import Late, assume, derive, late_tuple
from iotdb_cluster.tables.scans.value_tests import IS_NOT_NULL, IS_NULL, RowFilter, ValueTest

ALTERNATIVES_MAX = 8
CONDITION_SIZE_MAX = 1_000  # the engine is faster for many tests
EXACT_FLOAT_MAX = 1 << 24  # integers up to this are the same in every numeric type

_WIDENED_TYPES = ("BIGINT", "FLOAT", "DOUBLE")

_Alternatives: TypeAlias = tuple[tuple[Late[ValueTest], ...], ...]


def row_filter(conditions: Sequence[Sql]) -> Late[RowFilter] | None:
    """Return a filter that keeps the rows that satisfy all conditions, or None if that needs the engine."""
    alternatives = _conjunction(conditions)
    return None if alternatives is None else late_tuple(late_tuple(tests) for tests in alternatives)


def _conjunction(conditions: Sequence[Sql]) -> _Alternatives | None:
    if not 0 < sum(sql.size for sql in conditions) <= CONDITION_SIZE_MAX:
        return None
    filters = [each for sql in conditions if (each := _alternatives(sql))]
    if len(filters) < len(conditions) or math.prod(map(len, filters)) > ALTERNATIVES_MAX:
        return None
    return tuple(tuple(chain(*tests)) for tests in product(*filters))


def _alternatives(condition: Sql) -> _Alternatives | None:
    match condition.unwrapped():
        case ColumnRef(name=column):
            return ((ValueTest(column, "=", 1),),)
        case And(operands=operands):
            return _conjunction(operands)
        case Or(operands=operands):
            branches = [each for operand in operands if (each := _alternatives(operand))]
            return tuple(chain(*branches)) if len(branches) == len(operands) else None
        case Compare() as comparison:
            test = _value_test(comparison)
            return None if test is None else ((test,),)
        case other:
            tested = null_test(other)
            return None if tested is None else ((ValueTest(tested[0], IS_NULL if tested[1] else IS_NOT_NULL),),)


def _value_test(comparison: Compare) -> Late[ValueTest] | None:
    column = comparison.left.name
    symbol = comparison.symbol
    if not column or (comparison.excludes_nan and symbol[0] != ">"):  # that guard is for the right side
        return None
    constant = plain_constant(comparison.right)
    if constant is None or (assume(isinstance, constant, str) and symbol not in ("=", "<>")):
        return None
    return derive(ValueTest, column, symbol, constant, symbol[0] == ">" and not comparison.excludes_nan)


def plain_constant(expression: Sql) -> Late[Any] | None:
    """Return the value of a string, boolean or finite number, or None for any other expression."""
    sql = expression.unwrapped()
    if isinstance(sql, Integer):
        return sql.value
    if isinstance(sql, Cast) and sql.sql_type in _WIDENED_TYPES:
        number = plain_constant(sql.operand)
        return (
            number if assume(lambda value: isinstance(value, int) and abs(value) <= EXACT_FLOAT_MAX, number) else None
        )
    if not isinstance(sql, Literal):
        return None
    constant = derive(_plain_value, sql.source, sql.sql_type)
    return None if assume(lambda value: value is None, constant) else constant


def _plain_value(value: object, kind: str) -> int | float | str | None:
    if isinstance(value, str):
        return value.encode(errors="replace").decode() if kind == "VARCHAR" else None
    if isinstance(value, int):
        return int(value) if kind in ("BOOLEAN", "INTEGER", "BIGINT") else None
    if not isinstance(value, float) or not math.isfinite(value):
        return None
    with np.errstate(over="ignore"):
        return value if kind == "DOUBLE" or (kind == "FLOAT" and float(np.float32(value)) == value) else None
