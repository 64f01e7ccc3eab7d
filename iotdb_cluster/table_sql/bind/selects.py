"""Binds the clauses of one SELECT over its source relation."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, replace

from sqlglot import exp

from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.table_sql.bind.added_columns import with_added_columns
from iotdb_cluster.table_sql.bind.arrays.expansion import expand_rows
from iotdb_cluster.table_sql.bind.column_patterns import for_column, is_columns_call, matching_columns
from iotdb_cluster.table_sql.bind.conditions import bound_conditions, selects_devices
from iotdb_cluster.table_sql.bind.constants import integer_literal, position, position_literal
from iotdb_cluster.table_sql.bind.expressions import SelectState, SqlCompiler, calls_in, has_aggregate
from iotdb_cluster.table_sql.bind.fill import translate_fill
from iotdb_cluster.table_sql.bind.grouping import GroupByBinder, times_last
from iotdb_cluster.table_sql.bind.grouping_sets import GroupKey, expand_sets, has_grouping_sets
from iotdb_cluster.table_sql.bind.hold.calls import (
    export_group_weights,
    export_weights,
    length_of_single_span,
    record_unweighted_copy,
)
from iotdb_cluster.table_sql.bind.scopes import (
    ColumnScope,
    LostKeys,
    Relation,
    RelationField,
    Workspace,
    only_field,
    qualifier_of,
)
from iotdb_cluster.table_sql.bind.select_aliases import EarlierAliases
from iotdb_cluster.table_sql.bind.series import mixes_devices, series_of
from iotdb_cluster.table_sql.bind.windows import named_windows, ordering
from iotdb_cluster.table_sql.errors import shorten, unsupported
from iotdb_cluster.table_sql.expressions.calls import SqlScalarFunction
from iotdb_cluster.table_sql.expressions.group_windows import GroupWindow
from iotdb_cluster.table_sql.expressions.nodes import Compare, Integer
from iotdb_cluster.table_sql.expressions.ordering import OrderTerm, ascending, order_by
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Sql, as_sql, joined
from iotdb_cluster.table_sql.expressions.types import INT64, NUMERIC, STRING_TYPES, TIMESTAMP
from iotdb_cluster.table_sql.expressions.values import (
    NULL,
    ConditionFacts,
    SqlValue,
    check_comparable,
    column_value,
    comparison_key,
    widen,
)
from iotdb_cluster.table_sql.functions.registry import WINDOWS
from iotdb_cluster.table_sql.parse.parser import Conversion, Fill, allow_only, operands
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.nodes import Compute, Filter, PlanNode, Select, Window, WindowColumn
from iotdb_cluster.table_sql.plan.scans import ScanPlan
from iotdb_cluster.table_sql.plan.table_rows import table_rows
from iotdb_cluster.tables.catalog import TableColumn
from iotdb_cluster.tables.errors import semantic_error, syntax_error

# DuckDB moves a condition into a subquery by copying the expressions of its columns, which is exponential in a chain of
# subqueries. Beyond this many, OFFSET 0 prevents that.
INLINED_SELECTS_MAX = 2
NESTED_KEYS_MAX = 4  # depth to which numeric keys of GROUP BY are recognized inside each other


@dataclass(frozen=True, slots=True)
class _Item:
    """An entry of the select list: an expression, or a column from the expansion of `*`.

    `matched` is the column that COLUMNS stands for in the expression. `key_spelling` is set if there are grouping sets.
    """

    label: str | None
    source: exp.Expr | RelationField
    matched: RelationField | None = None
    key_spelling: Hashable = None

    @property
    def has_cast(self) -> bool:
        """Whether the entry chooses its type, even if its value remains that of a column."""
        return isinstance(self.source, exp.Expr) and self.source.find(Conversion) is not None

    def value(self, compiler: SqlCompiler) -> SqlValue:
        if compiler.written_keys and self.key_spelling in compiler.written_keys:
            return compiler.written_keys[self.key_spelling]
        if isinstance(self.source, RelationField):
            return self.source.value
        return self._compiler(compiler).value(self.source)

    def spelling(self, compiler: SqlCompiler) -> Hashable:
        if isinstance(self.source, RelationField):
            return self.source.value.sql
        return self._compiler(compiler).spelling(self.source)

    def stored_column(self, scope: ColumnScope) -> TableColumn | None:
        """Return the column of a table that the entry selects under its own name, if any."""
        if isinstance(self.source, RelationField):
            return self.source.stored
        if not isinstance(self.source, exp.Column) or isinstance(self.source.parent, exp.Alias):
            return None
        field = scope.find(self.source)
        return None if field is None else field.stored

    def key(self, compiler: SqlCompiler) -> GroupKey:
        value = self.value(compiler)
        return GroupKey(value, value.sql if self.key_spelling is None else self.key_spelling)

    def _compiler(self, compiler: SqlCompiler) -> SqlCompiler:
        return compiler if self.matched is None else for_column(compiler, self.matched)


def _with_spellings(items: Sequence[_Item], compiler: SqlCompiler) -> list[_Item]:
    """Give each item its spelling. A repeated one is another key if its position or alias names it."""
    repetitions: Counter[Hashable] = Counter()
    spelled = []
    for item in items:
        spelling = item.spelling(compiler)
        count = repetitions[spelling]
        repetitions[spelling] += 1
        spelled.append(replace(item, key_spelling=(count, spelling) if count else spelling))
    return spelled


def _without_sort_key(field: RelationField, order: Sequence[OrderTerm]) -> RelationField:
    """Give a NUMERIC column of the final result an empty sort key, unless it is sorted."""
    derivation = field.value.derivation
    if derivation is None or any(key.sql == field.value.sql for key in order):
        return field
    return replace(field, value=SqlValue(derivation.marked(Sql("(' ' || {})", derivation.text)), NUMERIC))


def _without_ambiguous_copies(source: Relation) -> Relation:
    """Make the columns of a subquery that have the same name and definition one column, as in `SELECT kw, *`."""
    if not source.definitions:
        return source
    firsts: dict[tuple[str | None, Sql], SqlValue] = {}
    fields = []
    for field in source.fields:
        identity = field.label and field.label.lower(), source.definitions.get(field.value.sql, field.value.sql)
        first = firsts.setdefault(identity, field.value)
        fields.append(
            replace(field, value=first) if first is not field.value and first.type == field.value.type else field
        )
    return replace(source, fields=fields)


def _only_scan(node: PlanNode) -> ScanPlan | None:
    """Return the scan of a stored table below any filters and plain subqueries."""
    while isinstance(node, Filter) or (isinstance(node, Select) and not node.operations()):
        node = node.input
    return None if (rows := table_rows(node)) is None else rows.scan


class SelectBinder:
    """Binds the clauses of one query over its `source` relation.

    `node` is a SELECT, or a set operation or parenthesized query, which selects all columns of `source`.

    The scope of `outer` has the columns of enclosing queries. A query in FROM is `derived`, and with
    `keeps_order` it returns its sort keys too.
    """

    def __init__(
        self, node: exp.Expr, source: Relation, outer: SqlCompiler, *, derived: bool, keeps_order: bool
    ) -> None:
        self._has_grouping_sets = has_grouping_sets(node)
        # A subtotal can make one of two equal columns null.
        source = replace(source, definitions={}) if self._has_grouping_sets else _without_ambiguous_copies(source)
        outer.workspace.time_keys.definitions.update(source.definitions)
        self._node = node
        self._source = source
        self._clauses = outer.workspace.dialect.clauses
        self._derived, self._keeps_order = derived, keeps_order
        self._workspace, self._select_state = outer.workspace, SelectState()
        scope = ColumnScope(source.fields, outer.scope)
        self._rows = replace(outer, scope=scope, select_state=self._select_state, order=source.order)
        distinct = node.args.get("distinct") if isinstance(node, exp.Select) else None
        self._distinct_on = distinct and distinct.args.get("on")
        self._distinct = bool(distinct and not self._distinct_on)
        self._conditions: list[SqlValue] = []
        self._added: set[Sql] = set()  # the computed columns that the rows already have
        options = limit.args.get("limit_options") if (limit := node.args.get("limit")) else None
        self._has_ties = bool(options and options.args.get("with_ties") and self._clauses.has_ties)
        self._result_scope: ColumnScope | None = None
        self._span_length: SqlValue | None = None
        self._window_sql: dict[str, Sql] = {}  # by column, the window calls that ORDER BY may apply to the results

    def bind(self) -> Relation:
        node, state = self._node, self._select_state
        items = _with_spellings(self._items(), self._rows) if self._has_grouping_sets else self._items()
        rows = self._where()
        grouping = self._grouping(items)
        compiler = replace(self._rows, clause="the select list", windows=named_windows(node))
        if grouping is not None:
            arguments = replace(self._rows, clause="an aggregate function")
            compiler = replace(compiler, order=grouping.order, rows=arguments, written_keys=grouping.written_keys)
            compiler = replace(compiler, group_series=grouping.series) if self._workspace.has_diff else compiler
        selected = fields = [self._field(item, compiler) for item in items]
        order = self._order(fields, compiler)
        having = self._having(compiler)
        qualify = self._qualify(fields, compiler)
        keys = self._distinct_keys(fields, order, compiler)
        if node.parent is None and grouping is None and not self._distinct:
            fields = [_without_sort_key(field, order) for field in fields]
            if not (order or keys or self._has_ties):
                order = [ascending(field.value) for field in self._source.fields if field.is_listing_key]
        if state.row_sets and (state.has_window or qualify or keys or self._has_ties):
            raise unsupported("a set-returning function together with a window function or DISTINCT ON")
        is_barrier = self._is_barrier(fields)
        rows = self._with_row_columns(rows)
        resolve: Callable[[Sql], Sql] = as_sql
        self._span_length = self._single_span_length(fields, grouping)
        if grouping is not None:
            grouping.record(fields)
            rows = grouping.groups(rows, self._conditions, having)
            resolve = grouping.resolve
            fields = [
                RelationField(field.label, grouping.resolve_value(field.value), stored=field.stored) for field in fields
            ]
            order = [key._replace(sql=resolve(key.sql)) for key in order]
            keys = [grouping.resolve_value(key) for key in keys]
        elif state.gap_filled:
            raise semantic_error("date_bin_gapfill must be a key of GROUP BY")
        if state.row_sets:
            rows, order = self._expand(rows, order, resolve)
        rows = self._with_window_calls(rows, grouping)
        if qualify:
            rows = Filter(rows, [replace(condition, sql=resolve(condition.sql)) for condition in qualify])
        rows, fields, order = self._choose_rows(rows, fields, order, keys)
        result = self._result(rows, fields, order, grouping, is_barrier=is_barrier)
        for item, original, copy in zip(items, selected, result.fields, strict=True):
            self._workspace.warnings.record_copy(original.value.sql, copy.value.sql)
            if self._workspace.unlisted_columns and not item.has_cast:
                self._workspace.record_copy(original.value, copy.value)
        return result

    def _single_span_length(self, fields: Sequence[RelationField], grouping: GroupByBinder | None) -> SqlValue | None:
        """Return the length of a span of HOLD, if this is a subquery whose groups or distinct rows are single spans."""
        if not (self._workspace.span_weights and self._derived) or self._distinct == (grouping is not None):
            return None
        if grouping is not None:
            return grouping.keep_span_length()
        return length_of_single_span(self._workspace, [field.value for field in fields])

    def _expand(
        self, rows: PlanNode, order: list[OrderTerm], resolve: Callable[[Sql], Sql]
    ) -> tuple[PlanNode, list[OrderTerm]]:
        """Apply the set-returning calls, and return sort keys that keep each row's elements together and in order."""
        sets = list(self._select_state.row_sets.values())
        if not order or self._distinct:
            return expand_rows(self._workspace, rows, sets, resolve)[0], order
        number = self._workspace.new_column(INT64)
        numbered = Window(rows, {number.name: WindowColumn(Sql("row_number() OVER ()"))})
        expanded, index = expand_rows(self._workspace, numbered, sets, resolve)
        return expanded, [*order, ascending(number), OrderTerm(index, INT64)]

    def _is_barrier(self, fields: Sequence[RelationField]) -> bool:
        """Count the SELECT if it computes columns, and return whether DuckDB must be kept from inlining them."""
        if all(field.value.is_column for field in fields) and not self._select_state.window_calls:
            return False
        self._workspace.computing_selects += 1
        return self._workspace.computing_selects > INLINED_SELECTS_MAX and table_rows(self._source.node) is None

    def _choose_rows(
        self, rows: PlanNode, fields: list[RelationField], order: list[OrderTerm], keys: Sequence[SqlValue]
    ) -> tuple[PlanNode, list[RelationField], list[OrderTerm]]:
        """Apply DISTINCT ON and WITH TIES, except for its OFFSET. Return the rows, select list and sort keys."""
        # The key of a NUMERIC is an expression over it, in which DuckDB cannot refer to a volatile result column.
        if not (keys or self._has_ties or any(key.type is NUMERIC and key.sql.is_volatile for key in order)):
            return rows, fields, order
        workspace = self._workspace
        values = [*(field.value for field in fields), *(SqlValue(key.sql, key.type) for key in order), *keys]
        rows, columns = _with_volatile_columns(workspace, rows, values)
        fields = [replace(field, value=columns.get(field.value.sql, field.value)) for field in fields]
        order = [key._replace(sql=columns[key.sql].sql) if key.sql in columns else key for key in order]
        if keys:
            rows = _first_of_each(workspace, rows, [columns.get(key.sql, key) for key in keys], order)
        if self._has_ties:
            if not order:
                raise syntax_error("WITH TIES needs ORDER BY")
            if self._distinct or (limit := self._count("limit")) is None:
                raise unsupported("WITH TIES together with DISTINCT or a null row count")
            rows = _first_with_ties(workspace, rows, order, limit and limit + (self._count("offset") or 0))
        return rows, fields, order

    def _qualify(self, fields: Sequence[RelationField], compiler: SqlCompiler) -> list[Condition]:
        """Return the conditions of QUALIFY. A name is an input column if there is one, and otherwise an alias."""
        if (clause := self._node.args.get("qualify")) is None:
            return []
        scope = ColumnScope(compiler.scope.fields, ColumnScope(fields, compiler.scope.outer))
        compiler = replace(compiler, scope=scope, clause="QUALIFY")
        tests = [(node, compiler.condition(node)) for node in operands(clause.this, exp.And)]
        return bound_conditions(tests, [*self._source.fields, *fields], self._workspace)

    def _distinct_keys(
        self, fields: Sequence[RelationField], order: Sequence[OrderTerm], compiler: SqlCompiler
    ) -> list[SqlValue]:
        """Translate the keys of DISTINCT ON, whose names are resolved as in ORDER BY."""
        if self._distinct_on is None:
            return []
        keys = [
            self._sort_key(node, fields, replace(compiler, clause="DISTINCT ON"))
            for node in self._distinct_on.expressions
        ]
        if not keys:
            raise syntax_error("DISTINCT ON needs at least one expression")
        distinct, sorted_by = {key.sql for key in keys}, list(dict.fromkeys(key.sql for key in order))
        if self._clauses.distinct_keys_lead_order and not distinct.issuperset(sorted_by[: len(distinct)]):
            raise semantic_error("ORDER BY must start with the expressions of DISTINCT ON", "42P10")
        return keys

    def _items(self) -> list[_Item]:
        nodes = self._node.expressions if isinstance(self._node, exp.Select) else [exp.Star()]
        if not nodes and isinstance(self._node.parent, exp.Exists):
            return [_Item(None, exp.true())]
        if not nodes:
            raise syntax_error("SELECT needs at least one column")
        items: list[_Item] = []
        aliases = EarlierAliases(self._rows)
        for written in nodes:
            node = aliases.expand(written)
            star = node.this if isinstance(node, exp.Column) else node
            if isinstance(star, exp.Star):
                allow_only(star)
                qualifier = qualifier_of(node) if isinstance(node, exp.Column) else ()
                fields = [field for field in self._source.fields if field.belongs_to(qualifier) and not field.is_system]
                if not fields:
                    raise semantic_error(f"{shorten('.'.join((*qualifier, '*')))} matches no table in FROM")
                items += [_Item(field.label, field) for field in fields]
            elif columns := matching_columns(node, self._rows, node.alias):
                for column, alias in columns:
                    name = column.label if is_columns_call(node, self._rows) else f"_col{len(items)}_{column.label}"
                    items.append(_Item(alias or name, node.unalias(), column))
            elif isinstance(node, exp.Alias):
                items.append(_Item(node.alias, node.this))
                aliases.define(node.alias, node.this)
            else:
                label = self._workspace.dialect.label(written)
                items.append(_Item(node.alias if isinstance(node, exp.Subquery) and node.alias else label, node))
                aliases.define(node.alias, node)
        return items

    def _field(self, item: _Item, compiler: SqlCompiler) -> RelationField:
        """Translate an entry of the select list. A subquery that ORDER BY might repeat is computed beforehand."""
        value, order = item.value(compiler), self._node.args.get("order")
        has_windows = self._select_state.window_calls
        has_capitals = item.label is not None and item.label != item.label.lower()
        if (self._node.parent is not None or has_capitals) and (stored := item.stored_column(compiler.scope)):
            return RelationField(item.label, value, stored=stored)
        if order is None or value.is_repeatable or isinstance(item.source, RelationField) or has_windows:
            return RelationField(item.label, value)
        has_expression = any(not isinstance(key.this, exp.Column | exp.Literal) for key in order.expressions)
        return RelationField(
            item.label, compiler.as_column(value) if has_expression and item.source.find(exp.Query) else value
        )

    def _where(self) -> PlanNode:
        """Return the plan of the source's rows that satisfy WHERE."""
        rows, where = self._source.node, self._node.args.get("where")
        if where is None:
            return rows
        compiler = replace(self._rows, clause="WHERE")
        tests = [
            (node, each.condition(node))
            for node in operands(where.this, exp.And)
            for each in [for_column(compiler, column) for column, _ in matching_columns(node, compiler)] or [compiler]
        ]
        self._conditions = [test for _, test in tests]
        conditions = bound_conditions(tests, self._source.fields, self._workspace)
        calls = calls_in(where, self._workspace.dialect) if self._workspace.has_diff else ()
        if any(isinstance(function, SqlScalarFunction) and function.reads_previous_row for function, _ in calls):
            # diff sees all rows of the selected devices.
            by_device = [condition for condition in conditions if selects_devices(rows, condition)]
            rows = self._with_row_columns(Filter(rows, by_device) if by_device else rows)
            conditions = [condition for condition in conditions if condition not in by_device]
        return Filter(rows, conditions)

    def _having(self, compiler: SqlCompiler) -> list[Condition]:
        if (having := self._node.args.get("having")) is None:
            return []
        compiler = replace(compiler, clause="HAVING", windows=None)
        tests = [(node, compiler.condition(node)) for node in operands(having.this, exp.And)]
        return bound_conditions(tests, self._source.fields, self._workspace)

    def _with_row_columns(self, rows: PlanNode) -> PlanNode:
        missing = {sql: added for sql, added in self._select_state.row_columns.items() if sql not in self._added}
        self._added.update(missing)
        return with_added_columns(rows, missing)

    def _with_window_calls(self, rows: PlanNode, grouping: GroupByBinder | None) -> PlanNode:
        calls = {column.name: call for column, call in self._select_state.window_calls.values()}
        if grouping is not None:
            calls = {name: grouping.resolve_window(call) for name, call in calls.items()}
        if not (self._node.args.get("qualify") or self._distinct_on):  # these remove rows that the calls must see
            self._window_sql = {name: call.sql for name, call in calls.items() if isinstance(call.sql, Sql)}
        return Window(rows, calls) if calls else rows

    def _grouping(self, items: Sequence[_Item]) -> GroupByBinder | None:
        node, group = self._node, self._node.args.get("group")
        others = [item.source for item in items if not isinstance(item.source, RelationField)]
        others += filter(
            None,
            (node.args.get("order"), node.args.get("qualify"), self._distinct_on, *(node.args.get("windows") or ())),
        )
        is_grouped = group is not None or node.args.get("having")
        if not is_grouped and not any(has_aggregate(other, self._workspace.dialect) for other in others):
            return None
        if not isinstance(node, exp.Select):
            raise semantic_error("an aggregate function is not allowed in ORDER BY here")
        sets = [[]] if group is None else self._grouping_sets(group, items)
        check_comparable(*(key.value.type for keys in sets for key in keys))
        numeric_keys = self._select_state.numeric_keys
        for _ in range(NESTED_KEYS_MAX):
            if group is None or not (added := {key.sql for keys in sets for key, _ in keys if key.derivation}):
                break
            numeric_keys |= added
            sets = self._grouping_sets(group, items)  # a key that contains another must now match the select list
        return GroupByBinder(self._workspace, self._source, sets, self._select_state)

    def _grouping_sets(self, group: exp.Group, items: Sequence[_Item]) -> list[list[GroupKey]]:
        allow_only(group, "expressions", "all")
        compiler = replace(self._rows, clause="GROUP BY")
        if group.args.get("all") and not group.expressions:
            return [[item.key(compiler) for item in items if not self._reads_other_rows(item)]]
        if not group.expressions:
            raise syntax_error("GROUP BY needs at least one expression")
        sets = expand_sets(group.expressions, lambda node: self._key(node, items, compiler))
        if group.args.get("all") is False:  # GROUP BY DISTINCT
            return list({frozenset(key.spelling for key in keys): keys for keys in sets}.values())
        return sets

    def _reads_other_rows(self, item: _Item) -> bool:
        calls = () if isinstance(item.source, RelationField) else calls_in(item.source, self._workspace.dialect)
        return any(not isinstance(function, SqlScalarFunction) for function, _ in calls)

    def _key(self, node: exp.Expr, items: Sequence[_Item], compiler: SqlCompiler) -> GroupKey:
        """Translate a key of GROUP BY. A name is an input column if there is one, and otherwise an alias."""
        number = position_literal(node, self._workspace)
        if number is not None:
            return items[position(number, len(items), "GROUP BY")].key(compiler)
        if isinstance(node, exp.Column) and not node.table and only_field(self._source.fields, node.name) is None:
            named = [item for item in items if item.label is not None and item.label.lower() == node.name.lower()]
            keys = [item.key(compiler) for item in named]
            if only_field([RelationField(node.name, key.value) for key in keys], node.name) is not None:
                return keys[0]
        value = compiler.value(node)
        return GroupKey(value, compiler.spelling(node) if self._has_grouping_sets else value.sql)

    def _order(self, fields: Sequence[RelationField], compiler: SqlCompiler) -> list[OrderTerm]:
        """Translate ORDER BY. A name is a result column if there is one, and otherwise an input column."""
        clause = self._node.args.get("order")
        if clause is None:
            return []
        allow_only(clause, "expressions")
        compiler = replace(compiler, clause="ORDER BY")
        return [ordering(key, self._sort_key(key.this, fields, compiler)) for key in clause.expressions]

    def _sort_key(self, node: exp.Expr, fields: Sequence[RelationField], compiler: SqlCompiler) -> SqlValue:
        if (number := position_literal(node, self._workspace)) is not None:
            value = fields[position(number, len(fields), compiler.clause)].value
        elif not self._clauses.sort_expressions_see_aliases and not isinstance(
            operands(node, exp.Paren)[0], exp.Column
        ):
            value = compiler.value(node)
        else:
            self._result_scope = self._result_scope or ColumnScope(fields, compiler.scope)
            value = replace(compiler, scope=self._result_scope).value(node)
        # A window in seconds sorts like its timestamp, for which the scan can stop early.
        return value if self._distinct else self._workspace.time_keys.epochs.get(value.sql, value)

    def _count(self, clause: str) -> int | None:
        node = self._node.args.get(clause)
        if node is None:
            return None
        allow_only(node, "expression", "count", "direction", "limit_options")
        if node.args.get("limit_options"):
            allow_only(node.args["limit_options"], "rows", *(("with_ties",) if self._has_ties else ()))
        count = node.args.get("count" if isinstance(node, exp.Fetch) else "expression")
        if count is None or isinstance(count, exp.Var):  # FETCH FIRST ROW ONLY, or LIMIT ALL
            return 1 if count is None else None
        number = integer_literal(count, self._workspace)
        if number is None and self._clauses.has_limit_expressions:
            value = self._rows.rules.cast(replace(self._rows, clause=clause.upper()).value(count), INT64)
            if value.sql == widen(NULL, INT64).sql:
                return None
            if (number := value.constant) is None:
                raise unsupported(f"{clause.upper()} with a value that is not a constant")
            if number < 0:
                raise semantic_error(
                    f"{clause.upper()} must not be negative", "2201W" if clause == "limit" else "2201X"
                )
        if number is None:
            raise syntax_error(f"{clause.upper()} needs a number of rows")
        return min(number, INT64_MAX >> 2)

    def _result(
        self,
        rows: PlanNode,
        fields: list[RelationField],
        order: list[OrderTerm],
        grouping: GroupByBinder | None,
        *,
        is_barrier: bool,
    ) -> Relation:
        """Add FILL, DISTINCT, ORDER BY and LIMIT to the rows."""
        workspace, source, fill = self._workspace, self._source, self._node.args.get("fill")
        limit = None if self._has_ties else self._count("limit")
        offset = self._count("offset") or 0
        if limit == 0 and self._clauses.limit_zero_reads_nothing and (scan := _only_scan(source.node)) is not None:
            scan.narrow(1, 0)  # tools probe for columns this way
        times = {field.value.sql for field in source.fields if field.is_time}
        values = [field.value for field in fields]
        row_order = list(source.order if grouping is None else grouping.order)
        if fill is not None:
            rows, values, order, row_order = self._apply_fill(fill, rows, values, order, grouping)
        is_filled = fill is not None or self._select_state.gap_filled
        if is_filled and not (order or self._derived or self._distinct):
            order = row_order  # not required, but what a reader of filled rows expects
        new_name = workspace.names.new_result if self._node.parent is None else workspace.names.new
        columns = [column_value(new_name(), value.type) for value in values]
        outputs = {column.name: value for column, value in zip(columns, values, strict=True)}
        names = {value.sql: name for name, value in reversed(outputs.items())}
        if self._distinct:
            self._check_distinct(values, order, names)
            row_order = self._distinct_order(values)
        kept_order = (
            self._export_keys(outputs, names, order or row_order, fields, grouping) if self._keeps_order else []
        )
        if self._span_length is not None:
            export_group_weights(workspace, outputs, self._span_length, self._select_state.aggregates.values())
        if workspace.span_weights and grouping is None and not self._distinct:
            if self._derived:
                export_weights(workspace, outputs)
            else:  # it may be a side of a union
                for value, column in zip(values, columns, strict=True):
                    record_unweighted_copy(workspace, [value], column)
        select = Select(rows, outputs, order, self._distinct, limit, offset, is_barrier, self._keeps_order)
        if self._distinct and self._keeps_order:
            workspace.lost_keys[select] = [
                LostKeys(column.name, keys)
                for column, field in zip(columns, fields, strict=True)
                if (keys := [key for key in self._device_of(field, grouping) if ColumnRef(key) not in names])
            ]
        results = [
            RelationField(
                field.label,
                replace(column, literal=field.value) if field.value.is_untyped else column,
                is_time=field.value.sql in times,
                stored=field.stored,
            )
            for field, column in zip(fields, columns, strict=True)
        ]
        return Relation(select, results, kept_order, self._definitions(select))

    def _distinct_order(self, values: Sequence[SqlValue]) -> list[OrderTerm]:
        """Return the order of distinct rows for diff and FILL: by device and time, before any other column."""
        if not (device := self._workspace.device_of(joined(values))):
            return times_last(values)
        return list(map(ascending, sorted(values, key=lambda each: (each.name not in device, each.type != TIMESTAMP))))

    def _device_of(self, field: RelationField, grouping: GroupByBinder | None) -> tuple[str, ...]:
        return self._workspace.device_of(field.value.sql) if grouping is None else grouping.device_keys()

    def _export_keys(
        self,
        outputs: dict[str, SqlValue],
        names: dict[Sql, str],
        order: Sequence[OrderTerm],
        fields: Sequence[RelationField],
        grouping: GroupByBinder | None,
    ) -> list[OrderTerm]:
        """Add the sort keys and device keys that enclosing queries need to `outputs` and to its inverse, `names`."""
        workspace = self._workspace

        def export(sql: Sql) -> str:
            if sql not in names:
                names[sql] = workspace.names.new()
                outputs[names[sql]] = column_value(sql.name, None) if sql.name else SqlValue(sql, None)
            return names[sql]

        # A constant string, as in SELECT 'export' AS direction, tells the sides of a union apart.
        strings = [field.value.sql for field in fields if field.value.type in STRING_TYPES]
        labels = [sql for sql in strings if sql.is_fixed and not sql.is_volatile]
        for name, field in zip(list(outputs), fields, strict=True):
            keys = *map(ColumnRef, self._device_of(field, grouping)), *labels
            workspace.device_keys[name] = tuple(export(key) for key in keys if key in names or not self._distinct)
        return [key._replace(sql=ColumnRef(export(key.sql))) for key in order]

    def _definitions(self, select: Select) -> dict[Sql, Sql]:
        """Return the expression of each result that depends only on its row, if the SELECT is a plain projection."""
        source = self._source
        rows = select.input.input if self._conditions and isinstance(select.input, Filter) else select.input
        if not self._derived or rows is not source.node or select.operations():
            return {}
        return {
            ColumnRef(name): source.definitions.get(value.sql, value.sql)
            for name, value in select.outputs.items()
            if value.sql.columns and value.sql.is_portable
        }

    def _check_distinct(self, values: Sequence[SqlValue], order: Sequence[OrderTerm], names: dict[Sql, str]) -> None:
        allow_only(self._node.args["distinct"])
        check_comparable(*(value.type for value in values))
        definitions = self._source.definitions
        results = {sql.replaced(definitions): ColumnRef(name) for sql, name in names.items()}

        def over_results(sql: Sql) -> Sql:
            return sql.replaced(definitions).replaced(results)

        keys = (over_results(over_results(key.sql).with_columns(self._window_sql)) for key in order)
        if not joined(keys).reads_only(set(names.values())):
            raise semantic_error("with SELECT DISTINCT, the keys of ORDER BY must appear in the select list", "42P10")

    def _apply_fill(
        self, node: Fill, rows: PlanNode, values: list[SqlValue], order: list[OrderTerm], grouping: GroupByBinder | None
    ) -> tuple[PlanNode, list[SqlValue], list[OrderTerm], list[OrderTerm]]:
        """Apply FILL, and return the new rows, result columns, ORDER BY terms and implicit row order.

        FILL works on the result columns, so these are computed first.
        """
        new_column = self._workspace.new_column
        unfilled = [new_column(value.type) for value in values]
        rows = Compute(rows, {column.name: value.sql for column, value in zip(unfilled, values, strict=True)})
        source_order = self._source.order if grouping is None else grouping.order

        def series(column: SqlValue) -> Sequence[SqlValue]:
            if grouping is not None:
                return grouping.series
            return series_of(self._workspace, values[unfilled.index(column)].sql, source_order)

        compiler = replace(self._rows, clause="FILL")
        windows, row_order = translate_fill(node, unfilled, source_order, compiler, series)
        follows_devices = grouping is None and node.this != "CONSTANT" and not node.args.get("groups")
        if follows_devices and mixes_devices(self._workspace, rows, joined(values), fills_nulls=True):
            raise semantic_error(
                "FILL cannot tell the device of each row, because an outer join, DISTINCT or a set operation leaves "
                "out some tags: select or join all tags, compare each with one value, or list the columns that "
                "identify a series in FILL_GROUP (a constant column for a single series)"
            )
        results = [new_column(value.type) for value in values]
        filled = {column.name: window for column, window in zip(results, windows, strict=True)}
        names = {value.sql: result.sql for value, result in zip(values, results, strict=True) if not value.sql.is_fixed}
        rows, order = self._order_of_filled(Window(rows, filled, f"fill {node.this.lower()}"), order, names)
        return rows, results, order, row_order

    def _order_of_filled(
        self, rows: PlanNode, order: Sequence[OrderTerm], filled: Mapping[Sql, Sql]
    ) -> tuple[PlanNode, list[OrderTerm]]:
        """Make ORDER BY and its own window calls read the `filled` column of each entry of the select list."""
        rewrite, new_name = self._workspace.subqueries.substitute, self._workspace.names.new
        keys = [rewrite(key.sql, filled) for key in order]
        repeated: dict[Sql, Sql] = {
            ColumnRef(name): ColumnRef(new_name()) for name in joined(keys).columns if name in self._window_sql
        }
        self._window_sql = {new.name: rewrite(self._window_sql[old.name], filled) for old, new in repeated.items()}
        if repeated:
            rows = Window(rows, {name: WindowColumn(sql) for name, sql in self._window_sql.items()})
        return rows, [key._replace(sql=rewrite(sql, repeated)) for key, sql in zip(order, keys, strict=True)]


def _with_volatile_columns(
    workspace: Workspace, node: PlanNode, values: Sequence[SqlValue]
) -> tuple[PlanNode, dict[Sql, SqlValue]]:
    """Compute the volatile ones among some values as columns, because DuckDB does not allow them in OVER.

    Return the new node, and the column of each such value by its SQL.
    """
    columns = {value.sql: workspace.new_column(value.type) for value in values if value.sql.is_volatile}
    for sql, column in columns.items():
        workspace.device_keys[column.name] = workspace.device_of(sql)
    return Compute(node, {column.name: sql for sql, column in columns.items()}) if columns else node, columns


def _first_of_each(
    workspace: Workspace, node: PlanNode, keys: Sequence[SqlValue], order: Sequence[OrderTerm]
) -> Filter:
    """Keep the first row with each value of `keys`."""
    partition = {key.sql for key in keys}
    return _lowest_ranks(workspace, node, "row_number", keys, [key for key in order if key.sql not in partition], 1)


def _first_with_ties(workspace: Workspace, node: PlanNode, order: Sequence[OrderTerm], rows: int) -> Filter:
    """Keep the first `rows` rows, and those that sort like the last of them."""
    return _lowest_ranks(workspace, node, "rank", (), order, rows)


def _lowest_ranks(
    workspace: Workspace,
    node: PlanNode,
    function: str,
    partition: Sequence[SqlValue],
    order: Sequence[OrderTerm],
    highest: int,
) -> Filter:
    rank = workspace.names.new()
    sql = GroupWindow(Sql("{}()", function), order_by(order)).sql(
        [comparison_key(key.sql, key.type) for key in partition]
    )
    ranked = Window(node, {rank: WindowColumn(sql, partition, WINDOWS[function].ranks, order)})
    # DuckDB finds the rows with `row_number() = 1` without sorting.
    test = Compare(ColumnRef(rank), "=" if highest == 1 else "<=", Integer(highest))
    return Filter(ranked, [Condition(test, ConditionFacts({rank: (1, highest)}))])
