"""Operators on columns: the result is null if an operand is null, except for AND, OR and IS NULL.

Numbers are computed as doubles. As in Java, -0.0 is less than 0.0; every comparison with NaN is false.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Column, TextColumn, concat_values
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.expressions.patterns import TextPattern, search_strings
from iotdb_cluster.query.expressions.values import both_valid, string_cells

_ARITHMETIC: dict[str, Callable[[Any, Any], Any]] = {
    "+": np.add,
    "-": np.subtract,
    "*": np.multiply,
    "/": np.divide,
    "%": np.fmod,  # the sign of the dividend, as in Java
}
RELATIONS: dict[str, Callable[[Any, Any], Any]] = {
    "=": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}


def arithmetic(op: str, left: Column, right: Column) -> Column:
    operands = np.asarray(left.values, np.float64), np.asarray(right.values, np.float64)
    with np.errstate(all="ignore"):
        return Column(DataType.DOUBLE, _ARITHMETIC[op](*operands), both_valid(left, right))


def negate(column: Column) -> Column:
    with np.errstate(all="ignore"):
        return Column(column.type, -np.asarray(column.values), column.valid)


def _sort_keys(numbers: Any) -> Any:
    """Return integers that sort like the doubles."""
    bits = numbers.view(np.int64)
    return np.where(bits < 0, bits ^ np.int64(0x7FFF_FFFF_FFFF_FFFF), bits)


def compare(op: str, left: Column, right: Column) -> Column:
    """Compare two columns of numbers, strings or booleans."""
    relation, valid = RELATIONS[op], both_valid(left, right)
    if left.type is DataType.TEXT:
        cells = np.fromiter(map(relation, string_cells(left), string_cells(right)), np.bool_, len(left))
        return Column(DataType.BOOLEAN, cells, valid)
    a, b = np.asarray(left.values), np.asarray(right.values)
    if a.dtype.kind == "f" or b.dtype.kind == "f":
        a, b = a.astype(np.float64, copy=False), b.astype(np.float64, copy=False)
        result = (a < b) | (a > b) if op == "!=" else relation(a, b)
        if (equal := b == 0).any() and (equal := equal & (a == 0)).any():  # the two zeros differ
            result[equal] = relation(_sort_keys(a[equal]), _sort_keys(b[equal]))
    else:
        result = relation(a, b)
    return Column(DataType.BOOLEAN, result, valid)


def conjunction(left: Column, right: Column) -> Column:
    """Compute SQL's AND: a row is false if either operand is false, even if the other is null."""
    if left.valid is None and right.valid is None:
        return Column(DataType.BOOLEAN, np.asarray(left.values) & np.asarray(right.values))
    a, b = left.mask() & np.asarray(left.values), right.mask() & np.asarray(right.values)
    false = (left.mask() & ~np.asarray(left.values)) | (right.mask() & ~np.asarray(right.values))
    return Column(DataType.BOOLEAN, a & b, (a & b) | false)


def disjunction(left: Column, right: Column) -> Column:
    """Compute SQL's OR: a row is true if either operand is true, even if the other is null."""
    true = (left.mask() & np.asarray(left.values)) | (right.mask() & np.asarray(right.values))
    return Column(DataType.BOOLEAN, true, true | (left.mask() & right.mask()))


def logical_not(column: Column) -> Column:
    return Column(DataType.BOOLEAN, ~np.asarray(column.values), column.valid)


def is_null(column: Column, negated: bool) -> Column:
    return Column(DataType.BOOLEAN, column.mask() if negated else ~column.mask())


def is_in(column: Column, candidates: Sequence[Any]) -> Column:
    """Compute SQL's IN. `candidates` must have the column's type."""
    if isinstance(column.values, TextColumn):
        candidate_set = set(candidates)
        result = np.fromiter((cell in candidate_set for cell in string_cells(column)), np.bool_, len(column))
    else:
        result = np.isin(np.asarray(column.values), np.array(list(candidates), column.type.dtype))
    return Column(DataType.BOOLEAN, result, column.valid)


def match_pattern(column: Column, pattern: TextPattern) -> Column:
    """Return a boolean column that marks the strings in which the pattern is found."""
    matches: BoolArray = np.zeros(len(column), np.bool_)
    if isinstance(column.values, TextColumn):
        matches = search_strings(column.values, pattern.search)
    return Column(DataType.BOOLEAN, matches, column.valid)


def combine_branches(branches: Sequence[tuple[BoolArray, Column]]) -> Column:
    """Combine the (row mask, column) branches of a CASE. The masks are disjoint; rows in none of them are null."""
    count = len(branches[0][0])
    choice, valid = np.zeros(count, np.int64), np.zeros(count, np.bool_)
    for index, (rows, column) in enumerate(branches):
        choice[rows] = index
        valid |= rows & column.mask()
    cells = concat_values([column.values for _, column in branches])
    return Column(branches[0][1].type, cells[choice * count + np.arange(count)], valid)
