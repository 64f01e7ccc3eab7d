"""The queries of WITH that are computed once and then read by name, instead of being expanded at each reference."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace
from typing import NamedTuple

from sqlglot import exp

from iotdb_cluster.table_sql.bind.dialects import SqlDialect
from iotdb_cluster.table_sql.bind.scopes import Relation, RelationField, Workspace
from iotdb_cluster.table_sql.errors import unsupported
from iotdb_cluster.table_sql.expressions.calls import SqlScalarFunction, Volatility
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Sql
from iotdb_cluster.table_sql.expressions.types import (
    MICRO_TIMESTAMP,
    NUMERIC,
    STRING,
    TIMESTAMP,
    ArrayType,
    Type,
    is_numeric,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue, comparison_key
from iotdb_cluster.table_sql.plan.nodes import PlanNode, Recursion, SetOperation, SharedRead, SingleRow, With
from iotdb_cluster.tables.errors import semantic_error


class SharedCte(NamedTuple):
    """A query that the plan provides under `name`."""

    name: str
    relation: Relation
    is_materialized: bool = True

    def provide_to(self, reader: PlanNode) -> With:
        return With(self.relation.node, reader, self.name, self.is_materialized)

    def read(self, workspace: Workspace) -> Relation:
        """Return one reference to the query, with column names of its own."""
        columns: dict[Sql, SqlValue] = {}

        def rename(sql: Sql, kind: Type = None) -> SqlValue:
            return columns.setdefault(sql, workspace.new_column(kind))

        fields = [replace(field, value=rename(field.value.sql, field.value.type)) for field in self.relation.fields]
        for source, column in list(columns.items()):
            keys = workspace.device_of(source)
            workspace.device_keys[column.name] = tuple(rename(ColumnRef(key)).name for key in keys)
        order = [key._replace(sql=rename(key.sql).sql) for key in self.relation.order]
        return Relation(
            SharedRead(self.name, {column.name: source for source, column in columns.items()}), fields, order
        )


def share(workspace: Workspace, relation: Relation) -> SharedCte:
    return SharedCte(f"{workspace.names.new()}_rows", relation)


def table_references(node: exp.Expr) -> list[str]:
    """Return the unqualified table names in a query, with repetitions."""
    return [table.name.lower() for table in node.find_all(exp.Table) if not table.db]


def may_vary(query: exp.Expr, dialect: SqlDialect, varying_ctes: Collection[str]) -> bool:
    """Return whether two runs of a query over the same rows can differ, as sums of floats and choices among ties do."""
    for call in query.find_all(exp.Anonymous):
        function = dialect.function_of(call)
        if function and (not isinstance(function, SqlScalarFunction) or function.volatility is Volatility.VOLATILE):
            return True
    chooses_rows = query.find(exp.Limit, exp.Fetch, exp.Offset, exp.Distinct) is not None
    return chooses_rows or any(name in varying_ctes for name in table_references(query))


def _general_type(kind: Type) -> Type:
    """Return the representation that holds every value of the same PostgreSQL type."""
    if isinstance(kind, ArrayType):
        return ArrayType(_general_type(kind.element))
    return NUMERIC if is_numeric(kind) else MICRO_TIMESTAMP if kind is TIMESTAMP else STRING if kind is None else kind


def recursive_union(
    workspace: Workspace, start: Relation, translate_step: Callable[[SharedCte], Relation], *, distinct: bool
) -> Relation:
    """Return the rows of `start` and of all steps. Each step reads the rows of the previous one."""
    rules = workspace.rules
    fields = [
        RelationField(field.label, workspace.new_column(_general_type(field.value.type)), field.qualifier)
        for field in start.fields
    ]
    columns = [field.value for field in fields]
    if distinct and any(comparison_key(column.sql, column.type) != column.sql for column in columns):
        raise unsupported("a numeric column in a recursive UNION without ALL")
    previous = share(workspace, Relation(SingleRow(), fields))
    step = translate_step(previous)
    if len(step.fields) != len(fields):
        raise semantic_error(f"the queries of UNION have {len(fields)} and {len(step.fields)} columns", "42601")
    sides = {}
    for number, (column, initial, repeated) in enumerate(zip(columns, start.fields, step.fields, strict=True), 1):
        _, value = rules.unify((column, repeated.value.literal or repeated.value), "UNION")
        if value.type != column.type:
            raise semantic_error(
                f"column {number} of the recursive query changes its type: cast it in the first part of UNION", "42804"
            )
        sides[column.name] = rules.cast(initial.value, column.type), value
    union = SetOperation(start.node, step.node, "UNION" if distinct else "UNION ALL", sides)
    return Relation(Recursion(union, previous.name), fields)
