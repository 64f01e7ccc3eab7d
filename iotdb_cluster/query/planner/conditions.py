"""Compiles WHERE, and decides whether data groups can evaluate it."""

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
from iotdb_cluster.query.expressions.missing_series import simplify_condition
from iotdb_cluster.query.expressions.values import (
    BOOLEAN,
    EXECUTE_ERROR,
    SEMANTIC_ERROR,
    CompiledValue,
    ExpressionSource,
    InputFrame,
    invalid_query,
)
from iotdb_cluster.query.functions.series import SeriesCall
from iotdb_cluster.query.operators.sources import CompiledCondition
from iotdb_cluster.query.planner.compiler import ExpressionCompiler, SeriesFinder, keeps_state
from iotdb_cluster.query.requests import SeriesInfo
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.sql.ast.expressions import (
    Binary,
    Call,
    Cast,
    Constant,
    Expression,
    Match,
    Member,
    Path,
    Untyped,
    children_of,
    has_paths,
    paths_of,
)
from iotdb_cluster.sql.intervals import time_intervals_of


class UntypedCompiler(ExpressionCompiler):
    """A compiler for conditions with untyped literals: a test of a path covers all series that the path matches.

    A literal is parsed as the type of the series that it is compared with. NaN equals itself and is the greatest
    number. A test on a path holds if it holds for all series that the path matches, and is null if there are none.
    """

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
        series = list(dict.fromkeys(series for series, _ in self.find(path)))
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


def compile_condition(clause: Expression | None, find: SeriesFinder, *, stored: bool = False) -> CompiledCondition:
    """Compile a WHERE clause. A path that matches no series is null. Raises CallerError."""
    if clause is None:
        return CompiledCondition()
    intervals, exact = time_intervals_of(clause)
    if exact:
        return CompiledCondition(intervals)
    if isinstance(clause, Untyped):
        tests = UntypedCompiler(find, filtering=True).values(clause.child)
        _check_row_tests(tests)
        return CompiledCondition(intervals, all_of(tests)) if tests else CompiledCondition(())
    where = simplify_condition(clause, lambda path: bool(find(path)))
    if where is None:
        return CompiledCondition(())
    if where is not clause:
        intervals, exact = time_intervals_of(where)
        if exact:
            return CompiledCondition(intervals)
    cast_error_code = SEMANTIC_ERROR if _has_computation(where) else EXECUTE_ERROR
    values = ExpressionCompiler(find, filtering=True, stored=stored, cast_error_code=cast_error_code).values(where)
    if not values:
        return CompiledCondition(())
    _check_row_tests(values)
    if any(not value.leaves and not value.reads_time for value in values):
        raise invalid_query("Constant column is not supported.")
    return CompiledCondition(intervals, all_of(values))


def _check_row_tests(tests: Sequence[CompiledValue]) -> None:
    """Raise CallerError unless each test of a WHERE clause gives true, false or null for a row."""
    check_boolean(tests, "WHERE")
    for call in (leaf for test in tests for leaf in test.leaves if isinstance(leaf, SeriesCall)):
        raise invalid_query(f"{call.name} is computed over a whole series and cannot be used in WHERE; DIFF can")


def is_pushable_condition(where: Expression, *, stored: bool) -> bool:
    """Return whether data groups can evaluate a WHERE clause.

    They cannot keep state between rows, and they would apply checks that a stored query is exempt from.
    """
    return not keeps_state(where) and not (stored and _has_checks(where))


def condition_source(clause: Expression | None, find: SeriesFinder) -> ExpressionSource | None:
    """Return a WHERE clause in the form sent to data groups, or None if it tests only the time or never holds."""
    if clause is None or time_intervals_of(clause)[1]:
        return None
    if (where := simplify_condition(clause, lambda path: bool(find(path)))) is None:
        return None
    # An aggregation also scans the gaps between several intervals, and the condition may fail on the rows there.
    has_gaps = len(time_intervals_of(where)[0]) > 1
    if not has_gaps and (rest := without_time_bounds(where)) is not None and has_paths(rest) and where is clause:
        where = rest
    return ExpressionSource(where, {path: tuple(series for series, _ in find(path)) for path in paths_of(where)})


def without_time_bounds(node: Expression) -> Expression | None:
    """Drop the conjuncts that a request's intervals already express, so that timestamps need not be decoded."""
    if isinstance(node, Untyped):
        child = without_time_bounds(node.child)
        return None if child is None else Untyped(child)
    if isinstance(node, Binary) and node.op == "&":
        left, right = without_time_bounds(node.left), without_time_bounds(node.right)
        return right if left is None else left if right is None else Binary("&", left, right)
    return None if time_intervals_of(node)[1] else node


def _has_checks(node: Expression) -> bool:
    return isinstance(node, Call | Cast) or any(map(_has_checks, children_of(node)))


def check_boolean(tests: Sequence[CompiledValue], clause: str) -> None:
    for kind in (test.kind for test in tests if test.kind != BOOLEAN):
        raise invalid_query(
            f"The output type of the expression in {clause} clause should be BOOLEAN, actual data type: {kind.name}."
        )


def _has_computation(node: Expression) -> bool:
    """Return whether a condition contains a function call or arithmetic."""
    is_arithmetic = isinstance(node, Binary) and node.op in "+-*/%"
    return is_arithmetic or isinstance(node, Call) or any(map(_has_computation, children_of(node)))


def all_of(values: Sequence[CompiledValue]) -> CompiledValue:
    """Return the AND of one or more boolean expressions."""
    if len(values) == 1:
        return values[0]

    def compute(frame: InputFrame) -> Column:
        return reduce(arithmetic.conjunction, (value.compute(frame) for value in values))

    leaves = tuple(dict.fromkeys(leaf for value in values for leaf in value.leaves))
    return CompiledValue(" & ".join(value.name for value in values), BOOLEAN, compute, leaves)
