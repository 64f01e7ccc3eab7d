"""The record that holds everything in which the SQL dialects of the translator differ."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from sqlglot import exp

from iotdb_cluster.tables.select.expressions.calls import TableSqlFunction
from iotdb_cluster.tables.select.expressions.rules import TypeRules
from iotdb_cluster.tables.select.expressions.values import SqlValue
from iotdb_cluster.tables.select.parse.literals import QueryText


@dataclass(frozen=True, slots=True)
class InfallibleCall:
    """An entry of `SqlDialect.calls` that fails for no value, so that a condition with it may run early."""

    translate: Callable[[Any, exp.Anonymous], SqlValue]

    def __call__(self, compiler: Any, node: exp.Anonymous) -> SqlValue:
        return self.translate(compiler, node)


@dataclass(frozen=True, slots=True, eq=False)
class SqlDialect:
    """A dialect's syntax, type rules and allow-lists. Whatever it does not list is refused.

    The entries of `nodes`, `calls` and `relations` take a `SqlCompiler` and a syntax node. `calls` are scalar functions
    that translate their own arguments, and take precedence over `functions`. Each of `relations` returns the `Relation`
    for an item of FROM, or None if it does not apply. `label` names a select list entry that has no alias.
    """

    split: Callable[[str], QueryText]
    rules: type[TypeRules]
    nodes: Mapping[type, Callable[[Any, Any], SqlValue]]
    operators: Mapping[str, Callable[[TypeRules, SqlValue, SqlValue], SqlValue]]
    functions: Mapping[str, TableSqlFunction]
    calls: Mapping[str, Callable[[Any, exp.Anonymous], SqlValue]]
    relations: Sequence[Callable[[Any, exp.Expr], Any]]
    label: Callable[[exp.Expr], str | None]
    message: Callable[[str], str] = str  # adapts the text of an error
    is_postgres: bool = False
