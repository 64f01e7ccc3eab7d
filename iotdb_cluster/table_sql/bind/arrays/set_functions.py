"""Translates calls of set-returning functions in the select list, and of any function in FROM."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from sqlglot import exp

from iotdb_cluster.table_sql.bind.arrays.expansion import SetCall, array_rows, expand_rows
from iotdb_cluster.table_sql.bind.arrays.series import generate_series
from iotdb_cluster.table_sql.bind.expressions import BoundFunction, SqlCompiler, bound_function
from iotdb_cluster.table_sql.bind.scopes import Relation, RelationField, Workspace
from iotdb_cluster.table_sql.bind.warnings.local_times import note_series
from iotdb_cluster.table_sql.expressions.ordering import ascending
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import INT32, INT64
from iotdb_cluster.table_sql.expressions.values import SqlValue, computed_value, constant
from iotdb_cluster.table_sql.functions.arrays import array_length, string_to_array
from iotdb_cluster.table_sql.parse.parser import allow_only
from iotdb_cluster.table_sql.plan.nodes import Select, SingleRow
from iotdb_cluster.tables.errors import semantic_error


@dataclass(frozen=True, slots=True)
class SetFunction:
    """The binder of a function that returns rows. `build` takes the workspace and the arguments."""

    build: Callable[..., SetCall]
    is_per_argument: bool  # in FROM, each argument gives a column of its own
    column_name: str = ""  # in FROM; by default the alias or the name of the function

    def __call__(self, compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
        """Translate a call in the select list."""
        is_conditional = isinstance(node.find_ancestor(exp.Case, exp.Select), exp.Case)
        if compiler.clause not in ("the select list", "ORDER BY") or is_conditional:
            clause = "CASE" if is_conditional else compiler.clause
            raise semantic_error(f"the set-returning function {node.name} is not allowed in {clause}: move it to FROM")
        if self.is_per_argument and len(node.expressions) > 1:
            raise semantic_error(f"{node.name} takes several arguments only in FROM", "42883")
        rows = self.rows(compiler, node.name, node.expressions)
        key = node.name.lower(), *(operand.sql for operand in rows.operands)
        return compiler.select_state.row_sets.setdefault(key, rows).column

    def rows(self, compiler: SqlCompiler, name: str, arguments: Sequence[exp.Expr]) -> SetCall:
        inner = replace(compiler, clause=f"an argument of {name}")
        # Only the step of a series may be a duration in months.
        values = [*map(inner.value, arguments[:2]), *map(inner.value_or_months, arguments[2:])]
        rows = self.build(compiler.workspace, *values)
        if arguments:
            note_series(compiler.workspace, arguments[0], rows.column)
        return rows


def set_function(signature: str, build: Callable[..., SetCall], column_name: str = "") -> BoundFunction:
    """Define a function that returns rows."""
    return bound_function(signature, SetFunction(build, "..." in signature, column_name), subject="Rows")


def _subscripts(workspace: Workspace, array: SqlValue, dimension: SqlValue) -> SetCall:
    return generate_series(workspace, constant(1, INT32), array_length(workspace.rules, array, dimension))


def _string_to_table(workspace: Workspace, *arguments: SqlValue) -> SetCall:
    return array_rows(workspace, string_to_array(workspace.rules, *arguments))


def function_relation(compiler: SqlCompiler, node: exp.Expr) -> Relation | None:
    """Translate a function in FROM. A scalar function gives one row."""
    if not isinstance(node, exp.Table) or not isinstance(call := node.this, exp.Anonymous):
        return None
    workspace, name = compiler.workspace, call.name.lower()
    function = workspace.dialect.function_of(call)
    if function is None or node.db not in ("", "pg_catalog"):
        return None
    allow_only(node, "this", "db", "alias", "joins", "ordinality")
    compiler = replace(compiler, clause="FROM")
    function.check_count(len(call.expressions))
    binder = function.binder if isinstance(function, BoundFunction) else None
    if not isinstance(binder, SetFunction):
        value = compiler.value(call)
        sets = [SetCall(workspace.new_column(value.type), [value], lambda _: Sql("1"), lambda _, result: result.sql)]
    elif binder.is_per_argument:
        sets = [binder.rows(compiler, name, [array]) for array in call.expressions]
    else:
        sets = [binder.rows(compiler, name, call.expressions)]
    expanded, position = expand_rows(workspace, SingleRow(), sets)
    label = node.alias if node.alias and len(sets) == 1 else name
    if isinstance(binder, SetFunction):
        label = binder.column_name or label
    is_whole_row = len(sets) == 1 and not node.args.get("ordinality")
    fields = [RelationField(label, rows.column, (name,), is_whole_row=is_whole_row) for rows in sets]
    ordinality = workspace.new_column(INT64)
    outputs = {rows.column.name: rows.column for rows in sets}
    outputs[ordinality.name] = computed_value(Sql("{} + 1", position), INT64)
    if node.args.get("ordinality"):
        fields.append(RelationField("ordinality", ordinality, (name,)))
    return Relation(Select(expanded, outputs), fields, [ascending(ordinality)])


SET_FUNCTIONS = (
    set_function("generate_series(start, stop [, step])", generate_series),
    set_function("generate_subscripts(a, dimension)", _subscripts),
    set_function("string_to_table(s, separator [, null_text])", _string_to_table),
    set_function("unnest(a, ...)", array_rows),
)
