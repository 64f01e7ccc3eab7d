"""PostgreSQL's mathematical functions and bit operators. Most functions exist for both numeric and double precision."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from sqlglot import exp

from iotdb_cluster.table_sql.bind import buckets
from iotdb_cluster.table_sql.bind.expressions import BoundFunction, SqlCompiler, value_function
from iotdb_cluster.table_sql.errors import unsupported
from iotdb_cluster.table_sql.expressions.calls import Parameter
from iotdb_cluster.table_sql.expressions.rules import TypeRules
from iotdb_cluster.table_sql.expressions.tree import Sql, SqlText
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
from iotdb_cluster.table_sql.expressions.values import SqlValue, bind, computed_value, constant, failure
from iotdb_cluster.table_sql.functions.registry import postgres_functions
from iotdb_cluster.table_sql.postgres.casts import is_number
from iotdb_cluster.table_sql.postgres.numerics import numeric_operation, numeric_text, scale_sql
from iotdb_cluster.table_sql.postgres.rules import (
    FLOAT_RANGE_FAILURE,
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


_POWER = Sql(
    "CASE WHEN x = 0 AND y < 0 OR x < 0 AND floor(y) <> y "
    "THEN {} "
    "WHEN (isinf(pow(x, y)) OR pow(x, y) = 0 AND x <> 0) AND isfinite(x) AND isfinite(y) THEN {} "
    "ELSE pow(x, y) END",
    failure("the power is undefined or a complex number", sqlstate="2201F"),
    FLOAT_RANGE_FAILURE,
)
_SQRT = Sql("if(x < 0, {}, sqrt(x))", failure("cannot take square root of a negative number", sqlstate="2201F"))
_EXP = Sql("if(isfinite(x) AND (isinf(exp(x)) OR exp(x) = 0), {}, exp(x))", FLOAT_RANGE_FAILURE)
_ROUND = "if(abs(x - trunc(x)) = 0.5, 2 * round(x / 2), round(x))"
_BITS: dict[Type, int] = {INT16: 16, INT32: 32, INT64: 64}


class Overload(NamedTuple):
    """One form of a function. `build` takes the arguments after their conversion to `types`."""

    types: tuple[Type, ...]
    build: Callable[..., SqlValue]


def _double(template: SqlText, count: int = 1) -> Overload:
    """Declare the form for double precision, by its SQL over the first argument `x` and the second one `y`."""

    def build(*values: SqlValue) -> SqlValue:
        return computed_value(
            bind(template, **{name: value.sql for name, value in zip("xy", values, strict=False)}), DOUBLE
        )

    return Overload((DOUBLE,) * count, build)


def _within(name: str, is_outside: str) -> Overload:
    """Declare the form for double precision of a function that is undefined for some values."""
    outside = failure("input is out of range", sqlstate="22003")
    return _double(Sql("CASE WHEN isnan(x) THEN x WHEN {} THEN {} ELSE {}(x) END", is_outside, outside, name))


def _numeric(operation: str, *further_types: Type) -> Overload:
    """Declare the form for numeric, by its operation in `decimals.calculate`."""
    return Overload((NUMERIC, *further_types), partial(numeric_operation, operation))


def _resolve(name: str, overloads: Sequence[Overload], rules: PostgresRules, *values: SqlValue) -> SqlValue:
    """Apply the first overload that takes the arguments, or the last one if an argument is a numeric."""
    matches = [
        each
        for each in overloads
        if len(each.types) == len(values) and all(map(converts_implicitly, values, each.types))
    ]
    if not matches:
        raise no_function(name, values)
    types, build = matches[-1 if any(is_numeric(value.type) for value in values) else 0]
    return build(*map(rules.adapt, values, types))


def _function(signature: str, description: str, *overloads: Overload, **traits: Any) -> BoundFunction:
    """Define a function by its overloads. A shorter one omits the optional parameters."""
    function = value_function(
        signature, partial(_resolve, signature.partition("(")[0], overloads), description, **traits
    )
    accepted: dict[Parameter, dict[Type, None]] = {parameter: {} for parameter in function.parameters}
    for types, _ in overloads:
        given = [parameter for parameter in accepted if len(types) == len(accepted) or not parameter.optional]
        for parameter, kind in zip(given, types, strict=True):
            accepted[parameter][kind] = None
    return replace(function, parameters=tuple(replace(each, accepts=tuple(types)) for each, types in accepted.items()))


def _abs(rules: TypeRules, value: SqlValue) -> SqlValue:
    value = rules.cast(value, DOUBLE) if is_unknown(value) else value
    if not is_number(value.type):
        raise no_function("abs", [value])
    return (
        numeric_operation("abs", value) if is_numeric(value.type) else computed_value(Sql("abs({})", value), value.type)
    )


def _gcd_or_lcm(name: str, rules: TypeRules, *values: SqlValue) -> SqlValue:
    left, right, _ = rules.unify([*values, constant(0, INT32)], name)
    if left.type not in _BITS:
        raise unsupported(f"{name} of values that are not integers")
    return computed_value(
        Sql("CAST({name}({left}, {right}) AS {})", name, left, right, SQL_TYPES[left.type]), left.type
    )


def _scale(rules: TypeRules, value: SqlValue) -> SqlValue:
    if not converts_implicitly(value, NUMERIC):
        raise no_function("scale", [value])
    body = f"CASE WHEN regexp_matches(t, '[0-9]') THEN CAST({scale_sql('t')} AS INTEGER) END"
    return computed_value(bind(body, t=numeric_text(rules.cast(value, NUMERIC))), INT32)


def _width_bucket(rules: PostgresRules, *values: SqlValue) -> SqlValue:
    if len(values) == 2:
        value, thresholds = values
        if is_unknown(thresholds):
            thresholds = rules.cast(thresholds, ArrayType(NUMERIC if is_numeric(value.type) else value.type))
        return buckets.threshold_bucket(rules, value, thresholds)
    if len(values) != 4 or not all(map(converts_implicitly, values, (DOUBLE, DOUBLE, DOUBLE, INT32))):
        raise no_function("width_bucket", values)
    is_exact = is_numeric(shared_type([value.type for value in values if not is_unknown(value)] or [DOUBLE]))
    numbers = [rules.adapt(value, NUMERIC if is_exact else DOUBLE) for value in values[:3]]
    divide = partial(numeric_operation, "div") if is_exact else buckets.floored_quotient
    return buckets.equal_bucket(rules, numbers, values[3], divide)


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


_infallible = partial(_function, fallible=False)
_POWERS = (_double(_POWER, 2), _numeric("power", NUMERIC))
_LOG10 = (_double(_logarithm("log10")), Overload((NUMERIC,), partial(numeric_operation, "log", constant(10, INT32))))
# fmt: off
MATH_FUNCTIONS = postgres_functions(
    "Numbers",
    _infallible("ceil(x)", "Rounds up.", _double("ceil(x)"), _numeric("ceil"), aliases=("ceiling",)),
    _infallible("floor(x)", "Rounds down.", _double("floor(x)"), _numeric("floor")),
    _infallible("round(x [, places])",
        "Rounds a half to even, or away from zero in a numeric. Only a numeric takes places: `round(x::numeric, 2)`.",
        _double(_ROUND), _numeric("round"), _numeric("round", INT32)),
    _infallible("trunc(x [, places])", "Rounds towards zero. Only a numeric takes places.", _double("trunc(x)"),
        _numeric("trunc"), _numeric("trunc", INT32)),
    _infallible("sign(x)", "-1, 0 or 1.", _double("CAST(sign(x) AS DOUBLE)"), _numeric("sign")),
    _infallible("cbrt(x)", "Cube root.", _double("cbrt(x)")),
    _function("sqrt(x)", "Square root.", _double(_SQRT), _numeric("sqrt")),
    _function("power(x, y)", "x to the power of y.", *_POWERS, aliases=("pow",)),
    _function("exp(x)", "e to the power of x.", _double(_EXP), _numeric("exp")),
    _function("ln(x)", "Natural logarithm.", _double(_logarithm("ln")), _numeric("ln")),
    _function("log([base], x)", "Logarithm, by default to base 10. Only a numeric takes a base.", *_LOG10,
        _numeric("log", NUMERIC)),
    replace(_function("log(x)", "Decimal logarithm.", *_LOG10), name="log10"),
    _infallible("degrees(x)", "Converts radians to degrees.", _double("x / (pi() / 180)")),
    _infallible("radians(x)", "Converts degrees to radians.", _double("x * (pi() / 180)")),
    _function("sin(x)", "Sine of radians.", _within("sin", "isinf(x)")),
    _function("cos(x)", "Cosine of radians.", _within("cos", "isinf(x)")),
    _function("tan(x)", "Tangent of radians.", _within("tan", "isinf(x)")),
    _function("asin(x)", "Inverse sine.", _within("asin", "abs(x) > 1")),
    _function("acos(x)", "Inverse cosine.", _within("acos", "abs(x) > 1")),
    _infallible("atan(x)", "Inverse tangent.", _double("atan(x)")),
    _infallible("atan2(y, x)", "The angle of the point (x, y) in radians.", _double("atan2(x, y)", 2)),
    _infallible("sinh(x)", "Hyperbolic sine.", _double("sinh(x)")),
    _infallible("cosh(x)", "Hyperbolic cosine.", _double("cosh(x)")),
    _infallible("tanh(x)", "Hyperbolic tangent.", _double("tanh(x)")),
    _infallible("asinh(x)", "Inverse hyperbolic sine.", _double("asinh(x)")),
    _function("acosh(x)", "Inverse hyperbolic cosine.", _within("acosh", "x < 1")),
    _function("atanh(x)", "Inverse hyperbolic tangent.", _within("atanh", "abs(x) > 1")),
    _function("div(x, y)", "The quotient, rounded towards zero.", _numeric("div", NUMERIC)),
    _function("trim_scale(x)", "Removes the trailing zeros after the point.", _numeric("trim_scale")),
    value_function("scale(x)", _scale, "The number of digits after the point of a numeric."),
    value_function("abs(x)", _abs, "Absolute value."),
    value_function("gcd(x, y)", partial(_gcd_or_lcm, "gcd"), "Greatest common divisor of two integers."),
    value_function("lcm(x, y)", partial(_gcd_or_lcm, "lcm"), "Least common multiple of two integers."),
    value_function(buckets.SIGNATURE, _width_bucket,
        "The bucket of x among equal buckets, or among a constant array of lower bounds."),
)
# fmt: on
MATH_OPERATORS: dict[str, Callable[[Any, SqlValue, SqlValue], SqlValue]] = {
    **{symbol: partial(_bitwise, symbol) for symbol in ("&", "|", "#", "<<", ">>")},
    "^": partial(_resolve, "power", _POWERS),
}
