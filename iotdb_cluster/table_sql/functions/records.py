"""Builds the records of functions, and the table of names of a dialect."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any, TypeVar

from iotdb_cluster.common.errors import check
from iotdb_cluster.table_sql.expressions.calls import Dialects, SqlScalarFunction, TableSqlFunction

_Function = TypeVar("_Function", bound=TableSqlFunction)


def with_traits(functions: Iterable[_Function], **traits: Any) -> tuple[_Function, ...]:
    return tuple(replace(function, **traits) for function in functions)


def postgres_functions(subject: str, *functions: SqlScalarFunction) -> tuple[SqlScalarFunction, ...]:
    """Return these functions as records of the PostgreSQL dialect alone."""
    return with_traits(functions, dialects=Dialects.POSTGRES, subject=subject)


def functions_by_name(dialect: Dialects, functions: Iterable[_Function]) -> dict[str, _Function]:
    """Return a dialect's functions by their names and aliases."""
    shared: dict[str, _Function] = {}
    own: dict[str, _Function] = {}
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
