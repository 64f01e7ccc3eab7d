"""Exact percentiles."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from decimal import Decimal
from functools import partial
from typing import Any

from iotdb_cluster.table_sql.errors import unsupported
from iotdb_cluster.table_sql.expressions.calls import (
    Dialects,
    Parameter,
    Partials,
    SqlAggregateFunction,
    SqlCall,
    internal_aggregate,
)
from iotdb_cluster.table_sql.expressions.group_windows import WHOLE_PARTITION, GroupWindow
from iotdb_cluster.table_sql.expressions.temporal.arithmetic import scale_interval
from iotdb_cluster.table_sql.expressions.tree import EMPTY, Sql, joined
from iotdb_cluster.table_sql.expressions.types import (
    AS_NUMBER,
    DOUBLE,
    DURATION,
    FLOATS,
    INSTANTS,
    INT32,
    INT64,
    INTEGERS,
    INTERVAL,
    NUMBERS,
    SQL_TYPES,
    STRING,
    ArrayType,
    type_name,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue, bind, computed_value, constant, failure, widen
from iotdb_cluster.tables.errors import semantic_error

_VALUE = Parameter("x", (*AS_NUMBER, *INSTANTS))


def _ranked(call: SqlCall) -> tuple[Sql, Sql, Sql]:
    """Return each row's value, the weight of the rows up to it in the sort order, and the weight of its group."""
    value = call.apply_filter(call.sql[0])
    if call.distinct:
        value = Sql(
            "CASE WHEN {} = 1 THEN {} END", call.window(GroupWindow(Sql("row_number()"), partition=(value,))), value
        )
    order = Sql(" ORDER BY {}{}", value, " DESC" * call.descending)
    if len(call.values) == 1:
        return (
            value,
            call.window(GroupWindow(Sql("row_number()"), order)),
            call.window(GroupWindow(Sql("count({})", value), order + WHOLE_PARTITION)),
        )
    weight, refusal = call.sql[1], failure("the weight of a percentile must not be negative")
    template = "sum(CASE WHEN {value} IS NULL THEN NULL WHEN {weight} < 0 THEN {refusal} ELSE {weight} END)"
    total = Sql(template, value, weight, refusal)
    rank, count = (
        call.window(GroupWindow(total, order + frame)) for frame in (" ROWS UNBOUNDED PRECEDING", WHOLE_PARTITION)
    )
    return Sql("CASE WHEN {} > 0 THEN {} END", weight, value), rank, count


def _moving(function: str, fraction: Sql, call: SqlCall) -> Sql:
    if call.descending or len(call.values) > 1:
        raise unsupported("a descending or weighted percentile with OVER")
    template = "{function}({}{}, {fraction}){over}"
    return Sql(template, function, "DISTINCT " * call.distinct, call.apply_filter(call.sql[0]), fraction, call.over)


def _value_at(rank: Sql, call: SqlCall) -> Sql:
    """Return the value with a rank, from 1, by collecting the group's values in a list."""
    kind = call.values[0].type
    values = call.apply("list", *call.sql)
    if call.descending:
        rank = Sql("{} + 1 - ({})", call.apply("count", *call.sql), rank)
    values = Sql("sort_doubles(CAST({} AS DOUBLE[]))" if kind in (*FLOATS, INT32) else "list_sort({})", values)
    index = Sql("CASE WHEN {} > 0 THEN CAST({} AS BIGINT) END", call.apply("count", *call.sql), rank)
    return Sql("CAST(list_extract({}, {}) AS {})", values, index, SQL_TYPES[kind])


def _in_memory(build: Callable[..., Sql], call: SqlCall) -> Sql | None:
    is_plain = len(call.values) == 1 and not call.distinct and call.values[0].type in _VALUE.accepts
    return build(call, in_memory=True) if is_plain else None


def _from_counts(build: Callable[[SqlCall], Sql], call: SqlCall, partials: Partials) -> Sql:
    """Return the percentile of the distinct values, each weighted by its number of rows."""
    value = call.filtered(call.values[0])
    weight = SqlValue(partials.aggregate(Sql("count(*)"), INT64), INT64)
    return build(
        replace(call, values=[SqlValue(partials.key(value), value.type), weight], filter=EMPTY, window=partials.window)
    )


def _discrete(fraction: Sql, call: SqlCall, in_memory: bool = False) -> Sql:
    if in_memory:
        return _value_at(Sql("greatest(1, ceil({} * {}))", fraction, call.apply("count", *call.sql)), call)
    if call.over:
        return _moving("quantile_disc", fraction, call)
    value, rank, count = _ranked(call)
    wanted = Sql("greatest(1, ceil({} * {}))", fraction, count)
    weight = call.sql[1] if len(call.values) > 1 else 1
    return Sql("min(CASE WHEN {rank} >= {wanted} AND {rank} - {} < {wanted} THEN {} END)", rank, wanted, weight, value)


def _continuous(fraction: Sql, call: SqlCall, in_memory: bool = False) -> Sql:
    kind = call.values[0].type
    if in_memory:
        position = Sql("({} * ({} - 1))", fraction, call.apply("count", *call.sql))
        low, high = (_value_at(Sql("{}({}) + 1", side, position), call) for side in ("floor", "ceil"))
        return _between(low, high, position, call)
    if call.over:
        sql = _moving("quantile_cont", fraction, call)
        return sql if kind in (*FLOATS, INTERVAL) else Sql("CAST(floor({}) AS {})", sql, SQL_TYPES[kind])
    value, rank, count = _ranked(call)
    position, first = Sql("{} * ({} - 1)", fraction, count), "max" if call.descending else "min"
    low, high = (
        Sql("{first}(CASE WHEN {rank} > {side}({position}) THEN {value} END)", first, rank, side, position, value)
        for side in ("floor", "ceil")
    )
    return _between(low, high, Sql("max({})", position), call)


def _between(low: Sql, high: Sql, position: Sql, call: SqlCall) -> Sql:
    """Interpolate between two values by the fractional part of a position."""
    kind = call.values[0].type
    if kind is INTERVAL:
        step = scale_interval(SqlValue(Sql("(b - a)"), INTERVAL), "*", SqlValue(Sql("f"), DOUBLE), call.calendar).sql
    else:
        step = Sql("f * (b - a)") if kind in FLOATS else Sql("CAST(floor(f * (CAST(b AS HUGEINT) - a)) AS HUGEINT)")
    if kind in FLOATS and call.calendar.conventions.interpolates_infinity:
        step = Sql("if(isinf(a), b, {})", step)
    result = Sql("CASE WHEN f = 0 THEN a ELSE CAST(a + {} AS {}) END", step, SQL_TYPES[kind])
    return bind(result, a=low, b=high, f=Sql("{} % 1", position))


def _percentiles(
    build: Callable[[Sql, SqlCall], Sql], rules: Any, values: Sequence[SqlValue], apply: Callable[..., SqlValue]
) -> SqlValue:
    """Apply a percentile to `values`, of which the last is a fraction or an array of fractions."""
    *arguments, fractions = values
    kind = arguments[0].type

    def percentile(fraction: object) -> SqlValue:
        if not isinstance(fraction, int | float | Decimal):
            raise semantic_error("the fraction of a percentile must be a constant number, such as 0.95")
        if not 0 <= float(fraction) <= 1:
            raise semantic_error(f"the fraction of a percentile must be between 0 and 1, not {fraction}", "22003")
        sql = partial(build, constant(float(fraction), DOUBLE).sql)
        function = replace(
            internal_aggregate("percentile", kind, sql),
            in_memory=partial(_in_memory, sql),
            from_counts=partial(_from_counts, sql),
        )
        return apply(function, widen(arguments[0], kind or STRING), *arguments[1:])

    if isinstance(fractions.type, ArrayType) and fractions.constant:
        return computed_value(Sql("[{}]", joined(percentile(each).sql for each in fractions.constant)), ArrayType(kind))
    return percentile((rules.cast(fractions, DOUBLE) if fractions.is_untyped else fractions).constant)


def _interpolated(rules: Any, values: Sequence[SqlValue], apply: Callable[..., SqlValue]) -> SqlValue:
    value, fraction = (*values, constant(0.5, DOUBLE))[:2]
    value = value if value.type in (*INSTANTS, DURATION, INTERVAL) else rules.cast(value, DOUBLE)
    return _percentiles(_continuous, rules, (value, fraction), apply)


def _weighted(rules: Any, values: Sequence[SqlValue], apply: Callable[..., SqlValue]) -> SqlValue:
    if len(values) == 3 and values[1].type not in INTEGERS:
        raise semantic_error(f"the weight of approx_percentile must be an integer, not {type_name(values[1].type)}")
    return _percentiles(_continuous, rules, (widen(values[0], values[0].type or DOUBLE), *values[1:]), apply)


_ordered_set = partial(SqlAggregateFunction, accepts=("WITHIN GROUP",), compares_values=True)
_FRACTION = Parameter("fraction", (*NUMBERS, ArrayType(DOUBLE)))
_WEIGHT = Parameter("weight", _FRACTION.accepts, optional=True)  # without one, the fraction is in this position
# fmt: off
PERCENTILES = (
    SqlAggregateFunction(
        "median", (_VALUE,), DOUBLE, None, "Same as `percentile_cont(x, 0.5)`.", "median(n) -> 4.0",
        compose=_interpolated),
    _ordered_set(
        "percentile_cont", (_VALUE, _FRACTION), DOUBLE, None,
        "The percentile, interpolated between the two nearest values; a time if x is one. Also `percentile`, "
        "`quantile_cont`, and `percentile_cont(fraction) WITHIN GROUP (ORDER BY x)`.",
        "percentile_cont(n, 0.75) -> 7.0",
        compose=_interpolated, table_aliases=("percentile", "quantile_cont")),
    _ordered_set(
        "percentile_disc", (Parameter("x"), _FRACTION), None, None,
        "The first value at or beyond this fraction of the sorted values. Also `quantile_disc`, and with "
        "`WITHIN GROUP`.",
        "percentile_disc(n, 0.75) -> 10", compose=partial(_percentiles, _discrete), table_aliases=("quantile_disc",)),
    SqlAggregateFunction(
        "approx_percentile", (_VALUE, _WEIGHT, _FRACTION), None, None,
        "As `percentile_cont`, and just as exact, but rounded down for integers. A row counts `weight` times.",
        "approx_percentile(n, 0.75) -> 7", compose=_weighted, dialects=Dialects.TABLE),
)
# fmt: on
