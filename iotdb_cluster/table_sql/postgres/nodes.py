"""Translates the literals, parameters, casts and other syntax nodes that have their own meaning in PostgreSQL."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import UTC
from functools import partial
from typing import Any

from sqlglot import exp

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.postgres.queries import NULL_PARAMETER
from iotdb_cluster.table_sql.bind.constants import LITERAL_CHARS_MAX, integer_value, literal_of
from iotdb_cluster.table_sql.bind.expressions import (
    COMMON_NODES,
    COMPARISONS,
    SqlCompiler,
    bound_function,
    call_function,
    value_function,
    visible_fields,
    with_binder,
)
from iotdb_cluster.table_sql.bind.parameters import bound_parameter
from iotdb_cluster.table_sql.errors import shorten, unsupported
from iotdb_cluster.table_sql.expressions import operators
from iotdb_cluster.table_sql.expressions.calls import Volatility
from iotdb_cluster.table_sql.expressions.operators import any_of, between
from iotdb_cluster.table_sql.expressions.rules import TypeRules
from iotdb_cluster.table_sql.expressions.tree import (
    COORDINATOR,
    RANDOM,
    VOLATILE,
    BulkText,
    EngineFunction,
    Sql,
    joined,
)
from iotdb_cluster.table_sql.expressions.types import (
    BOOLEAN,
    DOUBLE,
    FLOATS,
    INSTANTS,
    INT32,
    INTERVAL,
    NUMERIC,
    STRING,
    VARCHAR,
    ArrayType,
    is_numeric,
)
from iotdb_cluster.table_sql.expressions.values import (
    NULL,
    SqlValue,
    bind,
    check_comparable,
    comparison_key,
    computed_value,
    constant,
    evaluate_once,
    late_constant,
)
from iotdb_cluster.table_sql.expressions.variables import Late, assume, derive, pinned
from iotdb_cluster.table_sql.functions.arrays import concatenate_arrays
from iotdb_cluster.table_sql.functions.registry import SCALARS, postgres_functions
from iotdb_cluster.table_sql.parse.literals import string_content
from iotdb_cluster.table_sql.parse.parser import Conversion, UnaryPlus, operands, unsupported_node
from iotdb_cluster.table_sql.postgres.casts import DATE_TIMES, apply_modifiers, is_number
from iotdb_cluster.table_sql.postgres.collations import collate
from iotdb_cluster.table_sql.postgres.math_functions import bitwise_not
from iotdb_cluster.table_sql.postgres.numerics import fixed_scale
from iotdb_cluster.table_sql.postgres.patterns import PATTERN_NODES
from iotdb_cluster.table_sql.postgres.row_positions import position_range
from iotdb_cluster.table_sql.postgres.rules import INFINITE_TIMES, is_unknown, number_type, rules_of, shared_type
from iotdb_cluster.table_sql.postgres.strings import concatenate
from iotdb_cluster.table_sql.postgres.text_input import parse_input
from iotdb_cluster.table_sql.postgres.type_names import sql_name, type_of_name, type_of_oid
from iotdb_cluster.table_sql.postgres.whole_rows import is_argument_for, whole_row
from iotdb_cluster.tables.errors import TableStatus, semantic_error, syntax_error

PARAMETERS_MAX = 65_535
GUARD_CHARS_MAX = 500  # length of a condition that may be repeated to protect a later operand
_BOUNDED = (*COMPARISONS, exp.Between)
_TIME_NAMES = ("timestamptz", "timestamp", "date")
_RELATIVE_DAYS = {"yesterday": -1, "today": 0, "tomorrow": 1}


def _needs_context(text: str) -> bool:
    """Return whether a string counts against the limits of its statement, or may stand for a time near the present."""
    return len(text) > LITERAL_CHARS_MAX or text.lower() in ("now", *_RELATIVE_DAYS)


def _untyped(compiler: SqlCompiler, source: Late[str]) -> SqlValue:
    if not assume(_needs_context, source):
        return replace(constant(source, STRING), is_untyped=True)
    text = pinned(source)
    rules_of(compiler).long_literals.admit(text)
    if (word := text.lower()) == "now" or word in _RELATIVE_DAYS:
        time = compiler.value(exp.Anonymous(this="now" if word == "now" else "current_date"))
        if word in _RELATIVE_DAYS:
            time = compiler.rules.arithmetic("+", time, constant(_RELATIVE_DAYS[word], INT32))
        rules_of(compiler).relative_times[text] = time
    if isinstance(text, str) and len(text) > LITERAL_CHARS_MAX:  # an array, which may exceed the size of an expression
        return SqlValue(BulkText(text), STRING, text, is_repeatable=True, is_untyped=True)
    return replace(constant(text, STRING), is_untyped=True)


def _literal(compiler: SqlCompiler, node: exp.Expr, sign: str = "") -> SqlValue:
    literal = compiler.workspace.statement.literals[int(node.name)]
    if literal.kind == "string":
        return _untyped(compiler, derive(string_content, literal.source))
    if literal.kind == "parameter":
        return _parameter(compiler, int(literal.text[1:]), is_bound=_is_bound(node))
    if literal.kind == "integer" and (integer := integer_value(literal, sign)) is not None:
        return integer
    return late_constant(lambda digits: parse_input(sign + digits, NUMERIC, UTC), literal.source)


def _is_bound(node: exp.Expr) -> bool:
    """Return whether a node is the right side of a comparison, apart from parentheses and casts to a time."""
    while isinstance(parent := node.parent, exp.Paren) or (
        isinstance(parent, Conversion) and parent.args["to"] in _TIME_NAMES
    ):
        node = parent
    return isinstance(parent, _BOUNDED) and node.arg_key != "this"


def _parameter(compiler: SqlCompiler, number: int, *, is_bound: bool) -> SqlValue:
    workspace, rules = compiler.workspace, rules_of(compiler)
    is_undeclared = workspace.is_describing and len(workspace.parameters) < number <= PARAMETERS_MAX
    oid, text = NULL_PARAMETER if is_undeclared else bound_parameter(workspace, number)
    value = NULL if text is None else _untyped(compiler, text)
    if workspace.is_describing:
        value = replace(_untyped(compiler, ""), placeholder=number)
    if (kind := type_of_oid(oid)) is None:
        kind = rules.parameter_types.get(number)
    if is_bound and kind in DATE_TIMES and text in INFINITE_TIMES:
        return value  # left untyped, which is how the comparison recognizes it
    try:
        return value if kind is None else rules.adapt(value, kind)
    except CallerError:
        if not is_bound or kind not in workspace.unlisted_types:
            raise
        return value  # the type was inferred from a view's local time, which can also be compared with '2025-03'


def _negative(compiler: SqlCompiler, node: exp.Neg) -> SqlValue:
    operand = operands(node.this, exp.Paren)[0]
    if (literal := literal_of(operand, compiler.workspace)) is not None and literal.kind == "integer":
        return _literal(compiler, operand, "-")
    return compiler.rules.negative(compiler.value(operand))


def _conversion(compiler: SqlCompiler, node: Conversion) -> SqlValue:
    name, sizes = node.args["to"], [compiler.value(size) for size in node.args.get("modifiers") or ()]
    if any(size.type is not INT32 or not size.is_constant for size in sizes):
        raise syntax_error("the length or precision of a type must be an integer")
    modifiers = [size.constant for size in sizes]
    if name == "float" and len(modifiers) == 1 and 1 <= modifiers[0] <= 53:
        name = "float4" if modifiers.pop() <= 24 else "float8"
    if name == "bpchar" and not modifiers and isinstance(node.parent, exp.EQ | exp.NEQ):
        letter = compiler.value(node.this)  # catalog queries compare with 'f'::char; one letter needs no padding
        if letter.is_untyped and len(letter.constant) == 1 and letter.constant.isalpha():
            return constant(letter.constant, STRING)
    if name in _TIME_NAMES and _is_bound(node) and isinstance(node.this, exp.Literal):
        bound = compiler.value(node.this)
        if bound.known in INFINITE_TIMES:
            return bound  # left untyped, which is how the comparison recognizes it
    if name == "interval" and not modifiers and (multiple := _counted_interval(compiler, node.this)) is not None:
        return multiple
    value, target, rules = compiler.value(node.this), type_of_name(name), rules_of(compiler)
    if not modifiers:
        return compiler.workspace.time_keys.record_cast(rules.adapt(value, target), value, rules.calendar)
    return apply_modifiers(rules.cast(value, target) if target in INSTANTS else rules.adapt(value, target), modifiers)


def _counted_interval(compiler: SqlCompiler, node: exp.Expr) -> SqlValue | None:
    """Translate the operand of a cast such as `(n || ' hours')::interval`, or return None if it has another form."""
    parts, rules = operands(node, exp.DPipe), compiler.rules
    unit = literal_of(parts[-1], compiler.workspace)
    if len(parts) != 2 or unit is None or not re.fullmatch("' *[a-zA-Z]+'", unit.text) or not parts[0].find(exp.Column):
        return None
    count = compiler.value(parts[0])
    if fixed_scale(count.type) != 0:
        return rules.cast(concatenate(compiler, count, compiler.value(parts[1])), INTERVAL)
    return rules.arithmetic("*", rules.cast(constant(f"1{unit.text[1:-1]}", STRING), INTERVAL), count)


def _column(compiler: SqlCompiler, node: exp.Column) -> SqlValue:
    if is_argument_for(compiler, node, "ROW") and (row := whole_row(compiler, node)) is not None:
        return row.witness
    if node.catalog:
        compiler.workspace.check_database(node.catalog)
        node = node.copy()
        node.set("catalog", None)
    try:
        return compiler.scope.resolve(node).value
    except CallerError as error:
        for field in () if node.table else visible_fields(compiler.scope):
            if field.is_whole_row and field.qualifier == (node.name,):
                return field.value
        error.offset = compiler.workspace.statement.source_offset(node.parts[0].meta_get("start"))
        tables = {field.qualifier[-1] for field in visible_fields(compiler.scope) if field.qualifier}
        if node.table and node.table not in tables:
            raise semantic_error(f'missing FROM-clause entry for table "{shorten(node.table)}"', "42P01").at(
                error.offset
            ) from None
        if node.is_star or (node.name in tables and error.detailed_code == TableStatus.COLUMN_NOT_EXIST):
            raise unsupported("a whole row as a value") from None
        raise


def _counted_row(compiler: SqlCompiler, node: exp.Tuple) -> SqlValue:
    """Translate the row in `count(DISTINCT (a, b))` to a string that is equal for equal rows."""
    is_counted = isinstance(node.parent, exp.Distinct) and is_argument_for(compiler, node.parent, "ROW")
    values = [compiler.value(item) for item in node.expressions]
    if not is_counted or not values or any(value.type is INTERVAL for value in values):
        raise unsupported_node(node)
    keys = (Sql("{} + 0", value) if value.type in FLOATS else comparison_key(value.sql, value.type) for value in values)
    return call_function(
        compiler, SCALARS["concat"], [computed_value(Sql("CAST([{}] AS VARCHAR)", key), STRING) for key in keys]
    )


def _random(compiler: SqlCompiler, _node: exp.Anonymous) -> SqlValue:
    """Translate random(). No two calls are equal, so they are never merged."""
    number = next(compiler.workspace.call_numbers)
    call = Sql("{}()", EngineFunction("random", VOLATILE | RANDOM | COORDINATOR, number))
    if compiler.clause in ("an aggregate function", "a window function"):  # DuckDB merges those that look alike
        call = Sql("greatest({}, -{})", call, number)
    return computed_value(call, DOUBLE)


def _plus(compiler: SqlCompiler, node: UnaryPlus) -> SqlValue:
    value = compiler.value(node.this)
    if not is_number(value.type):
        raise semantic_error(f"operator does not exist: + {sql_name(value)}", "42883")
    return value


def _in(compiler: SqlCompiler, node: exp.In) -> SqlValue:
    """Translate IN. If several candidates have no columns, they first get a type in common with the value."""
    if len(node.expressions) == 1 and isinstance(rows := node.expressions[0], exp.Values):
        return compiler.rules.quantified("=", False, compiler.value(node.this), *compiler.single_column(rows))
    if len(node.expressions) < 2:
        return COMMON_NODES[exp.In](compiler, node)
    rules, value = rules_of(compiler), compiler.value(node.this)
    candidates = [compiler.value(item) for item in node.expressions]
    fixed = [candidate for candidate in candidates if candidate.sql.is_fixed]
    kind = shared_type([each.type for each in (value, *fixed) if not is_unknown(each)] or [STRING])
    if len(fixed) > 1 and kind is not None:
        candidates = [rules.adapt(each, kind) if each.sql.is_fixed else each for each in candidates]
    return operators.is_in(value, candidates, rules)


def _between(compiler: SqlCompiler, node: exp.Between) -> SqlValue:
    def either(value: SqlValue, *bounds: SqlValue) -> Sql:
        return any_of([between(value, low, high, compiler.rules) for low, high in (bounds, bounds[::-1])]).sql

    if (is_in_range := position_range(compiler, node)) is not None:
        return is_in_range
    if not node.args.get("symmetric") and not _needs_guard(node, [node.args["high"]]):
        return COMMON_NODES[exp.Between](compiler, node)
    value, low, high = (compiler.value(node.args[part]) for part in ("this", "low", "high"))
    if node.args.get("symmetric"):
        return computed_value(evaluate_once((value, low, high), either), BOOLEAN)
    tests = [compiler.rules.compare(">=", value, low), compiler.rules.compare("<=", value, high)]
    if _may_repeat(compiler, tests[0]):
        return _guarded(compiler, tests, is_or=False)
    return between(value, low, high, compiler.rules)


def _connective(compiler: SqlCompiler, node: exp.And | exp.Or) -> SqlValue:
    parts = operands(node, type(node))
    if not _needs_guard(node, parts[1:]):
        return COMMON_NODES[type(node)](compiler, node)
    tests = [compiler.rules.condition(compiler.value(part), node.key.upper()) for part in parts]
    return _guarded(compiler, tests, is_or=isinstance(node, exp.Or))


def _needs_guard(node: exp.And | exp.Or | exp.Between, later_operands: Sequence[exp.Expr]) -> bool:
    """Return whether an operand must guard the divisions and casts after it, as in `n = 0 OR 10 / n > 1`.

    DuckDB does this by itself only for AND and OR in conditions, and not for boolean values. A guard prevents
    pushdown, so BETWEEN in a condition gets one only if it divides by a column.
    """
    fallible = [part for operand in later_operands for part in operand.find_all(exp.Div, exp.Mod, Conversion)]
    if not isinstance(node.find_ancestor(exp.Where, exp.Join, exp.Select), exp.Where | exp.Join):
        return bool(fallible)
    divisors = [part.expression for part in fallible if isinstance(part, exp.Div | exp.Mod)]
    return isinstance(node, exp.Between) and any(divisor.find(exp.Column) for divisor in divisors)


def _may_repeat(compiler: SqlCompiler, guard: SqlValue) -> bool:
    return not guard.sql.is_random and compiler.workspace.subqueries.written_size(guard.sql) <= GUARD_CHARS_MAX


def _guarded(compiler: SqlCompiler, tests: Sequence[SqlValue], *, is_or: bool) -> SqlValue:
    """Combine conditions so that each is evaluated only if those before it leave the result open."""
    combine, decisive = (any_of, "true") if is_or else (operators.all_of, "false")
    guarded = list(tests)
    for index in range(1, len(tests)):
        if not _may_repeat(compiler, guard := combine(tests[:index])):
            break
        guarded[index] = computed_value(
            Sql("if({} = {decisive}, {decisive}, {})", guard, decisive, tests[index]), BOOLEAN
        )
    return combine(guarded)


def _nullif(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    """Translate nullif, whose result has the type in which = takes the first argument."""
    rules = rules_of(compiler)
    value, other = rules.typed_operands(*compiler.arguments(node))
    if value.type is VARCHAR:
        value = rules.cast(value, STRING)
    elif value.type not in FLOATS and (other.type in FLOATS or is_numeric(other.type)):
        value = rules.adapt(value, number_type(value.type, other.type))
    sql = evaluate_once(
        (value, other), lambda x, y: Sql("CASE WHEN {} THEN NULL ELSE {} END", rules.compare("=", x, y), x)
    )
    return computed_value(sql, value.type)


def _greatest_or_least(of_list: str, compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    """Translate greatest or least. Of equal numerics, such as 0.0 and 0, the first one is returned."""
    values = compiler.rules.unify(compiler.arguments(node), node.name.upper())
    check_comparable(*(value.type for value in values))
    if values[0].type is not NUMERIC:
        return call_function(compiler, SCALARS[node.name], values)
    extreme = comparison_key(of_list, NUMERIC)
    first = Sql("l[list_position(list_transform(l, lambda e: {}), {})]", comparison_key("e", NUMERIC), extreme)
    return computed_value(bind(first, l=Sql("[{}]", joined(values))), NUMERIC)


def _count_nulls(test: str, _rules: TypeRules, *values: SqlValue) -> SqlValue:
    return computed_value(joined(("0", *(Sql("CAST({} {} AS INTEGER)", x, test) for x in values)), " + "), INT32)


def _cast_call(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    (value,) = compiler.arguments(node)
    converted = rules_of(compiler).adapt(value, type_of_name(node.name))
    return compiler.workspace.time_keys.record_cast(converted, value, compiler.workspace.calendar)


def _concatenation(compiler: SqlCompiler, node: exp.DPipe) -> SqlValue:
    left, right = compiler.value(node.this), compiler.value(node.expression)
    if isinstance(left.type, ArrayType) or isinstance(right.type, ArrayType):
        return concatenate_arrays(compiler.rules, left, right)
    return concatenate(compiler, left, right)


_CAST_NAMES = ("date", "text", "bool", "int2", "int4", "int8", "float4", "float8", "timestamptz")
GENERAL_FUNCTIONS = postgres_functions(
    "General",
    *(bound_function(f"{name}(x)", _cast_call, f"Same as `x::{name}`.") for name in _CAST_NAMES),
    with_binder("greatest", partial(_greatest_or_least, "list_max(l)")),
    with_binder("least", partial(_greatest_or_least, "list_min(l)")),
    with_binder("nullif", _nullif),
    bound_function("random()", _random, "A number that is at least 0 and less than 1.", volatility=Volatility.VOLATILE),
    value_function("num_nulls(x, ...)", partial(_count_nulls, "IS NULL"), "Counts the nulls.", fallible=False),
    value_function("num_nonnulls(x, ...)", partial(_count_nulls, "IS NOT NULL"), "Counts the values.", fallible=False),
)
POSTGRES_NODES: dict[type, Callable[[SqlCompiler, Any], SqlValue]] = {
    **PATTERN_NODES,
    exp.DPipe: _concatenation,
    exp.BitwiseNot: bitwise_not,
    exp.Literal: _literal,
    exp.Column: _column,
    exp.Tuple: _counted_row,
    UnaryPlus: _plus,
    exp.Neg: _negative,
    Conversion: _conversion,
    exp.In: _in,
    exp.Between: _between,
    exp.And: _connective,
    exp.Or: _connective,
    exp.Collate: collate,
}
