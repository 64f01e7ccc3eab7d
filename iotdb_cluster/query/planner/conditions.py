"""Compiles WHERE, and decides whether data groups can evaluate it."""

from __future__ import annotations

from collections.abc import Sequence

from iotdb_cluster.common.columns import Column
from iotdb_cluster.query.expressions import arithmetic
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
from iotdb_cluster.query.planner.untyped import UntypedCompiler
from iotdb_cluster.sql.ast.expressions import (
    Binary,
    Call,
    Cast,
    Expression,
    Untyped,
    children_of,
    has_paths,
    paths_of,
)
from iotdb_cluster.sql.intervals import time_intervals_of


def compile_condition(clause: Expression | None, find: SeriesFinder, *, stored: bool = False) -> CompiledCondition:
    """Compile a WHERE clause. A path that matches no series is null. Raises CallerError."""
    if clause is None:
        return CompiledCondition()
    intervals, exact = time_intervals_of(clause)
    if exact:
        return CompiledCondition(intervals)
    if isinstance(clause, Untyped):
        tests = UntypedCompiler(find, filtering=True).values(clause.child)
        return CompiledCondition(intervals, all_of(tests)) if tests else CompiledCondition(())
    where = simplify_condition(clause, lambda path: bool(find(path)))
    if where is None:
        return CompiledCondition(())
    if where is not clause:
        intervals, exact = time_intervals_of(where)
        if exact:
            return CompiledCondition(intervals)
    values = ExpressionCompiler(
        find,
        filtering=True,
        stored=stored,
        cast_error_code=SEMANTIC_ERROR if _has_computation(where) else EXECUTE_ERROR,
    ).values(where)
    if not values:
        return CompiledCondition(())
    check_boolean(values, "WHERE")
    for value in values:
        if call := next((leaf for leaf in value.leaves if isinstance(leaf, SeriesCall)), None):
            raise invalid_query(f"{call.name} is computed over a whole series and cannot be used in WHERE; DIFF can")
        if not value.leaves and not value.reads_time:
            raise invalid_query("Constant column is not supported.")
    return CompiledCondition(intervals, all_of(values))


def is_pushable_condition(where: Expression, *, stored: bool) -> bool:
    """Return whether data groups can evaluate a WHERE clause.

    They cannot keep state between rows, and they would apply checks that a stored query is exempt from.
    """
    return not keeps_state(where) and not (stored and _has_checks(where))


def condition_source(clause: Expression | None, find: SeriesFinder) -> ExpressionSource | None:
    """Return a WHERE clause in the form sent to data groups, or None if it tests only the time or never holds."""
    if (
        clause is None
        or time_intervals_of(clause)[1]
        or (where := simplify_condition(clause, lambda path: bool(find(path)))) is None
    ):
        return None
    # An aggregation also scans the gaps between several intervals, and the condition may fail on the rows there.
    has_gaps = len(time_intervals_of(where)[0]) > 1
    if not has_gaps and (rest := _without_time_bounds(where)) is not None and has_paths(rest) and where is clause:
        where = rest
    return ExpressionSource(where, {path: tuple(series for series, _ in find(path)) for path in paths_of(where)})


def _without_time_bounds(node: Expression) -> Expression | None:
    """Drop the conjuncts that a request's intervals already express, so that timestamps need not be decoded."""
    if isinstance(node, Untyped):
        child = _without_time_bounds(node.child)
        return None if child is None else Untyped(child)
    if isinstance(node, Binary) and node.op == "&":
        left, right = _without_time_bounds(node.left), _without_time_bounds(node.right)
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
    return (
        isinstance(node, Call)
        or (isinstance(node, Binary) and node.op in "+-*/%")
        or any(map(_has_computation, children_of(node)))
    )


def all_of(values: Sequence[CompiledValue]) -> CompiledValue:
    """Return the AND of one or more boolean expressions."""
    if len(values) == 1:
        return values[0]

    def compute(frame: InputFrame) -> Column:
        result = values[0].compute(frame)
        for value in values[1:]:
            result = arithmetic.conjunction(result, value.compute(frame))
        return result

    leaves = tuple(dict.fromkeys(leaf for value in values for leaf in value.leaves))
    return CompiledValue(" & ".join(value.name for value in values), BOOLEAN, compute, leaves)
