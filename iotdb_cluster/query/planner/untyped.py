"""Conditions of dialects whose literals have no type of their own.

A literal is parsed as the type of the series that it is compared with. NaN equals itself and is the greatest number. A
test on a path holds if it holds for all series that the path matches, and is null if there are none.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import reduce
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Column, TextColumn
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.expressions import arithmetic
from iotdb_cluster.query.expressions.constants import parse_literal
from iotdb_cluster.query.expressions.values import BOOLEAN, CompiledValue, InputFrame, invalid_query
from iotdb_cluster.query.planner.compiler import ExpressionCompiler
from iotdb_cluster.query.requests import SeriesInfo
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.sql.ast.expressions import Binary, Constant, Expression, Match, Member, Path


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
