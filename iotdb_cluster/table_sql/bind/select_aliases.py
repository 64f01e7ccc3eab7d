"""Lets an entry of a select list use the aliases of the entries before it.

Each use repeats the expression, which is correct only in a dialect without volatile functions.
"""

from __future__ import annotations

from sqlglot import exp

from iotdb_cluster.table_sql.bind.expressions import SqlCompiler, is_clock_keyword
from iotdb_cluster.table_sql.errors import shorten, too_complex
from iotdb_cluster.tables.errors import semantic_error

COPIED_NODES_MAX = 10_000  # per select list; a chain of aliases that are each used twice grows exponentially


class EarlierAliases:
    """The aliases of a select list so far. Any column of the same name takes precedence, also an outer one."""

    def __init__(self, compiler: SqlCompiler) -> None:
        self._scope = compiler.scope
        self._dialect = compiler.workspace.dialect
        self._definitions: dict[str, list[exp.Expr]] = {}
        self._copied_nodes = 0

    def define(self, alias: str, expression: exp.Expr) -> None:
        if alias and self._dialect.clauses.select_list_sees_aliases:
            self._definitions.setdefault(alias.lower(), []).append(expression)

    def expand(self, entry: exp.Expr) -> exp.Expr:
        """Return an entry with the expression of each alias in place of its name. Raises CallerError."""
        if not self._definitions or not self._references(entry):
            return entry
        holder = exp.Paren(this=entry.copy())  # the statement's tree is shared, and must not change
        for reference in self._references(holder):
            reference.replace(exp.Paren(this=self._copy_definition(reference.name)))
        expanded: exp.Expr = holder.this
        expanded.parent = entry.parent
        expanded.arg_key = entry.arg_key
        return expanded

    def _references(self, entry: exp.Expr) -> list[exp.Column]:
        return [
            node
            for node in entry.walk(prune=lambda node: isinstance(node, exp.Query))
            if isinstance(node, exp.Column)
            and not node.table
            and node.name.lower() in self._definitions
            and not is_clock_keyword(node)
            and self._scope.find(node) is None
        ]

    def _copy_definition(self, alias: str) -> exp.Expr:
        definition, *others = self._definitions[alias.lower()]
        if others:
            raise semantic_error(f"the alias '{shorten(alias)}' is ambiguous: rename one of its columns", "42702")
        self._copied_nodes += sum(1 for _ in definition.walk())
        if self._copied_nodes > COPIED_NODES_MAX:
            raise too_complex()
        return definition.copy()
