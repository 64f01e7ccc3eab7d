"""Binds a query to the catalog, which yields its plan. This module has tables, CTEs, VALUES and set operations."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import zip_longest
from typing import NamedTuple

from sqlglot import exp

from iotdb_cluster.common.errors import InvariantViolation
from iotdb_cluster.table_sql.bind.expressions import SqlCompiler
from iotdb_cluster.table_sql.bind.hold.calls import record_unweighted_copy
from iotdb_cluster.table_sql.bind.hold.ranges import complete_held_scans
from iotdb_cluster.table_sql.bind.hold.table import hold_table, is_hold
from iotdb_cluster.table_sql.bind.joins import cross_join, join
from iotdb_cluster.table_sql.bind.listed_types import as_listed, unify_over_views
from iotdb_cluster.table_sql.bind.recursion import recursive_union
from iotdb_cluster.table_sql.bind.scopes import ColumnScope, LostKeys, Relation, RelationField, Workspace
from iotdb_cluster.table_sql.bind.selects import SelectBinder
from iotdb_cluster.table_sql.bind.shared_ctes import SharedCte, may_vary, share, table_references
from iotdb_cluster.table_sql.bind.table_fields import TableFields, table_fields
from iotdb_cluster.table_sql.bind.views import view_fields, view_workspace, with_reader_types, with_written_names
from iotdb_cluster.table_sql.bind.window_tables import follows_devices, window_table
from iotdb_cluster.table_sql.errors import shorten, too_complex, unsupported
from iotdb_cluster.table_sql.expressions.ordering import OrderTerm, ascending
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Sql
from iotdb_cluster.table_sql.expressions.types import (
    STRING,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue, check_comparable
from iotdb_cluster.table_sql.parse.names import decode_names
from iotdb_cluster.table_sql.parse.parser import Fill, WindowTable, allow_only, parse_as_subquery, unsupported_node
from iotdb_cluster.table_sql.plan.held_spans import HeldSpans
from iotdb_cluster.table_sql.plan.nodes import (
    SetOperation,
    SingleRow,
    TableRead,
    Values,
)
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.tables.catalog import QuerySource, SavedQuery, Table
from iotdb_cluster.tables.errors import semantic_error, syntax_error
from iotdb_cluster.tables.saved_queries import ExpandedView
from iotdb_cluster.tables.spellings import is_stored_apart

QUERIES_MAX = 1_000  # subqueries in one query, with its CTEs and views expanded

_MODIFIERS = ("fill", "order", "limit", "offset")
_SELECT_PARTS = ("expressions", "distinct", "from_", "joins", "where", "group", "having", "windows", "qualify")
_SET_OPERATIONS: dict[type, str] = {exp.Union: "UNION", exp.Intersect: "INTERSECT", exp.Except: "EXCEPT"}

TableName = tuple[str | None, str]


class BoundQuery(NamedTuple):
    """A plan before optimization, with the names of its results and the tables that it was bound to."""

    plan: QueryPlan
    labels: Sequence[str]
    tables: Mapping[TableName, Table]


@dataclass(slots=True)
class _Cte:
    """A common table expression. Each reference is translated separately, so that it has its own pushdown.

    `unused` holds the initial translation until the first reference takes it.
    """

    node: exp.Expr
    context: _Context
    unused: Relation | None
    may_vary: bool = False


@dataclass(frozen=True, slots=True)
class _Context:
    """The columns and CTEs of enclosing queries that a subquery can refer to."""

    scope: ColumnScope
    ctes: Mapping[str, _Cte | SharedCte]


class BoundViewQuery(NamedTuple):
    """The results of a view's query, the tables that it names, and the ids of the columns that it reads in each."""

    fields: Sequence[RelationField]
    tables: Mapping[TableName, Table]
    used_ids: Mapping[TableName, Collection[int]]


@dataclass(frozen=True, slots=True)
class _EnclosingView:
    """What the binder of a saved query inherits. `sources` are by the names in the query."""

    expanded: ExpandedView
    sources: Mapping[TableName, QuerySource]
    needs_order: bool


def bind_query(workspace: Workspace, tree: exp.Expr, lookup: Callable[[str | None, str], Table]) -> BoundQuery:
    """Resolve the names and types of a parsed query, and build its plan. Raises CallerError."""
    binder = _Binder(workspace, lookup, tree)
    result = binder.query(tree, _Context(ColumnScope(()), {}), derived=False)
    _check_qualifiers(tree, binder.tables.values())
    labels = [f"_col{index}" if field.label is None else field.label for index, field in enumerate(result.fields)]
    return BoundQuery(_plan_of(workspace, result), labels, binder.tables)


def _check_qualifiers(tree: exp.Expr, tables: Collection[Table]) -> None:
    """Refuse a column such as "MW".v if the query reads both spellings of its table, because qualifiers ignore case."""
    for table in filter(is_stored_apart, tables):
        folded = (table.spelling or "").lower()
        if all(other.name != folded for other in tables):
            continue
        is_alias = any(alias.name.lower() == folded for alias in tree.find_all(exp.TableAlias))
        qualifiers = (column.args["table"] for column in tree.find_all(exp.Column) if column.table == table.spelling)
        if not is_alias and any(qualifier.quoted for qualifier in qualifiers):
            text = f'"{table.spelling}" before a column could be {table.name} or {folded}'
            raise semantic_error(f"{text}: name the table {table.name} throughout the statement", "42702")


def bind_view_query(workspace: Workspace, lookup: Callable[[str | None, str], Table]) -> BoundViewQuery:
    """Bind the workspace's statement as the query of a new view. Raises CallerError."""
    tree = parse_as_subquery(workspace.statement)
    binder = _Binder(workspace, lookup, tree)
    result = with_reader_types(workspace, binder.query(tree, _Context(ColumnScope(()), {}), derived=True), None)
    used = _plan_of(workspace, result).used_columns()
    used.update(
        name for scan in workspace.scans if isinstance(scan.form, HeldSpans) for name in scan.form.named_fields()
    )
    used_ids = {
        name: {field.stored.id for field in fields if field.stored and field.value.name in used}
        for name, fields in binder.table_fields.items()
    }
    return BoundViewQuery(result.fields, binder.tables, used_ids)


def _plan_of(workspace: Workspace, result: Relation) -> QueryPlan:
    values = [field.value for field in result.fields]
    listed = [as_listed(workspace, value) if value.name in workspace.unlisted_columns else value for value in values]
    outputs = [workspace.rules.output(value) for value in listed]
    plan = QueryPlan(
        root=result.node,
        results=outputs,
        converts_results=outputs != values,
        subqueries=workspace.subqueries,
        names=workspace.names,
        time_keys=workspace.time_keys,
        calendar=workspace.calendar,
        now=workspace.now,
        view_calendars=workspace.view_calendars,
    )
    if workspace.span_weights:
        complete_held_scans(workspace, plan)
    return plan


class _Binder:
    def __init__(
        self,
        workspace: Workspace,
        lookup: Callable[[str | None, str], Table],
        tree: exp.Expr,
        view: _EnclosingView | None = None,
    ) -> None:
        self.tables: dict[TableName, Table] = {}
        self.table_fields: dict[TableName, list[RelationField]] = {}  # of all references
        self._view = view
        self._workspace, self._lookup = workspace, lookup
        self._tree = tree

    @cached_property
    def _needs_order(self) -> bool:
        """Whether the statement has FILL or a function that sees the row order or the devices of subqueries."""
        if self._view is not None and self._view.needs_order:
            return True
        is_per_device = any(function.is_per_device for function in self._workspace.functions)
        return is_per_device or self._workspace.has_diff or self._has_series_clause

    @cached_property
    def _has_series_clause(self) -> bool:
        return any(isinstance(node, Fill) or follows_devices(node) for node in self._tree.find_all(Fill, WindowTable))

    def query(self, node: exp.Expr, context: _Context, *, derived: bool) -> Relation:
        if next(self._workspace.query_numbers) >= QUERIES_MAX:
            raise too_complex()
        context, shared = self._with_ctes(node, context)
        has_modifiers = any(node.args.get(clause) for clause in _MODIFIERS)
        if isinstance(node, exp.Select):
            allow_only(node, "with_", *_SELECT_PARTS, *_MODIFIERS)
            first = node.args.get("from_")
            source = Relation(SingleRow(), ()) if first is None else self._table(first.this, context)
            source = self._apply_joins(source, node, context)
        elif isinstance(node, exp.Subquery):
            allow_only(node, "this", "with_", "alias", "joins", *_MODIFIERS)
            source = self.query(node.this, context, derived=derived or has_modifiers)
        elif isinstance(node, exp.Values):
            allow_only(node, "expressions", "with_", "alias", "joins", *_MODIFIERS)
            source = self._values(node, context)
        elif isinstance(node, exp.SetOperation):
            allow_only(node, "this", "expression", "distinct", "with_", *_MODIFIERS)
            source = self._set_operation(node, context, keeps_devices=(derived or has_modifiers) and self._needs_order)
        elif isinstance(node, exp.Table | exp.Column | exp.Alias):
            raise syntax_error("expected a query")
        else:
            raise unsupported_node(node)
        if isinstance(node, exp.Select) or has_modifiers:
            keeps_order = derived and self._needs_order
            source = SelectBinder(
                node, source, self._compiler(context), derived=derived, keeps_order=keeps_order
            ).bind()
        for cte in reversed(shared):
            source = Relation(cte.provide_to(source.node), source.fields, source.order)
        return source

    def _compiler(self, context: _Context) -> SqlCompiler:
        def subquery(node: exp.Expr, scope: ColumnScope) -> Relation:
            return self.query(node, _Context(scope, context.ctes), derived=False)

        return SqlCompiler(self._workspace, context.scope, "VALUES", subquery)

    def _with_ctes(self, node: exp.Expr, context: _Context) -> tuple[_Context, list[SharedCte]]:
        """Translate a query's WITH. Return the new context, and the CTEs that the plan must provide."""
        clause, dialect = node.args.get("with_"), self._workspace.dialect
        if clause is None:
            return context, []
        allow_only(clause, "expressions", "recursive")
        names = [cte.alias.lower() for cte in clause.expressions]
        if len(set(names)) < len(names):
            raise semantic_error("two queries in WITH have the same name", "42712")
        uses, shared = Counter(table_references(node)), []
        for index, (name, cte) in enumerate(zip(names, clause.expressions, strict=True)):
            allow_only(cte, "this", "alias", "materialized")
            if is_recursive := bool(clause.args.get("recursive") and {*names[index:]} & {*table_references(cte)}):
                first = self._recursive_cte(cte, names[index + 1 :], context)
            else:
                first = self._apply_alias(self.query(cte.this, context, derived=True), cte)
            varying = [key for key, other in context.ctes.items() if isinstance(other, _Cte) and other.may_vary]
            varies = cte.args.get("materialized") or may_vary(cte.this, dialect, varying)
            entry: _Cte | SharedCte = _Cte(cte, context, first, varies)
            if is_recursive or (varies and uses[name] > 1):
                # A recursion with one reader is streamed, so that a LIMIT can end it.
                entry = share(self._workspace, first)._replace(is_materialized=not is_recursive or uses[name] > 2)
                shared.append(entry)
            context = _Context(context.scope, {**context.ctes, name: entry})
        return context, shared

    def _recursive_cte(self, cte: exp.Expr, later_names: Sequence[str], context: _Context) -> Relation:
        name, union, references = cte.alias.lower(), cte.this, table_references(cte)
        if set(later_names) & set(references):
            raise unsupported("a reference to a later query of WITH")
        if not isinstance(union, exp.Union) or references.count(name) > 1 or name in table_references(union.this):
            raise semantic_error(f"'{shorten(name)}' must be a UNION whose last part refers to it once", "42P19")
        allow_only(union, "this", "expression", "distinct")

        def step(previous: SharedCte) -> Relation:
            return self.query(
                union.expression, _Context(context.scope, {**context.ctes, name: previous}), derived=self._needs_order
            )

        start = self._apply_alias(self.query(union.this, context, derived=self._needs_order), cte)
        return recursive_union(
            self._workspace, start, step, distinct=bool(union.args.get("distinct")), keeps_devices=self._needs_order
        )

    def _apply_joins(self, first: Relation, node: exp.Expr, context: _Context) -> Relation:
        """Apply the joins of a node. A comma binds less tightly than JOIN."""
        relations = [first]
        for clause in node.args.get("joins") or ():
            right = self._table(clause.this, _join_context(clause, relations, context))
            if any(value for part, value in clause.args.items() if part != "this"):
                relations[-1] = join(relations[-1], right, clause, self._compiler(context), self._needs_order)
            else:
                relations.append(right)
        result = relations[0]
        for relation in relations[1:]:
            result = cross_join(result, relation)
        return result

    def _table(self, node: exp.Expr, context: _Context) -> Relation:
        relation: Relation | None
        node = node.this if isinstance(node, exp.Lateral) else node
        is_cte = isinstance(node, exp.Table) and not node.db and node.name.lower() in context.ctes
        for translation in () if is_cte else self._workspace.dialect.relations:
            if (relation := translation(self._compiler(context), node)) is not None:
                return self._apply_joins(self._apply_alias(relation, node), node, context)
        if isinstance(node, exp.Table):
            relation = self._resolve_table(node, context)
        elif isinstance(node, exp.Subquery) and _is_table(node.this):
            allow_only(node, "this", "alias", "joins")
            relation = self._table(node.this, context)
        elif isinstance(node, exp.Subquery | exp.Values):
            relation = self.query(node, context, derived=True)
            relation = self._apply_alias(relation, node.this) if isinstance(node.this, exp.Values) else relation
        else:
            raise unsupported_node(node)
        return self._apply_joins(self._apply_alias(relation, node), node, context)

    def _resolve_table(self, node: exp.Table, context: _Context) -> Relation:
        if isinstance(node.this, WindowTable):
            allow_only(node, "this", "alias", "joins")
            translation = hold_table if is_hold(node.this) else window_table
            return translation(node.this, self._compiler(context), lambda table: self._table(table, context))
        if isinstance(node.this, exp.Func):
            raise unsupported(f"the table function {node.this.name}")
        if node.catalog and self._workspace.dialect.clauses.schema:
            self._workspace.check_database(node.catalog)
        elif not isinstance(node.this, exp.Identifier) or node.args.get("catalog"):
            raise syntax_error("write a table as name or database.name; paths of the tree model are not valid here")
        allow_only(node, "this", "db", "catalog", "alias", "joins")
        name = node.db.lower() or None, node.name.lower()
        cte = None if name[0] else context.ctes.get(name[1])
        if isinstance(cte, SharedCte):
            return cte.read(self._workspace)
        if cte is not None:
            relation, cte.unused = cte.unused, None
            return relation or self._apply_alias(self.query(cte.node.this, cte.context, derived=True), cte.node)
        written = name[0], decode_names(node.name if node.this.quoted else name[1])
        if written not in self.tables:
            self.tables[written] = self._lookup(*written)
        table = self.tables[written]
        schema = self._workspace.dialect.clauses.schema
        qualifier = schema if schema and not table.is_system else table.database, name[1]
        if self._view is not None:  # a restore may have moved the table to another database
            qualifier = name[0] or table.database, name[1]
        relation = self._scan(table, qualifier) if table.query is None else self._expand(table, table.query, qualifier)
        self.table_fields.setdefault(written, []).extend(relation.fields)
        return relation if self._view is None else with_written_names(relation, self._view.sources[written])

    def _expand(self, view: Table, query: SavedQuery, qualifier: tuple[str, ...]) -> Relation:
        """Bind a saved query as a subquery that sees neither the columns nor the CTEs around it."""
        expanded = view if self._view is None or isinstance(view, ExpandedView) else self._view.expanded
        if not isinstance(expanded, ExpandedView):
            raise InvariantViolation(f"the sources of the view {view.full_name} were not resolved")
        names = [(source.written_database or None, source.written_name) for source in query.sources]
        tables = dict(zip(names, expanded.sources[view.id], strict=True))
        enclosing = _EnclosingView(expanded, dict(zip(names, query.sources, strict=True)), self._needs_order)
        with view_workspace(self._workspace, view, query, expanded.zones[query.zone]) as workspace:
            tree = parse_as_subquery(workspace.statement)
            binder = _Binder(workspace, lambda database, name: tables[database, name], tree, enclosing)
            result = binder.query(tree, _Context(ColumnScope(()), {}), derived=True)
            result = with_reader_types(workspace, result, self._workspace.dialect)
        self._workspace.view_roots.append(result.node)
        return replace(result, fields=view_fields(view, result.fields, qualifier))

    def _apply_alias(self, relation: Relation, node: exp.Expr) -> Relation:
        """Apply the node's table alias, which may also name the columns."""
        alias = node.args.get("alias")
        if alias is None:
            return relation
        qualifier = (alias.name.lower(),)
        if isinstance(stored := relation.fields, TableFields) and not alias.columns:
            return replace(relation, fields=table_fields(stored.table, stored.first, qualifier, is_aliased=True))
        fields = [field for field in relation.fields if not field.hidden]
        labels = [field.label for field in fields]
        if alias.columns:
            may_omit_names = self._workspace.dialect.clauses.has_partial_aliases or isinstance(node.this, exp.Anonymous)
            if len(alias.columns) > len(fields) or (len(alias.columns) < len(fields) and not may_omit_names):
                raise semantic_error(
                    f"'{shorten(alias.name)}' has {len(fields)} columns, but {len(alias.columns)} names", "42P10"
                )
            labels[: len(alias.columns)] = [column.name for column in alias.columns]
        fields = [
            replace(
                field,
                label=label,
                qualifier=qualifier,
                is_whole_row=field.is_whole_row and len(fields) == 1,
                stored=field.stored if label == field.label else None,
            )
            for field, label in zip(fields, labels, strict=True)
        ]
        fields += [replace(field, qualifier=qualifier) for field in relation.fields if field.is_system]
        return replace(relation, fields=fields)

    def _scan(self, table: Table, qualifier: tuple[str, ...]) -> Relation:
        workspace = self._workspace
        fields = table_fields(table, workspace.names.reserve(len(table.columns)), qualifier)
        scan = workspace.add_scan(table, fields.columns.copy())
        if table.is_system:
            return Relation(TableRead(scan), fields)
        order = [OrderTerm(ColumnRef(name), fields.columns[name].type) for name in (*fields.tags, *fields.times)]
        workspace.device_keys.update(dict.fromkeys(fields.columns, tuple(key.name for key in order[:-1])))
        return Relation(TableRead(scan), fields, order)

    def _values(self, node: exp.Values, context: _Context) -> Relation:
        compiler = self._compiler(context)
        rows = [
            [compiler.value(cell) for cell in (row.expressions if isinstance(row, exp.Tuple) else [row])]
            for row in node.expressions
        ]
        if not rows[0] or any(len(row) != len(rows[0]) for row in rows):
            raise semantic_error("all rows of VALUES must have the same number of columns", "42601")
        prefix = self._workspace.dialect.clauses.values_prefix
        columns = [unify_over_views(self._workspace, column, "VALUES") for column in zip(*rows, strict=True)]
        fields = [
            RelationField(f"{prefix}{number}" if prefix else None, self._workspace.new_column(column[0].type))
            for number, column in enumerate(columns, 1)
        ]
        cells = [[cell.sql for cell in row] for row in zip(*columns, strict=True)]
        return Relation(Values([field.value.name for field in fields], cells), fields)

    def _set_operation(self, node: exp.SetOperation, context: _Context, *, keeps_devices: bool) -> Relation:
        operation = _SET_OPERATIONS[type(node)] + ("" if node.args.get("distinct") else " ALL")
        left, right = (self.query(side, context, derived=keeps_devices) for side in (node.this, node.expression))
        if len(left.fields) != len(right.fields):
            raise semantic_error(
                f"the queries of {operation} have {len(left.fields)} and {len(right.fields)} columns", "42601"
            )
        fields, columns = [], {}
        for first, second in zip(left.fields, right.fields, strict=True):
            values = unify_over_views(
                self._workspace, (first.value.literal or first.value, second.value.literal or second.value), operation
            )
            column = self._workspace.new_column(values[0].type)
            self._workspace.record_copy(first.value, column)
            record_unweighted_copy(self._workspace, values, column)
            fields.append(RelationField(first.label, column, is_time=first.is_time, stored=first.stored))
            if operation != "UNION ALL":
                check_comparable(values[0].type)
            columns[fields[-1].value.name] = values[0], values[1]
        result = SetOperation(left.node, right.node, operation, columns)
        if keeps_devices:
            added = _merge_device_keys(self._workspace, fields, (left, right), may_add=operation == "UNION ALL")
            for keys, name in added.items():
                first_key, second_key = (SqlValue(Sql("(CAST({} AS VARCHAR))", key), STRING) for key in keys)
                columns[name] = first_key, second_key
            if operation != "UNION ALL":
                self._workspace.lost_keys[result] = _unselected_keys(self._workspace, (left, right))
        order = [ascending(field.value) for field in fields if field.is_time]
        return Relation(result, fields, order)


def _merge_device_keys(
    workspace: Workspace, fields: Sequence[RelationField], sides: Sequence[Relation], *, may_add: bool
) -> dict[tuple[Sql, ...], str]:
    """Record the columns that identify devices after a set operation.

    If `may_add`, the keys that the sides do not select are paired in order. Return the new column of each pair.
    """
    selected = {
        source.value.name: field.value.name for side in sides for source, field in zip(side.fields, fields, strict=True)
    }
    added: dict[tuple[Sql, ...], str] = {}
    for index, field in enumerate(fields):
        side_keys = [workspace.device_of(side.fields[index].value.sql) for side in sides]
        hidden = ([ColumnRef(key) for key in keys if may_add and key not in selected] for keys in side_keys)
        workspace.device_keys[field.value.name] = (
            *(selected[key] for keys in side_keys for key in keys if key in selected),
            *(added.setdefault(pair, workspace.names.new()) for pair in zip_longest(*hidden, fillvalue=Sql("NULL"))),
        )
    return added


def _unselected_keys(workspace: Workspace, sides: Sequence[Relation]) -> list[LostKeys]:
    selected = {field.value.name for side in sides for field in side.fields}
    return [
        LostKeys(name, keys)
        for name in selected
        if (keys := [key for key in workspace.device_keys.get(name, ()) if key not in selected])
    ]


def _join_context(clause: exp.Join, preceding: Sequence[Relation], context: _Context) -> _Context:
    """Return the context of a join's right side. Functions and LATERAL subqueries see the preceding columns."""
    is_lateral = isinstance(clause.this, exp.Lateral) or isinstance(clause.this.this, exp.Anonymous)
    if not is_lateral or clause.side in ("RIGHT", "FULL"):
        return context
    return _Context(
        ColumnScope([field for relation in preceding for field in relation.fields], context.scope), context.ctes
    )


def _is_table(node: exp.Expr) -> bool:
    """Return whether parentheses enclose a table or a join, rather than a query."""
    if isinstance(node, exp.Subquery):
        return bool(node.args.get("joins") or node.args.get("alias")) or _is_table(node.this)
    return isinstance(node, exp.Table) or (isinstance(node, exp.Values) and bool(node.args.get("joins")))
