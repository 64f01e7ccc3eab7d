"""Builds the records of functions, and the table of names of a dialect."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

from iotdb_cluster.common.errors import check
from iotdb_cluster.table_sql.expressions.calls import Dialects, Parameter, TableSqlFunction
from iotdb_cluster.table_sql.expressions.values import SqlValue


def bound_function(signature: str, binder: Callable[[Any, Any], SqlValue], **traits: Any) -> TableSqlFunction:
    """Define a function whose binder checks the types, by a signature such as `f(a [, b], ...)`.

    It counts as `fallible` unless the traits say otherwise.
    """
    name, _, rest = signature.partition("(")
    parameters = tuple(Parameter(word, optional=bool(bracket)) for bracket, word in re.findall(r"(\[,? ?)?(\w+)", rest))
    function = TableSqlFunction(
        name, parameters, None, None, "", "", variadic="..." in rest, fallible=True, binder=binder
    )
    return replace(function, **traits)


def with_traits(functions: Iterable[TableSqlFunction], **traits: Any) -> tuple[TableSqlFunction, ...]:
    return tuple(replace(function, **traits) for function in functions)


def postgres_functions(subject: str, *functions: TableSqlFunction) -> tuple[TableSqlFunction, ...]:
    """Return these functions as records of the PostgreSQL dialect alone."""
    return with_traits(functions, dialects=Dialects.POSTGRES, subject=subject)


def functions_by_name(dialect: Dialects, functions: Iterable[TableSqlFunction]) -> dict[str, TableSqlFunction]:
    """Return a dialect's functions by their names and aliases."""
    shared: dict[str, TableSqlFunction] = {}
    own: dict[str, TableSqlFunction] = {}
    for function in functions:
        if dialect in function.dialects:
            names = own if function.dialects is dialect else shared
            for name in (
                function.name,
                *function.aliases,
                *(function.table_aliases if dialect is Dialects.TABLE else ()),
            ):
                check(name not in names, f"two functions are named {name}")
                names[name] = function
    return shared | own
