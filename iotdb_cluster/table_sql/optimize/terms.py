"""Recognizes the expressions that a data group can compute without the engine."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from iotdb_cluster.common.text_patterns import exact_pieces
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.table_sql.expressions.nodes import (
    CaseChange,
    Cast,
    CheckedArithmetic,
    Compare,
    Like,
    NullTest,
    Rounding,
    arithmetic_symbol,
)
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import DOUBLE, FLOAT, INT32, INT64, STRING_TYPES, TIMESTAMP
from iotdb_cluster.table_sql.expressions.variables import Late, assume, derive
from iotdb_cluster.table_sql.optimize.direct_reads import plain_constant
from iotdb_cluster.table_sql.plan.scans import ScanPlan
from iotdb_cluster.tables.scans.terms import AsDouble, Binary, HasText, IsNull, Rounded, Stored, Term
from iotdb_cluster.tables.scans.value_tests import COMPARISONS

TERM_DEPTH_MAX = 6  # each level holds an array while the next is computed
_EXACT_SCALES = {places: float(10**places) for places in range(16)}


class NumericTerm(NamedTuple):
    """A term, with the type of the expression that it replaces."""

    term: Late[Term]
    type: ClientType


def stored_type(scan: ScanPlan, sql: Sql) -> ClientType | None:
    """Return the type of the time or of a field, and None for any other expression."""
    return scan.columns[sql.name].type if sql.name in scan.columns and not scan.is_label(sql.name) else None


class TermColumns(NamedTuple):
    """The types of the columns that a term may read. `with_rounding`, it may be one that data groups do not know.

    `as_column` may replace an expression with a column that has its value.
    """

    type_of: Callable[[Sql], ClientType | None]
    with_rounding: bool = False
    as_column: Callable[[Sql], Sql] = lambda sql: sql

    @classmethod
    def of(cls, scan: ScanPlan) -> TermColumns:
        return cls(partial(stored_type, scan))


def numeric_term(columns: TermColumns, expression: Sql, depth: int = 0) -> NumericTerm | None:
    """Return the term of a stored number, or of arithmetic on such numbers in DOUBLE."""
    if depth > TERM_DEPTH_MAX:
        return None
    sql = columns.as_column(expression.unwrapped())
    if (kind := columns.type_of(sql)) is not None:
        return NumericTerm(Stored(sql.name), kind) if kind in (INT32, INT64, FLOAT, DOUBLE, TIMESTAMP) else None
    if isinstance(sql, Cast) and (operand := numeric_term(columns, sql.operand, depth + 1)) is not None:
        if sql.sql_type == "DOUBLE":
            return NumericTerm(derive(AsDouble, operand.term), DOUBLE)
        return NumericTerm(operand.term, INT64) if sql.sql_type == "BIGINT" and operand.type is INT32 else None
    result = None
    if isinstance(sql, CheckedArithmetic):
        result = _binary(columns, sql.symbol, sql.sides, depth, is_checked=True)
    elif isinstance(sql, Rounding) and columns.with_rounding:
        result = _rounded(columns, sql, depth)
    elif symbol := arithmetic_symbol(sql):
        result = _binary(columns, symbol, sql.operands, depth)
    return result if result is not None and result.type is DOUBLE else None


def _rounded(columns: TermColumns, rounding: Rounding, depth: int) -> NumericTerm | None:
    operand, *others = rounding.arguments
    if (number := numeric_term(columns, operand, depth + 1)) is None:
        return None
    places = plain_constant(others[0]) if others else 0
    if not assume(_EXACT_SCALES.__contains__, places):
        return None
    return NumericTerm(derive(Rounded, number.term, derive(_EXACT_SCALES.__getitem__, places)), number.type)


def _binary(
    columns: TermColumns, symbol: str, operands: Sequence[Sql], depth: int, *, is_checked: bool = False
) -> NumericTerm | None:
    """Return the term of an operator, with the type that both its operands have."""
    sides = []
    kinds = set()
    for operand in operands:
        if (number := numeric_term(columns, operand, depth + 1)) is not None:
            kinds.add(number.type)
        elif operand.columns:
            return None
        sides.append(plain_constant(operand) if number is None else number.term)
    if len(kinds) != 1 or any(side is None for side in sides):
        return None
    return NumericTerm(derive(Binary, symbol, *sides, is_checked), kinds.pop())


def comparison_term(columns: TermColumns, sql: Sql) -> Late[Term] | None:
    """Return the term of a comparison of numbers."""
    if not isinstance(sql, Compare) or sql.symbol not in COMPARISONS:
        return None
    comparison = _binary(columns, sql.symbol, (sql.left, sql.right), 0)
    return None if comparison is None else comparison.term


def condition_term(scan: ScanPlan, sql: Sql) -> Late[Term] | None:
    """Return the term of a comparison of numbers, a test for null, or a LIKE with plain text."""
    if isinstance(sql, NullTest) and sql.is_null and stored_type(scan, sql.operand) is not None:
        return IsNull(sql.operand.name)
    return _like_term(scan, sql) if isinstance(sql, Like) else comparison_term(TermColumns.of(scan), sql)


def _like_term(scan: ScanPlan, like: Like) -> Late[Term] | None:
    text = like.operand
    case = "lower" if like.ignores_case else ""
    if isinstance(text, CaseChange) and not case:
        case = text.case
        text = text.operand
    if stored_type(scan, text) not in STRING_TYPES:
        return None
    pieces = derive(exact_pieces, like.pattern, like.escape, bool(case), like.ignores_case)
    return derive(HasText, text.name, pieces, case) if assume(bool, pieces) else None
