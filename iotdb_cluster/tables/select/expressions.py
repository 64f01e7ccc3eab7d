"""Translates expressions. `_TRANSLATIONS` is the allow-list: any other kind of node is refused by name."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from sqlglot import exp

from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.tables.errors import semantic_error, syntax_error
from iotdb_cluster.tables.select import operators
from iotdb_cluster.tables.select.arithmetic import arithmetic, negative
from iotdb_cluster.tables.select.calls import SqlCall, SqlFunctionKind, TableSqlFunction
from iotdb_cluster.tables.select.casts import cast, type_named
from iotdb_cluster.tables.select.constants import literal_of, literal_value
from iotdb_cluster.tables.select.dialect import Conversion, allow_only, operands, unsupported_node
from iotdb_cluster.tables.select.errors import shorten, unsupported
from iotdb_cluster.tables.select.functions import FUNCTIONS, function_named
from iotdb_cluster.tables.select.picks import RowPick
from iotdb_cluster.tables.select.scopes import ColumnScope, OrderTerm, Relation, Workspace, only_field, order_by
from iotdb_cluster.tables.select.times import Bins
from iotdb_cluster.tables.select.types import (
    AS_TIME,
    BOOLEAN,
    DATE,
    DOUBLE,
    DURATION,
    INT32,
    INT64,
    INTEGERS,
    TIMESTAMP,
    type_name,
)
from iotdb_cluster.tables.select.values import (
    NULL,
    SqlValue,
    bind,
    computed_value,
    condition,
    constant,
    evaluate_once,
    unify,
)
from iotdb_cluster.tables.select.windows import over_clause

COMPARISONS: dict[type, str] = {exp.EQ: "=", exp.NEQ: "<>", exp.LT: "<", exp.LTE: "<=", exp.GT: ">", exp.GTE: ">="}
_ARITHMETIC: dict[type, str] = {exp.Add: "+", exp.Sub: "-", exp.Mul: "*", exp.Div: "/", exp.Mod: "%"}
_MODIFIERS = (exp.Window, exp.Filter, exp.IgnoreNulls, exp.RespectNulls)
_BY_TIME = ("first", "last", "first_by", "last_by")
_SKIP_NULLS = ("lag", "lead", "first_value", "last_value", "nth_value")
# The fields of EXTRACT, as DuckDB's functions; those below a second as the divisor of the nanoseconds.
_TIME_FIELDS: dict[str, str | int] = {
    **{name.upper(): name for name in ("year", "quarter", "month", "week", "day", "hour", "minute", "second")},
    "DAY_OF_MONTH": "day",
    "DAY_OF_WEEK": "isodow",
    "DOW": "isodow",
    "DAY_OF_YEAR": "dayofyear",
    "DOY": "dayofyear",
    "MS": 10**6,
    "US": 10**3,
    "NS": 1,
}


@dataclass(frozen=True, slots=True)
class SqlAggregate:
    """A call of an aggregate function. Expressions refer to it by `column`."""

    name: str
    call: SqlCall
    sql: str
    column: SqlValue
    pick: RowPick | None


@dataclass(slots=True)
class SelectState:
    """The aggregates, windows and computed columns collected while translating the expressions of one SELECT.

    `aggregates` and `bins` are keyed by their SQL. `row_columns` are to be added to the input rows, and `group_columns`
    to the groups, in this order. `window_picks` are added after both.
    """

    aggregates: dict[str, SqlAggregate] = field(default_factory=dict)
    bins: dict[str, Bins] = field(default_factory=dict)
    gap_filled: set[str] = field(default_factory=set)
    row_columns: dict[str, SqlValue] = field(default_factory=dict)
    group_columns: dict[str, SqlValue] = field(default_factory=dict)
    window_picks: dict[RowPick, SqlValue] = field(default_factory=dict)
    subqueries: dict[Hashable, Relation] = field(default_factory=dict)  # so that equal subqueries get equal SQL
    has_window: bool = False


@dataclass(frozen=True, slots=True)
class SqlCompiler:
    """Translates the expressions of one clause, whose name `clause` appears in errors.

    `windows` has the named windows, or is None if window functions are not allowed. `rows` compiles the arguments of
    aggregates, or is None if those are not allowed. `order` is the row order for diff, or None to refuse it.
    """

    workspace: Workspace
    scope: ColumnScope
    clause: str
    subquery: Callable[[exp.Expr, ColumnScope], Relation] | None = None
    select_state: SelectState = field(default_factory=SelectState)
    order: Sequence[OrderTerm] | None = None
    windows: Mapping[str, dict[str, Any]] | None = None
    rows: SqlCompiler | None = None

    def value(self, node: exp.Expr) -> SqlValue:
        value = self.value_or_months(node)
        if value.months:
            raise semantic_error("a duration in months or years is only valid in date_bin, or added to a timestamp")
        return value

    def value_or_months(self, node: exp.Expr) -> SqlValue:
        """Translate an expression, also allowing a duration in months or years."""
        interruption_point()
        translation = _TRANSLATIONS.get(type(node))
        if translation is None:
            raise unsupported_node(node)
        return translation(self, node)

    def condition(self, node: exp.Expr) -> SqlValue:
        return condition(self.value(node), self.clause)

    def as_column(self, value: SqlValue) -> SqlValue:
        """Return a column that holds the value for each input row, or for each group."""
        columns = self.select_state.row_columns if self.rows is None else self.select_state.group_columns
        if value.sql not in columns:
            columns[value.sql] = self.workspace.new_column(value.type)
        return columns[value.sql]

    def row_operand(self, node: exp.Expr) -> SqlValue:
        """Translate an operand whose SQL an aggregate or window function may repeat.

        An operand with a subquery becomes a column, because only subqueries let such repetition nest.
        """
        value = self.value(node)
        return self.as_column(value) if not value.is_repeatable and node.find(exp.Query, exp.Values) else value

    def relation(self, node: exp.Expr) -> Relation:
        if self.subquery is None:
            raise unsupported(f"a subquery in {self.clause}")
        key = id(self.scope), _structure(node, self.workspace)
        if key not in self.select_state.subqueries:
            self.workspace.record_operation("subquery")
            self.select_state.subqueries[key] = self.subquery(node, self.scope)
        return self.select_state.subqueries[key]

    def single_column(self, node: exp.Expr) -> tuple[SqlValue, str]:
        """Translate a one-column subquery, and return its column and its SQL."""
        relation = self.relation(node)
        if len(relation.fields) != 1:
            raise semantic_error(f"this subquery must return one column, not {len(relation.fields)}")
        return relation.fields[0].value, relation.sql


def _structure(part: Any, workspace: Workspace) -> Hashable:
    """Return a key that is equal for syntax trees with the same nodes and literals."""
    if isinstance(part, list):
        return tuple(_structure(item, workspace) for item in part)
    if not isinstance(part, exp.Expr):
        return str(part)
    return literal_of(part, workspace) or (part.key, *part.args, _structure(list(part.args.values()), workspace))


def calls_in(node: exp.Expr) -> Iterator[tuple[TableSqlFunction, exp.Expr]]:
    """Yield the calls of known functions in an expression, except those in its subqueries."""
    for inner in node.walk(prune=lambda inner: isinstance(inner, exp.Query)):
        if isinstance(inner, exp.Anonymous) and (function := function_named(inner.name)) is not None:
            yield function, inner


def has_aggregate(node: exp.Expr) -> bool:
    if isinstance(node, exp.Column):  # the usual entry of a select list needs no walk
        return False
    return any(function.kind is SqlFunctionKind.AGGREGATE and not _has_over(call) for function, call in calls_in(node))


def _has_over(node: exp.Expr) -> bool:
    while isinstance(node.parent, _MODIFIERS) and node.arg_key == "this":
        node = node.parent
    return isinstance(node, exp.Window)


def _literal(compiler: SqlCompiler, node: exp.Literal) -> SqlValue:
    return literal_value(compiler.workspace.statement.literals[int(node.name)], compiler.workspace)


def _column(compiler: SqlCompiler, node: exp.Column) -> SqlValue:
    is_now = node.name.lower() == "current_timestamp" and not node.table and not node.this.quoted
    if is_now and only_field(compiler.scope.fields, node.name) is None:
        return _call_with(compiler, FUNCTIONS["now"], [])
    return compiler.scope.resolve(node).value


def _negative(compiler: SqlCompiler, node: exp.Neg) -> SqlValue:
    literal = literal_of(node.this, compiler.workspace)
    if literal is not None and literal.kind == "integer":  # the least INT32 and INT64 have no positive counterpart
        return literal_value(literal, compiler.workspace, "-")
    return negative(compiler.value(node.this))


def _arithmetic(compiler: SqlCompiler, node: exp.Binary) -> SqlValue:
    left, right = compiler.value_or_months(node.this), compiler.value_or_months(node.expression)
    value = arithmetic(_ARITHMETIC[type(node)], left, right, compiler.workspace.calendar)
    literal = literal_of(node.expression, compiler.workspace)
    date = literal.miswritten_date if literal is not None and isinstance(node.this, exp.Literal) else ""
    date = date or left.ambiguous_text
    return replace(value, ambiguous_text=date) if date and left.type in INTEGERS and value.type in INTEGERS else value


def _comparison(compiler: SqlCompiler, node: exp.Binary) -> SqlValue:
    symbol, left, right = COMPARISONS[type(node)], compiler.value(node.this), node.expression
    if isinstance(right, exp.All | exp.Any):
        return _quantified(compiler, left, symbol, right.this, is_all=isinstance(right, exp.All))
    return operators.compare(symbol, left, compiler.value(right), compiler.workspace.calendar)


def _quantified(compiler: SqlCompiler, value: SqlValue, symbol: str, query: exp.Expr, *, is_all: bool) -> SqlValue:
    return operators.quantified(symbol, is_all, value, *compiler.single_column(query), compiler.workspace.calendar)


def _distinct_from(compiler: SqlCompiler, node: exp.Binary) -> SqlValue:
    sides = compiler.value(node.this), compiler.value(node.expression)
    left, right = operators.comparable(*sides, compiler.workspace.calendar, "IS DISTINCT FROM")
    return computed_value(
        f"{left.sql} IS {'NOT ' * isinstance(node, exp.NullSafeEQ)}DISTINCT FROM {right.sql}", BOOLEAN
    )


def _between(compiler: SqlCompiler, node: exp.Between) -> SqlValue:
    allow_only(node, "this", "low", "high")
    value, low, high = (compiler.value(node.args[part]) for part in ("this", "low", "high"))
    return operators.between(value, low, high, compiler.workspace.calendar)


def _in(compiler: SqlCompiler, node: exp.In) -> SqlValue:
    value = compiler.value(node.this)
    if node.args.get("query"):
        return _quantified(compiler, value, "=", node.args["query"], is_all=False)
    if not node.expressions:
        raise syntax_error("IN needs values or a subquery in parentheses")
    return operators.is_in(value, [compiler.value(item) for item in node.expressions], compiler.workspace.calendar)


def _negate_if(value: SqlValue, negate: object = True) -> SqlValue:
    return computed_value(f"NOT {condition(value, 'NOT').sql}", BOOLEAN) if negate else value


def _is(compiler: SqlCompiler, node: exp.Is) -> SqlValue:
    value, other = compiler.value(node.this), node.expression
    if isinstance(other, exp.Null):
        sql = f"{value.sql} IS NULL"
    elif isinstance(other, exp.Boolean):
        sql = f"{condition(value, 'IS TRUE or IS FALSE').sql} IS NOT DISTINCT FROM {compiler.value(other).sql}"
    else:
        raise syntax_error("IS must be followed by [NOT] NULL, TRUE, FALSE or DISTINCT FROM")
    return _negate_if(computed_value(sql, BOOLEAN), node.args.get("negate"))


def _like(compiler: SqlCompiler, node: exp.Binary) -> SqlValue:
    escape = compiler.value(node.expression) if isinstance(node, exp.Escape) else None
    like = node if escape is None else node.this
    if not isinstance(like, exp.Like):
        raise unsupported_node(like)
    matches = operators.like(compiler.value(like.this), compiler.value(like.expression), escape)
    return _negate_if(matches, like.args.get("negate"))


def _case(compiler: SqlCompiler, node: exp.Case) -> SqlValue:
    branches, calendar = node.args["ifs"], compiler.workspace.calendar
    outcomes = [*(branch.args["true"] for branch in branches), node.args.get("default") or exp.Null()]
    values = [compiler.value(branch.this) for branch in branches]
    values += unify([compiler.value(outcome) for outcome in outcomes], "CASE")

    def template(subject: SqlValue | None, *parts: SqlValue) -> str:
        whens = []
        for when, then in zip(parts, parts[len(branches) : -1], strict=False):
            test = condition(when, "WHEN") if subject is None else operators.compare("=", subject, when, calendar)
            whens.append(f"WHEN {test.sql} THEN {then.sql}")
        return f"CASE {' '.join(whens)} ELSE {parts[-1].sql} END"

    subject = None if node.this is None else compiler.value(node.this)
    if subject is None or subject.is_column or len(branches) == 1:
        sql = template(subject, *values)
    elif not any(_has_simple_case(part) or part.find(exp.Query, exp.Values) for part in (*branches, outcomes[-1])):
        sql = bind(template(SqlValue("subject", subject.type, is_repeatable=True), *values), subject=subject.sql)
    elif not _has_simple_case(node.this):  # the branches do not fit into `bind`, but this repetition cannot nest
        sql = template(subject, *values)
    else:  # the last resort, because it also evaluates the branches that are not taken
        sql = evaluate_once((subject, *values), template)
    return computed_value(sql, values[-1].type)


def _has_simple_case(node: exp.Expr) -> bool:
    return any(case.this is not None for case in node.find_all(exp.Case))


def _conversion(compiler: SqlCompiler, node: Conversion) -> SqlValue:
    target = type_named(node.args["to"])
    return cast(compiler.value(node.this), target, compiler.workspace.calendar, safe=node.args["safe"])


def _extract(compiler: SqlCompiler, node: exp.Extract) -> SqlValue:
    part, value, calendar = (
        _TIME_FIELDS.get(node.name.upper()),
        compiler.value(node.expression),
        compiler.workspace.calendar,
    )
    if part is None or not isinstance(node.this, exp.Var):
        raise unsupported(f"EXTRACT of {node.name}")
    if value.type is DURATION:
        raise semantic_error("EXTRACT does not take a duration: divide it by a unit, as in (t2 - t1) / 1h")
    if value.type not in (*AS_TIME, DATE, None):
        raise semantic_error(f"EXTRACT needs a TIMESTAMP or DATE, not {type_name(value.type)}")
    time = cast(value, TIMESTAMP, calendar).sql
    sql = f"{calendar.nanos(time)} // {part} % 1000" if isinstance(part, int) else f"{part}({calendar.local(time)})"
    return computed_value(f"CAST({sql} AS BIGINT)", INT64)


def _scalar_subquery(compiler: SqlCompiler, node: exp.Expr) -> SqlValue:
    column, relation = compiler.single_column(node)
    return SqlValue(relation, column.type)


def _position(compiler: SqlCompiler, node: exp.StrPosition) -> SqlValue:
    allow_only(node, "this", "substr")
    return _call_with(compiler, FUNCTIONS["strpos"], [compiler.value(node.this), compiler.value(node.args["substr"])])


def _call(compiler: SqlCompiler, node: exp.Expr) -> SqlValue:
    modifiers: dict[type, exp.Expr] = {}
    while isinstance(node, _MODIFIERS) and type(node) not in modifiers:
        modifiers[type(node)], node = node, node.this
    if not isinstance(node, exp.Anonymous):
        raise semantic_error("OVER, FILTER and IGNORE NULLS must follow an aggregate or window function, once each")
    name, arguments = node.name.lower(), list(node.expressions)
    if name == "mod" and len(arguments) == 2 and not modifiers:
        left, right = map(compiler.value, arguments)
        return arithmetic("%", left, right, compiler.workspace.calendar)
    function = function_named(name)
    if function is None:
        raise semantic_error(f"unknown function '{shorten(node.name)}'; see docs/table-functions.md")
    if arguments and isinstance(arguments[-1], exp.IgnoreNulls | exp.RespectNulls):
        modifiers[type(arguments[-1])], arguments[-1] = arguments[-1], arguments[-1].this
    distinct = len(arguments) == 1 and isinstance(arguments[0], exp.Distinct)
    if distinct:
        allow_only(arguments[0], "expressions")
        arguments = arguments[0].expressions
    if (distinct or exp.Filter in modifiers) and function.kind is not SqlFunctionKind.AGGREGATE:
        raise semantic_error(f"{name} is not an aggregate function, so it takes neither DISTINCT nor FILTER")
    if modifiers.keys() & {exp.IgnoreNulls, exp.RespectNulls} and name not in _SKIP_NULLS:
        raise semantic_error(f"{name} does not take IGNORE NULLS or RESPECT NULLS")
    if function.kind is not SqlFunctionKind.SCALAR:
        return _aggregate_or_window(compiler, function, arguments, modifiers, distinct)
    if modifiers:
        raise semantic_error(f"{name} is not an aggregate or window function, so it does not take OVER")
    if name == "diff":
        return _diff(compiler, function, arguments)
    is_bin = name.startswith("date_bin")
    values = [
        compiler.value_or_months(argument) if is_bin and index == 0 else compiler.value(argument)
        for index, argument in enumerate(arguments)
    ]
    return _call_with(compiler, function, values)


def _call_with(compiler: SqlCompiler, function: TableSqlFunction, arguments: Sequence[SqlValue]) -> SqlValue:
    values, workspace = function.check_arguments(arguments), compiler.workspace
    if function.name == "now":
        workspace.uses_now = True
        return constant(workspace.now, TIMESTAMP)
    if function.build is None:
        return _date_bin(compiler, function.name, *values)
    return function.translate(SqlCall(values, workspace.calendar))


def _aggregate_or_window(
    compiler: SqlCompiler,
    function: TableSqlFunction,
    arguments: list[exp.Expr],
    modifiers: dict[type, exp.Expr],
    distinct: bool,
) -> SqlValue:
    """Translate a call of an aggregate or window function."""
    name, window, over = function.name, modifiers.get(exp.Window), ""
    if window is not None:
        if compiler.windows is None:
            raise semantic_error(f"the window function {name} is not allowed in {compiler.clause}")
        inner = replace(compiler, windows=None, clause="a window function")
        over = over_clause(window, compiler.windows, inner.row_operand)
        compiler.select_state.has_window = True
        compiler.workspace.record_operation("window")
    elif function.kind is SqlFunctionKind.WINDOW:
        raise semantic_error(f"the window function {name} needs OVER")
    elif compiler.rows is None:
        raise semantic_error(f"the aggregate function {name} is not allowed in {compiler.clause}")
    else:
        inner = compiler.rows
    if (
        name == "count"
        and not distinct
        and all(isinstance(node, exp.Star) for node in arguments)
        and len(arguments) < 2
    ):
        values = [constant(1, INT32)]
    else:
        values = [inner.row_operand(argument) for argument in arguments]
    if name in _BY_TIME and len(values) == len(function.parameters) - 1:
        values.append(inner.scope.time(name))
    clause = modifiers.get(exp.Filter)
    where = "" if clause is None else condition(inner.row_operand(clause.expression.this), "FILTER").sql
    call = SqlCall(
        function.check_arguments(values),
        compiler.workspace.calendar,
        distinct,
        where,
        exp.IgnoreNulls in modifiers,
        over,
    )
    value, pick = function.translate(call), function.pick(call) if function.pick else None
    if window is not None and pick is not None:
        return compiler.select_state.window_picks.setdefault(pick, compiler.workspace.new_column(value.type))
    if window is not None:
        return value
    aggregates = compiler.select_state.aggregates
    if value.sql not in aggregates:
        # Pushdown looks for columns among the arguments, so it gets them before their conversion.
        call = replace(call, values=values)
        aggregates[value.sql] = SqlAggregate(name, call, value.sql, compiler.workspace.new_column(value.type), pick)
    return aggregates[value.sql].column


def _date_bin(
    compiler: SqlCompiler, name: str, width: SqlValue, time: SqlValue, origin: SqlValue | None = None
) -> SqlValue:
    if width.constant is None or width.constant < 0 or (width.constant and width.months):
        raise semantic_error(f"{name} needs a constant, positive width that does not mix months with shorter units")
    if origin is not None and origin.constant is None:
        raise semantic_error(f"the origin of {name} must be a constant time")
    fills_gaps = name == "date_bin_gapfill"
    if not width.constant and not width.months:
        if fills_gaps:
            raise semantic_error("the width of date_bin_gapfill must not be 0")
        return time
    bins = Bins(compiler.workspace.calendar, time.sql, width.months, width.constant, origin.constant if origin else 0)
    if time.constant is not None and not bins.months and not fills_gaps:
        return constant(bins.first_start(time.constant), TIMESTAMP)
    value = computed_value(evaluate_once([time], lambda source: bins.start_of(source.sql)), TIMESTAMP)
    compiler.select_state.bins[value.sql] = bins
    if fills_gaps:
        if compiler.order is None:
            raise semantic_error(f"date_bin_gapfill is not allowed in {compiler.clause}")
        compiler.select_state.gap_filled.add(value.sql)
    return value


def _diff(compiler: SqlCompiler, function: TableSqlFunction, arguments: Sequence[exp.Expr]) -> SqlValue:
    if compiler.order is None or (compiler.rows is not None and compiler.windows is None):
        raise semantic_error(f"diff is not allowed in {compiler.clause}")
    if any(_has_over(call) for argument in arguments for _, call in calls_in(argument)):
        raise semantic_error("a window function is not allowed in diff")
    value, *skip_nulls = function.check_arguments([compiler.row_operand(argument) for argument in arguments])
    if skip_nulls and skip_nulls[0].constant is None:
        raise semantic_error("the second argument of diff must be true or false")
    nulls = " IGNORE NULLS" if not skip_nulls or skip_nulls[0].constant else ""
    compiler.select_state.has_window = True
    compiler.workspace.record_operation("diff")
    previous = f"lag({value.sql}{nulls}) OVER ({order_by(compiler.order)})"
    return compiler.as_column(computed_value(f"{value.sql} - {previous}", DOUBLE))


def _operand_values(compiler: SqlCompiler, node: exp.Expr) -> list[SqlValue]:
    return [compiler.value(operand) for operand in operands(node, type(node))]


def _star(_compiler: SqlCompiler, _node: exp.Star) -> SqlValue:
    raise syntax_error("* is only valid by itself in the select list, and in count(*)")


_TRANSLATIONS: dict[type, Callable[[SqlCompiler, Any], SqlValue]] = {
    **dict.fromkeys(_ARITHMETIC, _arithmetic),
    **dict.fromkeys(COMPARISONS, _comparison),
    **dict.fromkeys((exp.Anonymous, *_MODIFIERS), _call),
    **dict.fromkeys((exp.NullSafeEQ, exp.NullSafeNEQ), _distinct_from),
    **dict.fromkeys((exp.Like, exp.Escape), _like),
    exp.Literal: _literal,
    exp.Boolean: lambda _, node: constant(bool(node.this), BOOLEAN),
    exp.Null: lambda *_: NULL,
    exp.Column: _column,
    exp.Star: _star,
    exp.Paren: lambda compiler, node: compiler.value_or_months(node.this),
    exp.Neg: _negative,
    exp.And: lambda compiler, node: operators.all_of(_operand_values(compiler, node)),
    exp.Or: lambda compiler, node: operators.any_of(_operand_values(compiler, node)),
    exp.Not: lambda compiler, node: _negate_if(compiler.value(node.this)),
    exp.DPipe: lambda compiler, node: _call_with(compiler, FUNCTIONS["concat"], _operand_values(compiler, node)),
    exp.Between: _between,
    exp.In: _in,
    exp.Is: _is,
    exp.Case: _case,
    Conversion: _conversion,
    exp.Extract: _extract,
    exp.StrPosition: _position,
    exp.Subquery: _scalar_subquery,
    exp.Exists: lambda compiler, node: computed_value(f"EXISTS {compiler.relation(node.this).sql}", BOOLEAN),
}
