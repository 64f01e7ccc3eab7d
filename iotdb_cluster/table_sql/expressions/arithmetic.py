"""The types and the SQL of arithmetic on numbers, times, dates and durations."""

from __future__ import annotations

import operator
from dataclasses import replace
from datetime import date

from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import (
    AS_DURATION,
    AS_NUMBER,
    DATE,
    DURATION,
    FLOATS,
    INT32,
    INT64,
    INTEGERS,
    NUMBERS,
    TIMESTAMP,
    Type,
    common_type,
    fits,
    type_name,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue, bind, computed_value, constant, failure, widen
from iotdb_cluster.table_sql.expressions.variables import assume, derive
from iotdb_cluster.tables.ambiguous_dates import ambiguous_date
from iotdb_cluster.tables.errors import TableStatus, semantic_error, table_error

_FOLDED = {"+": operator.add, "-": operator.sub, "*": operator.mul}
_OPERANDS = (*AS_NUMBER, TIMESTAMP, None)


def arithmetic(symbol: str, left: SqlValue, right: SqlValue, calendar: Calendar) -> SqlValue:
    """Translate a binary arithmetic operation, folding integer constants and checking them for overflow."""
    if symbol == "+" and (left.months or right.type is DATE):
        left, right = right, left
    if left.type is DATE and symbol in "+-" and right.type in (*AS_DURATION, None):
        return _shift_date(symbol, left, right, calendar)
    if left.months or right.months:
        return _with_months(symbol, left, right, calendar)
    for value, other in ((left, right), (right, left)):
        contradicts = other.type in NUMBERS if value.type is TIMESTAMP else other.type is DURATION and symbol in "+-"
        if value.ambiguous_text and contradicts:
            raise ambiguous_date(value.ambiguous_text)
    kind = _result_type(symbol, left.type, right.type)
    if kind not in FLOATS and symbol in _FOLDED and left.is_constant and right.is_constant:
        number = derive(_FOLDED[symbol], left.known, right.known)
        if not assume(fits, number, kind):
            message = f"{left.constant} {symbol} {right.constant} overflows {type_name(kind)}"
            raise table_error(TableStatus.NUMERIC_OVERFLOW, message)
        return constant(number, kind)
    symbol = "//" if symbol == "/" and kind not in FLOATS else symbol
    first, second = (widen(replace(value, ambiguous_text=""), kind).sql for value in (left, right))
    return SqlValue(
        Sql("({} {} {})", first, symbol, second), kind, is_repeatable=left.is_repeatable and right.is_repeatable
    )


def _result_type(symbol: str, left: Type, right: Type) -> Type:
    if left not in _OPERANDS or right not in _OPERANDS:
        raise semantic_error(f"cannot apply {symbol} to {type_name(left)} and {type_name(right)}")
    if left in FLOATS or right in FLOATS or {left, right} <= {*INTEGERS, None}:
        return common_type((left, right), symbol) or INT32
    if left is TIMESTAMP and right is TIMESTAMP:
        return DURATION if symbol == "-" else INT64
    if left is TIMESTAMP and symbol in "+-":
        return TIMESTAMP
    if right is TIMESTAMP:
        return right if symbol == "+" else DURATION if symbol == "-" else INT64
    # An integer plus a duration stays an integer, because it may be a time. A ratio of durations is a number.
    is_duration = {
        "*": (left is DURATION) != (right is DURATION),
        "/": left is DURATION and right is not DURATION,
        "%": DURATION in (left, right),
    }.get(symbol, left is DURATION)
    return DURATION if is_duration else INT64


def _shift_date(symbol: str, day: SqlValue, shift: SqlValue, calendar: Calendar) -> SqlValue:
    """Add or subtract a number of days, or a duration of whole months and days."""
    per_day = 86_400 * calendar.per_second if shift.type is DURATION else 1
    if day.is_constant and shift.is_constant and not shift.months and not shift.constant % per_day:
        ordinal = _FOLDED[symbol](day.constant.toordinal(), shift.constant // per_day)
        if 1 <= ordinal <= date.max.toordinal():
            return constant(date.fromordinal(ordinal), DATE)
    start = Sql("CAST({} {} to_months({}) AS DATE)", day, symbol, shift.months) if shift.months else day.sql
    fraction = failure("a DATE can only move by whole days: use CAST(... AS TIMESTAMP)")
    days = Sql("CASE WHEN n % {per_day} <> 0 THEN {} ELSE CAST(n // {per_day} AS INTEGER) END", per_day, fraction)
    moved = bind(Sql("CASE WHEN d IS NOT NULL THEN d {} {} END", symbol, days), d=start, n=widen(shift, INT64).sql)
    outside = failure("the resulting DATE is outside the years 1 to 9999")
    checked = Sql("CASE WHEN d NOT BETWEEN DATE '0001-01-01' AND DATE '9999-12-31' THEN {} ELSE d END", outside)
    return computed_value(bind(checked, d=moved), DATE)


def _with_months(symbol: str, time: SqlValue, duration: SqlValue, calendar: Calendar) -> SqlValue:
    if symbol not in "+-" or time.type not in (TIMESTAMP, *INTEGERS, None):
        raise semantic_error("a duration in months or years can only be added to or subtracted from a time or date")
    months = duration.months if symbol == "+" else -duration.months
    time = widen(time, TIMESTAMP)
    timestamp = derive(calendar.add_months, time.known, months) if time.is_constant else None
    if assume(operator.is_not, timestamp, None):
        moved = constant(timestamp, TIMESTAMP)
    else:
        moved = computed_value(calendar.add_months_sql(time.sql, months), TIMESTAMP)
    return arithmetic(symbol, moved, replace(duration, months=0), calendar)


def negative(value: SqlValue) -> SqlValue:
    if value.type not in _OPERANDS:
        raise semantic_error(f"cannot apply - to {type_name(value.type)}")
    if value.type is TIMESTAMP and value.ambiguous_text:
        raise ambiguous_date(value.ambiguous_text)
    kind = value.type or INT32
    if value.is_constant:
        number = derive(operator.neg, value.known)
        if kind in FLOATS or assume(fits, number, kind):
            return constant(number, kind)
    minus = "-" if kind in FLOATS else "0 - "  # DuckDB's negation widens the least integer if it is a constant
    return SqlValue(Sql("({}{})", minus, widen(value, kind)), kind, is_repeatable=value.is_repeatable)
