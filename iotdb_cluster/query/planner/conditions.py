"""Compiles WHERE, and decides whether data groups can evaluate it."""

from __future__ import annotations

from collections.abc import Sequence

from iotdb_cluster.common.columns import Column
from iotdb_cluster.query.expressions import arithmetic
from iotdb_cluster.query.expressions.absent import settled
from iotdb_cluster.query.expressions.compiler import Compiler, Find, keeps_state
from iotdb_cluster.query.expressions.untyped import UntypedCompiler
from iotdb_cluster.query.expressions.values import BOOLEAN, EXECUTE_ERROR, SEMANTIC_ERROR, Frame, Source, Value, refuse
from iotdb_cluster.query.functions.series import SeriesCall
from iotdb_cluster.query.operators.sources import Condition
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
from iotdb_cluster.sql.intervals import times_of


def condition_of(written: Expression | None, find: Find, *, stored: bool = False) -> Condition:
    """Compile a WHERE clause. A path that matches no series is null. Raises CallerError."""
    if written is None:
        return Condition()
    intervals, exact = times_of(written)
    if exact:
        return Condition(intervals)
    if isinstance(written, Untyped):
        tests = UntypedCompiler(find, filtering=True).values(written.child)
        return Condition(intervals, all_of(tests)) if tests else Condition(())
    where = settled(written, lambda path: bool(find(path)))
    if where is None:
        return Condition(())
    if where is not written:
        intervals, exact = times_of(where)
        if exact:
            return Condition(intervals)
    values = Compiler(
        find, filtering=True, stored=stored, casts=SEMANTIC_ERROR if _computes(where) else EXECUTE_ERROR
    ).values(where)
    if not values:
        return Condition(())
    check_boolean(values, "WHERE")
    for value in values:
        if call := next((leaf for leaf in value.leaves if isinstance(leaf, SeriesCall)), None):
            raise refuse(f"{call.name} is computed over a whole series and cannot be used in WHERE; DIFF can")
        if not value.leaves and not value.reads_time:
            raise refuse("Constant column is not supported.")
    return Condition(intervals, all_of(values))


def is_pushable_condition(where: Expression, *, stored: bool) -> bool:
    """Return whether data groups can evaluate a WHERE clause.

    They cannot keep state between rows, and they would apply checks that a stored query is exempt from.
    """
    return not keeps_state(where) and not (stored and _has_checks(where))


def condition_source(written: Expression | None, find: Find) -> Source | None:
    """Return a WHERE clause in the form sent to data groups, or None if it tests only the time or never holds."""
    if written is None or times_of(written)[1] or (where := settled(written, lambda path: bool(find(path)))) is None:
        return None
    # An aggregation also scans the gaps between several intervals, and the condition may fail on the rows there.
    has_gaps = len(times_of(where)[0]) > 1
    if not has_gaps and (rest := _without_time_bounds(where)) is not None and has_paths(rest) and where is written:
        where = rest
    return Source(where, {path: tuple(series for series, _ in find(path)) for path in paths_of(where)})


def _without_time_bounds(node: Expression) -> Expression | None:
    """Drop the conjuncts that a request's intervals already express, so that timestamps need not be decoded."""
    if isinstance(node, Untyped):
        child = _without_time_bounds(node.child)
        return None if child is None else Untyped(child)
    if isinstance(node, Binary) and node.op == "&":
        left, right = _without_time_bounds(node.left), _without_time_bounds(node.right)
        return right if left is None else left if right is None else Binary("&", left, right)
    return None if times_of(node)[1] else node


def _has_checks(node: Expression) -> bool:
    return isinstance(node, Call | Cast) or any(map(_has_checks, children_of(node)))


def check_boolean(tests: Sequence[Value], clause: str) -> None:
    for kind in (test.kind for test in tests if test.kind != BOOLEAN):
        raise refuse(
            f"The output type of the expression in {clause} clause should be BOOLEAN, actual data type: {kind.name}."
        )


def _computes(node: Expression) -> bool:
    """Return whether a condition contains a function call or arithmetic."""
    return (
        isinstance(node, Call)
        or (isinstance(node, Binary) and node.op in "+-*/%")
        or any(map(_computes, children_of(node)))
    )


def all_of(values: Sequence[Value]) -> Value:
    """Return the AND of one or more boolean expressions."""
    if len(values) == 1:
        return values[0]

    def compute(frame: Frame) -> Column:
        found = values[0].compute(frame)
        for value in values[1:]:
            found = arithmetic.conjunction(found, value.compute(frame))
        return found

    leaves = tuple(dict.fromkeys(leaf for value in values for leaf in value.leaves))
    return Value(" & ".join(value.name for value in values), BOOLEAN, compute, leaves)
