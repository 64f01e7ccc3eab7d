"""Recognizes the expressions that a data group can compute without the engine."""

from __future__ import annotations

from collections.abc import Sequence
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
    arithmetic_symbol,
)
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import DOUBLE, FLOAT, INT32, INT64, STRING_TYPES, TIMESTAMP
from iotdb_cluster.table_sql.expressions.variables import Late, assume, derive
from iotdb_cluster.table_sql.optimize.direct_reads import plain_constant
from iotdb_cluster.table_sql.plan.scans import ScanPlan
from iotdb_cluster.tables.scans.terms import AsDouble, Binary, HasText, IsNull, Stored, Term
from iotdb_cluster.tables.scans.value_tests import COMPARISONS

TERM_DEPTH_MAX = 6  # each level holds an array while the next is computed


class NumericTerm(NamedTuple):
    """A term, with the type of the expression that it replaces."""

    term: Late[Term]
    type: ClientType


def stored_type(scan: ScanPlan, sql: Sql) -> ClientType | None:
    """Return the type of the time or of a field, and None for any other expression."""
    return scan.columns[sql.name].type if sql.name in scan.columns and not scan.is_label(sql.name) else None


def numeric_term(scan: ScanPlan, expression: Sql, depth: int = 0) -> NumericTerm | None:
    """Return the term of a stored number, or of arithmetic on such numbers in DOUBLE."""
    sql = expression.unwrapped()
    if depth > TERM_DEPTH_MAX:
        return None
    if (kind := stored_type(scan, sql)) is not None:
        return NumericTerm(Stored(sql.name), kind) if kind in (INT32, INT64, FLOAT, DOUBLE, TIMESTAMP) else None
    if isinstance(sql, Cast) and (operand := numeric_term(scan, sql.operand, depth + 1)) is not None:
        if sql.sql_type == "DOUBLE":
            return NumericTerm(derive(AsDouble, operand.term), DOUBLE)
        return NumericTerm(operand.term, INT64) if sql.sql_type == "BIGINT" and operand.type is INT32 else None
    result = None
    if isinstance(sql, CheckedArithmetic):
        result = _binary(scan, sql.symbol, sql.sides, depth, is_checked=True)
    elif symbol := arithmetic_symbol(sql):
        result = _binary(scan, symbol, sql.operands, depth)
    return result if result is not None and result.type is DOUBLE else None


def _binary(
    scan: ScanPlan, symbol: str, operands: Sequence[Sql], depth: int, *, is_checked: bool = False
) -> NumericTerm | None:
    """Return the term of an operator, with the type that both its operands have."""
    sides = []
    kinds = set()
    for operand in operands:
        if (number := numeric_term(scan, operand, depth + 1)) is not None:
            kinds.add(number.type)
        elif operand.columns:
            return None
        sides.append(plain_constant(operand) if number is None else number.term)
    if len(kinds) != 1 or any(side is None for side in sides):
        return None
    return NumericTerm(derive(Binary, symbol, *sides, is_checked), kinds.pop())


def condition_term(scan: ScanPlan, sql: Sql) -> Late[Term] | None:
    """Return the term of a comparison of numbers, a test for null, or a LIKE with plain text."""
    if isinstance(sql, Compare) and sql.symbol in COMPARISONS:
        comparison = _binary(scan, sql.symbol, (sql.left, sql.right), 0)
        return None if comparison is None else comparison.term
    if isinstance(sql, NullTest) and sql.is_null and stored_type(scan, sql.operand) is not None:
        return IsNull(sql.operand.name)
    return _like_term(scan, sql) if isinstance(sql, Like) else None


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
