"""Arithmetic on times, dates and intervals, by PostgreSQL's rules."""

from __future__ import annotations

import math
import operator
from collections.abc import Callable
from decimal import Decimal

import numpy as np

from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.time_units import DAY_S, DAY_US
from iotdb_cluster.table_sql.expressions.monotonic import follows
from iotdb_cluster.table_sql.expressions.preimages import Linear, Step
from iotdb_cluster.table_sql.expressions.rules import TypeRules
from iotdb_cluster.table_sql.expressions.temporal.bins import shift_months
from iotdb_cluster.table_sql.expressions.temporal.conversions import (
    ZERO,
    combine,
    date_of,
    duration_from,
    micros_of,
    modulo,
    time_failure,
    to_instant,
    to_local,
    with_repeatable,
)
from iotdb_cluster.table_sql.expressions.temporal.intervals import (
    checked_interval,
    interval_of,
    interval_parts,
    interval_sql,
)
from iotdb_cluster.table_sql.expressions.temporal.preimages import month_shift, on_wall_clock
from iotdb_cluster.table_sql.expressions.temporal.units import MONTH_DAYS, UNIT_MICROS, UNIT_MONTHS
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import (
    DATE,
    DOUBLE,
    INSTANTS,
    INT16,
    INT32,
    INTERVAL,
    LOCAL_TIMESTAMP,
    MICRO_TIMESTAMP,
    NUMBERS,
    TIME_OF_DAY,
    TIMESTAMP,
    Interval,
    is_numeric,
    type_name,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue, bind, computed_value, constant, widen
from iotdb_cluster.table_sql.expressions.variables import assume, derive
from iotdb_cluster.tables.errors import semantic_error

POINTS = (*INSTANTS, LOCAL_TIMESTAMP, DATE)
TEMPORAL_TYPES = (*POINTS, INTERVAL, TIME_OF_DAY)
FOLDED_MONTHS_MAX = 120_000
_DAY_COUNTS = (INT16, INT32)


def time_arithmetic(rules: TypeRules, symbol: str, left: SqlValue, right: SqlValue) -> SqlValue:
    """Translate an operator of which at least one operand has a temporal type. Raises CallerError."""
    left, right = _typed(rules, symbol, left, right), _typed(rules, symbol, right, left)
    result = _apply(rules, symbol, left, right)
    if result is None and symbol in "+*":
        result = _apply(rules, symbol, right, left)
    if result is None:
        raise semantic_error(f"cannot apply {symbol} to {type_name(left.type)} and {type_name(right.type)}", "42883")
    return result


def _typed(rules: TypeRules, symbol: str, value: SqlValue, other: SqlValue) -> SqlValue:
    """Give a quoted literal, a parameter or NULL the type that the operator implies."""
    if not value.is_untyped and value.type is not None:
        return value
    if symbol == "+" and other.type is DATE:
        raise semantic_error("the value that is added to a date needs a type: cast it to integer or interval", "42725")
    same = MICRO_TIMESTAMP if other.type is TIMESTAMP else other.type
    return rules.cast(value, INTERVAL if symbol == "+" else same if symbol == "-" else DOUBLE)


def _apply(rules: TypeRules, symbol: str, left: SqlValue, right: SqlValue) -> SqlValue | None:
    calendar = rules.calendar
    if symbol not in "+-":
        is_factor = right.type in (*NUMBERS, INT16) or is_numeric(right.type)
        if left.type is not INTERVAL or not is_factor or symbol not in "*/":
            return None
        return scale_interval(left, symbol, as_double(rules, right), calendar)
    if left.type in TEMPORAL_TYPES and right.type is INTERVAL:
        return add_interval(left, right if symbol == "+" else negate_interval(right), calendar)
    if left.type is DATE and right.type in _DAY_COUNTS:
        return date_of(combine(micros_of(left, calendar), symbol, combine(right, "*", DAY_US)))
    if left.type in POINTS and right.type is TIME_OF_DAY:
        return add_interval(left, interval_of(ZERO, ZERO, combine(ZERO, symbol, right)), calendar)
    if symbol == "-" and ({left.type, right.type} <= {*POINTS} or left.type is right.type is TIME_OF_DAY):
        return _difference(left, right, calendar)
    return None


def as_double(rules: TypeRules, number: SqlValue) -> SqlValue:
    if assume(isinstance, number.known, int | Decimal):
        return constant(derive(float, number.known), DOUBLE)
    return rules.cast(number, DOUBLE)


def _difference(left: SqlValue, right: SqlValue, calendar: Calendar) -> SqlValue:
    if left.type in INSTANTS or right.type in INSTANTS:
        left, right = to_instant(left, calendar), to_instant(right, calendar)
    micros = combine(micros_of(left, calendar), "-", micros_of(right, calendar))
    if left.type is right.type is DATE:
        return widen(combine(micros, "//", DAY_US), INT32)
    if calendar.conventions.has_durations:
        return duration_from(micros, calendar)
    if left.type is TIME_OF_DAY:
        return interval_of(ZERO, ZERO, micros)
    length = with_repeatable([micros], lambda n: interval_of(ZERO, combine(n, "//", DAY_US), combine(n, "%", DAY_US)))
    return follows(length, micros)


def negate_interval(value: SqlValue) -> SqlValue:
    if not value.is_constant:
        return computed_value(Sql("- {}", value), INTERVAL)
    return constant(checked_interval(*(-part for part in value.constant)), INTERVAL)


def add_interval(value: SqlValue, interval: SqlValue, calendar: Calendar) -> SqlValue:
    """Add an interval's months, then its days, both on the wall clock, and then its elapsed time."""
    if value.type is INTERVAL:
        if not (value.is_constant and interval.is_constant):
            return computed_value(Sql("{} + {}", value, interval), INTERVAL)
        return constant(checked_interval(*map(operator.add, value.constant, interval.constant)), INTERVAL)

    def build(start: SqlValue, length: SqlValue) -> SqlValue:
        months, days, micros = interval_parts(length)
        if start.type is TIME_OF_DAY:
            return modulo(combine(start, "+", micros), DAY_US, TIME_OF_DAY)
        if start.type not in INSTANTS:
            return combine(
                _add_days(_add_months(to_local(start, calendar), months), days), "+", micros, LOCAL_TIMESTAMP
            )
        moved = _on_wall_clock(start, _add_months, month_shift, months, calendar)
        moved = _on_wall_clock(moved, _add_days, lambda count: Linear(1, count * DAY_US), days, calendar)
        if calendar.conventions.computes_in_micros:
            return combine(micros_of(moved, calendar), "+", micros, MICRO_TIMESTAMP)
        return combine(moved, "+", duration_from(micros, calendar), TIMESTAMP)

    return with_repeatable([value, interval], build) if not interval.is_constant else build(value, interval)


def _add_days(local: SqlValue, days: SqlValue) -> SqlValue:
    return combine(local, "+", combine(days, "*", DAY_US), LOCAL_TIMESTAMP)


def _add_months(local: SqlValue, months: SqlValue) -> SqlValue:
    if months.constant == 0:
        return local
    is_constant = local.is_constant and months.is_constant
    is_short = is_constant and abs(months.constant) <= FOLDED_MONTHS_MAX
    if is_short and assume(lambda time: abs(time) < INT64_MAX // 2, local.known):
        counts = np.array([months.constant])
        return constant(derive(lambda time: int(shift_months(time, counts)[0]), local.known), LOCAL_TIMESTAMP)
    sql = Sql("epoch_us(make_timestamp({}) + to_months(CAST({} AS INTEGER)))", local, months)
    moved = computed_value(sql, LOCAL_TIMESTAMP)
    return follows(moved, local, month_shift(months.constant)) if months.is_constant else moved


def _on_wall_clock(
    instant: SqlValue,
    add: Callable[[SqlValue, SqlValue], SqlValue],
    step_of: Callable[[int], Step],
    amount: SqlValue,
    calendar: Calendar,
) -> SqlValue:
    """Move an instant on the wall clock. An amount of 0 must not convert it, because its local time may occur twice."""

    def build(start: SqlValue, count: SqlValue) -> SqlValue:
        moved = to_instant(add(to_local(start, calendar), count), calendar)
        if calendar.conventions.computes_in_micros:
            start = micros_of(start, calendar)
        elif calendar.precision == "ns":
            moved = combine(moved, "+", modulo(start, 1_000), TIMESTAMP)
        if count.is_constant:
            return moved
        return computed_value(Sql("CASE WHEN {} = 0 THEN {} ELSE {} END", count, start, moved), moved.type)

    if amount.constant == 0:
        return instant
    result = with_repeatable([instant, amount], build)
    if not amount.is_constant:
        return result
    return follows(result, instant, *on_wall_clock(step_of(amount.constant), instant.type, result.type, calendar))


def scale_interval(interval: SqlValue, symbol: str, factor: SqlValue, calendar: Calendar) -> SqlValue:
    """Multiply or divide an interval by a DOUBLE. Fractions of months become days, and those of days become time."""
    if interval.is_constant and factor.is_constant and (factor.constant or symbol == "*"):
        scaled = [part * factor.constant if symbol == "*" else part / factor.constant for part in interval.constant]
        if not all(map(math.isfinite, scaled)):
            raise semantic_error("the interval is out of range", "22008")
        return constant(_carry_fractions(*scaled), INTERVAL)

    def build(length: SqlValue, number: SqlValue) -> SqlValue:
        months, days, micros = (Sql("{} {} {}", part, symbol, number) for part in interval_parts(length))
        if length.is_constant and not any(length.constant[:2]):
            sql = Sql("to_microseconds(CAST({} AS BIGINT))", micros)
        else:
            extra = f"(CAST((m - trunc(m)) * {MONTH_DAYS} * 1e6 AS BIGINT) / 1e6)"
            seconds = f"(CAST((d - trunc(d) + {extra} - trunc({extra})) * 86400 * 1e6 AS BIGINT) / 1e6)"
            whole = f"trunc(d) + trunc({extra}) + trunc({seconds} / 86400)"
            sql = bind(interval_sql("trunc(m)", whole, f"u + {seconds} % 86400 * 1e6"), m=months, d=days, u=micros)
        if symbol == "/" and not number.constant:
            refusal = time_failure("division by zero", calendar, "22012")
            template = "CASE WHEN {number} = 0 AND {length} IS NOT NULL THEN {refusal} ELSE {sql} END"
            sql = Sql(template, number, length, refusal, sql)
        return computed_value(sql, INTERVAL)

    return with_repeatable([interval, factor], build)


def _carry_fractions(months: float, days: float, micros: float) -> Interval:
    extra = round((months - int(months)) * MONTH_DAYS * 1e6) / 1e6
    seconds = round((days - int(days) + extra - int(extra)) * DAY_S * 1e6) / 1e6
    whole = int(days) + int(extra) + int(seconds / DAY_S)
    return checked_interval(int(months), whole, round(micros + math.fmod(seconds, DAY_S) * 1e6))


def truncate_interval(interval: SqlValue, unit: str) -> SqlValue:
    """Drop the parts of an interval that are smaller than a unit."""

    def multiple(number: SqlValue, step: int) -> SqlValue:
        return combine(combine(number, "//", step), "*", step)

    def build(length: SqlValue) -> SqlValue:
        months, days, micros = interval_parts(length)
        if unit in UNIT_MONTHS:
            return interval_of(multiple(months, UNIT_MONTHS[unit]), ZERO, ZERO)
        return interval_of(months, days, multiple(micros, UNIT_MICROS[unit]) if unit in UNIT_MICROS else ZERO)

    return with_repeatable([interval], build)
