"""Binds the conditions of filters and joins, and decides whether they can fail."""

from __future__ import annotations

from collections.abc import Sequence

from sqlglot import exp

from iotdb_cluster.table_sql.bind.constants import literal_of
from iotdb_cluster.table_sql.bind.expressions import COMPARISONS
from iotdb_cluster.table_sql.bind.scopes import RelationField, Workspace
from iotdb_cluster.table_sql.expressions.calls import SqlScalarFunction
from iotdb_cluster.table_sql.expressions.values import SqlValue
from iotdb_cluster.table_sql.parse.parser import Conversion, Operator
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.nodes import TABLE_FUNCTION, PlanNode, SetOperation, Window
from iotdb_cluster.table_sql.plan.passages import scanned_columns

_INFALLIBLE = (
    *COMPARISONS,
    exp.ILike,
    *(exp.And, exp.Or, exp.Not, exp.Paren, exp.Column, exp.Identifier, exp.Literal, exp.Null, exp.Boolean),
    *(exp.In, exp.Is, exp.Between, exp.Like, exp.Escape, exp.NullSafeEQ, exp.NullSafeNEQ, exp.Case, exp.If),
)


def bound_conditions(
    tests: Sequence[tuple[exp.Expr, SqlValue]], fields: Sequence[RelationField], workspace: Workspace
) -> list[Condition]:
    """Return the conditions for translated syntax nodes, whose names refer to `fields`."""
    # A field that is an expression may fail although the syntax tree shows only a column.
    computed = {field.value.sql for field in fields if not field.value.is_column}

    def can_fail(node: exp.Expr, test: SqlValue) -> bool:
        if computed and not computed.isdisjoint(test.sql.walk()):
            return True
        return not all(_is_infallible(part, workspace) for part in node.walk())

    return [Condition(test.sql, test.facts, node, can_fail(node, test)) for node, test in tests]


def selects_devices(rows: PlanNode, condition: Condition) -> bool:
    """Return whether a condition reads only tags and attributes, and no union or window function lies in between."""

    def is_opaque(node: PlanNode) -> bool:
        return isinstance(node, SetOperation) or (isinstance(node, Window) and node.operation != TABLE_FUNCTION)

    return condition.sql.is_portable and all(
        any(scan.is_label(column) for scan, column in scanned_columns(rows, name, is_opaque))
        for name in condition.sql.columns
    )


def _is_infallible(node: exp.Expr, workspace: Workspace) -> bool:
    if (literal := literal_of(node, workspace)) is not None:
        return literal.kind not in ("time", "typed")  # a tag is parsed if it is compared with a time
    if isinstance(node, exp.Anonymous):
        function = workspace.dialect.function_of(node)
        return function is not None and not (isinstance(function, SqlScalarFunction) and function.fallible)
    if isinstance(node, exp.Any | exp.All | exp.Array):  # a subquery within them is a node of its own
        return True
    if isinstance(node, exp.Neg):
        return literal_of(node.this, workspace) is not None
    if isinstance(node, Operator):
        return "~" in node.args["symbol"] and isinstance(node.expression, exp.Literal)
    if isinstance(node, Conversion):  # of a constant, which is folded
        return workspace.dialect.clauses.folds_literal_casts and isinstance(node.this, exp.Literal)
    return type(node) in _INFALLIBLE
