"""Reconciles the types that a view's query computes with those that its columns are listed with.

A local time is listed as a STRING, but must be compared as a time. It therefore keeps its type, and becomes a string
only in the result, or for an operation such as LIKE that would refuse it otherwise. Durations and arrays are alike.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from datetime import UTC

from sqlglot import exp

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.table_sql.bind.scopes import ComparedOperands, Workspace
from iotdb_cluster.table_sql.expressions.arrays import map_elements
from iotdb_cluster.table_sql.expressions.casts import coerce_to_time
from iotdb_cluster.table_sql.expressions.temporal.conversions import to_local
from iotdb_cluster.table_sql.expressions.temporal.table_rules import TableRules
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import (
    LOCAL_TIMESTAMP,
    STRING,
    STRING_TYPES,
    TIMESTAMP,
    ArrayType,
    client_type,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue, computed_value, constant, evaluate_once, widen
from iotdb_cluster.tables.errors import semantic_error

_WALL_CLOCK = Calendar(UTC, "us")
_MONTH_OR_DAY = re.compile(r"([0-9]{4}-[0-9]{2})(-[0-9]{2})?")
# A last character such as ~ makes an upper bound for all times that begin with the others.
_START_OF_TIME = re.compile(
    r"(\d{0,4}|\d{4}-[01]|\d{4}-\d\d(-[0-3])?|\d{4}-\d\d-\d\d([ T]([0-2]|\d\d(:\d\d){0,2}(:[0-5]|\.\d+)?))?)\D?"
)
_ORDER_TESTS = (exp.LT, exp.LTE, exp.GT, exp.GTE, exp.Between)
_COMPARISONS = (*_ORDER_TESTS, exp.EQ, exp.NEQ, exp.In, exp.NullSafeEQ, exp.NullSafeNEQ)
# These nodes can be translated together with their parents, as can a call with its modifiers.
_PARTS = (exp.Paren, exp.If, exp.DPipe, exp.Tuple, exp.Any, exp.All, exp.Subquery, exp.Distinct)
_CALL_MODIFIERS = (exp.Window, exp.Filter, exp.IgnoreNulls, exp.RespectNulls, exp.WithinGroup)


def as_listed(workspace: Workspace, value: SqlValue) -> SqlValue:
    """Convert a value to the type that a client of a table session would get."""
    value = TableRules(Calendar(workspace.calendar.zone, workspace.calendar.precision)).output(value)
    return widen(value, client_type(value.type))


def _if_unlisted(workspace: Workspace, value: SqlValue) -> SqlValue:
    """Convert a value to its listed type if a view of the statement has a column of its exact type."""
    return as_listed(workspace, value) if value.type in workspace.unlisted_types else value


def combine_over_views[T](
    workspace: Workspace, values: Sequence[SqlValue], combine: Callable[[Sequence[SqlValue]], T]
) -> T:
    """Combine values outside an expression, as UNION does. If their exact types are refused, use the listed ones."""
    try:
        return combine(values)
    except CallerError as refusal:
        if workspace.unlisted_types.isdisjoint(value.type for value in values):
            raise
        try:
            return combine([_if_unlisted(workspace, value) for value in values])
        except CallerError:
            raise refusal from None


def unify_over_views(workspace: Workspace, values: Sequence[SqlValue], context: str) -> list[SqlValue]:
    return combine_over_views(workspace, values, lambda typed: workspace.rules.unify(typed, context))


def translate_over_views(workspace: Workspace, node: exp.Expr, translate: Callable[[], SqlValue]) -> SqlValue:
    """Translate an operation. If it refuses the exact types of its operands, give it the listed ones."""
    retried = workspace.listed_operations
    key = id(node)
    try:
        value = translate()
    except CallerError as refusal:
        if key in retried:
            raise
        retried[key] = node
        try:
            value = translate()
        except CallerError:
            raise refusal from None
    if key not in retried and (compared := workspace.compared_operands.get(key)) and compared.times & compared.strings:
        retried[key] = node  # the exact types would fail at run time, at the first string that is not a whole time
        try:
            value = translate()
        except CallerError:  # a third operand needs the exact types
            del retried[key]
    return as_operand(workspace, node, value)


def _is_string_array(value: SqlValue) -> bool:
    return isinstance(value.type, ArrayType) and value.type.element in STRING_TYPES


def as_operand(workspace: Workspace, node: exp.Expr, value: SqlValue, position: int = 0) -> SqlValue:
    """Return the value of a node, or a subquery's column at a `position`, in the type that its operation needs."""
    if not workspace.unlisted_types or (operation := _operation_of(workspace, node)) is None:
        return value
    is_retried = id(operation) in workspace.listed_operations
    if isinstance(operation, _COMPARISONS):
        if not isinstance(node.parent, (*_COMPARISONS, exp.Tuple, exp.Any, exp.All)):
            return value  # only a part of an operand
        compared = workspace.compared_operands.setdefault(id(operation), ComparedOperands(operation))
        position = (node.index or 0) if isinstance(node.parent, exp.Tuple) else position
        if value.type is LOCAL_TIMESTAMP and value.type in workspace.unlisted_types:
            compared.times.add(position)
        elif value.type in STRING_TYPES and is_retried and position in compared.times:
            return _comparable_text(workspace, value, is_bound=isinstance(operation, _ORDER_TESTS))
        elif _is_string_array(value) and is_retried and position in compared.times:
            return map_elements(value, lambda element: _comparable_text(workspace, element, is_bound=False))
        elif value.type in STRING_TYPES and not value.is_constant:
            compared.strings.add(position)
    return _if_unlisted(workspace, value) if is_retried else value


def _operation_of(workspace: Workspace, node: exp.Expr) -> exp.Expr | None:
    operation = node.parent
    if isinstance(operation, exp.Order) and node is operation.this:  # the last argument of an ordered aggregate
        operation = operation.parent
    while operation is not None and id(operation) not in workspace.listed_operations:
        is_modified = isinstance(operation.parent, (*_CALL_MODIFIERS, exp.Order)) and operation.arg_key == "this"
        if not is_modified and not isinstance(operation, _PARTS):
            break
        operation = operation.parent
    return operation


def _comparable_text(workspace: Workspace, value: SqlValue, *, is_bound: bool) -> SqlValue:
    """Spell a string like a listed local time if it is a time, so that the order of the texts is that of the times.

    The start of a time, such as '2025-03', sorts before all times that it begins. Raises CallerError for a constant
    that is an impossible date, or that `is_bound` of a range and does not begin like a time.
    """
    if value.is_constant and not coerce_to_time(value, TIMESTAMP, _WALL_CLOCK, safe=True).is_constant:
        if day := _MONTH_OR_DAY.match(value.constant):
            _WALL_CLOCK.parse(day[1] + (day[2] or "-01"))
        if is_bound and not _START_OF_TIME.fullmatch(value.constant):
            raise semantic_error("write a time as YYYY-MM-DD HH:MM:SS, or as the start of that")
        return constant(value.constant.replace(" ", "T"), STRING)

    def spelled(text: SqlValue, calendar: Calendar) -> SqlValue:
        return as_listed(workspace, to_local(coerce_to_time(text, TIMESTAMP, calendar, safe=True), calendar))

    def respelled(text: SqlValue) -> Sql:
        # Only an offset or a number needs the session's zone, which may skip a wall-clock time.
        return Sql(
            "coalesce(CASE WHEN regexp_matches({text}, ':[0-9.]+ *[-+Zz]|^[-+]?[0-9]+$') THEN {} ELSE {} END, "
            "replace({text}, ' ', 'T'))",
            text,
            spelled(text, Calendar(workspace.calendar.zone, workspace.calendar.precision)),
            spelled(text, _WALL_CLOCK),
        )

    return computed_value(evaluate_once([value], respelled), STRING)
