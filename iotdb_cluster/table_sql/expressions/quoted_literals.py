"""Gives a string constant in a table session the type of the values beside it, as in `flow > '2.5'`."""

from __future__ import annotations

import math
import re
from dataclasses import replace
from datetime import UTC

from iotdb_cluster.table_sql.expressions.casts import DECIMAL_TEXT, coerce_to_time
from iotdb_cluster.table_sql.expressions.temporal.intervals import parse_interval
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.types import (
    BOOLEAN,
    DATE,
    DOUBLE,
    DURATION,
    INT32,
    INT64,
    INTERVAL,
    LOCAL_TIMESTAMP,
    NUMBERS,
    TIMESTAMP,
    Type,
    client_type,
    fits,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue, constant

_DATE = re.compile(r"[0-9]{4}[-/.][0-9]+[-/.][0-9]+")
_OFFSET = re.compile(r":[0-9.]+\s*[-+Zz]")


def starts_with_date(text: str) -> bool:
    return _DATE.match(text) is not None


def is_wall_clock_time(text: str) -> bool:
    """Return whether a string is a date, or a date and time without an offset."""
    return starts_with_date(text) and not _OFFSET.search(text)


def typed_beside(value: SqlValue, other: Type, calendar: Calendar) -> SqlValue:
    """Convert a string constant so that it combines with the type `other`. Return any other value unchanged."""
    if not value.is_constant_string or other is None:
        return value
    if other in (TIMESTAMP, DATE):
        return coerce_to_time(value, client_type(other), calendar)
    text = value.constant
    # A bare number is not an interval: it could mean seconds, the timestamp unit or a date.
    if other in (DURATION, INTERVAL) and re.search("[a-zA-Z:]", text):
        return constant(parse_interval(text), INTERVAL)
    if other is LOCAL_TIMESTAMP and is_wall_clock_time(text):  # the session's zone may skip this time
        return constant(Calendar(UTC, "us").parse(text), LOCAL_TIMESTAMP)
    if other is BOOLEAN and text.lower() in ("true", "false"):
        return constant(text.lower() == "true", BOOLEAN)
    return _number(text) if other in NUMBERS and re.fullmatch(DECIMAL_TEXT, text) else value


def _number(text: str) -> SqlValue:
    if re.fullmatch(" *[-+]?[0-9]{1,19} *", text) and fits(integer := int(text), INT64):
        return constant(integer, INT32 if fits(integer, INT32) else INT64)
    number = constant(float(text), DOUBLE)
    # Comparisons assume that no known constant is NaN.
    return replace(number, known=None) if math.isnan(number.constant) else number
