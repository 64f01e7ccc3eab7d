"""Binds the named arguments of `counter_diff`, which select its tolerant form, and those of counter aggregates."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from sqlglot import exp

from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.expressions.calls import SqlAggregateFunction
from iotdb_cluster.table_sql.expressions.types import DOUBLE, INT16, NUMBERS, is_numeric, type_name
from iotdb_cluster.table_sql.expressions.values import NULL, SqlValue
from iotdb_cluster.table_sql.expressions.variables import assume
from iotdb_cluster.tables.errors import semantic_error

TOLERANT_OPTIONS = ("tolerance", "rollover")
_USAGE = "write counter_diff(x [, time] [, tolerance => t] [, rollover => r] [, strict => false]), with these names"


def option_name(argument: exp.Expr) -> str:
    """Return the name of an argument, or an empty string if it has none."""
    return str(argument.this.name).lower() if isinstance(argument, exp.Kwarg) else ""


def strict_option(arguments: Sequence[exp.Expr]) -> tuple[list[exp.Expr], bool]:
    """Return the other arguments of a counter function, and False if it has `strict => false`. Raises CallerError."""
    values = [argument.expression for argument in arguments if option_name(argument) == "strict"]
    if len(values) > 1 or not all(isinstance(value, exp.Boolean) for value in values):
        raise semantic_error("write strict => false or strict => true, at most once", "42883")
    return [argument for argument in arguments if option_name(argument) != "strict"], not values or bool(values[0].this)


def counter_options(
    workspace: Workspace, arguments: Sequence[exp.Expr], translate: Callable[[exp.Expr], SqlValue]
) -> tuple[list[exp.Expr], list[SqlValue]]:
    """Return the unnamed arguments of a call, and its tolerance and rollover if it has either. Raises CallerError."""
    unnamed = []
    named: dict[str, SqlValue] = {}
    for argument in arguments:
        name = option_name(argument)
        if name in TOLERANT_OPTIONS and name not in named:
            named[name] = translate(argument.expression)
        elif name or named:
            raise semantic_error(_USAGE, "42883")
        else:
            unnamed.append(argument)
    return unnamed, [_option(workspace, name, named.get(name, NULL)) for name in TOLERANT_OPTIONS if named]


def within_group_option(function: SqlAggregateFunction, arguments: list[exp.Expr]) -> tuple[list[exp.Expr], bool]:
    """Return the other arguments of a call, and whether it has `within_group => true`. Raises CallerError."""
    if function.grouping_error is None or not arguments or not isinstance(option := arguments[-1], exp.Kwarg):
        return arguments, False
    if option.this.name.lower() != "within_group" or not isinstance(option.expression, exp.Boolean):
        raise semantic_error(
            f"this named argument of {function.name} is not valid: write within_group => true", "42883"
        )
    return arguments[:-1], bool(option.expression.this)


def _option(workspace: Workspace, name: str, value: SqlValue) -> SqlValue:
    if value.is_untyped:
        value = workspace.rules.cast(value, DOUBLE)
    if value.type not in (*NUMBERS, INT16, None) and not is_numeric(value.type):
        raise semantic_error(f"the {name} of counter_diff must be a number, not {type_name(value.type)}", "42883")
    if value.is_constant and not assume(lambda number: 0 <= float(number) < math.inf, value.known):
        raise semantic_error(f"the {name} of counter_diff must be finite and not negative", "22023")
    return workspace.rules.cast(value, DOUBLE)
