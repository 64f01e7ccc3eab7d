"""Recognizes the conditions that only compare columns with constants.

It matches the generated expression, whose meaning is the engine's, so the rules of a dialect are not repeated here.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from itertools import chain, product
from typing import Any, TypeAlias

import numpy as np

from iotdb_cluster.table_sql.expressions.tree import HOLE, Literal, Sql
from iotdb_cluster.table_sql.expressions.variables import Late, assume, derive, late_tuple
from iotdb_cluster.tables.scans.value_tests import IS_NOT_NULL, IS_NULL, RowFilter, ValueTest

ALTERNATIVES_MAX = 8
CONDITION_SIZE_MAX = 1_000  # the engine is faster for many tests
EXACT_FLOAT_MAX = 1 << 24  # integers up to this are the same in every numeric type

_COMPARISON = re.compile(rf"{HOLE} (=|<>|<=?|>=?) ({HOLE}|\d{{1,18}})")
_COMPARISON_WITHOUT_NAN = re.compile(rf"{HOLE} (>=?) ({HOLE}) AND \(NOT isnan\({HOLE}\)(?: OR {HOLE} IS NULL)?\)")
_WIDENINGS = {f"CAST({HOLE} AS {kind})" for kind in ("BIGINT", "FLOAT", "DOUBLE")}


_Alternatives: TypeAlias = tuple[tuple[Late[ValueTest], ...], ...]


def unwrapped(sql: Sql) -> tuple[str, Sql]:
    """Return an expression without redundant parentheses, after its form without the outer ones."""
    while sql.form in (HOLE, f"({HOLE})"):
        (sql,) = sql.operands
    is_enclosed = sql.form.startswith("(") and sql.form.endswith(")")
    return "" if not sql.operands else sql.form[1:-1] if is_enclosed else sql.form, sql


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
    form, sql = unwrapped(condition)
    if sql.name:
        return ((ValueTest(sql.name, "=", 1),),)
    if not form:
        return None
    if form == " AND ".join(HOLE * len(sql.operands)):
        return _conjunction(sql.operands)
    if form == " OR ".join(HOLE * len(sql.operands)):
        branches = [each for operand in sql.operands if (each := _alternatives(operand))]
        return tuple(chain(*branches)) if len(branches) == len(sql.operands) else None
    if form == f"NOT {HOLE}":
        negated, tested = unwrapped(sql.operands[0])
        column = tested.operands[0].name if negated == f"{HOLE} {IS_NULL}" else ""
        return ((ValueTest(column, IS_NOT_NULL),),) if column else None
    test = _test(form, sql.operands) if sql.operands[0].name else None
    return None if test is None else ((test,),)


def _test(form: str, operands: Sequence[Sql]) -> Late[ValueTest] | None:
    column = operands[0].name
    if form in (f"{HOLE} {IS_NULL}", f"{HOLE} {IS_NOT_NULL}"):
        return ValueTest(column, form.removeprefix(f"{HOLE} "))
    excludes_nan = len(operands) > 2
    comparison = (_COMPARISON_WITHOUT_NAN if excludes_nan else _COMPARISON).fullmatch(form)
    if comparison is None or operands[2:] != operands[: len(operands[2:])]:
        return None
    symbol, right = comparison.groups()
    constant = plain_constant(operands[1]) if right == HOLE else int(right)
    if constant is None or (assume(isinstance, constant, str) and symbol not in ("=", "<>")):
        return None
    return derive(ValueTest, column, symbol, constant, symbol[0] == ">" and not excludes_nan)


def plain_constant(expression: Sql) -> Late[Any] | None:
    """Return the value of a string, boolean or finite number, or None for any other expression."""
    form, sql = unwrapped(expression)
    if form in _WIDENINGS:
        number = plain_constant(sql.operands[0])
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
