"""PostgreSQL's mathematical functions and bit operators. Most functions exist for both numeric and double precision."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from decimal import Decimal
from functools import partial
from typing import Any

from sqlglot import exp

from iotdb_cluster.table_sql.bind.expressions import BoundFunction, SqlCompiler, bound_function
from iotdb_cluster.table_sql.errors import unsupported
from iotdb_cluster.table_sql.expressions.arrays import constant_elements
from iotdb_cluster.table_sql.expressions.tree import Sql, SqlText, joined
from iotdb_cluster.table_sql.expressions.types import (
    DOUBLE,
    INT16,
    INT32,
    INT64,
    NUMERIC,
    SQL_TYPES,
    ArrayType,
    Type,
    is_numeric,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue, bind, computed_value, constant, evaluate_once, failure
from iotdb_cluster.table_sql.functions.records import postgres_functions
from iotdb_cluster.table_sql.postgres.arithmetic import FLOAT_RANGE_FAILURE
from iotdb_cluster.table_sql.postgres.casts import is_number
from iotdb_cluster.table_sql.postgres.numerics import numeric_operation, numeric_text, scale_sql
from iotdb_cluster.table_sql.postgres.rules import (
    PostgresRules,
    converts_implicitly,
    is_unknown,
    no_function,
    no_operator,
    rules_of,
    shared_type,
)


def _logarithm(name: str) -> Sql:
    return Sql(
        "if(x <= 0, {}, {}(x))", failure("cannot take logarithm of zero or a negative number", sqlstate="2201E"), name
    )


def _within(name: str, is_outside: str) -> Sql:
    outside = failure("input is out of range", sqlstate="22003")
    return Sql("CASE WHEN isnan(x) THEN x WHEN {} THEN {} ELSE {}(x) END", is_outside, outside, name)


_POWER = Sql(
    "CASE WHEN x = 0 AND y < 0 OR x < 0 AND floor(y) <> y "
    "THEN {} "
    "WHEN (isinf(pow(x, y)) OR pow(x, y) = 0 AND x <> 0) AND isfinite(x) AND isfinite(y) THEN {} "
    "ELSE pow(x, y) END",
    failure("the power is undefined or a complex number", sqlstate="2201F"),
    FLOAT_RANGE_FAILURE,
)
# The functions of doubles, as SQL over `x` and `y`.
_UNARY: dict[str, SqlText] = {
    **{name: f"{name}(x)" for name in ("ceil", "floor", "trunc", "cbrt", "atan", "sinh", "cosh", "tanh", "asinh")},
    **{name: _within(name, "isinf(x)") for name in ("sin", "cos", "tan")},
    **{name: _within(name, "abs(x) > 1") for name in ("asin", "acos", "atanh")},
    "acosh": _within("acosh", "x < 1"),
    "ln": _logarithm("ln"),
    "log": _logarithm("log10"),
    "sqrt": Sql("if(x < 0, {}, sqrt(x))", failure("cannot take square root of a negative number", sqlstate="2201F")),
    "exp": Sql("if(isfinite(x) AND (isinf(exp(x)) OR exp(x) = 0), {}, exp(x))", FLOAT_RANGE_FAILURE),
    "round": "if(abs(x - trunc(x)) = 0.5, 2 * round(x / 2), round(x))",
    "sign": "CAST(sign(x) AS DOUBLE)",
    "degrees": "x / (pi() / 180)",
    "radians": "x * (pi() / 180)",
}
_BINARY: dict[str, SqlText] = {"power": _POWER, "atan2": "atan2(x, y)"}
# The operations of `decimals.calculate` that are functions.
_NUMERIC_UNARY = ("ceil", "floor", "trunc", "round", "sign", "sqrt", "exp", "ln", "log", "trim_scale")
_NUMERIC_BINARY = ("round", "trunc", "power", "log", "div")
_BITS: dict[Type, int] = {INT16: 16, INT32: 32, INT64: 64}


def _apply(name: str, rules: PostgresRules, *values: SqlValue) -> SqlValue:
    """Choose between the two forms of a function. Integers prefer double precision."""
    of_doubles, of_numerics = (_UNARY, _NUMERIC_UNARY) if len(values) == 1 else (_BINARY, _NUMERIC_BINARY)
    targets = (NUMERIC, INT32 if name in ("round", "trunc") else NUMERIC)
    may_be_exact = name in of_numerics and all(map(converts_implicitly, values, targets))
    if may_be_exact and (name not in of_doubles or any(is_numeric(value.type) for value in values)):
        base = [constant(10, INT32)] if name == "log" and len(values) == 1 else []
        return numeric_operation(name, *base, *map(rules.adapt, values, targets))
    if name not in of_doubles or not all(converts_implicitly(value, DOUBLE) for value in values):
        raise no_function(name, values)
    doubles = {variable: rules.cast(value, DOUBLE).sql for variable, value in zip("xy", values, strict=False)}
    return computed_value(bind(of_doubles[name], **doubles), DOUBLE)


def _function(signature: str, *aliases: str, fallible: bool = True) -> BoundFunction:
    name = signature.partition("(")[0]

    def translate(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
        return _apply(name, rules_of(compiler), *compiler.arguments(node))

    return bound_function(signature, translate, aliases=aliases, fallible=fallible)


def _abs(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    (value,) = compiler.arguments(node)
    value = compiler.rules.cast(value, DOUBLE) if is_unknown(value) else value
    if not is_number(value.type):
        raise no_function("abs", [value])
    return (
        numeric_operation("abs", value) if is_numeric(value.type) else computed_value(Sql("abs({})", value), value.type)
    )


def _gcd_or_lcm(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    left, right, _ = compiler.rules.unify([*compiler.arguments(node), constant(0, INT32)], node.name)
    if left.type not in _BITS:
        raise unsupported(f"{node.name} of values that are not integers")
    return computed_value(
        Sql("CAST({name}({left}, {right}) AS {})", node.name, left, right, SQL_TYPES[left.type]), left.type
    )


def _scale(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    (value,) = compiler.arguments(node)
    if not converts_implicitly(value, NUMERIC):
        raise no_function(node.name, [value])
    body = f"CASE WHEN regexp_matches(t, '[0-9]') THEN CAST({scale_sql('t')} AS INTEGER) END"
    return computed_value(bind(body, t=numeric_text(compiler.rules.cast(value, NUMERIC))), INT32)


def _threshold_bucket(rules: PostgresRules, value: SqlValue, thresholds: SqlValue) -> SqlValue:
    """Translate width_bucket with an array of the buckets' lower bounds."""
    thresholds = (
        rules.cast(thresholds, ArrayType(NUMERIC if is_numeric(value.type) else value.type))
        if is_unknown(thresholds)
        else thresholds
    )
    bounds = thresholds.constant
    if (
        not isinstance(thresholds.type, ArrayType)
        or bounds is None
        or not all(isinstance(bound, int | float | Decimal) and not math.isnan(bound) for bound in bounds)
        or list(bounds) != sorted(bounds)
    ):
        raise unsupported("width_bucket with anything but a sorted array of constant numbers")

    def bucket(x: SqlValue, *lows: SqlValue) -> Sql:
        cases = joined(
            (Sql("WHEN {} THEN {}", rules.compare("<", x, low), index) for index, low in enumerate(lows)), " "
        )
        return Sql("CASE {} WHEN {} IS NOT NULL THEN {} END", cases, x, len(lows))

    return computed_value(
        evaluate_once(rules.unify([value, *constant_elements(thresholds)], "width_bucket"), bucket), INT32
    )


def _width_bucket(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    rules, values = rules_of(compiler), compiler.arguments(node)
    if len(values) == 2:
        return _threshold_bucket(rules, *values)
    if len(values) != 4 or not all(map(converts_implicitly, values, (DOUBLE, DOUBLE, DOUBLE, INT32))):
        raise no_function(node.name, values)
    is_exact = is_numeric(shared_type([value.type for value in values if not is_unknown(value)] or [DOUBLE]))

    def bucket(x: SqlValue, low: SqlValue, high: SqlValue, count: SqlValue) -> Sql:
        def test(left: SqlValue, symbol: str, right: SqlValue) -> Sql:
            return rules.compare(symbol, left, right).sql

        offset, width = rules.arithmetic("*", count, rules.arithmetic("-", x, low)), rules.arithmetic("-", high, low)
        index = (
            numeric_operation("div", offset, width)
            if is_exact
            else computed_value(Sql("floor({} / {})", offset, width), DOUBLE)
        )
        number, span = (rules.cast(value, DOUBLE).sql for value in (x, width))
        invalid = failure("width_bucket needs a number, different finite bounds and a positive count", sqlstate="2201G")
        return Sql(
            "CASE WHEN {number} + {span} + {count} IS NULL THEN NULL "
            "WHEN isnan({number}) OR {span} = 0 OR NOT isfinite({span}) OR {count} <= 0 THEN {invalid} "
            "WHEN if({span} > 0, {}, {}) THEN 0 "
            "WHEN if({span} > 0, {}, {}) THEN {count} + 1 "
            "ELSE least({} + 1, {count}) END",
            number,
            span,
            count,
            invalid,
            test(x, "<", low),
            test(x, ">", low),
            test(x, ">=", high),
            test(x, "<=", high),
            rules.cast(index, INT32),
        )

    numbers = [rules.adapt(value, NUMERIC if is_exact else DOUBLE) for value in values[:3]]
    return computed_value(evaluate_once([*numbers, rules.cast(values[3], INT32)], bucket), INT32)


def _bitwise(symbol: str, rules: PostgresRules, left: SqlValue, right: SqlValue) -> SqlValue:
    right = rules.cast(right, INT32) if symbol in ("<<", ">>") and is_unknown(right) else right
    left, right = rules.typed_operands(left, right)
    if left.type not in _BITS or right.type not in _BITS:
        raise no_operator(symbol, left, right)
    if symbol not in ("<<", ">>"):
        left, right = rules.unify((left, right), symbol)
        return computed_value(
            Sql("xor({}, {})", left, right) if symbol == "#" else Sql("{} {} {}", left, symbol, right), left.type
        )
    bits = _BITS[left.type]
    distance, half = Sql("({} & {})", right, max(bits, 32) - 1), 1 << (bits - 1)
    wrapped = Sql(
        "(({left} * (CAST(1 AS HUGEINT) << {distance}) + {half}) & {}) - {half}", left, distance, half, 2 * half - 1
    )
    shifted = wrapped if symbol == "<<" else Sql("CAST({} AS BIGINT) >> {}", left, distance)
    return computed_value(Sql("CAST({} AS {})", shifted, SQL_TYPES[left.type]), left.type)


def bitwise_not(compiler: SqlCompiler, node: exp.BitwiseNot) -> SqlValue:
    return _bitwise("#", rules_of(compiler), compiler.value(node.this), constant(-1, INT16))


MATH_FUNCTIONS = postgres_functions(
    "Numbers",
    *(_function(f"{name}(x)", fallible=False) for name in ("floor", "sign", "cbrt", "degrees", "radians")),
    *(_function(f"{name}(x)", fallible=False) for name in ("atan", "sinh", "cosh", "tanh", "asinh")),
    *(_function(f"{name}(x)") for name in ("sin", "cos", "tan", "asin", "acos", "atanh", "acosh")),
    *(_function(f"{name}(x)") for name in ("ln", "sqrt", "exp", "trim_scale")),
    _function("ceil(x)", "ceiling", fallible=False),
    _function("round(x [, places])", fallible=False),
    _function("trunc(x [, places])", fallible=False),
    _function("atan2(y, x)", fallible=False),
    _function("log([base], x)"),
    replace(_function("log(x)"), name="log10"),
    _function("power(x, y)", "pow"),
    _function("div(x, y)"),
    bound_function("gcd(x, y)", _gcd_or_lcm),
    bound_function("lcm(x, y)", _gcd_or_lcm),
    bound_function("scale(x)", _scale),
    bound_function("abs(x)", _abs),
    bound_function("width_bucket(x, low [, high] [, count])", _width_bucket),
)
MATH_OPERATORS: dict[str, Callable[[Any, SqlValue, SqlValue], SqlValue]] = {
    **{symbol: partial(_bitwise, symbol) for symbol in ("&", "|", "#", "<<", ">>")},
    "^": partial(_apply, "power"),
}
