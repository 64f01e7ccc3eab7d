"""The record that holds everything in which the SQL dialects of the translator differ."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from sqlglot import exp

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.table_sql.errors import row_pattern_error
from iotdb_cluster.table_sql.expressions.calls import SqlScalarFunction, TableSqlFunction
from iotdb_cluster.table_sql.expressions.rules import TypeRules
from iotdb_cluster.table_sql.expressions.values import SqlValue
from iotdb_cluster.table_sql.parse.literals import QueryText

_CALL = re.compile(r'\b(\w++)"?\s*+\(')


@dataclass(frozen=True, slots=True)
class ClauseRules:
    """The ways in which a dialect's clauses can differ. The defaults are those of table sessions."""

    schema: str = ""  # that of all tables, between the names of the database and the table
    values_prefix: str = ""  # with a number, it names the columns of VALUES
    plan_titles: tuple[str, str] = ("distribution plan", "Explain Analyze")
    has_ties: bool = False  # FETCH ... WITH TIES
    has_limit_expressions: bool = False
    infers_parameter_types: bool = False  # otherwise, a parameter is treated as a literal with its value
    has_partial_aliases: bool = False  # an alias may name only the first columns
    has_outer_aggregates: bool = False  # an aggregate of only outer columns belongs to the enclosing query
    select_list_sees_aliases: bool = True
    sort_expressions_see_aliases: bool = True
    constant_keys_are_positions: bool = False  # in ORDER BY and GROUP BY, also with parentheses or a sign
    distinct_keys_lead_order: bool = False
    folds_literal_casts: bool = False
    fills_empty_input: bool = False  # gap filling without other keys returns its windows even if there is no row
    limit_zero_reads_nothing: bool = False


@dataclass(frozen=True, slots=True, eq=False)
class SqlDialect:
    """A dialect's syntax, type rules and allow-lists. Whatever it does not list is refused.

    The entries of `nodes` and `relations` take a `SqlCompiler` and a syntax node. Each of `relations` returns the
    `Relation` for an item of FROM, or None if it does not apply. `label` names a select list entry that has no alias.
    """

    lexer: Callable[[str], QueryText]
    rules: type[TypeRules]
    nodes: Mapping[type, Callable[[Any, Any], SqlValue]]
    operators: Mapping[str, Callable[[TypeRules, SqlValue, SqlValue], SqlValue]]
    functions: Mapping[str, TableSqlFunction]
    relations: Sequence[Callable[[Any, exp.Expr], Any]]
    label: Callable[[exp.Expr], str | None]
    message: Callable[[str], str] = str  # adapts the text of an error
    clauses: ClauseRules = ClauseRules()

    def split(self, text: str) -> QueryText:
        """Split a query into its literals and its shape. Raises CallerError for invalid tokens."""
        try:
            return replace(self.lexer(text), functions=self.functions)
        except CallerError as error:  # a row pattern can have characters that no other clause has
            raise row_pattern_error(text) or error from None

    def function_of(self, node: exp.Expr | None) -> TableSqlFunction | None:
        """Return the function that a syntax node calls, if any."""
        return self.functions.get(node.name.lower()) if isinstance(node, exp.Anonymous) else None

    def scalar_of(self, node: exp.Expr) -> SqlScalarFunction | None:
        """Return the scalar function that a syntax node calls, if any."""
        function = self.function_of(node)
        return function if isinstance(function, SqlScalarFunction) else None

    def functions_in(self, statement: QueryText) -> list[TableSqlFunction]:
        """Return the functions whose names precede a parenthesis, which is faster than a search of the syntax tree."""
        return [self.functions[name] for name in set(_CALL.findall(statement.shape.lower())) if name in self.functions]
