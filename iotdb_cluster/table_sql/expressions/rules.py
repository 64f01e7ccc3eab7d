"""The rules by which a dialect converts, compares and combines typed values."""

from __future__ import annotations

import operator
from collections.abc import Sequence
from dataclasses import replace
from datetime import date
from typing import ClassVar

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.time_units import DAY_S
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.table_sql.errors import function_advice, shorten
from iotdb_cluster.table_sql.expressions import operators
from iotdb_cluster.table_sql.expressions.arrays import cast_array
from iotdb_cluster.table_sql.expressions.calls import TableSqlFunction
from iotdb_cluster.table_sql.expressions.casts import cast
from iotdb_cluster.table_sql.expressions.conventions import TABLE_CONVENTIONS, Conventions
from iotdb_cluster.table_sql.expressions.monotonic import follows, follows_arithmetic
from iotdb_cluster.table_sql.expressions.system_access import SystemAccess
from iotdb_cluster.table_sql.expressions.temporal.preimages import month_shift, on_wall_clock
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
    ArrayType,
    Type,
    common_type,
    fits,
    type_name,
)
from iotdb_cluster.table_sql.expressions.values import (
    SqlValue,
    bind,
    computed_value,
    condition,
    constant,
    failure,
    unify,
    widen,
)
from iotdb_cluster.table_sql.expressions.variables import assume, derive
from iotdb_cluster.tables.ambiguous_dates import ambiguous_date
from iotdb_cluster.tables.errors import TableStatus, semantic_error, table_error

# What to write instead of common functions of other databases.
_EQUIVALENTS = {
    **dict.fromkeys(("strftime", "date_format"), "to_char(time, 'YYYY-MM-DD')"),
    **dict.fromkeys(("date_diff", "datediff", "age"), "(t2 - t1) / 1h, or date(t2) - date(t1)"),
    **dict.fromkeys(("date_add", "dateadd", "interval"), "time + n * INTERVAL '1 day'"),
    **dict.fromkeys(("epoch", "unix_timestamp"), "EXTRACT(EPOCH FROM time)"),
    "arg_max": "max_by",
    "arg_min": "min_by",
    "log": "ln or log10",
}
_FOLDED = {"+": operator.add, "-": operator.sub, "*": operator.mul}
_OPERANDS = (*AS_NUMBER, TIMESTAMP, None)


class TypeRules:
    """The type rules of table sessions, which other dialects override. An instance serves one translation.

    `parameter_types` has the types that were inferred for parameters, by their numbers.
    """

    conventions: ClassVar[Conventions] = TABLE_CONVENTIONS

    def __init__(self, calendar: Calendar) -> None:
        self.calendar = calendar
        self.system = SystemAccess()
        self.parameter_types: dict[int, Type] = {}

    def cast(self, value: SqlValue, target: Type) -> SqlValue:
        """Convert a value as CAST does."""
        if isinstance(value.type, ArrayType) or isinstance(target, ArrayType):
            return cast_array(value, target, self.cast, self.conventions)
        return cast(value, target, self.calendar) if isinstance(target, ClientType) else widen(value, target)

    def unify(self, values: Sequence[SqlValue], context: str) -> list[SqlValue]:
        """Convert alternatives, such as the results of a CASE, to their common type."""
        return unify(values, context)

    def comparable(self, left: SqlValue, right: SqlValue, context: str) -> tuple[SqlValue, SqlValue]:
        """Convert the sides of a comparison so that DuckDB's operators apply to them."""
        return operators.comparable(left, right, self.calendar, context)

    def compare(self, symbol: str, left: SqlValue, right: SqlValue) -> SqlValue:
        return operators.compare(symbol, left, right, self.calendar)

    def quantified(self, symbol: str, is_all: bool, value: SqlValue, column: SqlValue, relation: Sql) -> SqlValue:
        """Compare a value with ALL or ANY of the rows of a subquery."""
        return operators.quantified(symbol, is_all, value, column, relation, self.calendar)

    def condition(self, value: SqlValue, context: str) -> SqlValue:
        return condition(value, context)

    def arithmetic(self, symbol: str, left: SqlValue, right: SqlValue) -> SqlValue:
        return arithmetic(symbol, left, right, self.calendar)

    def negative(self, value: SqlValue) -> SqlValue:
        return negative(value)

    def arguments(self, _function: TableSqlFunction, values: Sequence[SqlValue], /) -> Sequence[SqlValue]:
        """Apply the implicit conversions that `TableSqlFunction.check_arguments` does not."""
        return values

    def unknown_function(self, name: str) -> CallerError:
        advice = f": use {_EQUIVALENTS[name.lower()]}" if name.lower() in _EQUIVALENTS else function_advice(name)
        return semantic_error(f"unknown function '{shorten(name)}'{advice}; see docs/table-functions.md")

    def output(self, value: SqlValue) -> SqlValue:
        """Convert a result column to the form in which it leaves DuckDB."""
        return value


# --- arithmetic on numbers, times, dates and durations ----------------------------------------------------------------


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
    first, second = (widen(replace(value, ambiguous_text=""), kind).sql for value in (left, right))
    sql = Sql("({} {} {})", first, "//" if symbol == "/" and kind not in FLOATS else symbol, second)
    result = SqlValue(sql, kind, is_repeatable=left.is_repeatable and right.is_repeatable)
    return follows_arithmetic(result, symbol, left, right)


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
    per_day = DAY_S * calendar.per_second if shift.type is DURATION else 1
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
        moved = follows(moved, time, *on_wall_clock(month_shift(months), TIMESTAMP, TIMESTAMP, calendar))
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
