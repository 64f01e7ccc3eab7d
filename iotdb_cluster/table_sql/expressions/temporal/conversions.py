"""The steps of which time expressions are composed. Each folds constants, so that time bounds can be pushed down."""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import date
from decimal import Decimal
from fractions import Fraction

from iotdb_cluster.common.time_units import DAY_US
from iotdb_cluster.table_sql.expressions.monotonic import follows, follows_arithmetic
from iotdb_cluster.table_sql.expressions.preimages import Floor, Linear
from iotdb_cluster.table_sql.expressions.temporal.intervals import interval_parts
from iotdb_cluster.table_sql.expressions.temporal.preimages import conversion, to_micros, to_units
from iotdb_cluster.table_sql.expressions.temporal.units import MONTH_DAYS
from iotdb_cluster.table_sql.expressions.temporal.zones import fixed_offset, offset_at
from iotdb_cluster.table_sql.expressions.times import Calendar, floor_div, floor_mod
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import (
    DATE,
    DURATION,
    INSTANTS,
    INT64,
    INTERVAL,
    LOCAL_TIMESTAMP,
    MICRO_TIMESTAMP,
    SQL_TYPES,
    TIMESTAMP,
    DecimalType,
    Type,
    fits,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue, bind, computed_value, constant, failure
from iotdb_cluster.table_sql.expressions.variables import Late, assume, derive
from iotdb_cluster.tables.errors import semantic_error

EPOCH_DAY = date(1970, 1, 1)
ZERO = constant(0, INT64)


def _divide(dividend: int, divisor: int) -> int:
    return int(Fraction(dividend, divisor))


_INTEGER_OPERATORS: dict[str, Callable[[int, int], int]] = {
    "+": operator.add,
    "-": operator.sub,
    "*": operator.mul,
    "//": _divide,
    "%": lambda dividend, divisor: dividend - divisor * _divide(dividend, divisor),
}


def checked_time(number: Late[int], kind: Type) -> SqlValue:
    if not assume(fits, number, INT64):
        raise semantic_error("the time or interval is out of range", "22008")
    return constant(number, kind)


def combine(left: SqlValue, symbol: str, right: SqlValue | int, kind: Type = INT64) -> SqlValue:
    """Apply an operator to 64-bit integers. Division truncates towards zero."""
    right = constant(right, INT64) if isinstance(right, int) else right
    if left.is_constant and right.is_constant:
        return checked_time(derive(_INTEGER_OPERATORS[symbol], left.known, right.known), kind)
    if symbol != "%" and right.known == (0 if symbol in "+-" else 1):
        return SqlValue(left.sql, kind, is_repeatable=left.is_repeatable)
    result = SqlValue(
        Sql("({} {} {})", left, symbol, right), kind, is_repeatable=left.is_column and right.is_repeatable
    )
    return follows_arithmetic(result, symbol[0], left, right)


def modulo(value: SqlValue, divisor: int, kind: Type = INT64) -> SqlValue:
    """Return the non-negative remainder of a division."""
    if value.is_constant:
        return constant(derive(operator.mod, value.known, divisor), kind)
    return SqlValue(floor_mod(value.sql, divisor), kind)


def with_repeatable(values: Sequence[SqlValue], build: Callable[..., SqlValue]) -> SqlValue:
    """Return `build(*values)`, which may use each value several times."""
    if all(value.is_constant or value.is_column for value in values):
        return replace(result := build(*values), is_repeatable=result.is_constant)
    operands = {f"q{index}": value.sql for index, value in enumerate(values) if not value.is_constant}
    result = build(
        *(
            value if value.is_constant else SqlValue(Sql("q{}", index), value.type, is_repeatable=True)
            for index, value in enumerate(values)
        )
    )
    return computed_value(bind(result.sql, **operands), result.type)


def micros_of(value: SqlValue, calendar: Calendar) -> SqlValue:
    """Return the microseconds since 1970 of a time or date, or the length of a duration or interval."""
    if value.type is DATE:
        if value.is_constant:
            return constant(derive(lambda day: (day - EPOCH_DAY).days * DAY_US, value.known), INT64)
        return follows(computed_value(Sql("epoch_us({})", value), INT64), value)
    if value.type is INTERVAL:
        return with_repeatable([value], _interval_length)
    if value.type not in (TIMESTAMP, DURATION) or calendar.precision == "us":
        return replace(value, type=INT64)
    if value.is_constant:
        return checked_time(derive(calendar.micros_of, value.known), INT64)
    return follows(computed_value(calendar.to_micros(value.sql), INT64), value, *to_micros(calendar), Floor())


def _interval_length(value: SqlValue) -> SqlValue:
    months, days, micros = interval_parts(value)
    return combine(combine(combine(combine(months, "*", MONTH_DAYS), "+", days), "*", DAY_US), "+", micros)


def duration_from(micros: SqlValue, calendar: Calendar) -> SqlValue:
    """Convert a length in microseconds to the cluster's unit, truncating it as a duration literal is."""
    if calendar.precision == "ms":
        return combine(micros, "//", 1_000, DURATION)
    return combine(micros, "*", calendar.units_of(1), DURATION)


def instant_from(micros: SqlValue, calendar: Calendar) -> SqlValue:
    """Return the instant at a number of microseconds since 1970. Table sessions round it down to the cluster's unit."""
    if calendar.conventions.computes_in_micros:
        return replace(micros, type=MICRO_TIMESTAMP, is_column=False)
    if micros.is_constant:
        return checked_time(derive(calendar.units_of, micros.known), TIMESTAMP)
    sql = floor_div(micros.sql, 1_000) if calendar.precision == "ms" else calendar.from_micros(micros.sql)
    return follows(computed_value(sql, TIMESTAMP), micros, *to_units(calendar))


def to_local(value: SqlValue, calendar: Calendar) -> SqlValue:
    """Return the wall-clock time of an instant, the midnight of a date, or a wall-clock time unchanged."""
    micros = micros_of(value, calendar)
    offset = fixed_offset(calendar.zone) if value.type in INSTANTS else 0
    if offset is None and not micros.is_constant:
        local = computed_value(Sql("epoch_us({})", calendar.in_micros.local(micros.sql)), LOCAL_TIMESTAMP)
        return follows(local, micros, *conversion(MICRO_TIMESTAMP, LOCAL_TIMESTAMP, calendar))
    return combine(
        micros, "+", assume(offset_at, calendar.zone, micros.known) if offset is None else offset, LOCAL_TIMESTAMP
    )


def to_instant(value: SqlValue, calendar: Calendar) -> SqlValue:
    """Return the instant of a wall-clock time or of a date's midnight, or an instant unchanged."""
    if value.type in INSTANTS:
        return value
    local = micros_of(value, calendar)
    if local.is_constant:
        return instant_from(checked_time(derive(calendar.instant_of, local.known), INT64), calendar)
    micros = computed_value(calendar.in_micros.instant(Sql("make_timestamp({})", local)), INT64)
    return instant_from(follows(micros, local, *conversion(LOCAL_TIMESTAMP, MICRO_TIMESTAMP, calendar)), calendar)


def date_of(local: SqlValue) -> SqlValue:
    if local.is_constant:
        ordinal = derive(lambda micros: EPOCH_DAY.toordinal() + micros // DAY_US, local.known)
        if not assume(lambda day: 1 <= day <= date.max.toordinal(), ordinal):
            raise semantic_error("the resulting DATE is outside the years 1 to 9999")
        return constant(derive(date.fromordinal, ordinal), DATE)
    return follows(computed_value(Sql("CAST(make_timestamp({}) AS DATE)", local), DATE), local, Floor(DAY_US))


def scaled_decimal(number: SqlValue, scale: int) -> SqlValue:
    """Return an integer divided by 10 to the power of `scale`, as an exact decimal number."""
    kind = DecimalType(scale)
    if number.is_constant:
        return constant(derive(lambda digits: Decimal(digits).scaleb(-scale), number.known), kind)
    sql = Sql("CAST({} AS DECIMAL(19, 0)) * {}", number, f"{Decimal(1).scaleb(-scale):f}") if scale else number.sql
    decimal = computed_value(Sql("CAST({} AS {})", sql, SQL_TYPES[kind]), kind)
    return follows(decimal, number, Linear(Fraction(1, 10**scale)))


def time_failure(message: str, calendar: Calendar, sqlstate: str, shown: str = "") -> Sql:
    return failure(message, shown, calendar.conventions.sqlstate(sqlstate))
