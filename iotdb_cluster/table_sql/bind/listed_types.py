"""Reconciles the types that a view's query computes with those that its columns are listed with.

A local time is listed as a STRING, but must be compared as a time. It therefore keeps its type, and becomes a string
only in the result, or for an operation such as LIKE that would refuse it otherwise. Durations and arrays are alike.
"""

from __future__ import annotations

from collections.abc import Callable

from sqlglot import exp

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.expressions.temporal.table_rules import TableRules
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.types import LOCAL_TIMESTAMP, ArrayType, Type, client_type
from iotdb_cluster.table_sql.expressions.values import SqlValue, widen


def as_listed(workspace: Workspace, value: SqlValue) -> SqlValue:
    """Convert a value to the type that a client of a table session would get."""
    value = TableRules(Calendar(workspace.calendar.zone, workspace.calendar.precision)).output(value)
    return widen(value, client_type(value.type))


def translate_over_views(workspace: Workspace, node: exp.Expr, translate: Callable[[], SqlValue]) -> SqlValue:
    """Translate an operation. If it refuses the exact types of its operands, give it the listed ones."""
    retried = workspace.listed_operations
    try:
        value = translate()
    except CallerError as refusal:
        if id(node) in retried:
            raise
        retried[id(node)] = node
        try:
            value = translate()
        except CallerError:
            raise refusal from None
    if value.type not in workspace.unlisted_types:
        return value
    operation = node.parent
    while id(operation) not in retried and isinstance(operation, exp.Paren | exp.If | exp.DPipe):
        operation = operation.parent  # these can be translated together with their parents
    is_converted = id(operation) in retried and _keeps_meaning(retried[id(operation)], value.type)
    return as_listed(workspace, value) if is_converted else value


def _keeps_meaning(operation: exp.Expr, kind: Type) -> bool:
    """Return whether an operation may get an operand of this type in its listed type."""
    if isinstance(kind, ArrayType):
        return not isinstance(operation, exp.LT | exp.LTE | exp.GT | exp.GTE | exp.Between)
    if kind is LOCAL_TIMESTAMP:
        return isinstance(operation, exp.Like | exp.ILike | exp.SimilarTo) or not isinstance(operation, exp.Predicate)
    # A function of times would take the number of a duration for a time since 1970.
    return not isinstance(operation, exp.Anonymous | exp.Extract | exp.AtTimeZone)
