"""Checks and converts the arguments of time functions."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta, timezone

from iotdb_cluster.common.time_units import DAY_US, SECOND_US
from iotdb_cluster.table_sql.expressions.casts import coerce_to_time
from iotdb_cluster.table_sql.expressions.rules import TypeRules
from iotdb_cluster.table_sql.expressions.temporal.arithmetic import POINTS, as_double
from iotdb_cluster.table_sql.expressions.temporal.zones import zone_named
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.types import (
    AS_TIME,
    DOUBLE,
    FLOATS,
    INT16,
    INTEGERS,
    MICRO_TIMESTAMP,
    STRING,
    TIMESTAMP,
    Interval,
    Type,
    is_numeric,
    type_name,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue
from iotdb_cluster.tables.errors import semantic_error


def constant_text(value: SqlValue, rules: TypeRules, role: str, sample: str) -> str:
    """Return a constant string argument; `sample` for a parameter of a query that is only described."""
    text = rules.cast(value, STRING).constant if value.is_untyped else value.constant
    if not isinstance(text, str):
        raise semantic_error(f"{role} must be a constant string, such as '{sample}'")
    return sample if value.placeholder else text


def time_argument(value: SqlValue, rules: TypeRules, function: str, *other_types: Type) -> SqlValue:
    """Return an argument as an instant, a wall-clock time, a date or one of `other_types`."""
    if value.type in (*POINTS, *other_types):
        return value
    if not rules.conventions.has_durations:
        if value.is_untyped or value.type is None:
            return rules.cast(value, MICRO_TIMESTAMP)
    elif value.type in (*AS_TIME, None) or value.is_constant_string:
        return coerce_to_time(value, TIMESTAMP, rules.calendar)
    raise semantic_error(f"{function} needs a TIMESTAMP or DATE, not {type_name(value.type)}", "42883")


def number_argument(value: SqlValue, rules: TypeRules, function: str, kind: Type) -> SqlValue:
    """Return an argument as an INT64, or as a DOUBLE, which also accepts fractions."""
    is_fraction = value.type in FLOATS or is_numeric(value.type)
    if not (value.is_untyped or value.type in (*INTEGERS, INT16, None) or (is_fraction and kind is DOUBLE)):
        wanted = "a number" if kind is DOUBLE else "an integer"
        raise semantic_error(f"{function} needs {wanted}, not {type_name(value.type)}", "42883")
    return as_double(rules, value) if kind is DOUBLE else rules.cast(value, kind)


def zone_argument(value: SqlValue, rules: TypeRules) -> Calendar:
    """Return the calendar of the time zone that a constant string or interval gives."""
    calendar = rules.calendar
    if isinstance(offset := value.constant, Interval):
        if offset.months or offset.days or abs(offset.micros) >= DAY_US:
            raise semantic_error("the offset of a time zone must be less than a day", "22023")
        return replace(calendar, zone=timezone(timedelta(seconds=int(offset.micros / SECOND_US))))
    name = constant_text(value, rules, "a time zone", "Europe/Berlin")
    return replace(calendar, zone=zone_named(name, west_is_positive=calendar.conventions.west_is_positive))
