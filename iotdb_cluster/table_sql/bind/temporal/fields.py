"""Translates EXTRACT and `date_part`."""

from __future__ import annotations

from functools import partial

from sqlglot import exp

from iotdb_cluster.common.time_units import DAY_S, DAY_US, HOUR_US, MINUTE_US, SECOND_US
from iotdb_cluster.table_sql.bind.expressions import SqlCompiler
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.bind.warnings.weekdays import SUNDAYS
from iotdb_cluster.table_sql.errors import unsupported
from iotdb_cluster.table_sql.expressions.monotonic import follows, follows_arithmetic
from iotdb_cluster.table_sql.expressions.temporal.arguments import constant_text, time_argument
from iotdb_cluster.table_sql.expressions.temporal.bins import unit_bins
from iotdb_cluster.table_sql.expressions.temporal.conversions import (
    combine,
    micros_of,
    modulo,
    scaled_decimal,
    to_instant,
    to_local,
    with_repeatable,
)
from iotdb_cluster.table_sql.expressions.temporal.intervals import interval_of, interval_parts
from iotdb_cluster.table_sql.expressions.temporal.preimages import RecurringField, Year
from iotdb_cluster.table_sql.expressions.temporal.units import MONTH_DAYS, UNIT_DAYS, UNIT_MICROS, UNIT_MONTHS, UNITS
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import (
    DATE,
    DOUBLE,
    DURATION,
    INSTANTS,
    INT64,
    INTERVAL,
    TIME_OF_DAY,
    TIMESTAMP,
    type_name,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue, bind, computed_value, constant
from iotdb_cluster.table_sql.expressions.variables import derive
from iotdb_cluster.tables.errors import semantic_error

# DuckDB's function for each field of a date, and the unit within which the field is constant.
_DATE_FIELDS = {
    **{name: (name, "year") for name in ("year", "decade", "century", "millennium")},
    **{name: (name, "month") for name in ("quarter", "month")},
    **{name: (name, "day") for name in ("week", "day", "isodow", "isoyear")},
    "dow": ("dayofweek", "day"),
    "doy": ("dayofyear", "day"),
}
_FIELD_STEPS = {"year": Year(), "quarter": RecurringField(3), "month": RecurringField(1), "day": RecurringField(0)}
_SECOND_SCALES = {"second": 6, "millisecond": 3, "microsecond": 0}
_OFFSET_FIELDS = ("timezone", "timezone_hour", "timezone_minute")
# Table sessions have IoTDB's fields, in which Sunday is 7 and each field below a second is less than 1,000.
_TABLE_NAMES = {"day_of_month": "day", "day_of_week": "isodow", "dow": "isodow", "day_of_year": "doy"}
_NANOSECOND_DIVISORS = {"ms": 10**6, "us": 10**3, "ns": 1}
_YEAR_SECONDS = 31_557_600  # 365.25 days


def extracted_field(compiler: SqlCompiler, node: exp.Extract) -> str:
    if isinstance(node.this, exp.Var):
        return node.name.lower()
    return constant_text(compiler.value(node.this), compiler.rules, "the field of EXTRACT", "hour").lower()


def extract(compiler: SqlCompiler, node: exp.Extract) -> SqlValue:
    return _field(compiler.workspace, extracted_field(compiler, node), compiler.value(node.expression), as_double=False)


def date_part(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    name, value = compiler.arguments(node)
    text = constant_text(name, compiler.rules, "the field of date_part", "hour")
    return _field(compiler.workspace, text.lower(), value, as_double=True)


def named_field(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    """Translate a call such as `hour(time)`, whose name is the field to extract."""
    (value,) = compiler.arguments(node)
    return _field(compiler.workspace, node.name.lower(), value, as_double=False)


def _field(workspace: Workspace, name: str, value: SqlValue, *, as_double: bool) -> SqlValue:
    calendar = workspace.calendar
    if name == "epoch" and value.type is DOUBLE and calendar.conventions.has_durations:  # the sum or mean of durations
        return _quotient(value, calendar.per_second)
    value = time_argument(value, workspace.rules, "EXTRACT", INTERVAL, TIME_OF_DAY, DURATION)
    if not calendar.conventions.has_decimal_fields:
        return _table_field(workspace, name, value)
    name = UNITS.get(name, name)
    if value.type is DATE and not as_double:
        if name == "epoch":
            return scaled_decimal(combine(micros_of(value, calendar), "//", SECOND_US), 0)
        if name in UNIT_MICROS:
            raise unsupported(f"EXTRACT of {name} from a date")
    if as_double and name == "epoch" and value.type is INTERVAL:
        return with_repeatable([value], _interval_seconds)
    number, scale = _unscaled_field(workspace, name, value), 6 if name == "epoch" else _SECOND_SCALES.get(name, 0)
    if not as_double:
        return _noting_weekday(workspace, name, scaled_decimal(number, scale))
    if (
        name in _SECOND_SCALES
    ):  # whole seconds and their fraction are converted separately, which affects the last digit
        sql = f"n // {SECOND_US} * {10 ** (6 - scale)} + n % {SECOND_US} / {10**scale}"
        return computed_value(bind(sql, n=number.sql), DOUBLE)
    return _noting_weekday(workspace, name, _quotient(number, 10**scale))


def _noting_weekday(workspace: Workspace, name: str, field: SqlValue) -> SqlValue:
    if name in SUNDAYS:
        workspace.warnings.sundays[field.sql] = SUNDAYS[name]
    return field


def _quotient(number: SqlValue, divisor: int) -> SqlValue:
    if number.is_constant:
        return constant(derive(lambda dividend: float(dividend) / divisor, number.known), DOUBLE)
    quotient = computed_value(Sql("CAST({} AS DOUBLE) / {}", number, divisor), DOUBLE)
    return follows_arithmetic(quotient, "/", number, constant(divisor, INT64))


def _table_field(workspace: Workspace, name: str, value: SqlValue) -> SqlValue:
    calendar = workspace.calendar
    if name == "epoch":
        if value.type in (TIMESTAMP, DURATION):
            return _quotient(value, calendar.per_second)
        return _quotient(_unscaled_field(workspace, name, value), SECOND_US)
    if value.type is DURATION and DURATION in workspace.unlisted_types and name not in _NANOSECOND_DIVISORS:
        # The listed type of a view's duration is accepted, but would be read as a time in the session's zone.
        value = with_repeatable([micros_of(value, calendar)], _days_and_time)
    if value.type is DURATION:
        raise semantic_error("EXTRACT does not take a duration, except for EPOCH: divide it, as in (t2 - t1) / 1h")
    if value.type is DATE:
        value = to_instant(value, calendar)
    if name in _NANOSECOND_DIVISORS and value.type is not INTERVAL:
        nanos = (calendar if value.type is TIMESTAMP else calendar.in_micros).nanos(value.sql)
        return computed_value(Sql("{} // {} % 1000", nanos, _NANOSECOND_DIVISORS[name]), INT64)
    name = _TABLE_NAMES.get(name) or UNITS.get(name, name)
    field = combine(_unscaled_field(workspace, name, value), "//", 10 ** _SECOND_SCALES.get(name, 0))
    return _noting_weekday(workspace, name, field)


def _days_and_time(micros: SqlValue) -> SqlValue:
    return interval_of(constant(0, INT64), combine(micros, "//", DAY_US), combine(micros, "%", DAY_US))


def _unscaled_field(workspace: Workspace, name: str, value: SqlValue) -> SqlValue:
    """Return a field as an integer. The epoch, the second and its fractions are in microseconds."""
    calendar = workspace.calendar
    if value.type is INTERVAL:
        field = with_repeatable([value], partial(_interval_field, name))
        return follows(field, value) if name == "epoch" else field  # a difference of times has no months
    if name == "epoch":
        return micros_of(value, calendar)
    if name in _OFFSET_FIELDS and value.type in INSTANTS:
        offset = utc_offset(value, calendar)
        return combine(offset, "//", SECOND_US) if name == "timezone" else _clock_field(name.partition("_")[2], offset)
    local = to_local(value, calendar)
    if name in UNIT_MICROS:
        number, unit = _clock_field(name, local if value.type is TIME_OF_DAY else modulo(local, DAY_US)), name
    elif name in _DATE_FIELDS and value.type is not TIME_OF_DAY:
        function, unit = _DATE_FIELDS[name]
        sql = Sql("{}(make_timestamp({}))", function, local)
        if name.endswith("year") and not calendar.conventions.has_year_zero:
            sql = bind("y - CAST(y <= 0 AS BIGINT)", y=sql)
        number = computed_value(sql, INT64)
        number = follows(number, local, _FIELD_STEPS[name]) if name in _FIELD_STEPS else number
    else:
        raise unsupported(f"EXTRACT of {name.upper()} from {type_name(value.type)}")
    if name in _SECOND_SCALES:
        return number
    return workspace.time_keys.record_steps(number, value, unit_bins(unit, calendar, value.sql))


def utc_offset(instant: SqlValue, calendar: Calendar) -> SqlValue:
    """Return the zone's offset at an instant, in microseconds."""
    return with_repeatable([instant], lambda time: combine(to_local(time, calendar), "-", micros_of(time, calendar)))


def _clock_field(name: str, micros: SqlValue) -> SqlValue:
    if name in _SECOND_SCALES:
        return combine(micros, "%", MINUTE_US)
    return combine(micros if name == "hour" else combine(micros, "%", HOUR_US), "//", UNIT_MICROS[name])


def _interval_field(name: str, interval: SqlValue) -> SqlValue:
    months, days, micros = interval_parts(interval)
    if name == "epoch":
        leap_time = combine(combine(months, "//", 12), "*", _YEAR_SECONDS * SECOND_US - 12 * MONTH_DAYS * DAY_US)
        whole_days = combine(combine(months, "*", MONTH_DAYS), "+", days)
        return combine(combine(combine(whole_days, "*", DAY_US), "+", micros), "+", leap_time)
    if name in UNIT_MICROS:
        return _clock_field(name, micros)
    if name in UNIT_DAYS:
        return combine(days, "//", UNIT_DAYS[name])
    if name not in UNIT_MONTHS or name == "quarter":
        raise unsupported(f"EXTRACT of {name.upper()} from an interval")
    return combine(months, "%", 12) if name == "month" else combine(months, "//", UNIT_MONTHS[name])


def _interval_seconds(interval: SqlValue) -> SqlValue:
    months, days, micros = (part.sql for part in interval_parts(interval))
    calendar_part = Sql(
        "{months} // 12 * {} + {months} % 12 * {} + {days} * 86400", months, _YEAR_SECONDS, MONTH_DAYS * DAY_S, days
    )
    return computed_value(Sql("{} / 1e6 + {}", micros, calendar_part), DOUBLE)
