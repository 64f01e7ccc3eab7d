"""Terms: the few expressions that a data group computes with numpy, with exactly the results that DuckDB has."""

from __future__ import annotations

import operator
from collections.abc import Mapping
from functools import reduce
from typing import Any, cast

import msgspec
import numpy as np

from iotdb_cluster.common.columns import Array, BoolArray, Column, TextColumn
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage.read.text_matching import matches_exactly
from iotdb_cluster.tables.scans.value_tests import COMPARISONS

WHOLE_DOUBLES_FROM = 1 << 52  # from here on, every DOUBLE is an integer
ARITHMETIC = {"+": operator.add, "-": operator.sub, "*": operator.mul, "/": operator.truediv}


class _Term(msgspec.Struct, frozen=True, array_like=True):
    pass


class Stored(_Term, frozen=True, tag="stored"):
    """The time or a field, by its name among a fragment's inputs."""

    column: str


class IsNull(_Term, frozen=True, tag="is null"):
    """Whether a field is null."""

    column: str


class HasText(_Term, frozen=True, tag="has text"):
    """Whether a field, after a conversion to the `case` if one is named, has `pieces` with any text between them."""

    column: str
    pieces: tuple[bytes, ...]
    case: str


class AsDouble(_Term, frozen=True, tag="as double"):
    """The DOUBLE that is nearest to a number."""

    operand: Term


class Binary(_Term, frozen=True, tag="binary"):
    """Arithmetic on DOUBLE values, or a comparison of numbers. At most one side is a constant.

    Arithmetic that `is_checked` fails where that of PostgreSQL does.
    """

    symbol: str
    left: Term | int | float
    right: Term | int | float
    is_checked: bool


class Rounded(_Term, frozen=True, tag="rounded"):
    """A DOUBLE that is multiplied by `scale`, rounded half to even, and divided again. Only programs have it."""

    operand: Term
    scale: float


Term = Stored | IsNull | HasText | AsDouble | Binary | Rounded


class UnsuitableRowsError(Exception):
    """DuckDB must process these rows itself, because numpy would be slower or have another result."""


def evaluate_term(term: Term, columns: Mapping[str, Column]) -> Column:
    """Return the value of a term in each row. Raises UnsuitableRowsError."""
    match term:
        case Stored(name):
            return columns[name]
        case IsNull(name):
            return Column(DataType.BOOLEAN, ~columns[name].mask())
        case HasText(name, pieces, case):
            matches = matches_exactly(cast(TextColumn, columns[name].values), pieces, case)
            return Column(DataType.BOOLEAN, matches, columns[name].valid)
        case AsDouble(operand):
            numbers = evaluate_term(operand, columns)
            return Column(DataType.DOUBLE, np.asarray(numbers.values, np.float64), numbers.valid)
        case Binary():
            return _binary(term, columns)
        case Rounded(operand, scale):
            numbers = evaluate_term(operand, columns)
            values = np.asarray(numbers.values)
            scaled = values * scale
            rounded = np.where(np.abs(scaled) < WHOLE_DOUBLES_FROM, (np.rint(scaled) + 0.0) / scale, values)
            return Column(DataType.DOUBLE, rounded, numbers.valid)


def _binary(term: Binary, columns: Mapping[str, Column]) -> Column:
    sides: list[Any] = []
    masks: list[BoolArray] = []
    for side in (term.left, term.right):
        if isinstance(side, int | float):  # a Python number would be converted to the type of the other side
            sides.append(np.int64(side) if isinstance(side, int) else np.float64(side))
        else:
            column = evaluate_term(side, columns)
            sides.append(column.values)
            masks += [] if column.valid is None else [column.valid]
    valid = reduce(operator.and_, masks) if masks else None
    if term.symbol in ARITHMETIC:
        result = ARITHMETIC[term.symbol](*sides)
        if term.is_checked:
            _refuse_rows(_may_fail(term.symbol, result, *sides), valid)
        return Column(DataType.DOUBLE, result, valid)
    for side in sides:
        if side.ndim and side.dtype.kind == "f":
            _refuse_rows(np.isnan(side), valid)  # each dialect compares NaN in its own way
    return Column(DataType.BOOLEAN, COMPARISONS[term.symbol](*sides), valid)


def _may_fail(symbol: str, result: Array, left: Array, right: Array) -> BoolArray:
    """Return the rows in which checked arithmetic may overflow, underflow or divide by zero."""
    is_suspect: BoolArray = ~np.isfinite(result)
    if symbol in "*/" and (is_zero := result == 0).any():
        is_suspect |= is_zero & (left != 0) & (right != 0)
    return is_suspect


def _refuse_rows(is_unsuitable: BoolArray, valid: BoolArray | None) -> None:
    if (is_unsuitable if valid is None else is_unsuitable & valid).any():
        raise UnsuitableRowsError
