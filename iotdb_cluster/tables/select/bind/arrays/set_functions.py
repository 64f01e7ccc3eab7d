"""Translates calls of set-returning functions in the select list, and of any function in FROM."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from sqlglot import exp

from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.select.bind.arrays.expansion import RowSet, array_rows, expand_rows
from iotdb_cluster.tables.select.bind.arrays.series import generate_series
from iotdb_cluster.tables.select.bind.expressions import SqlCompiler
from iotdb_cluster.tables.select.bind.scopes import Relation, RelationField, Workspace
from iotdb_cluster.tables.select.expressions.ordering import ascending
from iotdb_cluster.tables.select.expressions.tree import Sql
from iotdb_cluster.tables.select.expressions.types import INT32, INT64
from iotdb_cluster.tables.select.expressions.values import SqlValue, computed_value, constant
from iotdb_cluster.tables.select.functions.arrays import array_length, string_to_array
from iotdb_cluster.tables.select.parse.parser import allow_only
from iotdb_cluster.tables.select.plan.nodes import Select, SingleRow


@dataclass(frozen=True, slots=True)
class SetFunction:
    """An entry of `SqlDialect.calls` that returns rows. `build` takes the workspace and one of `counts` arguments."""

    build: Callable[..., RowSet]
    counts: tuple[int, ...]
    column_name: str = ""  # in FROM; by default the alias or the name of the function

    def __call__(self, compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
        """Translate a call in the select list."""
        is_conditional = isinstance(node.find_ancestor(exp.Case, exp.Select), exp.Case)
        if compiler.clause not in ("the select list", "ORDER BY") or is_conditional:
            clause = "CASE" if is_conditional else compiler.clause
            raise semantic_error(f"the set-returning function {node.name} is not allowed in {clause}: move it to FROM")
        rows = self.rows(compiler, node.name, node.expressions)
        key = node.name.lower(), *(operand.sql for operand in rows.operands)
        return compiler.select_state.row_sets.setdefault(key, rows).column

    def rows(self, compiler: SqlCompiler, name: str, arguments: Sequence[exp.Expr]) -> RowSet:
        if len(arguments) not in self.counts:
            raise semantic_error(f"wrong number of arguments for {name}: {len(arguments)}", "42883")
        inner = replace(compiler, clause=f"an argument of {name}")
        # Only the step of a series may be a duration in months.
        values = [*map(inner.value, arguments[:2]), *map(inner.value_or_months, arguments[2:])]
        return self.build(compiler.workspace, *values)


def _subscripts(workspace: Workspace, array: SqlValue, dimension: SqlValue) -> RowSet:
    return generate_series(workspace, constant(1, INT32), array_length(workspace.rules, array, dimension))


def _string_to_table(workspace: Workspace, *arguments: SqlValue) -> RowSet:
    return array_rows(workspace, string_to_array(workspace.rules, *arguments))


def function_relation(compiler: SqlCompiler, node: exp.Expr) -> Relation | None:
    """Translate a function in FROM. A scalar function gives one row."""
    if not isinstance(node, exp.Table) or not isinstance(call := node.this, exp.Anonymous):
        return None
    workspace, name = compiler.workspace, call.name.lower()
    function = workspace.dialect.calls.get(name) or workspace.dialect.functions.get(name)
    if function is None or node.db not in ("", "pg_catalog"):
        return None
    allow_only(node, "this", "db", "alias", "joins", "ordinality")
    compiler = replace(compiler, clause="FROM")
    if not isinstance(function, SetFunction):
        value = compiler.value(call)
        sets = [RowSet(workspace.new_column(value.type), [value], lambda _: Sql("1"), lambda _, result: result.sql)]
    elif name == "unnest" and len(call.expressions) > 1:
        sets = [function.rows(compiler, name, [array]) for array in call.expressions]
    else:
        sets = [function.rows(compiler, name, call.expressions)]
    expanded, position = expand_rows(workspace, SingleRow(), sets)
    label = node.alias if node.alias and len(sets) == 1 else name
    if isinstance(function, SetFunction):
        label = function.column_name or label
    is_whole_row = len(sets) == 1 and not node.args.get("ordinality")
    fields = [RelationField(label, rows.column, (name,), is_whole_row=is_whole_row) for rows in sets]
    ordinality = workspace.new_column(INT64)
    outputs = {rows.column.name: rows.column for rows in sets}
    outputs[ordinality.name] = computed_value(Sql("{} + 1", position), INT64)
    if node.args.get("ordinality"):
        fields.append(RelationField("ordinality", ordinality, (name,)))
    return Relation(Select(expanded, outputs), fields, [ascending(ordinality)])


SET_FUNCTIONS = {
    "generate_series": SetFunction(generate_series, (2, 3)),
    "generate_subscripts": SetFunction(_subscripts, (2,)),
    "string_to_table": SetFunction(_string_to_table, (2, 3)),
    "unnest": SetFunction(array_rows, (1,)),
}
