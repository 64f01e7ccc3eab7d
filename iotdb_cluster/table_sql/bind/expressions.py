"""Translates expressions. The dialect's `nodes` are the allow-list: any other kind of node is refused by name."""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial, reduce
from typing import Any, NamedTuple, Protocol

from sqlglot import exp

from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.table_sql.bind.arrays.expansion import SetCall
from iotdb_cluster.table_sql.bind.constants import literal_of, literal_value
from iotdb_cluster.table_sql.bind.counter_options import counter_options, strict_option, within_group_option
from iotdb_cluster.table_sql.bind.dialects import SqlDialect
from iotdb_cluster.table_sql.bind.hold.calls import aggregate_over_spans, growth_in_span, weight_of
from iotdb_cluster.table_sql.bind.listed_types import as_operand, translate_over_views
from iotdb_cluster.table_sql.bind.scopes import ColumnScope, CounterStep, Relation, RelationField, Workspace, only_field
from iotdb_cluster.table_sql.bind.series import series_of
from iotdb_cluster.table_sql.bind.warnings.notes import ReadingTest
from iotdb_cluster.table_sql.bind.warnings.weekdays import check_weekdays
from iotdb_cluster.table_sql.bind.windows import Over, leading_row, ordering, over_clause
from iotdb_cluster.table_sql.errors import unsupported
from iotdb_cluster.table_sql.expressions import operators
from iotdb_cluster.table_sql.expressions.calls import (
    Parameter,
    SqlAggregate,
    SqlAggregateFunction,
    SqlCall,
    SqlScalarFunction,
    SqlWindowFunction,
    TableSqlFunction,
)
from iotdb_cluster.table_sql.expressions.casts import cast, type_named
from iotdb_cluster.table_sql.expressions.group_windows import GroupWindow
from iotdb_cluster.table_sql.expressions.neighbor_rows import NeighborForm
from iotdb_cluster.table_sql.expressions.nodes import Exists, NullTest
from iotdb_cluster.table_sql.expressions.ordering import OrderTerm, order_by
from iotdb_cluster.table_sql.expressions.picks import RowPick
from iotdb_cluster.table_sql.expressions.rules import TypeRules
from iotdb_cluster.table_sql.expressions.temporal.arithmetic import POINTS
from iotdb_cluster.table_sql.expressions.tree import EMPTY, ColumnRef, Literal, Sql, joined
from iotdb_cluster.table_sql.expressions.types import (
    BOOLEAN,
    DOUBLE,
    INT32,
    INTEGERS,
    INTERVAL,
    LOCAL_TIMESTAMP,
    STRING,
    ArrayType,
)
from iotdb_cluster.table_sql.expressions.values import (
    NULL,
    SqlValue,
    bind,
    check_comparable,
    column_value,
    computed_value,
    constant,
    evaluate_once,
)
from iotdb_cluster.table_sql.expressions.variables import Late
from iotdb_cluster.table_sql.functions.aggregates.readings import (
    COUNTER_AGGREGATES,
    is_impossible_step,
)
from iotdb_cluster.table_sql.functions.aggregates.strings import is_result_column, limit_length
from iotdb_cluster.table_sql.functions.arrays import concatenate_arrays
from iotdb_cluster.table_sql.functions.registry import SCALARS, VALUE_FUNCTIONS
from iotdb_cluster.table_sql.parse.parser import Conversion, Operator, allow_only, operands, unsupported_node
from iotdb_cluster.table_sql.plan.nodes import WindowColumn
from iotdb_cluster.tables.errors import semantic_error, syntax_error

COMPARISONS: dict[type, str] = {exp.EQ: "=", exp.NEQ: "<>", exp.LT: "<", exp.LTE: "<=", exp.GT: ">", exp.GTE: ">="}
_ARITHMETIC: dict[type, str] = {exp.Add: "+", exp.Sub: "-", exp.Mul: "*", exp.Div: "/", exp.Mod: "%"}
_MODIFIERS = (exp.Window, exp.Filter, exp.WithinGroup, exp.IgnoreNulls, exp.RespectNulls)
_CLOCK_KEYWORDS = {"current_timestamp", "current_date"}


class AddedColumn(NamedTuple):
    """A column that is computed before the expressions that read it.

    If it depends on other rows, `operation` names the function, and those rows have the same `partition` keys.
    """

    column: SqlValue
    operation: str = ""
    partition: Sequence[SqlValue] = ()
    from_neighbors: NeighborForm | None = None


class BoundSubquery(NamedTuple):
    """A subquery of an expression: its result columns, and its node."""

    columns: Sequence[SqlValue]
    sql: Sql


@dataclass(slots=True)
class SelectState:
    """The aggregates, windows and computed columns collected while translating the expressions of one SELECT.

    `aggregates` are keyed by their SQL. `row_columns` and `group_windows` are to be added to the input rows, and
    `group_columns` to the groups, in this order. `window_calls` are added last. `grouping_masks` are the calls of
    `grouping`, by the `spelling` and the SQL of each argument.
    """

    aggregates: dict[Sql, SqlAggregate] = field(default_factory=dict)
    group_windows: dict[GroupWindow, str] = field(default_factory=dict)
    grouping_masks: dict[tuple[tuple[Hashable, Sql], ...], SqlValue] = field(default_factory=dict)
    gap_filled: set[Sql] = field(default_factory=set)
    gap_bounds: tuple[Late[int] | None, Late[int] | None] = (None, None)  # inclusive; they replace those of WHERE
    has_outer_values: bool = False  # locf or interpolate gets a value from outside the range
    group_keys: dict[Sql, SqlValue] = field(default_factory=dict)  # the column of each key of GROUP BY
    row_columns: dict[Sql, AddedColumn] = field(default_factory=dict)
    group_columns: dict[Sql, AddedColumn] = field(default_factory=dict)
    window_calls: dict[Sql | RowPick, tuple[SqlValue, WindowColumn]] = field(default_factory=dict)
    subqueries: dict[Hashable, BoundSubquery] = field(default_factory=dict)  # so that equal subqueries get equal SQL
    row_sets: dict[Hashable, SetCall] = field(default_factory=dict)  # the set-returning calls of the select list
    numeric_keys: set[Sql] = field(default_factory=set)  # the SQL of the computed numerics in GROUP BY
    has_window: bool = False


@dataclass(frozen=True, slots=True)
class SqlCompiler:
    """Translates the expressions of one clause, whose name `clause` appears in errors.

    `windows` has the named windows, or is None if window functions are not allowed. `rows` compiles the arguments of
    aggregates, or is None if those are not allowed. `order` is the row order for diff, or None to refuse it.
    `written_keys` has the value in a group of each key of several grouping sets, by its `spelling`.
    """

    workspace: Workspace
    scope: ColumnScope
    clause: str
    subquery: Callable[[exp.Expr, ColumnScope], Relation] | None = None
    select_state: SelectState = field(default_factory=SelectState)
    order: Sequence[OrderTerm] | None = None
    windows: Mapping[str, dict[str, Any]] | None = None
    rows: SqlCompiler | None = None
    matched_column: SqlValue | None = None  # the value of COLUMNS
    written_keys: Mapping[Hashable, SqlValue] | None = None
    group_series: Sequence[SqlValue] = ()  # the keys within which diff compares groups

    @property
    def rules(self) -> TypeRules:
        return self.workspace.rules

    def arguments(self, call: exp.Anonymous) -> list[SqlValue]:
        return [self.value(argument) for argument in call.expressions]

    def value(self, node: exp.Expr) -> SqlValue:
        value = self.value_or_months(node)
        if value.months:
            raise semantic_error("a duration in months or years is only valid in date_bin, or added to a timestamp")
        return value

    def value_or_months(self, node: exp.Expr) -> SqlValue:
        """Translate an expression, also allowing a duration in months or years."""
        interruption_point()
        if self.written_keys and (key := self.written_keys.get(self.spelling(node))) is not None:
            return as_operand(self.workspace, node, key)
        translation = self.workspace.dialect.nodes.get(type(node))
        if translation is None:
            raise unsupported_node(node)
        if self.workspace.unlisted_types:
            value = translate_over_views(self.workspace, node, lambda: translation(self, node))
        else:
            value = translation(self, node)
        if self.workspace.warnings.sundays:
            check_weekdays(self.workspace.warnings, node, value, self.value_or_months)
        if self.workspace.span_weights:
            self.workspace.predicate_log.record(node, value, COMPARISONS.get(type(node)), self.rules)
        if value.derivation and value.sql in self.select_state.numeric_keys:  # groups lack the inputs of their keys
            return replace(value, derivation=None)
        return value

    def spelling(self, node: exp.Expr) -> Hashable:
        """Return a key that is equal for expressions that differ only in parentheses, case and the names of columns.

        That of a column is its SQL. `date_trunc('hour', time)` and `date_bin(1h, time)` differ, whatever their SQL.
        """
        return _structure(node, self.workspace, self._spelling_of_part)

    def _spelling_of_part(self, node: exp.Expr) -> Hashable:
        has_only_parentheses = isinstance(node, exp.Subquery) and sum(map(bool, node.args.values())) == 1
        if isinstance(node, exp.Paren) or has_only_parentheses:
            return self.spelling(node.this)
        if isinstance(node, exp.Query):  # its names have another scope
            return _structure(node, self.workspace)
        if isinstance(node, exp.Column):
            column = self.scope.find(node)
            return None if column is None else column.value.sql
        if isinstance(node, Conversion) and isinstance(node.this, exp.Column):
            plain = replace(self, written_keys=None)
            source, converted = plain.value(node.this), plain.value(node)
            return source.sql if (source.sql, source.type) == (converted.sql, converted.type) else None
        if (function := self.workspace.dialect.function_of(node)) is None or not isinstance(node, exp.Anonymous):
            return None
        if isinstance(function, SqlScalarFunction) and function.expands_columns and self.matched_column is not None:
            return self.matched_column.sql
        return node.name.lower(), *map(self.spelling, node.expressions)

    def condition(self, node: exp.Expr) -> SqlValue:
        return self.rules.condition(self.value(node), self.clause)

    def as_column(
        self,
        value: SqlValue,
        operation: str = "",
        partition: Sequence[SqlValue] = (),
        from_neighbors: NeighborForm | None = None,
    ) -> SqlValue:
        """Return a column that holds the value for each input row, or for each group."""
        columns = self.select_state.row_columns if self.rows is None else self.select_state.group_columns
        if value.sql not in columns:
            column = self.workspace.new_column(value.type)
            self.workspace.device_keys[column.name] = self.workspace.device_of(value.sql)
            if (weight := weight_of(self.workspace, value.sql)) is not None:
                self.workspace.span_weights[column.name] = weight
            columns[value.sql] = AddedColumn(column, operation, partition, from_neighbors)
        return columns[value.sql].column

    def group_window(self, window: GroupWindow) -> Sql:
        """Return a column that holds a window function over the input rows of each group."""
        return ColumnRef(self.select_state.group_windows.setdefault(window, self.workspace.names.new()))

    def row_operand(self, node: exp.Expr) -> SqlValue:
        """Translate an operand whose SQL an aggregate or window function may repeat.

        An operand with a subquery becomes a column, because only subqueries let such repetition nest.
        """
        value = self.value(node)
        return self.as_column(value) if not value.is_repeatable and node.find(exp.Query, exp.Values) else value

    def window_key(self, node: exp.Expr) -> SqlValue:
        """Translate a part of OVER. DuckDB allows no volatile function there, so such a key becomes a column."""
        value = self.row_operand(node)
        return self.as_column(value) if value.sql.is_volatile else value

    def relation(self, node: exp.Expr, *, tests_existence: bool = False) -> BoundSubquery:
        """Translate a subquery. Equal ones share a plan, but rules may drop rows of one that only `tests_existence`."""
        if self.subquery is None:
            raise unsupported(f"a subquery in {self.clause}")
        key = self.scope, tests_existence, _structure(node, self.workspace)
        if key not in self.select_state.subqueries:
            relation = self.subquery(node, self.scope)
            columns = [field.value for field in relation.fields]
            visible = {name for field in visible_fields(self.scope) for name in field.value.sql.columns}
            subquery = self.workspace.subqueries.add(relation.node, [column.name for column in columns], visible)
            self.select_state.subqueries[key] = BoundSubquery(columns, subquery)
        return self.select_state.subqueries[key]

    def single_column(self, node: exp.Expr) -> tuple[SqlValue, Sql]:
        """Translate a one-column subquery, and return its column and its SQL."""
        relation = self.relation(node)
        if len(relation.columns) != 1:
            raise semantic_error(f"this subquery must return one column, not {len(relation.columns)}", "42601")
        return relation.columns[0], relation.sql

    def compared_column(self, node: exp.Expr) -> tuple[SqlValue, Sql]:
        """Translate the subquery of IN, ANY or ALL. Return the value to compare in each of its rows, and its SQL."""
        column, relation = self.single_column(node)
        return as_operand(self.workspace, node, column), relation


class Binder(Protocol):
    """Translates a call from its syntax, and checks the types of its arguments. Their number is already checked."""

    def __call__(self, compiler: SqlCompiler, node: exp.Anonymous, /) -> SqlValue: ...


@dataclass(frozen=True, kw_only=True)
class BoundFunction(SqlScalarFunction):
    """A scalar function that has a binder instead of `build`."""

    binder: Binder


def bound_function(signature: str, binder: Binder, description: str = "", **traits: Any) -> BoundFunction:
    """Define a function by a signature such as `f(a [, b], ...)`. It is `fallible` unless the traits say otherwise."""
    name, _, rest = signature.partition("(")
    parameters = tuple(Parameter(word, optional=bool(bracket)) for bracket, word in re.findall(r"(\[,? ?)?(\w+)", rest))
    function = BoundFunction(name, parameters, None, None, description, variadic="..." in rest, binder=binder)
    return replace(function, **{"fallible": True, **traits})


def value_function(
    signature: str, build: Callable[..., SqlValue], description: str = "", **traits: Any
) -> BoundFunction:
    """Define a function whose `build` takes the type rules and the arguments, and checks their types."""
    return bound_function(
        signature, lambda compiler, node: build(compiler.rules, *compiler.arguments(node)), description, **traits
    )


def with_binder(shared_name: str, binder: Binder, **changes: Any) -> BoundFunction:
    """Return the record of a shared scalar function with another translation."""
    return BoundFunction(**vars(SCALARS[shared_name]) | changes, binder=binder)


def _structure(part: Any, workspace: Workspace, key_of: Callable[[exp.Expr], Hashable] = lambda _: None) -> Hashable:
    """Return a key that is equal for syntax trees with the same nodes and literals, unless `key_of` returns one."""
    if isinstance(part, list):
        return tuple(_structure(item, workspace, key_of) for item in part)
    if not isinstance(part, exp.Expr):
        return str(part)
    if (literal := literal_of(part, workspace)) is not None:
        return Literal(literal.source, literal.kind), literal.miswritten_date
    if (key := key_of(part)) is not None:
        return key
    return (part.key, *part.args, _structure(list(part.args.values()), workspace, key_of))


def calls_in(node: exp.Expr, dialect: SqlDialect) -> Iterator[tuple[TableSqlFunction, exp.Expr]]:
    """Yield the calls of known functions in an expression, except those in its subqueries."""
    for inner in node.walk(prune=lambda inner: isinstance(inner, exp.Query)):
        if (function := dialect.function_of(inner)) is not None:
            yield function, inner


def has_aggregate(node: exp.Expr, dialect: SqlDialect) -> bool:
    if isinstance(node, exp.Column):  # the usual entry of a select list needs no walk
        return False
    return any(
        isinstance(function, SqlAggregateFunction) and not _has_over(call) for function, call in calls_in(node, dialect)
    )


def _has_over(node: exp.Expr) -> bool:
    while isinstance(node.parent, _MODIFIERS) and node.arg_key == "this":
        node = node.parent
    return isinstance(node, exp.Window)


def _literal(compiler: SqlCompiler, node: exp.Literal) -> SqlValue:
    return literal_value(compiler.workspace.statement.literals[int(node.name)], compiler.workspace)


def is_clock_keyword(node: exp.Column) -> bool:
    return node.name.lower() in _CLOCK_KEYWORDS and not node.table and not node.this.quoted


def _column(compiler: SqlCompiler, node: exp.Column) -> SqlValue:
    if is_clock_keyword(node) and only_field(compiler.scope.fields, node.name) is None:
        return compiler.value(exp.Anonymous(this=node.name))
    return compiler.scope.resolve(node).value


def _negative(compiler: SqlCompiler, node: exp.Neg) -> SqlValue:
    literal = literal_of(node.this, compiler.workspace)
    if literal is not None and literal.kind == "integer":  # the least INT32 and INT64 have no positive counterpart
        return literal_value(literal, compiler.workspace, "-")
    return compiler.rules.negative(compiler.value(node.this))


def _arithmetic(compiler: SqlCompiler, node: exp.Binary) -> SqlValue:
    left, right = compiler.value_or_months(node.this), compiler.value_or_months(node.expression)
    value = compiler.rules.arithmetic(_ARITHMETIC[type(node)], left, right)
    if isinstance(node, exp.Div) and {left.type, right.type} <= {*INTEGERS}:
        _check_ratio(compiler, node)
    literal = literal_of(node.expression, compiler.workspace)
    date = literal.miswritten_date if literal is not None and isinstance(node.this, exp.Literal) else ""
    date = date or left.ambiguous_text
    return replace(value, ambiguous_text=date) if date and left.type in INTEGERS and value.type in INTEGERS else value


def _check_ratio(compiler: SqlCompiler, node: exp.Div) -> None:
    """Warn about a division of integers if both are aggregates, as in a share of good parts."""
    if compiler.rows is not None and all(
        has_aggregate(side, compiler.workspace.dialect) for side in (node.expression, node.this)
    ):
        text = "A division of two integer aggregates drops the fraction. For a ratio, write 1.0 * sum(a) / sum(b)."
        compiler.workspace.warnings.add(WarningText(text))


def _comparison(compiler: SqlCompiler, node: exp.Binary) -> SqlValue:
    symbol, left, right = COMPARISONS[type(node)], compiler.value(node.this), node.expression
    if isinstance(right, exp.All | exp.Any):
        return _quantified(compiler, left, symbol, right.this, is_all=isinstance(right, exp.All))
    return compiler.rules.compare(symbol, left, compiler.value(right))


def _quantified(compiler: SqlCompiler, value: SqlValue, symbol: str, query: exp.Expr, *, is_all: bool) -> SqlValue:
    return compiler.rules.quantified(symbol, is_all, value, *compiler.compared_column(query))


def _distinct_from(compiler: SqlCompiler, node: exp.Binary) -> SqlValue:
    sides = compiler.value(node.this), compiler.value(node.expression)
    left, right = compiler.rules.comparable(*sides, "IS DISTINCT FROM")
    return computed_value(
        Sql("{} IS {}DISTINCT FROM {}", left, "NOT " * isinstance(node, exp.NullSafeEQ), right), BOOLEAN
    )


def _between(compiler: SqlCompiler, node: exp.Between) -> SqlValue:
    allow_only(node, "this", "low", "high")
    value, low, high = (compiler.value(node.args[part]) for part in ("this", "low", "high"))
    return operators.between(value, low, high, compiler.rules)


def _in(compiler: SqlCompiler, node: exp.In) -> SqlValue:
    value = compiler.value(node.this)
    if node.args.get("query"):
        return _quantified(compiler, value, "=", node.args["query"], is_all=False)
    if not node.expressions:
        raise syntax_error("IN needs values or a subquery in parentheses")
    return operators.is_in(value, [compiler.value(item) for item in node.expressions], compiler.rules)


def _negate_if(value: SqlValue, negate: object) -> SqlValue:
    return operators.negation(value) if negate else value


def _is(compiler: SqlCompiler, node: exp.Is) -> SqlValue:
    value, other = compiler.value(node.this), node.expression
    if isinstance(other, exp.Null):
        sql: Sql = NullTest(value.sql, is_null=True)
    elif isinstance(other, exp.Boolean):
        test = compiler.rules.condition(value, "IS TRUE or IS FALSE")
        sql = Sql("({} IS NOT DISTINCT FROM {})", test, compiler.value(other))
    else:
        raise syntax_error("IS must be followed by [NOT] NULL, TRUE, FALSE or DISTINCT FROM")
    return _negate_if(SqlValue(sql, BOOLEAN), node.args.get("negate"))


def _like(compiler: SqlCompiler, node: exp.Binary) -> SqlValue:
    escape = compiler.value(node.expression) if isinstance(node, exp.Escape) else None
    like = node if escape is None else node.this
    if not isinstance(like, exp.Like | exp.ILike):
        raise unsupported_node(like)
    matches = operators.like(
        compiler.value(like.this), compiler.value(like.expression), escape, ignores_case=isinstance(like, exp.ILike)
    )
    return _negate_if(matches, like.args.get("negate"))


def _case(compiler: SqlCompiler, node: exp.Case) -> SqlValue:
    branches, rules = node.args["ifs"], compiler.rules
    outcomes = [*(branch.args["true"] for branch in branches), node.args.get("default") or exp.Null()]
    values = [compiler.value(branch.this) for branch in branches]
    values += rules.unify([compiler.value(outcome) for outcome in outcomes], "CASE")

    def template(subject: SqlValue | None, *parts: SqlValue) -> Sql:
        whens = []
        for when, then in zip(parts, parts[len(branches) : -1], strict=False):
            test = rules.condition(when, "WHEN") if subject is None else rules.compare("=", subject, when)
            whens.append(Sql("WHEN {} THEN {}", test, then))
        return Sql("CASE {} ELSE {} END", joined(whens, " "), parts[-1])

    subject = None if node.this is None else compiler.value(node.this)
    if subject is None or subject.is_column or len(branches) == 1:
        sql = template(subject, *values)
    elif not any(_has_simple_case(part) or part.find(exp.Query, exp.Values) for part in (*branches, outcomes[-1])):
        sql = bind(template(SqlValue(Sql("subject"), subject.type, is_repeatable=True), *values), subject=subject.sql)
    elif not _has_simple_case(node.this):  # the branches do not fit into `bind`, but this repetition cannot nest
        sql = template(subject, *values)
    else:  # the last resort, because it also evaluates the branches that are not taken
        sql = evaluate_once((subject, *values), template)
    return computed_value(sql, values[-1].type)


def _has_simple_case(node: exp.Expr) -> bool:
    return any(case.this is not None for case in node.find_all(exp.Case))


def _conversion(compiler: SqlCompiler, node: Conversion) -> SqlValue:
    value, calendar = compiler.value(node.this), compiler.workspace.calendar
    if node.args["to"] == "INTERVAL":
        return compiler.rules.cast(value, INTERVAL)
    target = type_named(node.args["to"])
    if node.args["safe"] and value.type not in (INTERVAL, LOCAL_TIMESTAMP) and not isinstance(value.type, ArrayType):
        return cast(value, target, calendar, safe=True)
    return compiler.workspace.time_keys.record_cast(compiler.rules.cast(value, target), value, calendar)


def _exists(compiler: SqlCompiler, node: exp.Exists) -> SqlValue:
    return SqlValue(Exists(compiler.relation(node.this, tests_existence=True).sql), BOOLEAN)


def _scalar_subquery(compiler: SqlCompiler, node: exp.Expr) -> SqlValue:
    column, relation = compiler.single_column(node)
    return SqlValue(relation, column.type)


def _position(compiler: SqlCompiler, node: exp.StrPosition) -> SqlValue:
    allow_only(node, "this", "substr")
    return call_function(compiler, SCALARS["strpos"], [compiler.value(node.this), compiler.value(node.args["substr"])])


def _call(compiler: SqlCompiler, node: exp.Expr) -> SqlValue:
    modifiers: dict[type, exp.Expr] = {}
    while isinstance(node, _MODIFIERS) and type(node) not in modifiers:
        modifiers[type(node)], node = node, node.this
    if not isinstance(node, exp.Anonymous):
        raise semantic_error("OVER, FILTER and IGNORE NULLS must follow an aggregate or window function, once each")
    name, arguments = node.name.lower(), list(node.expressions)
    if (function := compiler.workspace.dialect.function_of(node)) is None:
        raise compiler.rules.unknown_function(node.name)
    if isinstance(function, BoundFunction) and not modifiers:
        function.check_count(len(arguments))
        return function.binder(compiler, node)
    if arguments and isinstance(arguments[-1], exp.IgnoreNulls | exp.RespectNulls):
        modifiers[type(arguments[-1])], arguments[-1] = arguments[-1], arguments[-1].this
    arguments = _without_order(function, arguments, modifiers)
    distinct = len(arguments) == 1 and isinstance(arguments[0], exp.Distinct)
    if distinct:
        allow_only(arguments[0], "expressions")
        arguments = arguments[0].expressions
    if (distinct or exp.Filter in modifiers) and not isinstance(function, SqlAggregateFunction):
        raise semantic_error(f"{name} is not an aggregate function, so it takes neither DISTINCT nor FILTER")
    if modifiers.keys() & {exp.IgnoreNulls, exp.RespectNulls} and "IGNORE NULLS" not in function.accepts:
        raise semantic_error(f"{name} does not take IGNORE NULLS or RESPECT NULLS")
    if not isinstance(function, SqlScalarFunction):
        value = _aggregate_or_window(compiler, function, arguments, modifiers, distinct)
        joins_strings = isinstance(function, SqlAggregateFunction) and function.joins_strings
        return limit_length(name, value) if joins_strings and not is_result_column(node) else value
    if modifiers:
        raise semantic_error(f"{name} is not an aggregate or window function, so it does not take OVER")
    if function.reads_previous_row:
        return _diff(compiler, function, arguments)
    if function.is_per_device:
        return _counter_diff(compiler, function, arguments)
    return call_function(compiler, function, [compiler.value(argument) for argument in arguments])


def _without_order(
    function: TableSqlFunction, arguments: list[exp.Expr], modifiers: dict[type, exp.Expr]
) -> list[exp.Expr]:
    """Move a call's ORDER BY into `modifiers`, and make the key of WITHIN GROUP the first argument."""
    if arguments and isinstance(order := arguments[-1], exp.Order):
        takes_order = isinstance(function, SqlAggregateFunction) and function.pick is None
        if not takes_order or exp.Window in modifiers or not order.this:
            raise unsupported(f"ORDER BY inside this call of {function.name}")
        modifiers[exp.Order], arguments = order, [*arguments[:-1], order.this]
    if (within := modifiers.get(exp.WithinGroup)) is None:
        return arguments
    keys = within.expression.expressions if within.expression else []
    if "WITHIN GROUP" not in function.accepts or len(keys) != 1:
        names = ", ".join(each.name for each in VALUE_FUNCTIONS if "WITHIN GROUP" in each.accepts)
        raise semantic_error(f"WITHIN GROUP needs one sort key and one of these functions: {names}")
    return [keys[0].this, *arguments]


def call_function(compiler: SqlCompiler, function: SqlScalarFunction, arguments: Sequence[SqlValue]) -> SqlValue:
    values = function.check_arguments(compiler.rules.arguments(function, arguments))
    return function.translate(SqlCall(values, compiler.workspace.calendar))


def _with_time(compiler: SqlCompiler, function: TableSqlFunction, values: list[SqlValue]) -> list[SqlValue]:
    """Add the default time to the arguments of a function that orders rows by time."""
    for index, parameter in enumerate(function.parameters):
        if (
            parameter.default is not None
            and len(values) >= index
            and all(each.type in POINTS for each in values[index:])
        ):
            values = [*values[:index], constant(parameter.default, STRING), *values[index:]]
    if function.takes_default_time(len(values)):
        return [*values, compiler.scope.time(function.name)]
    return values


def _aggregate_or_window(
    compiler: SqlCompiler,
    function: TableSqlFunction,
    arguments: list[exp.Expr],
    modifiers: dict[type, exp.Expr],
    distinct: bool,
) -> SqlValue:
    """Translate a call of an aggregate or window function."""
    name, window = function.name, modifiers.get(exp.Window)
    for modifier, is_used in (("DISTINCT", distinct), ("OVER", window is not None)):
        if is_used and isinstance(function, SqlAggregateFunction) and modifier in function.refuses:
            raise unsupported(f"{name} with {modifier}")
    if window is None:
        if not isinstance(function, SqlAggregateFunction):
            raise semantic_error(f"the window function {name} needs OVER", "42809")
        if compiler.rows is None:
            if visible_fields(compiler.scope.outer):
                _check_aggregate_level(compiler, [compiler.value(node) for node in arguments if not node.is_star])
            raise semantic_error(f"the aggregate function {name} is not allowed in {compiler.clause}", "42803")
        arguments, is_strict = strict_option(arguments) if name in COUNTER_AGGREGATES else (arguments, True)
        arguments, stays_in_group = within_group_option(function, arguments)
        call = _modified_call(compiler, compiler.rows, function, arguments, modifiers, distinct)
        function, call = aggregate_over_spans(compiler.workspace, function, replace(call, is_strict=is_strict))
        result = _apply_aggregate(compiler, call, None, function, *call.values)
        if function.grouping_error and not stays_in_group and (message := function.grouping_error(call)):
            compiler.workspace.whole_series_calls[result.name] = message
        if name == "sum":
            compiler.workspace.warnings.sums.update(result.sql.columns)
        return result
    if compiler.windows is None:
        raise semantic_error(f"the window function {name} is not allowed in {compiler.clause}", "42P20")
    inner = replace(compiler, windows=None, clause="a window function")
    over = over_clause(window, compiler.windows, inner.window_key, compiler.rules)
    compiler.select_state.has_window = True
    call = replace(_modified_call(compiler, inner, function, arguments, modifiers, distinct), over=over.sql)
    if isinstance(function, SqlAggregateFunction):
        if compiler.rows is None:  # the rows are not groups
            function, call = aggregate_over_spans(compiler.workspace, function, call)
        return _apply_aggregate(compiler, call, over, function, *call.values)
    return _window_column(compiler, function, replace(call, values=function.check_arguments(call.values)), over)


def _modified_call(
    compiler: SqlCompiler,
    inner: SqlCompiler,
    function: TableSqlFunction,
    arguments: list[exp.Expr],
    modifiers: dict[type, exp.Expr],
    distinct: bool,
) -> SqlCall:
    """Translate the arguments of a call with `inner`, and its modifiers except OVER."""
    is_star = len(arguments) < 2 and all(isinstance(node, exp.Star) for node in arguments)
    if is_star and "*" in function.accepts and not distinct:
        values = [constant(1, INT32)]
    else:
        values = [inner.row_operand(argument) for argument in arguments]
    if exp.Window not in modifiers:
        _check_aggregate_level(inner, values)
    values = _with_time(inner, function, values)
    where = EMPTY
    if exp.Filter in modifiers:
        where = compiler.rules.condition(inner.row_operand(modifiers[exp.Filter].expression.this), "FILTER").sql
    ignore_nulls = exp.IgnoreNulls in modifiers
    call = SqlCall((), compiler.workspace.calendar, distinct, where, ignore_nulls, window=compiler.group_window)
    if exp.Order in modifiers:
        keys = [ordering(key, inner.row_operand(key.this)) for key in modifiers[exp.Order].expressions]
        if distinct and not {key.sql for key in keys} <= {value.sql for value in values}:
            raise semantic_error(f"with DISTINCT, {function.name} can only be ordered by its argument", "42P10")
        call = replace(call, order=order_by(keys))
    if exp.WithinGroup in modifiers:
        call = replace(call, descending=bool(modifiers[exp.WithinGroup].expression.expressions[0].args.get("desc")))
    if function.is_per_device:
        call = replace(call, device=tuple(map(ColumnRef, compiler.workspace.device_of(joined(values)))))
    return replace(call, values=compiler.rules.arguments(function, values))


def visible_fields(scope: ColumnScope | None) -> list[RelationField]:
    return [] if scope is None else [*scope.fields, *visible_fields(scope.outer)]


def _check_aggregate_level(compiler: SqlCompiler, values: Sequence[SqlValue]) -> None:
    """Refuse an aggregate that reads only outer columns, which PostgreSQL computes in the enclosing query."""
    if not compiler.workspace.dialect.clauses.has_outer_aggregates:
        return
    outer = {field.value.name for field in visible_fields(compiler.scope.outer)}
    if not outer:
        return
    computed = {added.column.name: sql for sql, added in compiler.select_state.row_columns.items()}
    if (columns := joined(values).with_columns(computed).columns) and outer.issuperset(columns):
        raise unsupported("an aggregate of only the columns of an enclosing query")


def _has_volatile_window(function: SqlAggregateFunction, call: SqlCall) -> bool:
    """Return whether an aggregate would sort its group by an expression that `window_key` turns into a column."""
    keys: list[Sql] = []

    def record(window: GroupWindow) -> Sql:
        keys.extend((window.order, *window.partition))
        return NULL.sql

    if any(sql.is_volatile for sql in (*call.sql, call.filter)):
        function.translate(replace(call, window=record))
    return any(key.is_volatile for key in keys)


def _apply_aggregate(
    compiler: SqlCompiler, call: SqlCall, over: Over | None, function: SqlAggregateFunction, *values: SqlValue
) -> SqlValue:
    """Apply an aggregate function to values, with the modifiers of `call`."""
    call = replace(call, values=function.check_arguments(values))
    if call.distinct or function.compares_values:
        check_comparable(*(value.type for value in values))
    if function.compose is not None:
        return function.compose(compiler.rules, values, partial(_apply_aggregate, compiler, call, over))
    if over is not None:
        return _window_column(compiler, function, call, over, function.pick(call) if function.pick else None)
    if compiler.rows and _has_volatile_window(function, call):
        values = tuple(
            value
            if value.is_constant
            else compiler.rows.as_column(computed_value(call.apply_filter(value.sql), value.type))
            for value in call.values
        )
        call = replace(
            call, values=values, filter=call.filter and compiler.rows.as_column(SqlValue(call.filter, BOOLEAN)).sql
        )
    value = function.translate(call)
    pick = function.pick(call) if function.pick else None
    aggregates = compiler.select_state.aggregates
    if value.sql not in aggregates:
        # Pushdown looks for columns among the arguments, so it gets them before their conversion.
        call = replace(call, values=values)
        column = compiler.workspace.new_column(value.type)
        aggregates[value.sql] = SqlAggregate(call, value.sql, column, pick, function)
    return aggregates[value.sql].column


def _window_column(
    compiler: SqlCompiler, function: TableSqlFunction, call: SqlCall, over: Over, pick: RowPick | None = None
) -> SqlValue:
    """Return the column that holds the result of a call with OVER."""
    workspace, calls = compiler.workspace, compiler.select_state.window_calls
    value = function.translate(call)
    sql = pick or value.sql
    if sql not in calls:
        column = workspace.new_column(value.type)
        workspace.device_keys[column.name] = workspace.device_of(value.sql)
        if isinstance(function, SqlWindowFunction) and function.from_neighbors and value.type in POINTS:
            workspace.warnings.neighbor_times.add(column.name)
        ranks = function.ranks if isinstance(function, SqlWindowFunction) else None
        window = WindowColumn(
            sql, over.partition, ranks, over.order, over.frame, function.neighbor_form(call, value.type)
        )
        calls[sql] = column, window._replace(leading=leading_row(function, call, over))
    return calls[sql][0]


def _counter_diff(compiler: SqlCompiler, function: SqlScalarFunction, arguments: Sequence[exp.Expr]) -> SqlValue:
    if compiler.order is None or compiler.rows is not None or compiler.clause == "WHERE":
        raise semantic_error(
            "counter_diff is only allowed inside an aggregate function, or in a select list without any"
        )
    workspace = compiler.workspace
    inner = replace(compiler, windows=None, clause="counter_diff")
    arguments, is_strict = strict_option(arguments)
    unnamed, options = counter_options(workspace, arguments, inner.row_operand)
    values = _with_time(inner, function, [inner.row_operand(argument) for argument in unnamed])
    values = function.check_arguments(compiler.rules.arguments(function, values))
    device = workspace.device_of(joined(values))
    call = SqlCall([*values, *options], workspace.calendar, device=tuple(map(ColumnRef, device)), is_strict=is_strict)
    if weight_of(workspace, values[0].sql) is not None:
        return growth_in_span(workspace, call)

    value = function.translate(call)
    partition = [column_value(key, STRING) for key in device]
    step = compiler.as_column(value, "counter_diff", partition, function.neighbor_form(call, value.type))
    workspace.device_keys[step.name] = device  # without those of a table that only supplies an option
    workspace.counter_steps[step.name] = CounterStep(values[0], is_tolerant=bool(options))
    workspace.warnings.impossible_readings[step.name] = [ReadingTest(is_impossible_step(step.sql), call)]
    return step


def _diff(compiler: SqlCompiler, function: SqlScalarFunction, arguments: Sequence[exp.Expr]) -> SqlValue:
    if compiler.order is None or (compiler.rows is not None and compiler.windows is None):
        raise semantic_error(f"diff is not allowed in {compiler.clause}")
    if any(_has_over(call) for argument in arguments for _, call in calls_in(argument, compiler.workspace.dialect)):
        raise semantic_error("a window function is not allowed in diff")
    value, *skip_nulls = function.check_arguments([compiler.row_operand(argument) for argument in arguments])
    if skip_nulls and not skip_nulls[0].is_constant:
        raise semantic_error("the second argument of diff must be true or false")
    nulls = " IGNORE NULLS" if not skip_nulls or skip_nulls[0].constant else ""
    compiler.select_state.has_window = True
    workspace = compiler.workspace
    series = series_of(workspace, value.sql, compiler.order) if compiler.rows is None else compiler.group_series
    previous = GroupWindow(Sql("lag({}{})", value, nulls), order_by(compiler.order)).sql([key.sql for key in series])
    column = compiler.as_column(computed_value(Sql("{} - {}", value, previous), DOUBLE), "diff", series)
    workspace.device_keys[column.name] = workspace.device_of(value.sql)  # without those of the other sort keys
    workspace.diff_operands[column.name] = value.sql
    return column


def _operand_values(compiler: SqlCompiler, node: exp.Expr) -> list[SqlValue]:
    return [compiler.value(operand) for operand in operands(node, type(node))]


def _conditions(compiler: SqlCompiler, node: exp.Expr) -> list[SqlValue]:
    return [compiler.rules.condition(value, node.key.upper()) for value in _operand_values(compiler, node)]


def _operator(compiler: SqlCompiler, node: Operator) -> SqlValue:
    translation = compiler.workspace.dialect.operators.get(node.args["symbol"])
    if translation is None:
        raise unsupported(f"the operator {node.args['symbol']}")
    return translation(compiler.rules, compiler.value(node.this), compiler.value(node.expression))


def _concatenation(compiler: SqlCompiler, node: exp.DPipe) -> SqlValue:
    values = _operand_values(compiler, node)
    if not any(isinstance(value.type, ArrayType) for value in values):
        return call_function(compiler, SCALARS["concat"], values)
    if len(values) > 2 and not all(isinstance(value.type, ArrayType) for value in values):
        raise unsupported("a chain of || with both arrays and single values")
    return reduce(partial(concatenate_arrays, compiler.rules), values)


def _star(_compiler: SqlCompiler, _node: exp.Star) -> SqlValue:
    raise syntax_error("* is only valid by itself in the select list, and in count(*)")


COMMON_NODES: dict[type, Callable[[SqlCompiler, Any], SqlValue]] = {
    **dict.fromkeys(_ARITHMETIC, _arithmetic),
    **dict.fromkeys(COMPARISONS, _comparison),
    **dict.fromkeys((exp.Anonymous, *_MODIFIERS), _call),
    **dict.fromkeys((exp.NullSafeEQ, exp.NullSafeNEQ), _distinct_from),
    **dict.fromkeys((exp.Like, exp.ILike, exp.Escape), _like),
    exp.Literal: _literal,
    exp.Boolean: lambda _, node: constant(bool(node.this), BOOLEAN),
    exp.Null: lambda *_: NULL,
    exp.Column: _column,
    exp.Star: _star,
    exp.Paren: lambda compiler, node: compiler.value_or_months(node.this),
    exp.Neg: _negative,
    exp.And: lambda compiler, node: operators.all_of(_conditions(compiler, node)),
    exp.Or: lambda compiler, node: operators.any_of(_conditions(compiler, node)),
    exp.Not: lambda compiler, node: operators.negation(compiler.rules.condition(compiler.value(node.this), "NOT")),
    exp.DPipe: _concatenation,
    exp.Between: _between,
    exp.In: _in,
    exp.Is: _is,
    exp.Case: _case,
    Operator: _operator,
    Conversion: _conversion,
    exp.StrPosition: _position,
    exp.Subquery: _scalar_subquery,
    exp.Exists: _exists,
}
