"""Translates the clauses of one SELECT over its source relation."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from sqlglot import exp

from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.tables.errors import semantic_error, syntax_error
from iotdb_cluster.tables.select.arrays.expansion import expand_rows
from iotdb_cluster.tables.select.calls import SqlFunctionKind
from iotdb_cluster.tables.select.column_patterns import for_column, is_columns_call, matching_columns
from iotdb_cluster.tables.select.constants import integer_literal, position, position_literal
from iotdb_cluster.tables.select.errors import shorten, unsupported
from iotdb_cluster.tables.select.expressions import SelectState, SqlCompiler, calls_in, has_aggregate
from iotdb_cluster.tables.select.fill import translate_fill
from iotdb_cluster.tables.select.grouping import GroupByTranslator, times_last
from iotdb_cluster.tables.select.grouping_sets import expand_sets
from iotdb_cluster.tables.select.operators import all_of
from iotdb_cluster.tables.select.parser import Fill, allow_only, operands
from iotdb_cluster.tables.select.picks import Ranking, RowPick, select_with_picks
from iotdb_cluster.tables.select.plans import DirectRead, RowPredicate, WindowRead
from iotdb_cluster.tables.select.pushdown import (
    is_local,
    is_per_device,
    keeps_whole_devices,
    push_condition,
    push_limit,
    push_remaining,
)
from iotdb_cluster.tables.select.row_choice import choose_rows
from iotdb_cluster.tables.select.scopes import (
    ColumnOrigin,
    ColumnScope,
    OrderTerm,
    Relation,
    RelationField,
    only_field,
    order_by,
    qualifier_of,
)
from iotdb_cluster.tables.select.state_pushdown import push_end_rows, push_states
from iotdb_cluster.tables.select.types import INT64, NUMERIC, STRING_TYPES
from iotdb_cluster.tables.select.values import (
    NULL,
    SqlValue,
    check_comparable,
    comparison_key,
    is_volatile,
    names_in,
    substitute,
    widen,
)
from iotdb_cluster.tables.select.windows import named_windows, ordering

# DuckDB moves a condition into a subquery by copying the expressions of its columns, which is exponential in a chain of
# subqueries. Beyond this many, OFFSET 0 prevents that.
INLINED_SELECTS_MAX = 2
NESTED_KEYS_MAX = 4  # depth to which numeric keys of GROUP BY are recognized inside each other
INLINED_CHARS_MAX = 500  # length of an expression that the enclosing query may repeat instead of its column


@dataclass(frozen=True, slots=True)
class _Item:
    """An entry of the select list: an expression, or a column from the expansion of `*`.

    `matched` is the column that COLUMNS stands for in the expression.
    """

    label: str | None
    source: exp.Expr | RelationField
    matched: RelationField | None = None

    def value(self, compiler: SqlCompiler) -> SqlValue:
        compiler = compiler if self.matched is None else for_column(compiler, self.matched)
        return self.source.value if isinstance(self.source, RelationField) else compiler.value(self.source)


def _distinct_clause(values: Sequence[SqlValue]) -> str:
    check_comparable(*(value.type for value in values))
    if all(value.type is not NUMERIC for value in values):
        return "DISTINCT "
    keys = (
        comparison_key(value.sql, NUMERIC) if value.type is NUMERIC else str(number)
        for number, value in enumerate(values, 1)
    )
    return f"DISTINCT ON ({', '.join(keys)}) "


def _without_sort_key(field: RelationField, order: Sequence[OrderTerm]) -> RelationField:
    """Give a NUMERIC column of the final result an empty sort key, unless it is sorted."""
    derivation = field.value.derivation
    if derivation is None or any(key.sql == field.value.sql for key in order):
        return field
    return replace(field, value=SqlValue(f"(' ' || {derivation.text})", NUMERIC))


class SelectTranslator:
    """Translates the clauses of one query over its `source` relation.

    `node` is a SELECT, or a set operation or parenthesized query, which selects all columns of `source`.

    The scope of `outer` has the columns of enclosing queries. A query in FROM is `derived`: its unused columns can be
    dropped, and with `keeps_order` it returns its sort keys too.
    """

    def __init__(
        self, node: exp.Expr, source: Relation, outer: SqlCompiler, *, derived: bool, keeps_order: bool
    ) -> None:
        self._node, self._source = node, source
        self._derived, self._keeps_order = derived, keeps_order
        self._workspace, self._select_state = outer.workspace, SelectState()
        scope = ColumnScope(source.fields, outer.scope)
        self._rows = replace(outer, scope=scope, select_state=self._select_state, order=source.order)
        distinct = node.args.get("distinct") if isinstance(node, exp.Select) else None
        self._distinct_on = distinct and distinct.args.get("on")
        self._distinct = bool(distinct and not self._distinct_on)
        self._conditions: list[SqlValue] = []
        self._remaining: list[RowPredicate] = []  # the conditions that no scan applies
        self._added: set[str] = set()  # the computed columns that the rows already have
        self._is_unfiltered = True  # the scan applies all of WHERE, and there is no HAVING
        self._is_barrier = False
        options = limit.args.get("limit_options") if (limit := node.args.get("limit")) else None
        self._has_ties = bool(options and options.args.get("with_ties") and self._workspace.dialect.is_postgres)
        self._result_scope: ColumnScope | None = None

    def translate(self) -> Relation:
        node = self._node
        items = self._items()
        body = self._where()
        grouping = self._grouping(items)
        compiler = replace(self._rows, clause="the select list", windows=named_windows(node))
        if grouping is not None:
            arguments = replace(self._rows, clause="an aggregate function")
            compiler = replace(compiler, order=grouping.order, rows=arguments)
        fields = [self._field(item, compiler) for item in items]
        order = self._order(fields, compiler)
        test = self._having(compiler, grouping)
        qualify, keys = self._qualify(fields, compiler), self._distinct_keys(fields, order, compiler)
        if keys and grouping is None:
            body = self._push_end_rows(body, keys, fields, order)
        if node.parent is None and grouping is None and not self._distinct:
            fields = [_without_sort_key(field, order) for field in fields]
        self._select_state.has_window |= bool(keys) or self._has_ties
        body = self._with_row_columns(body)
        self._is_unfiltered &= test is None and not self._added
        if not all(field.value.is_column for field in fields):
            self._workspace.computing_selects += 1
            self._is_barrier = self._workspace.computing_selects > INLINED_SELECTS_MAX and self._source.scan is None
        if row_sets := list(self._select_state.row_sets.values()):
            if self._select_state.has_window:
                raise unsupported("a set-returning function together with a window function or DISTINCT ON")
            self._select_state.has_window = True  # a LIMIT or an outer condition must not pass these either
        if grouping is None and self._distinct:
            grouping = self._push_distinct([field.value for field in fields], order)
        if grouping is not None:
            grouping.record(fields)
            body = grouping.translate(body, self._conditions, self._remaining, test)
            fields = [
                RelationField(field.label, SqlValue(grouping.resolve(field.value.sql), field.value.type))
                for field in fields
            ]
            order = [key._replace(sql=grouping.resolve(key.sql)) for key in order]
        elif self._select_state.gap_filled:
            raise semantic_error("date_bin_gapfill must be a key of GROUP BY")
        if row_sets:
            body, _ = expand_rows(self._workspace, body, row_sets, str if grouping is None else grouping.resolve)
        body, resolve = self._with_window_picks(body, grouping), str if grouping is None else grouping.resolve
        # The key of a NUMERIC is an expression over it, in which DuckDB cannot refer to a volatile result column.
        has_volatile_key = any(key.type is NUMERIC and is_volatile(key.sql) for key in order)
        if qualify is not None or keys or has_volatile_key or self._has_ties:
            keys = [replace(key, sql=resolve(key.sql)) for key in keys]
            body, fields, order = choose_rows(self._workspace, body, fields, order, qualify and resolve(qualify), keys)
        return self._result(self._keep_ties(body, order) if self._has_ties else body, fields, order, grouping)

    def _keep_ties(self, body: str, order: Sequence[OrderTerm]) -> str:
        """Apply FETCH FIRST ... WITH TIES to the rows of `body`, except for its OFFSET."""
        if not order:
            raise syntax_error("WITH TIES needs ORDER BY")
        if self._distinct or (limit := self._count("limit")) is None:
            raise unsupported("WITH TIES together with DISTINCT or a null row count")
        last_rank = limit and limit + (self._count("offset") or 0)
        return f"FROM (SELECT * {body} QUALIFY rank() OVER ({order_by(order)}) <= {last_rank})"

    def _qualify(self, fields: Sequence[RelationField], compiler: SqlCompiler) -> str | None:
        """Return the condition of QUALIFY. A name is an input column if there is one, and otherwise an alias."""
        if (clause := self._node.args.get("qualify")) is None:
            return None
        scope = ColumnScope(compiler.scope.fields, ColumnScope(fields, compiler.scope.outer))
        self._select_state.has_window = True
        return replace(compiler, scope=scope, clause="QUALIFY").condition(clause.this).sql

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
        if self._workspace.dialect.is_postgres and not distinct.issuperset(sorted_by[: len(distinct)]):
            raise semantic_error("ORDER BY must start with the expressions of DISTINCT ON", "42P10")
        return keys

    def _push_end_rows(
        self, body: str, keys: Sequence[SqlValue], fields: Sequence[RelationField], order: Sequence[OrderTerm]
    ) -> str:
        """Read only each device's last or first row if DISTINCT ON cannot choose another. Return the new `body`."""
        source, state, origins = self._source, self._select_state, self._source.origins
        if (
            not self._workspace.pushdown
            or state.has_window
            or state.row_columns
            or not keeps_whole_devices(source, self._remaining)
        ):
            return body
        by = next((key for key in order if not is_per_device(key.sql, origins)), None)
        is_by_time = by is None or (by.sql in origins and origins[by.sql].is_time)
        if not is_by_time or not all(is_per_device(key.sql, origins) for key in keys):
            return body
        used = set(names_in(" ".join((*(field.value.sql for field in fields), *(key.sql for key in order)))))
        return body.replace(
            source.sql, push_end_rows(self._workspace, source, used, newest=by is None or by.descending), 1
        )

    def _push_distinct(self, values: Sequence[SqlValue], order: Sequence[OrderTerm]) -> GroupByTranslator | None:
        """Push DISTINCT to the data groups if possible. Return a GROUP BY of the select list if that is needed."""
        workspace, source, select_state = self._workspace, self._source, self._select_state
        sees_all_rows = (
            select_state.has_window
            or select_state.row_columns
            or select_state.gap_filled
            or self._node.args.get("fill")
        )
        if source.scan is None or not workspace.pushdown or sees_all_rows:
            return None
        if keeps_whole_devices(source, self._remaining) and all(is_per_device(v.sql, source.origins) for v in values):
            push_states(workspace, source, values, select_state, self._remaining)
            return None
        # A grouping would keep the conditions of an enclosing query from the scan.
        if self._derived or not {key.sql for key in order} <= {value.sql for value in values}:
            return None
        return (
            GroupByTranslator(workspace, source, [values], select_state)
            if all(is_local(v.sql, source) for v in values)
            else None
        )

    def _items(self) -> list[_Item]:
        nodes = self._node.expressions if isinstance(self._node, exp.Select) else [exp.Star()]
        if not nodes and isinstance(self._node.parent, exp.Exists):
            return [_Item(None, exp.true())]
        if not nodes:
            raise syntax_error("SELECT needs at least one column")
        items: list[_Item] = []
        for node in nodes:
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
                    name = column.label if is_columns_call(node) else f"_col{len(items)}_{column.label}"
                    items.append(_Item(alias or name, node.unalias(), column))
            elif isinstance(node, exp.Alias):
                items.append(_Item(node.alias, node.this))
            else:
                label = self._workspace.dialect.label(node)
                items.append(_Item(node.alias if isinstance(node, exp.Subquery) and node.alias else label, node))
        return items

    def _field(self, item: _Item, compiler: SqlCompiler) -> RelationField:
        """Translate an entry of the select list. A subquery that ORDER BY might repeat is computed beforehand."""
        value, order = item.value(compiler), self._node.args.get("order")
        if (
            order is None
            or value.is_repeatable
            or isinstance(item.source, RelationField)
            or self._select_state.window_picks
        ):
            return RelationField(item.label, value)
        has_expression = any(not isinstance(key.this, exp.Column | exp.Literal) for key in order.expressions)
        return RelationField(
            item.label, compiler.as_column(value) if has_expression and item.source.find(exp.Query) else value
        )

    def _where(self) -> str:
        """Push the WHERE conditions into the scans, and return FROM and WHERE clauses with those that remain."""
        source, where = self._source, self._node.args.get("where")
        body = f"FROM {source.sql}"
        if where is None:
            return body
        compiler = replace(self._rows, clause="WHERE")
        tests = [
            (node, each.condition(node))
            for node in operands(where.this, exp.And)
            for each in [for_column(compiler, column) for column, _ in matching_columns(node, compiler)] or [compiler]
        ]
        self._conditions = [test for _, test in tests]
        pushed = tests
        # diff sees all rows of the selected devices.
        calls = calls_in(where, self._workspace.dialect) if "diff" in self._workspace.statement.shape.lower() else ()
        if any(function.name == "diff" for function, _ in calls):
            pushed = [(node, test) for node, test in tests if is_per_device(test.sql, source.origins)]
            body = self._with_row_columns(f"{body} WHERE {all_of([test for _, test in pushed]).sql}")
        enforced = self._push_conditions(pushed, source.origins)
        remaining = [RowPredicate(test.sql, node) for node, test in tests if test.sql not in enforced]
        if not remaining or (self._workspace.pushdown and push_remaining(source, remaining)):
            return body
        self._remaining, self._is_unfiltered = remaining, False
        return f"{body} WHERE {' AND '.join(test.sql for test in remaining)}"

    def _having(self, compiler: SqlCompiler, grouping: GroupByTranslator | None) -> SqlValue | None:
        """Return the condition of HAVING, and leave the devices that it excludes out of the scan."""
        if (having := self._node.args.get("having")) is None:
            return None
        compiler = replace(compiler, clause="HAVING", windows=None)
        tests = [(node, compiler.condition(node)) for node in operands(having.this, exp.And)]
        if grouping is not None:
            self._push_conditions(tests, grouping.label_keys())
        return all_of([test for _, test in tests])

    def _push_conditions(
        self, tests: Sequence[tuple[exp.Expr, SqlValue]], origins: Mapping[str, ColumnOrigin]
    ) -> set[str]:
        """Narrow the scans in `origins`, and return the SQL of the conditions that they apply exactly."""
        enforced = set()
        inlined = [field.value.sql for field in self._source.fields if not field.value.is_column]
        for node, test in tests if self._workspace.pushdown else ():
            # An inlined expression may fail although the syntax tree shows only a column.
            is_visible = not any(sql in test.sql for sql in inlined)
            if push_condition(node if is_visible else None, test, self._workspace, origins):
                enforced.add(test.sql)
        return enforced

    def _with_row_columns(self, body: str) -> str:
        for sql, column in self._select_state.row_columns.items():
            if column.sql not in self._added:
                self._added.add(column.sql)
                body = f"FROM (SELECT *, {sql} AS {column.sql} {body})"
        return body

    def _with_window_picks(self, body: str, grouping: GroupByTranslator | None) -> str:
        resolve = str if grouping is None else grouping.resolve
        picks = {
            column.sql: RowPick(Ranking(side, tuple(map(resolve, keys)), resolve(where), resolve(over)), resolve(value))
            for ((side, keys, where, over), value), column in self._select_state.window_picks.items()
        }
        return f"FROM ({select_with_picks(['*'], picks, body)})" if picks else body

    def _grouping(self, items: Sequence[_Item]) -> GroupByTranslator | None:
        node, group = self._node, self._node.args.get("group")
        others = [item.source for item in items if not isinstance(item.source, RelationField)]
        others += filter(
            None,
            (node.args.get("order"), node.args.get("qualify"), self._distinct_on, *(node.args.get("windows") or ())),
        )
        if (
            group is None
            and not node.args.get("having")
            and not any(has_aggregate(other, self._workspace.dialect) for other in others)
        ):
            return None
        if not isinstance(node, exp.Select):
            raise semantic_error("an aggregate function is not allowed in ORDER BY here")
        sets = [[]] if group is None else self._grouping_sets(group, items)
        check_comparable(*(key.type for keys in sets for key in keys))
        numeric_keys = self._select_state.numeric_keys
        for _ in range(NESTED_KEYS_MAX):
            if group is None or not (added := {key.sql for keys in sets for key in keys if key.derivation}):
                break
            numeric_keys |= added
            sets = self._grouping_sets(group, items)  # a key that contains another must now match the select list
        return GroupByTranslator(self._workspace, self._source, sets, self._select_state)

    def _grouping_sets(self, group: exp.Group, items: Sequence[_Item]) -> list[list[SqlValue]]:
        allow_only(group, "expressions", "all")
        compiler = replace(self._rows, clause="GROUP BY")
        if group.args.get("all") and not group.expressions:
            return [[item.value(compiler) for item in items if not self._reads_other_rows(item)]]
        if not group.expressions:
            raise syntax_error("GROUP BY needs at least one expression")
        sets = expand_sets(group.expressions, lambda node: self._key(node, items, compiler))
        if group.args.get("all") is False:  # GROUP BY DISTINCT
            return list({frozenset(key.sql for key in keys): keys for keys in sets}.values())
        return sets

    def _reads_other_rows(self, item: _Item) -> bool:
        calls = () if isinstance(item.source, RelationField) else calls_in(item.source, self._workspace.dialect)
        return any(function.kind is not SqlFunctionKind.SCALAR for function, _ in calls)

    def _key(self, node: exp.Expr, items: Sequence[_Item], compiler: SqlCompiler) -> SqlValue:
        """Translate a key of GROUP BY. A name is an input column if there is one, and otherwise an alias."""
        number = position_literal(node, self._workspace)
        if number is not None:
            return items[position(number, len(items), "GROUP BY")].value(compiler)
        if isinstance(node, exp.Column) and not node.table and only_field(self._source.fields, node.name) is None:
            named = [item for item in items if item.label is not None and item.label.lower() == node.name.lower()]
            alias = only_field([RelationField(item.label, item.value(compiler)) for item in named], node.name)
            if alias is not None:
                return alias.value
        return compiler.value(node)

    def _order(self, fields: Sequence[RelationField], compiler: SqlCompiler) -> list[OrderTerm]:
        """Translate ORDER BY. A name is a result column if there is one, and otherwise an input column."""
        clause = self._node.args.get("order")
        if clause is None:
            return []
        allow_only(clause, "expressions")
        self._workspace.record_operation("sort")
        compiler = replace(compiler, clause="ORDER BY")
        return [ordering(key, self._sort_key(key.this, fields, compiler)) for key in clause.expressions]

    def _sort_key(self, node: exp.Expr, fields: Sequence[RelationField], compiler: SqlCompiler) -> SqlValue:
        if (number := position_literal(node, self._workspace)) is not None:
            value = fields[position(number, len(fields), compiler.clause)].value
        elif self._workspace.dialect.is_postgres and not isinstance(operands(node, exp.Paren)[0], exp.Column):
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
        if number is None and self._workspace.dialect.is_postgres:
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
        self._workspace.record_operation(clause)
        return min(number, INT64_MAX >> 2)

    def _result(
        self, body: str, fields: list[RelationField], order: list[OrderTerm], grouping: GroupByTranslator | None
    ) -> Relation:
        """Add FILL, DISTINCT, ORDER BY and LIMIT to the rows in `body`."""
        workspace, source, fill = self._workspace, self._source, self._node.args.get("fill")
        limit, offset = None if self._has_ties else self._count("limit"), self._count("offset")
        is_plain = fill is None and not self._select_state.has_window
        if limit == 0 and source.scan is not None and workspace.dialect.is_postgres:  # tools probe for columns this way
            source.scan.narrow(1, 0)
        if limit is not None and is_plain and workspace.pushdown:
            self._push_limit(order, grouping, limit + (offset or 0))
        times = {field.value.sql for field in source.fields if field.is_time}
        values = [field.value for field in fields]
        row_order = list(source.order if grouping is None else grouping.order)
        if fill is not None:
            body, values, order, row_order = self._apply_fill(fill, body, values, order, row_order)
        if (
            not order
            and not self._derived
            and not self._distinct
            and (fill is not None or self._select_state.gap_filled)
        ):
            order = row_order  # not required, but what a reader of filled rows expects
        columns = [workspace.new_column(value.type) for value in values]
        outputs = {column.sql: value.sql for column, value in zip(columns, values, strict=True)}
        names = {sql: name for name, sql in reversed(outputs.items())}
        if self._distinct:
            self._check_distinct(order, names)
            row_order = [key._replace(sql=outputs[key.sql]) for key in times_last(columns)]
        kept_order = (
            self._export_keys(outputs, names, order or row_order, fields, grouping) if self._keeps_order else []
        )
        if self._derived and not self._distinct:
            workspace.definitions.update(outputs)
        sql = f"SELECT {_distinct_clause(values) if self._distinct else ''}"
        sql += f"{', '.join(f'{sql} AS {name}' for name, sql in outputs.items())} "
        sql += body + order_by([key._replace(sql=names.get(key.sql, key.sql)) for key in order])
        sql += ("" if limit is None else f" LIMIT {limit}") + (
            f" OFFSET {offset or 0}" if offset or self._is_barrier else ""
        )
        is_transparent = is_plain and limit is None and not offset
        pushable = source.origins if grouping is None else grouping.label_keys()
        origins = {name: pushable[sql] for name, sql in outputs.items() if is_transparent and sql in pushable}
        results = [
            RelationField(
                field.label,
                replace(column, literal=field.value) if field.value.is_untyped else column,
                is_time=field.value.sql in times,
            )
            for field, column in zip(fields, columns, strict=True)
        ]
        has_no_modifiers = is_plain and limit is None and not offset and not self._distinct
        direct = self._direct_read(values, order, grouping) if has_no_modifiers else None
        is_projection = is_transparent and grouping is None and not (order or self._distinct or self._keeps_order)
        inlined = self._inlined_relation(values, results) if is_projection else None
        return Relation(f"({sql})", results, kept_order, origins, direct=direct, inlined=inlined)

    def _export_keys(
        self,
        outputs: dict[str, str],
        names: dict[str, str],
        order: Sequence[OrderTerm],
        fields: Sequence[RelationField],
        grouping: GroupByTranslator | None,
    ) -> list[OrderTerm]:
        """Add the sort keys and device keys that enclosing queries need to `outputs` and to its inverse, `names`."""
        workspace = self._workspace

        def export(sql: str) -> str:
            if sql not in names:
                names[sql] = workspace.new_column(None).sql
                outputs[names[sql]] = sql
            return names[sql]

        # A constant string, as in SELECT 'export' AS direction, tells the sides of a union apart.
        strings = [field.value.sql for field in fields if field.value.type in STRING_TYPES]
        labels = [sql for sql in strings if not names_in(sql) and not is_volatile(sql)]
        for name, field in zip(list(outputs), fields, strict=True):
            keys = *(workspace.device_of(field.value.sql) if grouping is None else grouping.device_keys()), *labels
            workspace.device_keys[name] = tuple(export(key) for key in keys if key in names or not self._distinct)
        return [key._replace(sql=export(key.sql)) for key in order]

    def _push_limit(self, order: Sequence[OrderTerm], grouping: GroupByTranslator | None, rows: int) -> None:
        if grouping is None and not self._distinct:
            push_limit(self._workspace, self._source, self._remaining, order, rows)
        elif (
            grouping is not None
            and order
            and self._is_unfiltered
            and not (self._distinct and self._node.args.get("group"))
        ):
            grouping.push_limit(order[0], rows)

    def _inlined_relation(self, values: Sequence[SqlValue], results: Sequence[RelationField]) -> Relation | None:
        """Return the source table with the select list as its fields, if the scan applies all conditions."""
        source = self._source
        if source.scan is None or not (self._derived and self._is_unfiltered and self._workspace.pushdown):
            return None
        expressions = [value.sql for value in values if not value.is_column]
        if not all(names_in(sql) and len(sql) <= INLINED_CHARS_MAX for sql in expressions):
            return None
        if not all(is_local(value.sql, source) for value in values):
            return None
        fields = [
            replace(result, value=value if value.is_column else SqlValue(value.sql, value.type))
            for value, result in zip(values, results, strict=True)
        ]
        return replace(source, fields=fields)

    def _direct_read(
        self, values: Sequence[SqlValue], order: Sequence[OrderTerm], grouping: GroupByTranslator | None
    ) -> DirectRead | WindowRead | None:
        """Return a plan that may bypass DuckDB, if the result consists of the scan's own columns."""
        origins = self._source.origins
        if self._source.scan is None or not self._is_unfiltered or not self._workspace.pushdown:
            return None
        if grouping is not None:
            return grouping.window_read(values, order)
        by_time = (
            len(order) == 1 and not order[0].descending and order[0].sql in origins and origins[order[0].sql].is_time
        )
        if (order and (self._source.scan.filters or not by_time)) or not all(value.sql in origins for value in values):
            return None
        return DirectRead(tuple(value.sql for value in values), by_time)

    def _check_distinct(self, order: Sequence[OrderTerm], names: dict[str, str]) -> None:
        allow_only(self._node.args["distinct"])
        self._workspace.record_operation("distinct")
        if any(not set(names_in(substitute(key.sql, names))) <= set(names.values()) for key in order):
            raise semantic_error("with SELECT DISTINCT, the keys of ORDER BY must appear in the select list", "42P10")

    def _apply_fill(
        self, node: Fill, body: str, values: list[SqlValue], order: list[OrderTerm], row_order: list[OrderTerm]
    ) -> tuple[str, list[SqlValue], list[OrderTerm], list[OrderTerm]]:
        """Apply FILL, and return the new FROM clause, result columns, ORDER BY terms and implicit row order.

        FILL works on the result columns, so these are first computed in a subquery.
        """
        new_column = self._workspace.new_column
        unfilled = [new_column(value.type) for value in values]
        pairs = list(zip(values, unfilled, strict=True))
        body = f"FROM (SELECT *, {', '.join(f'{value.sql} AS {column.sql}' for value, column in pairs)} {body})"
        expressions, row_order = translate_fill(node, unfilled, row_order, replace(self._rows, clause="FILL"))
        results = [new_column(value.type) for value in values]
        columns = ", ".join(f"{sql} AS {column.sql}" for sql, column in zip(expressions, results, strict=True))
        names = {value.sql: result.sql for value, result in zip(values, results, strict=True) if names_in(value.sql)}
        order = [key._replace(sql=substitute(key.sql, names)) for key in order]
        return f"FROM (SELECT *, {columns} {body})", results, order, row_order
