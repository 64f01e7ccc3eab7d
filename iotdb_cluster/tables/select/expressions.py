"""Translates expressions. `_TRANSLATIONS` is the allow-list: any other kind of node is refused by name."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from sqlglot import exp

from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.tables.errors import semantic_error, syntax_error
from iotdb_cluster.tables.select import operators
from iotdb_cluster.tables.select.calls import Call, Function, Kind
from iotdb_cluster.tables.select.casts import cast, type_named
from iotdb_cluster.tables.select.constants import literal_of, literal_value
from iotdb_cluster.tables.select.dialect import Conversion, allow_only, operands, refuse
from iotdb_cluster.tables.select.errors import shortened, unsupported
from iotdb_cluster.tables.select.functions import FUNCTIONS, function_named
from iotdb_cluster.tables.select.scopes import Ordering, Relation, Scope, Workspace, only_field, order_by
from iotdb_cluster.tables.select.times import Bins
from iotdb_cluster.tables.select.values import (
    BOOLEAN,
    DATE,
    DOUBLE,
    INT32,
    INT64,
    NULL,
    TIMESTAMP,
    Value,
    computed,
    condition,
    constant,
    type_name,
    unified,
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
class Aggregate:
    """A call of an aggregate function. Expressions refer to it by `column`."""

    name: str
    call: Call
    sql: str
    column: Value


@dataclass(slots=True)
class Findings:
    """What the expressions of one SELECT need from it.

    `aggregates` and `bins` are by their SQL. `differences` are columns to add to the input rows, in this order.
    """

    aggregates: dict[str, Aggregate] = field(default_factory=dict)
    bins: dict[str, Bins] = field(default_factory=dict)
    gap_filled: set[str] = field(default_factory=set)
    differences: dict[str, str] = field(default_factory=dict)
    subqueries: dict[int, Relation] = field(default_factory=dict)  # by node, so that GROUP BY 1 matches its item
    has_window: bool = False


@dataclass(frozen=True, slots=True)
class Compiler:
    """Translates the expressions of one clause, whose name `clause` appears in errors.

    `windows` (the named ones) is None where window functions are not allowed. `rows` compiles the arguments of
    aggregates, and is None where those are not allowed. `order` is the row order for diff, or None to refuse it.
    """

    workspace: Workspace
    scope: Scope
    clause: str
    subquery: Callable[[exp.Expr, Scope], Relation] | None = None
    findings: Findings = field(default_factory=Findings)
    order: Sequence[Ordering] | None = None
    windows: Mapping[str, dict[str, Any]] | None = None
    rows: Compiler | None = None

    def value(self, node: exp.Expr) -> Value:
        value = self.value_or_months(node)
        if value.months:
            raise semantic_error("a duration in months or years is only valid in date_bin, or added to a timestamp")
        return value

    def value_or_months(self, node: exp.Expr) -> Value:
        interruption_point()
        translation = _TRANSLATIONS.get(type(node))
        if translation is None:
            raise refuse(node)
        return translation(self, node)

    def condition(self, node: exp.Expr) -> Value:
        return condition(self.value(node), self.clause)

    def relation(self, node: exp.Expr) -> Relation:
        if self.subquery is None:
            raise unsupported(f"a subquery in {self.clause}")
        if id(node) not in self.findings.subqueries:
            self.workspace.note("subquery")
            self.findings.subqueries[id(node)] = self.subquery(node, self.scope)
        return self.findings.subqueries[id(node)]

    def single_column(self, node: exp.Expr) -> tuple[Value, str]:
        """Return the only column of a subquery, and the subquery."""
        relation = self.relation(node)
        if len(relation.fields) != 1:
            raise semantic_error(f"this subquery must return one column, not {len(relation.fields)}")
        return relation.fields[0].value, relation.sql


def calls_in(node: exp.Expr) -> Iterator[tuple[Function, exp.Expr]]:
    """Yield the calls of known functions in an expression, except those in its subqueries."""
    for inner in node.walk(prune=lambda inner: isinstance(inner, exp.Query)):
        if isinstance(inner, exp.Anonymous) and (function := function_named(inner.name)) is not None:
            yield function, inner


def has_aggregate(node: exp.Expr) -> bool:
    if isinstance(node, exp.Column):  # the usual entry of a select list needs no walk
        return False
    return any(function.kind is Kind.AGGREGATE and not _has_over(call) for function, call in calls_in(node))


def _has_over(node: exp.Expr) -> bool:
    while isinstance(node.parent, _MODIFIERS) and node.arg_key == "this":
        node = node.parent
    return isinstance(node, exp.Window)


def _literal(compiler: Compiler, node: exp.Literal) -> Value:
    return literal_value(compiler.workspace.statement.literals[int(node.name)], compiler.workspace)


def _column(compiler: Compiler, node: exp.Column) -> Value:
    is_now = node.name.lower() == "current_timestamp" and not node.table and not node.this.quoted
    if is_now and only_field(compiler.scope.fields, node.name) is None:
        return _call_with(compiler, FUNCTIONS["now"], [])
    return compiler.scope.resolve(node).value


def _negative(compiler: Compiler, node: exp.Neg) -> Value:
    literal = literal_of(node.this, compiler.workspace)
    if literal is not None and literal.kind == "integer":  # the least INT32 and INT64 have no positive counterpart
        return literal_value(literal, compiler.workspace, "-")
    return operators.negative(compiler.value(node.this))


def _arithmetic(compiler: Compiler, node: exp.Binary) -> Value:
    left, right = compiler.value_or_months(node.this), compiler.value_or_months(node.expression)
    return operators.arithmetic(_ARITHMETIC[type(node)], left, right, compiler.workspace.calendar)


def _comparison(compiler: Compiler, node: exp.Binary) -> Value:
    symbol, left, right = COMPARISONS[type(node)], compiler.value(node.this), node.expression
    if isinstance(right, exp.All | exp.Any):
        return _quantified(compiler, left, f"{symbol} {'ALL' if isinstance(right, exp.All) else 'ANY'}", right.this)
    return operators.compare(symbol, left, compiler.value(right), compiler.workspace.calendar)


def _quantified(compiler: Compiler, value: Value, operator: str, query: exp.Expr) -> Value:
    column, relation = compiler.single_column(query)
    value, column = operators.comparable((value, column), compiler.workspace.calendar, "a comparison with a subquery")
    return computed(f"{value.sql} {operator} (SELECT {column.sql} FROM {relation})", BOOLEAN)


def _distinct_from(compiler: Compiler, node: exp.Binary) -> Value:
    sides = compiler.value(node.this), compiler.value(node.expression)
    left, right = operators.comparable(sides, compiler.workspace.calendar, "IS DISTINCT FROM")
    return computed(f"{left.sql} IS {'NOT ' * isinstance(node, exp.NullSafeEQ)}DISTINCT FROM {right.sql}", BOOLEAN)


def _between(compiler: Compiler, node: exp.Between) -> Value:
    allow_only(node, "this", "low", "high")
    value, calendar = compiler.value(node.this), compiler.workspace.calendar
    bounds = (">=", node.args["low"]), ("<=", node.args["high"])
    return operators.all_of([operators.compare(symbol, value, compiler.value(end), calendar) for symbol, end in bounds])


def _in(compiler: Compiler, node: exp.In) -> Value:
    value = compiler.value(node.this)
    if node.args.get("query"):
        return _quantified(compiler, value, "IN", node.args["query"])
    if not node.expressions:
        raise syntax_error("IN needs values or a subquery in parentheses")
    return operators.is_in(value, [compiler.value(item) for item in node.expressions], compiler.workspace.calendar)


def _negated(value: Value, negate: object = True) -> Value:
    return computed(f"NOT {condition(value, 'NOT').sql}", BOOLEAN) if negate else value


def _is(compiler: Compiler, node: exp.Is) -> Value:
    value, other = compiler.value(node.this), node.expression
    if isinstance(other, exp.Null):
        sql = f"{value.sql} IS NULL"
    elif isinstance(other, exp.Boolean):
        sql = f"{condition(value, 'IS TRUE or IS FALSE').sql} IS NOT DISTINCT FROM {compiler.value(other).sql}"
    else:
        raise syntax_error("IS must be followed by [NOT] NULL, TRUE, FALSE or DISTINCT FROM")
    return _negated(computed(sql, BOOLEAN), node.args.get("negate"))


def _like(compiler: Compiler, node: exp.Binary) -> Value:
    escape = compiler.value(node.expression) if isinstance(node, exp.Escape) else None
    like = node if escape is None else node.this
    if not isinstance(like, exp.Like):
        raise refuse(like)
    matches = operators.like(compiler.value(like.this), compiler.value(like.expression), escape)
    return _negated(matches, like.args.get("negate"))


def _case(compiler: Compiler, node: exp.Case) -> Value:
    branches, calendar = node.args["ifs"], compiler.workspace.calendar
    tests = [compiler.value(branch.this) for branch in branches]
    if node.this is not None:
        subject = compiler.value(node.this)
        tests = [operators.compare("=", subject, test, calendar) for test in tests]
    outcomes = [*(branch.args["true"] for branch in branches), node.args.get("default") or exp.Null()]
    *results, default = unified([compiler.value(outcome) for outcome in outcomes], "CASE")
    pairs = zip(tests, results, strict=True)
    whens = " ".join(f"WHEN {condition(test, 'WHEN').sql} THEN {result.sql}" for test, result in pairs)
    return computed(f"CASE {whens} ELSE {default.sql} END", default.type)


def _conversion(compiler: Compiler, node: Conversion) -> Value:
    target = type_named(node.args["to"])
    return cast(compiler.value(node.this), target, compiler.workspace.calendar, safe=node.args["safe"])


def _extract(compiler: Compiler, node: exp.Extract) -> Value:
    part, value, calendar = (
        _TIME_FIELDS.get(node.name.upper()),
        compiler.value(node.expression),
        compiler.workspace.calendar,
    )
    if part is None or not isinstance(node.this, exp.Var):
        raise unsupported(f"EXTRACT of {node.name}")
    if value.type not in (TIMESTAMP, DATE, INT32, INT64, None):
        raise semantic_error(f"EXTRACT needs a TIMESTAMP or DATE, not {type_name(value.type)}")
    time = cast(value, TIMESTAMP, calendar).sql
    sql = f"{calendar.nanos(time)} // {part} % 1000" if isinstance(part, int) else f"{part}({calendar.local(time)})"
    return computed(f"CAST({sql} AS BIGINT)", INT64)


def _scalar_subquery(compiler: Compiler, node: exp.Expr) -> Value:
    column, relation = compiler.single_column(node)
    return Value(relation, column.type)


def _position(compiler: Compiler, node: exp.StrPosition) -> Value:
    allow_only(node, "this", "substr")
    return _call_with(compiler, FUNCTIONS["strpos"], [compiler.value(node.this), compiler.value(node.args["substr"])])


def _call(compiler: Compiler, node: exp.Expr) -> Value:
    modifiers: dict[type, exp.Expr] = {}
    while isinstance(node, _MODIFIERS) and type(node) not in modifiers:
        modifiers[type(node)], node = node, node.this
    if not isinstance(node, exp.Anonymous):
        raise semantic_error("OVER, FILTER and IGNORE NULLS must follow an aggregate or window function, once each")
    name, arguments = node.name.lower(), list(node.expressions)
    if name == "mod" and len(arguments) == 2 and not modifiers:
        left, right = map(compiler.value, arguments)
        return operators.arithmetic("%", left, right, compiler.workspace.calendar)
    function = function_named(name)
    if function is None:
        raise semantic_error(f"unknown function '{shortened(node.name)}'; see docs/table-functions.md")
    if arguments and isinstance(arguments[-1], exp.IgnoreNulls | exp.RespectNulls):
        modifiers[type(arguments[-1])], arguments[-1] = arguments[-1], arguments[-1].this
    distinct = len(arguments) == 1 and isinstance(arguments[0], exp.Distinct)
    if distinct:
        allow_only(arguments[0], "expressions")
        arguments = arguments[0].expressions
    if (distinct or exp.Filter in modifiers) and function.kind is not Kind.AGGREGATE:
        raise semantic_error(f"{name} is not an aggregate function, so it takes neither DISTINCT nor FILTER")
    if modifiers.keys() & {exp.IgnoreNulls, exp.RespectNulls} and name not in _SKIP_NULLS:
        raise semantic_error(f"{name} does not take IGNORE NULLS or RESPECT NULLS")
    if function.kind is not Kind.SCALAR:
        return _over_rows(compiler, function, arguments, modifiers, distinct)
    if modifiers:
        raise semantic_error(f"{name} is not an aggregate or window function, so it does not take OVER")
    is_bin = name.startswith("date_bin")
    values = [
        compiler.value_or_months(argument) if is_bin and index == 0 else compiler.value(argument)
        for index, argument in enumerate(arguments)
    ]
    return _call_with(compiler, function, values)


def _call_with(compiler: Compiler, function: Function, arguments: Sequence[Value]) -> Value:
    values, workspace = function.checked(arguments), compiler.workspace
    if function.name == "now":
        workspace.uses_now = True
        return constant(workspace.now, TIMESTAMP)
    if function.name == "diff":
        return _diff(compiler, *values)
    if function.build is None:
        return _date_bin(compiler, function.name, *values)
    return function.translate(Call(values, workspace.calendar))


def _over_rows(
    compiler: Compiler, function: Function, arguments: list[exp.Expr], modifiers: dict[type, exp.Expr], distinct: bool
) -> Value:
    """Translate a call of an aggregate or window function."""
    name, window, over = function.name, modifiers.get(exp.Window), ""
    if window is not None:
        if compiler.windows is None:
            raise semantic_error(f"the window function {name} is not allowed in {compiler.clause}")
        inner = replace(compiler, windows=None, clause="a window function")
        over = over_clause(window, compiler.windows, inner.value)
        compiler.findings.has_window = True
        compiler.workspace.note("window")
    elif function.kind is Kind.WINDOW:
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
        values = [inner.value(argument) for argument in arguments]
    if name in _BY_TIME and len(values) == len(function.parameters) - 1:
        values.append(inner.scope.time(name))
    where = inner.condition(modifiers[exp.Filter].expression.this).sql if exp.Filter in modifiers else ""
    call = Call(
        function.checked(values), compiler.workspace.calendar, distinct, where, exp.IgnoreNulls in modifiers, over
    )
    value = function.translate(call)
    if window is not None:
        return value
    aggregates = compiler.findings.aggregates
    if value.sql not in aggregates:
        # Pushdown looks for columns among the arguments, so it gets them before their conversion.
        call = replace(call, values=values)
        aggregates[value.sql] = Aggregate(name, call, value.sql, compiler.workspace.new_column(value.type))
    return aggregates[value.sql].column


def _date_bin(compiler: Compiler, name: str, width: Value, time: Value, origin: Value | None = None) -> Value:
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
    value = computed(bins.sql, TIMESTAMP)
    compiler.findings.bins[value.sql] = bins
    if fills_gaps:
        if compiler.order is None:
            raise semantic_error(f"date_bin_gapfill is not allowed in {compiler.clause}")
        compiler.findings.gap_filled.add(value.sql)
    return value


def _diff(compiler: Compiler, value: Value, skip_nulls: Value | None = None) -> Value:
    if compiler.order is None:
        raise semantic_error(f"diff is not allowed in {compiler.clause}")
    if skip_nulls is not None and skip_nulls.constant is None:
        raise semantic_error("the second argument of diff must be true or false")
    nulls = " IGNORE NULLS" if skip_nulls is None or skip_nulls.constant else ""
    difference = computed(f"{value.sql} - lag({value.sql}{nulls}) OVER ({order_by(compiler.order)})", DOUBLE)
    findings = compiler.findings
    findings.has_window = True
    compiler.workspace.note("diff")
    if compiler.rows is not None:  # over groups
        if compiler.windows is None:
            raise semantic_error(f"diff is not allowed in {compiler.clause}")
        return difference
    if difference.sql not in findings.differences:
        findings.differences[difference.sql] = compiler.workspace.new_column(DOUBLE).sql
    return Value(findings.differences[difference.sql], DOUBLE)


def _each(compiler: Compiler, node: exp.Expr) -> list[Value]:
    return [compiler.value(operand) for operand in operands(node, type(node))]


def _star(_compiler: Compiler, _node: exp.Star) -> Value:
    raise syntax_error("* is only valid by itself in the select list, and in count(*)")


_TRANSLATIONS: dict[type, Callable[[Compiler, Any], Value]] = {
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
    exp.And: lambda compiler, node: operators.all_of(_each(compiler, node)),
    exp.Or: lambda compiler, node: operators.any_of(_each(compiler, node)),
    exp.Not: lambda compiler, node: _negated(compiler.value(node.this)),
    exp.DPipe: lambda compiler, node: _call_with(compiler, FUNCTIONS["concat"], _each(compiler, node)),
    exp.Between: _between,
    exp.In: _in,
    exp.Is: _is,
    exp.Case: _case,
    Conversion: _conversion,
    exp.Extract: _extract,
    exp.StrPosition: _position,
    exp.Subquery: _scalar_subquery,
    exp.Exists: lambda compiler, node: computed(f"EXISTS {compiler.relation(node.this).sql}", BOOLEAN),
}
