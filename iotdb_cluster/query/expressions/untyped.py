"""Conditions of dialects whose literals have no type of their own.

A literal is parsed as the type of the series that it is compared with. NaN equals itself and is the greatest number. A
test on a path holds if it holds for all series that the path matches, and is null if there are none.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from functools import reduce
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Column, TextColumn
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.errors import metadata_error
from iotdb_cluster.query.expressions import arithmetic
from iotdb_cluster.query.expressions.compiler import ExpressionCompiler
from iotdb_cluster.query.expressions.values import BOOLEAN, CompiledValue, InputFrame, invalid_query
from iotdb_cluster.query.requests import SeriesInfo
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.sql.ast.expressions import Binary, Constant, ConstantKind, Expression, Match, Member, Path
from iotdb_cluster.sql.times import integer_of

SHOWN_CHARS_MAX = 200  # literals in error messages are truncated to this length
_REAL = re.compile(r"[+-]?(NaN|([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]+)?)")


def parse_literal(literal: Constant, series: SeriesInfo) -> bool | int | float | bytes:
    """Return a literal as a value of the series' type. Raises CallerError."""
    kind, text = series.type, literal.text
    if kind is DataType.TEXT:
        return text.encode()
    if literal.kind is ConstantKind.TIME:
        raise metadata_error(f"Unsupported type: [{series.path}]. Date can only be used to time")
    if literal.kind is ConstantKind.STRING and not text.startswith(("'", '"')):
        text = f"'{text}'"
    if kind is DataType.BOOLEAN:
        return text.lower() == "true"
    if kind in (DataType.INT32, DataType.INT64):
        limit, integer = 1 << (8 * kind.width - 1), integer_of(text)
        if integer is not None and -limit <= integer < limit:
            return integer
    elif _REAL.fullmatch(text):
        with np.errstate(over="ignore"):
            return float(kind.dtype.type(float(text)))
    raise invalid_query(f'For input string: "{text[:SHOWN_CHARS_MAX]}"')


class UntypedCompiler(ExpressionCompiler):
    """A compiler for conditions with untyped literals: a test of a path covers all series that the path matches."""

    def values(self, node: Expression) -> list[CompiledValue]:
        match node:
            case Binary(op, Path(path), Constant() as literal) if op in arithmetic.RELATIONS:
                return [self._for_all(path, lambda series: _comparison(series, op, literal))]
            case Member(Path(path), literals, negated):
                return [self._for_all(path, lambda series: _membership(series, literals, negated))]
            case Match(Path(path)):
                return [self._for_all(path, lambda series: _match(series, node))]
        return super().values(node)

    def _for_all(self, path: str, test_of: Callable[[SeriesInfo], Callable[[InputFrame], Column]]) -> CompiledValue:
        """Compile the conjunction of a test over all series that the path matches."""
        series = list(dict.fromkeys(series for series, _ in self._find(path)))
        tests = list(map(test_of, interruptible(series)))

        def compute(frame: InputFrame) -> Column:
            if not tests:
                return Column.nulls(DataType.BOOLEAN, len(frame))
            return reduce(arithmetic.conjunction, (test(frame) for test in interruptible(tests)))

        return CompiledValue(path, BOOLEAN, compute, tuple(series))


def _test(series: SeriesInfo, holds: Callable[[Any], BoolArray]) -> Callable[[InputFrame], Column]:
    return lambda frame: Column(DataType.BOOLEAN, holds(frame.columns[series].values), frame.columns[series].valid)


def _comparison(series: SeriesInfo, op: str, literal: Constant) -> Callable[[InputFrame], Column]:
    if series.type is DataType.TEXT:
        if op not in ("=", "!="):
            raise invalid_query("For Basic operator,TEXT type only support EQUAL or NOTEQUAL operator")
        return _membership(series, [literal], op == "!=")
    relation, constant = arithmetic.RELATIONS[op], series.type.dtype.type(parse_literal(literal, series))
    if math.isnan(constant):
        return _test(series, lambda values: relation(np.isnan(values), True))
    if op in (">", ">="):  # true for NaN, which fails the opposite test
        opposite = arithmetic.RELATIONS["<=" if op == ">" else "<"]
        return _test(series, lambda values: ~opposite(values, constant))
    return _test(series, lambda values: relation(values, constant))


def _membership(series: SeriesInfo, literals: Sequence[Constant], negated: bool) -> Callable[[InputFrame], Column]:
    candidates: list[Any] = [parse_literal(literal, series) for literal in literals]

    def holds(values: Any) -> BoolArray:
        member: BoolArray
        if isinstance(values, TextColumn):
            member = reduce(np.logical_or, map(values.equal_to, interruptible(candidates)))
        else:
            member = np.isin(values, np.array(candidates, values.dtype))
            if any(map(math.isnan, candidates)):
                member |= np.isnan(values)
        return ~member if negated else member

    return _test(series, holds)


def _match(series: SeriesInfo, node: Match) -> Callable[[InputFrame], Column]:
    if series.type is not DataType.TEXT:
        word = "Like" if node.like else "Regexp"
        raise invalid_query(f"Unsupported type: [{series.type.name}]. Only TEXT is supported in '{word}'")
    (value,) = ExpressionCompiler(lambda path: [(series, path)]).values(node)
    return value.compute
