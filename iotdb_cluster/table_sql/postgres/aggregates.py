"""The aggregate and window functions whose result types or rules differ from those of table sessions.

Sums, means and variances of integers and numerics are exact. They are expressions over `exact_sum` and `count`, so they
are pushed down like those.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from iotdb_cluster.query.requests import Needs
from iotdb_cluster.table_sql.errors import unsupported
from iotdb_cluster.table_sql.expressions.calls import (
    Dialects,
    Parameter,
    Partials,
    SqlAggregateFunction,
    SqlCall,
    States,
    X,
    internal_aggregate,
)
from iotdb_cluster.table_sql.expressions.nodes import Finite
from iotdb_cluster.table_sql.expressions.temporal.intervals import interval_of, interval_parts
from iotdb_cluster.table_sql.expressions.tree import Sql, SqlText, joined
from iotdb_cluster.table_sql.expressions.types import (
    BLOB,
    BOOLEAN,
    DOUBLE,
    FLOATS,
    INT16,
    INT32,
    INT64,
    INTERVAL,
    NUMERIC,
    SQL_TYPES,
    STRING,
    STRING_TYPES,
    ArrayType,
    DecimalType,
    Type,
)
from iotdb_cluster.table_sql.expressions.values import (
    SqlValue,
    bind,
    comparison_key,
    computed_value,
    evaluate_once,
    failure,
)
from iotdb_cluster.table_sql.functions.registry import AGGREGATES, WINDOWS, with_traits
from iotdb_cluster.table_sql.postgres.casts import is_number
from iotdb_cluster.table_sql.postgres.numerics import (
    WHOLE,
    fixed_scale,
    from_text,
    numeric_operation,
    numeric_text,
    python_operation,
    scale_sql,
)
from iotdb_cluster.table_sql.postgres.rules import PostgresRules, no_function
from iotdb_cluster.tables.errors import semantic_error

# A NUMERIC that does not fit `_SHORT` is added in three parts of this length: one before the point, and two after it.
PART_DIGITS = 24
_SHORT = DecimalType(20)
_SHORT_WHOLE_DIGITS = 7  # leaves room for the sum of 10^11 values
type _Apply = Callable[..., SqlValue]
_COUNT = AGGREGATES["count"]


def _exact_sum(apply: _Apply, value: SqlValue, *, is_derived: bool = False) -> SqlValue:
    """Add up integers or numerics. A value that `is_derived` from the argument cannot be used with DISTINCT."""
    scale = fixed_scale(value.type)
    if scale is None:
        return _varying_sum(apply, value)
    kind = INT64 if value.type in (INT16, INT32) else DecimalType(scale)

    def build(call: SqlCall) -> Sql:
        if call.distinct and is_derived:
            raise unsupported("DISTINCT in this aggregate of exact numbers (cast them to double precision)")
        return Sql("CAST({} AS {})", call.apply("sum", *call.sql), SQL_TYPES[kind])

    def split(call: SqlCall, partials: Partials) -> Sql:
        return Sql("sum({})", partials.aggregate(Sql("({})", build(call)), kind))

    def from_states(_call: SqlCall, states: States) -> Sql | None:
        if not states.is_number_field(value):
            return None
        parts = (Sql("CAST({} AS HUGEINT)", states.column(part, value, Needs.SUM)) for part in ("sum", "remainder"))
        return Sql("CAST({} AS {})", states.merge("sum", joined(parts, " + ")), SQL_TYPES[kind])

    return apply(replace(internal_aggregate("exact_sum", kind, build), split=split, from_states=from_states), value)


def _varying_sum(apply: _Apply, value: SqlValue) -> SqlValue:
    def argument(body: SqlText, kind: Type) -> SqlValue:
        return computed_value(bind(body, t=numeric_text(value)), kind)

    def total(test: str, digits: str, kind: Type = WHOLE) -> Sql:
        part = argument(f"if({test}, TRY_CAST({digits} AS {SQL_TYPES[kind]}), NULL)", kind)
        return _exact_sum(apply, part, is_derived=True).sql

    scale, whole_digits = scale_sql("t"), "coalesce(nullif(strpos(t, '.'), 0) - 1, strlen(t))"
    too_long = failure("this numeric has too many digits to be added up: round it, or cast it to double precision")
    template = "if({whole_digits} > {} OR {scale} > {}, {too_long}, {scale})"
    checked_scale = Sql(template, whole_digits, PART_DIGITS, scale, 2 * PART_DIGITS, too_long)
    largest_scale = apply(AGGREGATES["max"], argument(Sql("if(t IS NULL, NULL, {})", checked_scale), INT64))
    special = argument("if(ends_with(t, 'N') OR ends_with(t, 'y'), CAST(t AS DOUBLE), NULL)", DOUBLE)
    is_long = f"({whole_digits} > {_SHORT_WHOLE_DIGITS} OR {scale} > {_SHORT.scale})"
    terms = [
        apply(AGGREGATES["sum"], special).sql,
        total(f"NOT {is_long}", "t", _SHORT),
        total(is_long, "split_part(t, '.', 1)"),
    ]
    for start in (0, PART_DIGITS):
        digits = f"rpad(substr(split_part(t, '.', 2), {start + 1}), {PART_DIGITS}, '0')"
        part = total(f"strlen(t) > {start} AND {is_long}", f"if(starts_with(t, '-'), '-', '') || {digits}")
        terms.append(Sql("{} || 'e-{}'", part, start + PART_DIGITS))
    return from_text(
        Sql("exact_numeric('round', concat_ws(' ', {}), CAST({} AS VARCHAR))", joined(terms), largest_scale)
    )


def _interval_sum(apply: _Apply, value: SqlValue) -> SqlValue:
    months, days, micros = (_exact_sum(apply, part, is_derived=True) for part in interval_parts(value))
    overflows = Sql(
        "greatest(abs({months}), abs({days})) > {} OR abs({micros}) > {}", months, days, 2**31 - 1, micros, 2**63 - 1
    )
    error = failure("interval out of range", sqlstate="22008")
    return computed_value(
        Sql("CASE WHEN {} THEN {} ELSE {} END", overflows, error, interval_of(months, days, micros)), INTERVAL
    )


def _percentile(name: str, accepts: tuple[Type, ...]) -> SqlAggregateFunction:
    """Adapt a percentile to take an array of fractions too."""
    return replace(
        AGGREGATES[name], parameters=(Parameter("x", accepts), Parameter("fraction", (DOUBLE, ArrayType(DOUBLE))))
    )


def _sum(rules: PostgresRules, value: SqlValue, apply: _Apply) -> SqlValue:
    if value.type is INTERVAL:
        return _interval_sum(apply, value)
    return rules.cast(apply(AGGREGATES["sum"], value), value.type) if value.type in FLOATS else _exact_sum(apply, value)


def _avg(rules: PostgresRules, value: SqlValue, apply: _Apply) -> SqlValue:
    if value.type is INTERVAL:
        return rules.arithmetic("/", _interval_sum(apply, value), apply(_COUNT, value))
    if value.type in FLOATS:
        return apply(AGGREGATES["avg"], value)
    return numeric_operation("/", _exact_sum(apply, value), apply(_COUNT, value))


def _variance(name: str, _rules: PostgresRules, value: SqlValue, apply: _Apply) -> SqlValue:
    count = apply(_COUNT, value)
    freedom = computed_value(Sql("nullif(greatest({} - {}, 0), 0)", count, int(not name.endswith("_pop"))), INT64)
    if value.type in FLOATS:  # DuckDB fails for values that are not finite
        finite = computed_value(evaluate_once([value], lambda x: Finite(x.sql)), value.type)
        has_others = Sql("{} < {} AND {} > 0", apply(_COUNT, finite), count, freedom)
        return computed_value(
            Sql("if({}, CAST('nan' AS DOUBLE), {})", has_others, apply(AGGREGATES[name], finite)), DOUBLE
        )
    total = _exact_sum(apply, value)
    squares = _exact_sum(apply, numeric_operation("*", value, value), is_derived=True)
    spread = python_operation("-", python_operation("*", count, squares), python_operation("*", total, total))
    variance = python_operation("variance", spread, numeric_operation("*", count, freedom))
    return python_operation("deviation", variance) if name.startswith("stddev") else variance


def _of_number(
    name: str, build: Callable[[PostgresRules, SqlValue, _Apply], SqlValue], *other_types: Type
) -> SqlAggregateFunction:
    def compose(rules: PostgresRules, values: Sequence[SqlValue], apply: _Apply) -> SqlValue:
        if not is_number(values[0].type) and values[0].type not in other_types:
            raise no_function(name, values)
        return build(rules, values[0], apply)

    return replace(AGGREGATES[name], parameters=(X,), compose=compose)


def _extreme(name: str, rules: PostgresRules, values: Sequence[SqlValue], apply: _Apply) -> SqlValue:
    (value,) = values
    if value.type in (BOOLEAN, BLOB):
        raise no_function(name, values)
    return apply(AGGREGATES[name], rules.cast(value, STRING) if value.type in STRING_TYPES else value)


def _count(_rules: PostgresRules, values: Sequence[SqlValue], apply: _Apply) -> SqlValue:
    (value,) = values
    return apply(_COUNT, SqlValue(comparison_key(value.sql, NUMERIC), STRING) if value.type is NUMERIC else value)


def _correlation(_rules: PostgresRules, values: Sequence[SqlValue], apply: _Apply) -> SqlValue:
    """Return NaN if an input is not finite, and otherwise null if one side is constant."""
    y, x = values
    special = computed_value(Sql("CAST(NOT isfinite({}) AS INTEGER) + CAST(NOT isfinite({}) AS INTEGER)", y, x), INT32)
    finite = (computed_value(Sql("if(isfinite({side}), {side}, NULL)", side), side.type) for side in values)
    nan, result = "CAST('nan' AS DOUBLE)", apply(AGGREGATES["corr"], *finite)
    return computed_value(
        Sql("if({} > 0, {nan}, nullif({result}, {nan}))", apply(AGGREGATES["max"], special), nan, result), DOUBLE
    )


def _positive(value: SqlValue, name: str, sqlstate: str) -> Sql:
    if not value.is_constant:
        raise unsupported(f"{name} with a number that is not a constant")
    if value.constant <= 0:
        raise semantic_error(f"argument of {name} must be greater than zero", sqlstate)
    return value.sql


def _ntile(call: SqlCall) -> Sql:
    return Sql("CAST({} AS INTEGER)", call.apply("ntile", _positive(call.values[0], "ntile", "22014")))


def _nth_value(call: SqlCall) -> Sql:
    return call.apply("nth_value", call.sql[0], _positive(call.values[1], "nth_value", "22016"))


_BITS = (Parameter("x", (INT16, INT32, INT64)),)
_AGGREGATES = (
    *(replace(AGGREGATES[name], compose=partial(_extreme, name)) for name in ("min", "max")),
    *(replace(WINDOWS[name], build=name) for name in ("lag", "lead")),  # the offset may be negative
    *(_of_number(name, partial(_variance, name)) for name in ("variance", "var_pop", "stddev", "stddev_pop")),
    *(
        replace(internal_aggregate(name, None), parameters=_BITS, variadic=False)
        for name in ("bit_and", "bit_or", "bit_xor")
    ),
    _percentile("percentile_cont", (DOUBLE, INTERVAL)),
    _percentile("percentile_disc", ()),
    replace(_COUNT, compose=_count),
    _of_number("sum", _sum, INTERVAL),
    _of_number("avg", _avg, INTERVAL),
    replace(AGGREGATES["corr"], parameters=AGGREGATES["covar_pop"].parameters, compose=_correlation),
    replace(WINDOWS["ntile"], returns=INT32, build=_ntile),
    replace(WINDOWS["nth_value"], build=_nth_value),
)
POSTGRES_AGGREGATES = with_traits(_AGGREGATES, dialects=Dialects.POSTGRES)
