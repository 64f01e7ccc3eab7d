"""Translates a query into DuckDB's SQL and the scans that it reads: tables, CTEs, VALUES and set operations."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from sqlglot import exp

from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables.catalog import Category, Table
from iotdb_cluster.tables.errors import semantic_error, syntax_error
from iotdb_cluster.tables.select.dialect import Fill, allow_only, parse, unsupported_node
from iotdb_cluster.tables.select.errors import shorten, too_complex, unsupported
from iotdb_cluster.tables.select.expressions import SqlCompiler
from iotdb_cluster.tables.select.joins import cross_join, join
from iotdb_cluster.tables.select.literals import QueryText
from iotdb_cluster.tables.select.plans import DirectRead, ScanPlan, WindowRead
from iotdb_cluster.tables.select.pushdown import finish_scans
from iotdb_cluster.tables.select.scopes import (
    ColumnOrigin,
    ColumnScope,
    OrderTerm,
    Relation,
    RelationField,
    Workspace,
    ascending,
)
from iotdb_cluster.tables.select.selects import SelectTranslator
from iotdb_cluster.tables.select.types import client_type
from iotdb_cluster.tables.select.values import SQL_CHARS_MAX, unify

SCANS_MAX = 100  # table references in one query, with its CTEs expanded
QUERIES_MAX = 1_000  # subqueries, counted in the same way

_MODIFIERS = ("fill", "order", "limit", "offset")
_SELECT_PARTS = ("expressions", "distinct", "from_", "joins", "where", "group", "having", "windows")
_SET_OPERATIONS: dict[type, str] = {exp.Union: "UNION", exp.Intersect: "INTERSECT", exp.Except: "EXCEPT"}

TableName = tuple[str | None, str]


@dataclass(frozen=True, slots=True)
class Translation:
    """A query that is ready to run. Unless it `uses_now`, it is valid while `tables` keep their definitions."""

    statement: QueryText
    sql: str
    columns: Sequence[tuple[str, ClientType]]
    scans: Sequence[ScanPlan]
    tables: Mapping[TableName, Table]
    operations: Sequence[str]
    uses_now: bool
    direct: DirectRead | WindowRead | None


@dataclass(slots=True)
class _Cte:
    """A common table expression. Each reference is translated separately, so that it has its own pushdown.

    `unused` holds the initial translation until the first reference takes it.
    """

    node: exp.Expr
    context: _Context
    unused: Relation | None


@dataclass(frozen=True, slots=True)
class _Context:
    """The columns and CTEs of enclosing queries that a subquery can refer to."""

    scope: ColumnScope
    ctes: Mapping[str, _Cte]


def translate(workspace: Workspace, lookup: Callable[[str | None, str], Table]) -> Translation:
    """Translate the workspace's statement into DuckDB SQL and scan plans. Raises CallerError."""
    try:
        tree = parse(workspace.statement)
        translator = _Translator(workspace, lookup, tree)
        result = translator.query(tree, _Context(ColumnScope(()), {}), derived=False)
    except RecursionError:
        raise too_complex() from None
    sql, scans = finish_scans(workspace, result.sql)
    columns = [
        (f"_col{index}" if field.label is None else field.label, client_type(field.value.type))
        for index, field in enumerate(result.fields)
    ]
    operations = tuple(workspace.operations)
    return Translation(
        workspace.statement, sql, columns, scans, translator.tables, operations, workspace.uses_now, result.direct
    )


class _Translator:
    def __init__(self, workspace: Workspace, lookup: Callable[[str | None, str], Table], tree: exp.Expr) -> None:
        self.tables: dict[TableName, Table] = {}
        self._workspace, self._lookup = workspace, lookup
        self._tree = tree
        self._queries = 0

    @cached_property
    def _needs_order(self) -> bool:
        """Whether the statement has FILL or diff, which see the row order of subqueries."""
        nodes = self._tree.find_all(Fill, exp.Anonymous)
        return any(isinstance(node, Fill) or node.name.lower() == "diff" for node in nodes)

    def query(self, node: exp.Expr, context: _Context, *, derived: bool) -> Relation:
        self._queries += 1
        if self._queries > QUERIES_MAX:
            raise too_complex()
        context = self._with_ctes(node, context)
        has_modifiers = any(node.args.get(clause) for clause in _MODIFIERS)
        if isinstance(node, exp.Select):
            allow_only(node, "with_", *_SELECT_PARTS, *_MODIFIERS)
            first = node.args.get("from_")
            source = Relation("(SELECT 1)", ()) if first is None else self._table(first.this, context)
            source = (
                self._apply_joins(source, node, context) if node.args.get("joins") else _inline_projection(source, node)
            )
        elif isinstance(node, exp.Subquery):
            allow_only(node, "this", "with_", "alias", "joins", *_MODIFIERS)
            source = self.query(node.this, context, derived=derived or has_modifiers)
        elif isinstance(node, exp.Values):
            allow_only(node, "expressions", "with_", "alias", "joins", *_MODIFIERS)
            source = self._values(node, context)
        elif isinstance(node, exp.SetOperation):
            allow_only(node, "this", "expression", "distinct", "with_", *_MODIFIERS)
            source = self._set_operation(node, context)
        elif isinstance(node, exp.Table | exp.Column | exp.Alias):
            raise syntax_error("expected a query")
        else:
            raise unsupported_node(node)
        if isinstance(node, exp.Select) or has_modifiers:
            keeps_order = derived and self._needs_order
            source = SelectTranslator(
                node, source, self._compiler(context), derived=derived, keeps_order=keeps_order
            ).translate()
        if len(source.sql) > SQL_CHARS_MAX:
            raise too_complex()
        return source

    def _compiler(self, context: _Context) -> SqlCompiler:
        def subquery(node: exp.Expr, scope: ColumnScope) -> Relation:
            return self.query(node, _Context(scope, context.ctes), derived=False)

        return SqlCompiler(self._workspace, context.scope, "VALUES", subquery)

    def _with_ctes(self, node: exp.Expr, context: _Context) -> _Context:
        clause = node.args.get("with_")
        if clause is None:
            return context
        allow_only(clause, "expressions")
        names = [cte.alias.lower() for cte in clause.expressions]
        if len(set(names)) < len(names):
            raise semantic_error("two queries in WITH have the same name")
        for name, cte in zip(names, clause.expressions, strict=True):
            allow_only(cte, "this", "alias", "materialized")
            first = _apply_alias(self.query(cte.this, context, derived=True), cte)
            context = _Context(context.scope, {**context.ctes, name: _Cte(cte, context, first)})
        return context

    def _apply_joins(self, first: Relation, node: exp.Expr, context: _Context) -> Relation:
        """Apply the joins of a node. A comma binds less tightly than JOIN."""
        relations = [first]
        for clause in node.args.get("joins") or ():
            right = self._table(clause.this, context)
            if any(value for part, value in clause.args.items() if part != "this"):
                relations[-1] = join(relations[-1], right, clause, self._compiler(context))
            else:
                self._workspace.record_operation("join")
                relations.append(right)
        result = relations[0]
        for relation in relations[1:]:
            result = cross_join(result, relation)
        return result

    def _table(self, node: exp.Expr, context: _Context) -> Relation:
        if isinstance(node, exp.Table):
            relation = self._resolve_table(node, context)
        elif isinstance(node, exp.Subquery) and _is_table(node.this):
            allow_only(node, "this", "alias", "joins")
            relation = self._table(node.this, context)
        elif isinstance(node, exp.Subquery | exp.Values):
            relation = self.query(node, context, derived=True)
            relation = _apply_alias(relation, node.this) if isinstance(node.this, exp.Values) else relation
        else:
            raise unsupported_node(node)
        return self._apply_joins(_apply_alias(relation, node), node, context)

    def _resolve_table(self, node: exp.Table, context: _Context) -> Relation:
        if isinstance(node.this, exp.Func):
            raise unsupported(f"the table function {node.this.name}")
        if not isinstance(node.this, exp.Identifier) or node.args.get("catalog"):
            raise syntax_error("write a table as name or database.name; paths of the tree model are not valid here")
        allow_only(node, "this", "db", "alias", "joins")
        name = node.db.lower() or None, node.name.lower()
        cte = None if name[0] else context.ctes.get(name[1])
        if cte is not None:
            relation, cte.unused = cte.unused, None
            return relation or _apply_alias(self.query(cte.node.this, cte.context, derived=True), cte.node)
        if name not in self.tables:
            self.tables[name] = self._lookup(*name)
        return self._scan(self.tables[name])

    def _scan(self, table: Table) -> Relation:
        workspace = self._workspace
        if len(workspace.scans) >= SCANS_MAX:
            raise semantic_error(f"a query may mention tables at most {SCANS_MAX} times, with its CTEs expanded")
        qualifier = table.database, table.name
        fields = [
            RelationField(
                column.name, workspace.new_column(column.type), qualifier, is_time=column.category is Category.TIME
            )
            for column in table.columns
        ]
        columns = {field.value.sql: column for field, column in zip(fields, table.columns, strict=True)}
        scan = ScanPlan(f"input{len(workspace.scans)}", table, columns)
        workspace.scans.append(scan)
        if table.is_system:
            return Relation(scan.name, fields)
        order = [
            OrderTerm(name, column.type)
            for category in (Category.TAG, Category.TIME)
            for name, column in columns.items()
            if column.category is category
        ]
        return Relation(
            scan.name, fields, order, {name: ColumnOrigin(scan, column) for name, column in columns.items()}, scan
        )

    def _values(self, node: exp.Values, context: _Context) -> Relation:
        compiler = self._compiler(context)
        rows = [
            [compiler.value(cell) for cell in (row.expressions if isinstance(row, exp.Tuple) else [row])]
            for row in node.expressions
        ]
        if not rows[0] or any(len(row) != len(rows[0]) for row in rows):
            raise semantic_error("all rows of VALUES must have the same number of columns")
        columns = [unify(column, "VALUES") for column in zip(*rows, strict=True)]
        fields = [RelationField(None, self._workspace.new_column(column[0].type)) for column in columns]
        cells = ", ".join(f"({', '.join(cell.sql for cell in row)})" for row in zip(*columns, strict=True))
        names = ", ".join(field.value.sql for field in fields)
        return Relation(f"(SELECT * FROM (VALUES {cells}) AS cells({names}))", fields)

    def _set_operation(self, node: exp.SetOperation, context: _Context) -> Relation:
        operation = _SET_OPERATIONS[type(node)] + ("" if node.args.get("distinct") else " ALL")
        left, right = (self.query(side, context, derived=False) for side in (node.this, node.expression))
        if len(left.fields) != len(right.fields):
            raise semantic_error(f"the queries of {operation} have {len(left.fields)} and {len(right.fields)} columns")
        self._workspace.record_operation(operation.lower())
        fields, left_columns, right_columns = [], [], []
        for first, second in zip(left.fields, right.fields, strict=True):
            values = unify((first.value, second.value), operation)
            fields.append(RelationField(first.label, self._workspace.new_column(values[0].type), is_time=first.is_time))
            left_columns.append(f"{values[0].sql} AS {fields[-1].value.sql}")
            right_columns.append(values[1].sql)
        left_list, right_list = ", ".join(left_columns), ", ".join(right_columns)
        sql = f"(SELECT {left_list} FROM {left.sql} {operation} SELECT {right_list} FROM {right.sql})"
        return Relation(sql, fields, [ascending(field.value) for field in fields if field.is_time])


def _inline_projection(source: Relation, node: exp.Select) -> Relation:
    """Replace a subquery that only computes columns with its table, so that the SELECT over it can be pushed down."""
    if source.inlined is None:
        return source
    clauses = [child for child in node.iter_expressions() if child.arg_key not in ("from_", "with_")]
    # Gap filling needs the bounds of a column, and subqueries can refer only to the keys that are columns.
    for part in (part for clause in clauses for part in clause.find_all(exp.Query, exp.Anonymous)):
        if isinstance(part, exp.Query) or part.name.lower() == "date_bin_gapfill":
            return source
    pairs = zip(source.fields, source.inlined.fields, strict=True)
    return replace(source.inlined, fields=[replace(field, value=inner.value) for field, inner in pairs])


def _is_table(node: exp.Expr) -> bool:
    """Return whether parentheses enclose a table or a join, rather than a query."""
    if isinstance(node, exp.Subquery):
        return bool(node.args.get("joins") or node.args.get("alias")) or _is_table(node.this)
    return isinstance(node, exp.Table) or (isinstance(node, exp.Values) and bool(node.args.get("joins")))


def _apply_alias(relation: Relation, node: exp.Expr) -> Relation:
    """Apply the node's table alias, which may also name the columns."""
    alias = node.args.get("alias")
    if alias is None:
        return relation
    fields = [field for field in relation.fields if not field.hidden]
    labels = [field.label for field in fields]
    if alias.columns:
        if len(alias.columns) != len(fields):
            raise semantic_error(f"'{shorten(alias.name)}' has {len(fields)} columns, but {len(alias.columns)} names")
        labels = [column.name for column in alias.columns]
    qualifier = (alias.name.lower(),)
    fields = [
        RelationField(label, field.value, qualifier, is_time=field.is_time)
        for field, label in zip(fields, labels, strict=True)
    ]
    return replace(relation, fields=fields)
