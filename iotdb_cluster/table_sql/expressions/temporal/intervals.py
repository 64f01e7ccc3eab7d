"""Parses and prints intervals, and converts between an interval and its months, days and microseconds."""

from __future__ import annotations

import re
from fractions import Fraction

from iotdb_cluster.common.time_units import DAY_US, HOUR_US, MINUTE_US
from iotdb_cluster.table_sql.errors import shorten
from iotdb_cluster.table_sql.expressions.temporal.units import MONTH_DAYS, UNIT_DAYS, UNIT_MICROS, UNIT_MONTHS, UNITS
from iotdb_cluster.table_sql.expressions.tree import Sql, SqlText
from iotdb_cluster.table_sql.expressions.types import INT32, INT64, INTERVAL, Interval, fits
from iotdb_cluster.table_sql.expressions.values import SqlValue, bind, computed_value, constant
from iotdb_cluster.tables.errors import semantic_error

INTERVAL_CHARS_MAX = 256

_NUMBER = r"(?:[0-9]+\.?[0-9]*|\.[0-9]+)"
_FIELD = re.compile(
    r"(?P<sign>[-+]?)\s*(?:(?P<clock>[0-9]+:[0-5]?[0-9](?::[0-5]?[0-9])?(?:\.[0-9]+)?)(?!\S)"
    rf"|(?P<years>[0-9]+)-(?P<months>1[01]|0?[0-9])(?!\S)|(?P<number>{_NUMBER})(?![-+.:0-9])\s*(?P<unit>[a-z]*))[\s,]*"
)
_ISO_UNITS = ("year", "month", "week", "day", "hour", "minute", "second")
_ISO = re.compile("P(?=.){}{}{}{}(?:T{}{}{})?".format(*(f"(?:(-?{_NUMBER}){letter})?" for letter in "YMWDHMS")))


def checked_interval(months: int, days: int, micros: int) -> Interval:
    if not (fits(months, INT32) and fits(days, INT32) and fits(micros, INT64)):
        raise semantic_error("the interval is out of range", "22008")
    return Interval(months, days, micros)


def parse_interval(text: str, default_unit: str = "second") -> Interval:
    """Parse an interval such as '1 day 02:30', '90 min ago' or 'PT15M'. Raises CallerError."""
    amounts = _amounts(text, default_unit) if len(text) <= INTERVAL_CHARS_MAX else []
    if not amounts or len(dict(amounts)) < len(amounts):
        raise semantic_error(f"'{shorten(text)}' is not an interval: write it like '1 day 2 hours'", "22007")
    months = days = micros = 0
    for unit, amount in amounts:  # a fraction is carried into the smaller parts, except that years give whole months
        if unit in UNIT_MICROS:
            micros += _round_micros(amount * UNIT_MICROS[unit])
        elif unit in UNIT_DAYS or unit == "month":
            whole_months = int(amount) if unit == "month" else 0
            length = (amount - whole_months) * UNIT_DAYS.get(unit, MONTH_DAYS)
            months, days = months + whole_months, days + int(length)
            micros += _round_micros((length - int(length)) * DAY_US)
        else:
            months += round(amount * UNIT_MONTHS[unit])
    return checked_interval(months, days, micros)


def _round_micros(micros: Fraction) -> int:
    return int(micros) + round(micros - int(micros))


def _amounts(text: str, default_unit: str) -> list[tuple[str, Fraction]]:
    """Return the units and amounts in an interval's text, or nothing if it is invalid."""
    if iso := _ISO.fullmatch(text):
        return [(unit, Fraction(number)) for unit, number in zip(_ISO_UNITS, iso.groups(), strict=True) if number]
    text = text.lower().strip().removeprefix("@").lstrip()
    direction, text = -1 if text.endswith(" ago") else 1, text.removesuffix(" ago")
    amounts, position = list[tuple[str, Fraction]](), 0
    while match := _FIELD.match(text, position):
        sign, position = -direction if match["sign"] == "-" else direction, match.end()
        if clock := match["clock"]:
            numbers = ["0"] * (clock.count(":") == 1 and "." in clock) + [*clock.split(":"), "0"]
            amounts += [(unit, sign * Fraction(number)) for unit, number in zip(_ISO_UNITS[4:], numbers, strict=False)]
        elif match["years"]:
            amounts.append(("month", sign * Fraction(12 * int(match["years"]) + int(match["months"]))))
        else:
            following = _FIELD.match(text, position)
            implied = default_unit if following is None else "day" if following["clock"] else ""
            if (unit := UNITS.get(match["unit"] or implied)) is None or UNITS.get(match["unit"]) == "quarter":
                return []
            amounts.append((unit, sign * Fraction(match["number"])))
    return amounts if position == len(text) else []


def interval_parts(value: SqlValue) -> tuple[SqlValue, SqlValue, SqlValue]:
    """Return the months, days and microseconds of a repeatable interval."""
    if value.is_constant:
        months, days, micros = (constant(part, INT64) for part in value.constant)
        return months, days, micros
    sql = value.sql
    month_sql = Sql("year({sql}) * 12 + month({sql})", sql)
    day_sql = Sql("day({})", sql)
    micro_sql = Sql("hour({sql}) * {} + minute({sql}) * {} + microsecond({sql})", sql, HOUR_US, MINUTE_US)
    return computed_value(month_sql, INT64), computed_value(day_sql, INT64), computed_value(micro_sql, INT64)


def interval_sql(months: SqlText, days: SqlText, micros: SqlText) -> Sql:
    template = "to_months(CAST({} AS INTEGER)) + to_days(CAST({} AS INTEGER)) + to_microseconds(CAST({} AS BIGINT))"
    return Sql(template, months, days, micros)


def interval_of(months: SqlValue, days: SqlValue, micros: SqlValue) -> SqlValue:
    if not (months.is_constant and days.is_constant and micros.is_constant):
        return computed_value(interval_sql(months.sql, days.sql, micros.sql), INTERVAL)
    return constant(checked_interval(months.constant, days.constant, micros.constant), INTERVAL)


def interval_text_sql(sql: Sql) -> Sql:
    """Return SQL for an interval's text in PostgreSQL's default style, such as `1 mon -2 days +03:00:00`."""
    pieces, previous = [], "0"
    for name, unit in (("y", "year"), ("m", "mon"), ("d", "day")):
        plus = f"CASE WHEN {name} > 0 AND {previous} < 0 THEN '+' END"
        pieces.append(f"CASE WHEN {name} <> 0 THEN concat({plus}, {name}, ' {unit}', if({name} = 1, '', 's')) END")
        previous = f"if({name} = 0, {previous}, {name})"
    clock = f"concat(CASE WHEN u < 0 THEN '-' WHEN {previous} < 0 THEN '+' END, to_microseconds(abs(u)))"
    pieces.append(f"CASE WHEN u <> 0 OR {previous} = 0 THEN {clock} END")
    text = f"CASE WHEN u IS NOT NULL THEN concat_ws(' ', {', '.join(pieces)}) END"
    micros = interval_parts(SqlValue(Sql("i"), INTERVAL))[2].sql
    return bind(bind(text, y="year(i)", m="month(i)", d="day(i)", u=micros), i=sql)
