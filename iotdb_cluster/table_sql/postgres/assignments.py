"""Converts single values of PostgreSQL types for the columns of a table. See `column_input` for whole arrays.

Types are given by their names in pg_type. The rules are those of PostgreSQL's assignment casts, except that a value is
refused where PostgreSQL would drop its fraction or its time of day. Floats are rounded to the nearest float, and
timestamps are truncated to the cluster's precision. An explicit cast rounds and truncates as in PostgreSQL.
"""

from __future__ import annotations

import math
import re
import struct
from datetime import date, timedelta, tzinfo
from decimal import ROUND_HALF_EVEN, ROUND_HALF_UP, Decimal
from typing import NamedTuple

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.postgres.types import COLUMN_TYPES, TYPES_BY_NAME
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.time_units import DAY_NS
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.table_sql.errors import shorten
from iotdb_cluster.table_sql.expressions.types import LOCAL_TIMESTAMP, MICRO_TIMESTAMP
from iotdb_cluster.table_sql.postgres.numerics import NUMERIC_TEXT
from iotdb_cluster.table_sql.postgres.text_input import (
    BLANKS,
    EPOCH_DATE,
    FALSE_WORDS,
    TRUE_WORDS,
    instant_of,
    parse_bytea,
    parse_time,
    wall_clock_of,
)
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.writes.inserts import DATE_YEARS

# Dates and timestamps are nanoseconds since 1970, and only those of a timestamptz are in UTC.
type TypedValue = bool | int | float | Decimal | str | bytes
type StoredValue = bool | int | float | str | bytes

UNKNOWN = "unknown"  # the type of a quoted literal, which its column determines
INTEGER_BITS = {"int2": 16, "int4": 32, "int8": 64}
FLOAT_TYPES = ("float4", "float8")
NUMBER_TYPES = (*INTEGER_BITS, *FLOAT_TYPES, "numeric")
TEXT_TYPES = ("text", "varchar", "bpchar", "name")
TIME_TYPES = ("date", "timestamp", "timestamptz")
EXPONENT_MAX = 1_000  # of a number that is written out as text

_PRINTABLE_TYPES = (*TEXT_TYPES, *INTEGER_BITS, "numeric", "bool", "date", "uuid", "json")
_INTEGER = re.compile("[-+]?[0-9]{1,1000}")
_NUMBER = re.compile(NUMERIC_TEXT)
_UUID = re.compile("-?".join(f"([0-9a-f]{{{digits}}})" for digits in (8, 4, 4, 4, 12)))
_BELOW_MICROS = re.compile(r"(:[0-9]{1,2}\.[0-9]{6})([0-9]+)")


class InputSettings(NamedTuple):
    """The session's time zone and order of dates, and the cluster's timestamp precision."""

    zone: tzinfo
    date_order: str
    precision: str


def is_assignable(source: str, target: str) -> bool:
    if source in (UNKNOWN, target) or (target in TEXT_TYPES and source in _PRINTABLE_TYPES):
        return True
    return any(source in family and target in family for family in (NUMBER_TYPES, TIME_TYPES))


def check_assignable(source: str, target: str) -> None:
    """Raise 42804 unless values of one type can be converted to the other."""
    if not is_assignable(source, target):
        text = f"expected type {_sql_name(target)}, but the value has the type {_sql_name(source)}: add a cast"
        raise semantic_error(text, "42804")


def stored_value(text: str, source: str, cast: str, column: ClientType, settings: InputSettings) -> StoredValue:
    """Return what a column stores for a text of the type `source`, after a cast to `cast` unless that is empty."""
    if column is ClientType.TIMESTAMP:
        return stored_time(text, source, cast, settings)[0]
    value = _assigned(text, source, cast, COLUMN_TYPES[column].name, settings)
    if column is ClientType.DATE:
        day = EPOCH_DATE + timedelta(int(value) // DAY_NS)
        if day.year not in DATE_YEARS:
            raise date_out_of_range()
        return day.year * 10_000 + day.month * 100 + day.day
    if isinstance(value, bytes):
        return value.decode("latin-1")
    return float(value) if isinstance(value, Decimal) else value


def stored_time(text: str, source: str, cast: str, settings: InputSettings) -> tuple[int, int]:
    """Return the `stored_value` of a TIMESTAMP column, and the nanoseconds that were cut off."""
    time_ns = int(_assigned(text, source, cast, "timestamptz", settings))
    time, remainder = divmod(time_ns, PER_SECOND["ns"] // PER_SECOND[settings.precision])
    if abs(time) >= INT64_MAX:
        raise time_out_of_range()
    return time, remainder


def _assigned(text: str, source: str, cast: str, target: str, settings: InputSettings) -> TypedValue:
    if source == UNKNOWN or (cast and source in TEXT_TYPES):
        source = cast or target
    value = _parse_date(text, settings) if source == cast == "date" else _parse(text, source, settings)
    for kind, convert in (cast or source, _cast), (target, _convert):
        if kind != source:
            check_assignable(source, kind)
            value = convert(value, source, kind, settings.zone)
            source = kind
    return value


def _cast(value: TypedValue, source: str, target: str, zone: tzinfo) -> TypedValue:
    """Apply an explicit cast, which may drop a fraction or a time of day."""
    if target == "date":
        return int(_convert(value, source, "timestamp", zone)) // DAY_NS * DAY_NS
    if target in INTEGER_BITS and isinstance(value, float | Decimal):
        value = Decimal(value).to_integral_value(ROUND_HALF_UP if source == "numeric" else ROUND_HALF_EVEN)
    return _convert(value, source, target, zone)


def _sql_name(kind: str) -> str:
    return TYPES_BY_NAME[kind].sql_name


def number_out_of_range(kind: str) -> CallerError:
    return semantic_error(f"the value is out of range for type {_sql_name(kind)}", "22003")


def date_out_of_range() -> CallerError:
    return semantic_error(f"the date is outside the years {DATE_YEARS[0]} to {DATE_YEARS[-1]}", "22008")


def time_out_of_range() -> CallerError:
    return semantic_error("the timestamp is outside the range that this cluster can store", "22008")


def has_fraction(number: object, kind: str) -> CallerError:
    text = f"{shorten(str(number))} is not a whole number, which type {_sql_name(kind)} needs: round it first"
    return semantic_error(text, "22003")


def has_time_of_day() -> CallerError:
    return semantic_error("a date cannot store the time of day: remove it first, as with date_trunc", "22008")


def _parse(text: str, kind: str, settings: InputSettings) -> TypedValue:
    if kind in TIME_TYPES:
        return _parse_time(text, kind, settings)
    if kind == "bytea":
        return parse_bytea(text)
    if kind not in (*NUMBER_TYPES, "bool"):
        return text.rstrip(" ") if kind == "bpchar" else _parse_uuid(text) if kind == "uuid" else text
    word = text.strip(BLANKS).lower()
    if kind == "bool":
        if word in TRUE_WORDS or word in FALSE_WORDS:
            return word in TRUE_WORDS
    elif kind in INTEGER_BITS:
        if _INTEGER.fullmatch(word):
            return _to_integer(int(word), kind)
    elif _NUMBER.fullmatch(word):
        number = Decimal(word)
        if kind in FLOAT_TYPES:
            return _to_float(number, kind)
        return number or number.copy_abs()  # a numeric has no negative zero
    raise _invalid(text, kind)


def _invalid(text: str, kind: str) -> CallerError:
    return semantic_error(f'invalid input syntax for type {_sql_name(kind)}: "{shorten(text)}"', "22P02")


def _parse_uuid(text: str) -> str:
    if (groups := _UUID.fullmatch(text.lower())) is None:
        raise _invalid(text, "uuid")
    return "-".join(groups.groups())


def _parse_time(text: str, kind: str, settings: InputSettings) -> int:
    nanos = 0
    micros_text = text
    if fraction := _BELOW_MICROS.search(text):
        nanos = int(fraction[2][:3].ljust(3, "0"))
        micros_text = text[: fraction.end(1)] + text[fraction.end() :]
    parsed_as = MICRO_TIMESTAMP if kind == "timestamptz" else LOCAL_TIMESTAMP
    micros = parse_time(micros_text, parsed_as, settings.zone, settings.date_order)
    if not isinstance(micros, int):
        raise _invalid(text, kind)
    return _midnight(1_000 * micros + nanos) if kind == "date" else 1_000 * micros + nanos


def _parse_date(text: str, settings: InputSettings) -> int:
    """Parse a date, and ignore its time of day."""
    day = parse_time(text, ClientType.DATE, settings.zone, settings.date_order)
    if not isinstance(day, date):
        raise _invalid(text, "date")
    return (day - EPOCH_DATE).days * DAY_NS


def _midnight(local_ns: int) -> int:
    if local_ns % DAY_NS:
        raise has_time_of_day()
    return local_ns


def _convert(value: TypedValue, source: str, target: str, zone: tzinfo) -> TypedValue:
    if target in TEXT_TYPES:
        return _to_text(value, source)
    if target in TIME_TYPES:
        micros, nanos = divmod(int(value), 1_000)
        try:
            if "timestamptz" in (source, target):
                micros = (wall_clock_of if source == "timestamptz" else instant_of)(micros, zone)
        except OverflowError:
            raise time_out_of_range() from None
        return _midnight(1_000 * micros + nanos) if target == "date" else 1_000 * micros + nanos
    if isinstance(value, str | bytes):
        raise _invalid(str(value), target)
    if target in INTEGER_BITS:
        return _to_integer(value, target)
    return _to_float(value, target) if target in FLOAT_TYPES else Decimal(str(value))


def _to_text(value: TypedValue, source: str) -> str:
    if source == "date":
        return str(EPOCH_DATE + timedelta(int(value) // DAY_NS))
    if isinstance(value, Decimal):
        if abs(value.adjusted()) > EXPONENT_MAX:
            raise number_out_of_range("numeric")
        return format(value, "f")
    return str(value).lower() if source == "bool" else str(value)


def _to_integer(number: float | Decimal, kind: str) -> int:
    limit = 1 << INTEGER_BITS[kind] - 1
    if (isinstance(number, Decimal) and number.is_nan()) or not -limit <= number < limit:
        raise number_out_of_range(kind)
    if int(number) != number:
        raise has_fraction(number, kind)
    return int(number)


def _to_float(number: float | Decimal, kind: str) -> float:
    try:
        rounded: float = struct.unpack("<f", struct.pack("<f", float(number)))[0] if kind == "float4" else float(number)
    except OverflowError:
        raise number_out_of_range(kind) from None
    if (not rounded or math.isinf(rounded)) and rounded != number:
        raise number_out_of_range(kind)
    return rounded
