"""Translates the functions that build times, dates and intervals from numbers or from the clock."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from datetime import date

from sqlglot import exp

from iotdb_cluster.common.time_units import DAY_US, HOUR_US, MINUTE_US, SECOND_US
from iotdb_cluster.table_sql.bind.expressions import SqlCompiler
from iotdb_cluster.table_sql.expressions.monotonic import follows
from iotdb_cluster.table_sql.expressions.preimages import Deviation, Linear
from iotdb_cluster.table_sql.expressions.temporal.arguments import constant_text, number_argument, time_argument
from iotdb_cluster.table_sql.expressions.temporal.arithmetic import truncate_interval
from iotdb_cluster.table_sql.expressions.temporal.bins import YEAR_2000_US
from iotdb_cluster.table_sql.expressions.temporal.conversions import (
    ZERO,
    checked_time,
    combine,
    date_of,
    instant_from,
    micros_of,
    modulo,
    time_failure,
    to_instant,
    to_local,
    with_repeatable,
)
from iotdb_cluster.table_sql.expressions.temporal.intervals import (
    interval_of,
    interval_parts,
    interval_sql,
    parse_interval,
)
from iotdb_cluster.table_sql.expressions.temporal.units import MONTH_DAYS, UNITS
from iotdb_cluster.table_sql.expressions.temporal.zones import zone_named
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import (
    DATE,
    DOUBLE,
    INSTANTS,
    INT64,
    INTEGERS,
    INTERVAL,
    LOCAL_TIMESTAMP,
    TIME_OF_DAY,
    TIMESTAMP,
    type_name,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue, bind, computed_value, constant
from iotdb_cluster.table_sql.expressions.variables import assume, derive
from iotdb_cluster.table_sql.parse.parser import named_arguments
from iotdb_cluster.tables.errors import semantic_error, syntax_error

_INTERVAL_ARGUMENTS = ("years", "months", "weeks", "days", "hours", "mins", "secs")


def statement_time(compiler: SqlCompiler, _node: exp.Anonymous) -> SqlValue:
    compiler.workspace.uses_now = True
    return constant(compiler.workspace.now, TIMESTAMP)


def current_time(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    """Translate `now()`, which is the start of the transaction if there is one."""
    workspace = compiler.workspace
    now = statement_time(compiler, node)
    start_ms = workspace.transaction_start_ms
    calendar = workspace.calendar
    return constant(derive(lambda ms: calendar.units_of(ms * 1_000), start_ms), TIMESTAMP) if start_ms else now


def local_timestamp(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    return to_local(current_time(compiler, node), compiler.workspace.calendar)


def local_time(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    return modulo(local_timestamp(compiler, node), DAY_US, TIME_OF_DAY)


def current_date(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    return date_of(local_timestamp(compiler, node))


def _seconds_as_micros(seconds: SqlValue, base: int = 0) -> SqlValue:
    """Round a DOUBLE to microseconds, relative to `base` seconds."""
    if seconds.is_constant:
        micros = derive(lambda number: (number - base) * 1e6, seconds.known)
        if assume(math.isfinite, micros):
            return checked_time(derive(lambda number: round(number) + base * SECOND_US, micros), INT64)
    return computed_value(Sql("CAST(({} - {}) * 1e6 AS BIGINT) + {}", seconds, base, base * SECOND_US), INT64)


def from_epoch(compiler: SqlCompiler, seconds: SqlValue) -> SqlValue:
    time_keys = compiler.workspace.time_keys
    if (label := time_keys.epochs.get(seconds.sql)) is not None:
        return label
    number = number_argument(seconds, compiler.rules, "to_timestamp", DOUBLE)
    micros = follows(_seconds_as_micros(number, YEAR_2000_US // SECOND_US), number, Linear(SECOND_US), Deviation(2))
    time = instant_from(micros, compiler.workspace.calendar)
    return time_keys.record_epoch_time(time, seconds, compiler.rules)


def within(number: SqlValue, low: int, high: int, name: str, calendar: Calendar) -> SqlValue:
    """Return a field of a time, failing if it is outside a range."""
    message = f"the {name} of a date or time is out of range"
    if not number.is_constant:
        sql = Sql(
            "CASE WHEN n NOT BETWEEN {} AND {} THEN {} ELSE n END", low, high, time_failure(message, calendar, "22008")
        )
        return computed_value(bind(sql, n=number.sql), INT64)
    if not low <= number.constant <= high:
        raise semantic_error(message, "22008")
    return number


def date_from_fields(year: SqlValue, month: SqlValue, day: SqlValue, calendar: Calendar) -> SqlValue:
    year, message = within(year, 1, 9_999, "year", calendar), "the month or day of a date is out of range"
    if not (year.is_constant and month.is_constant and day.is_constant):
        refusal = Sql("CASE WHEN y + m + d IS NOT NULL THEN {} END", time_failure(message, calendar, "22008"))
        sql = bind(Sql("coalesce(TRY(make_date(y, m, d)), {})", refusal), y=year.sql, m=month.sql, d=day.sql)
        return computed_value(sql, DATE)
    try:
        return constant(date(year.constant, month.constant, day.constant), DATE)
    except ValueError, OverflowError:
        raise semantic_error(message, "22008") from None


def clock_from_fields(hour: SqlValue, minute: SqlValue, micros: SqlValue, calendar: Calendar) -> SqlValue:
    hour, minute = within(hour, 0, 23, "hour", calendar), within(minute, 0, 59, "minute", calendar)
    return _elapsed(hour, minute, within(micros, 0, MINUTE_US - 1, "second", calendar))


def _elapsed(hours: SqlValue, minutes: SqlValue, micros: SqlValue) -> SqlValue:
    return combine(combine(combine(hours, "*", HOUR_US), "+", combine(minutes, "*", MINUTE_US)), "+", micros)


def _fields(compiler: SqlCompiler, node: exp.Anonymous, *names: str) -> list[SqlValue]:
    """Translate the arguments of a call in the order of their names. Only the last ones may be left out."""
    given = named_arguments(node, names)
    if missing := [name for name in names[: len(given)] if name not in given]:
        raise semantic_error(f"{node.name} needs the argument {missing[0]}", "42883")
    return [compiler.value(given[name]) for name in names[: len(given)]]


def make_date(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    year, month, day = (
        number_argument(value, compiler.rules, "make_date", INT64)
        for value in _fields(compiler, node, "year", "month", "day")
    )
    return date_from_fields(year, month, day, compiler.workspace.calendar)


def make_timestamp(compiler: SqlCompiler, node: exp.Anonymous, *, as_instant: bool = False) -> SqlValue:
    rules, name, calendar = compiler.rules, node.name.lower(), compiler.workspace.calendar
    values = _fields(compiler, node, "year", "month", "mday", "hour", "min", "sec", "timezone")
    year, month, day, hour, minute = (number_argument(value, rules, name, INT64) for value in values[:5])
    clock = clock_from_fields(
        hour, minute, _seconds_as_micros(number_argument(values[5], rules, name, DOUBLE)), calendar
    )
    local = combine(micros_of(date_from_fields(year, month, day, calendar), calendar), "+", clock, LOCAL_TIMESTAMP)
    if len(values) == 7:  # unlike in AT TIME ZONE, a bare offset has the ISO sign
        zone = constant_text(values[6], rules, "a time zone", "Europe/Berlin")
        calendar = replace(calendar, zone=zone_named(zone, west_is_positive=zone[:1].isalpha()))
    return to_instant(local, calendar) if as_instant else local


def make_interval(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    given = named_arguments(node, _INTERVAL_ARGUMENTS)
    years, months, weeks, days, hours, minutes, seconds = (
        number_argument(
            compiler.value(given[name]), compiler.rules, "make_interval", DOUBLE if name == "secs" else INT64
        )
        if name in given
        else ZERO
        for name in _INTERVAL_ARGUMENTS
    )
    return interval_of(
        combine(combine(years, "*", 12), "+", months),
        combine(combine(weeks, "*", 7), "+", days),
        _elapsed(hours, minutes, _seconds_as_micros(seconds)),
    )


def interval_literal(compiler: SqlCompiler, node: exp.Interval) -> SqlValue:
    """Translate `INTERVAL '90 minutes'`, `INTERVAL '90' MINUTE` or `INTERVAL 90 MINUTE`."""
    value, unit = compiler.value(node.this), UNITS[node.text("unit").lower() or "second"]
    if not isinstance(value.constant, str) and (value.type not in INTEGERS or not node.args.get("unit")):
        raise syntax_error("write an interval like INTERVAL '90 minutes' or INTERVAL 90 MINUTE")
    interval = constant(parse_interval(str(value.constant), unit), INTERVAL)
    return interval if unit == "second" else truncate_interval(interval, unit)


def age(compiler: SqlCompiler, node: exp.Anonymous, values: Sequence[SqlValue]) -> SqlValue:
    """Translate `age`, the difference of two wall-clock times in months, days and time."""
    calendar = compiler.workspace.calendar
    times = [time_argument(value, compiler.rules, "age") for value in values]
    if len(times) == 1:
        times.insert(0, current_date(compiler, node))
    kinds = {time.type for time in times}
    convert = to_local if LOCAL_TIMESTAMP in kinds and kinds.isdisjoint(INSTANTS) else to_instant

    def build(end: SqlValue, start: SqlValue) -> SqlValue:
        first, second = (Sql("make_timestamp({})", to_local(time, calendar)) for time in (end, start))
        is_negative = Sql("{} < {}", micros_of(end, calendar), micros_of(start, calendar))
        # The time since the start of the month borrows the length of the earlier month.
        rest = "(epoch_us(b) - epoch_us(date_trunc('month', b)) - epoch_us(a) + epoch_us(date_trunc('month', a)))"
        borrow = f"CAST({rest} < 0 AS BIGINT)"
        micros = f"({rest} + {borrow} * day(last_day(a)) * {DAY_US})"
        months = f"s * (date_diff('month', a, b) - {borrow})"
        sql = interval_sql(months, f"s * ({micros} // {DAY_US})", f"s * ({micros} % {DAY_US})")
        earlier = Sql("if({}, {}, {})", is_negative, first, second)
        later = Sql("if({}, {}, {})", is_negative, second, first)
        return computed_value(bind(sql, a=earlier, b=later, s=Sql("if({}, -1, 1)", is_negative)), INTERVAL)

    return with_repeatable([convert(time, calendar) for time in times], build)


def justify(
    compiler: SqlCompiler, node: exp.Anonymous, *, carries_hours: bool = True, carries_days: bool = True
) -> SqlValue:
    """Translate `justify_hours`, `justify_days` and `justify_interval`, which carry into the larger parts."""
    name, (value,) = node.name.lower(), compiler.arguments(node)
    if value.type not in (INTERVAL, None) and not value.is_untyped:
        raise semantic_error(f"{name} needs an interval, not {type_name(value.type)}", "42883")

    def build(interval: SqlValue) -> SqlValue:
        months, days, micros = interval_parts(interval)
        if carries_days:
            days = combine(combine(months, "*", MONTH_DAYS), "+", days)
        if carries_hours:
            total = combine(combine(days, "*", DAY_US), "+", micros)
            days, micros = combine(total, "//", DAY_US), combine(total, "%", DAY_US)
        if carries_days:
            months, days = combine(days, "//", MONTH_DAYS), combine(days, "%", MONTH_DAYS)
        return interval_of(months, days, micros)

    return with_repeatable([compiler.rules.cast(value, INTERVAL)], build)
