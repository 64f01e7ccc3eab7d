"""References to the whole row of a table, as in `count(e.*)` and `row_to_json(e)`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from sqlglot import exp

from iotdb_cluster.table_sql.bind.expressions import SqlCompiler, visible_fields
from iotdb_cluster.table_sql.bind.scopes import RelationField
from iotdb_cluster.table_sql.errors import unsupported
from iotdb_cluster.table_sql.expressions.types import BOOLEAN, TIMESTAMP
from iotdb_cluster.table_sql.expressions.values import SqlValue, column_value, constant
from iotdb_cluster.tables.catalog import Category


class WholeRow(NamedTuple):
    """The columns of a row. `witness` is null only if an outer join found no row."""

    fields: Sequence[RelationField]
    witness: SqlValue


def is_argument_for(compiler: SqlCompiler, node: exp.Expr, form: str) -> bool:
    """Return whether a node is an argument of a function that `accepts` this form."""
    function = compiler.workspace.dialect.function_of(
        node.parent.parent if isinstance(node.parent, exp.Order) else node.parent
    )
    return function is not None and form in function.accepts


def whole_row(compiler: SqlCompiler, node: exp.Column) -> WholeRow | None:
    """Return the row of the innermost query that a name denotes, or None. A column of that name takes precedence."""
    if not node.is_star and (node.table or any(field.label == node.name for field in visible_fields(compiler.scope))):
        return None
    fields = [
        field for field in compiler.scope.fields if field.belongs_to((node.table or node.name,)) and not field.is_system
    ]
    if not fields or fields[0].is_whole_row or (not node.is_star and compiler.scope.find(node) is not None):
        return None
    names = {field.value.name for field in fields}
    for scan in compiler.workspace.scans:
        if scan.table.is_undated and names == scan.columns.keys() - {scan.time}:
            return WholeRow(fields, column_value(scan.time, TIMESTAMP))
        if names == scan.columns.keys():
            for field in fields:
                if scan.columns[field.value.name].category is Category.TIME:
                    return WholeRow(fields, field.value)
    select = node.parent_select
    if select is None or any(join.side and join.parent_select is select for join in select.find_all(exp.Join)):
        raise unsupported("the whole row of a subquery in an outer join")
    return WholeRow(fields, constant(True, BOOLEAN))
