"""The queries of WITH that are computed once and read by name, instead of being expanded at each reference."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import NamedTuple

from sqlglot import exp

from iotdb_cluster.table_sql.bind.dialects import SqlDialect
from iotdb_cluster.table_sql.bind.hold.calls import record_unweighted_copy
from iotdb_cluster.table_sql.bind.scopes import Relation, Workspace
from iotdb_cluster.table_sql.expressions.calls import SqlScalarFunction, Volatility
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Sql
from iotdb_cluster.table_sql.expressions.types import (
    Type,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue
from iotdb_cluster.table_sql.plan.nodes import (
    PlanNode,
    SharedRead,
    With,
)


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
        for original, copy in zip(self.relation.fields, fields, strict=True):
            workspace.record_copy(original.value, copy.value)
            record_unweighted_copy(workspace, [original.value], copy.value)
        for source, column in list(columns.items()):
            keys = workspace.device_of(source)
            workspace.device_keys[column.name] = tuple(rename(ColumnRef(key)).name for key in keys)
        order = [key._replace(sql=rename(key.sql).sql) for key in self.relation.order]
        return Relation(
            SharedRead(self.name, {column.name: source for source, column in columns.items()}), fields, order
        )


def share(workspace: Workspace, relation: Relation) -> SharedCte:
    name = f"{workspace.names.new()}_rows"
    workspace.shared_rows[name] = relation.node
    return SharedCte(name, relation)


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
