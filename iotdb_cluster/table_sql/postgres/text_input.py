"""Parses quoted literals and parameters, which are in PostgreSQL's text formats, and limits their length."""

from __future__ import annotations

import math
import re
from datetime import UTC, date, datetime, timedelta, timezone, tzinfo
from decimal import Decimal

import numpy as np

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.postgres.zones import parse_zone
from iotdb_cluster.common.time_units import DAY_US
from iotdb_cluster.table_sql.bind.constants import LITERAL_CHARS_MAX
from iotdb_cluster.table_sql.errors import shorten
from iotdb_cluster.table_sql.expressions.arrays import parse_array
from iotdb_cluster.table_sql.expressions.types import (
    BLOB,
    BOOLEAN,
    DATE,
    FLOAT,
    FLOATS,
    LOCAL_TIMESTAMP,
    MICRO_TIMESTAMP,
    NUMERIC,
    OID,
    TIME_OF_DAY,
    ArrayType,
    Type,
    fits,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue, constant, late_constant
from iotdb_cluster.table_sql.expressions.variables import Late, assume, derive
from iotdb_cluster.table_sql.postgres.numerics import ALL_INTEGERS, NUMERIC_TEXT, numeric_constant
from iotdb_cluster.table_sql.postgres.type_names import postgres_type
from iotdb_cluster.tables.errors import semantic_error

EPOCH_DATE = date(1970, 1, 1)
BLANKS = " \t\n\r\f\v"
TRUE_WORDS = ("t", "tr", "tru", "true", "y", "ye", "yes", "on", "1")
FALSE_WORDS = ("f", "fa", "fal", "fals", "false", "n", "no", "of", "off", "0")

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)
_DATE_TIME = re.compile(
    r"""(?:(?:(?P<year>\d{4})(?P<dash>[-/.])(?P<month>\d\d?)(?P=dash)(?P<day>\d\d?)|(?P<compact>\d{8}))(?!\d)(?:T|\s*))?
    (?:(?P<hour>\d\d?):(?P<minute>\d\d?)(?::(?P<second>\d\d?)(?P<fraction>\.\d{1,20})?)?\s*(?:(?P<half>[AP])M(?![A-Z])\s*)?)?
    (?:(?P<zone>[A-Z]{1,20}(?:/[-\w+]{1,30}){0,2})
      |(?P<sign>[-+])(?P<hours>\d\d?)(?::?(?P<minutes>[0-5]\d)(?::(?P<seconds>[0-5]\d))?)?)?""",
    re.VERBOSE | re.IGNORECASE | re.ASCII,
)
_YEAR_LAST = re.compile(r"(\d\d?|[a-z]{3,9})[-/ ](\d\d?|[a-z]{3,9})(?:[-/ ]|, )(\d{4})\b", re.IGNORECASE)
_MONTH_NAMES = "january february march april may june july august september october november december"
_MONTHS = {form: number for number, name in enumerate(_MONTH_NAMES.split(), 1) for form in (name, name[:3])}
_OTHER_TIME_FORMATS = re.compile(r"\d|now|today|tomorrow|yesterday|infinity|allballs", re.IGNORECASE)
_BYTE_ESCAPE = re.compile(rb"\\(\\|[0-3][0-7]{2})?")
ARRAY_CHARS_MAX = 5 * MIB // 4  # enough for `ARRAY_ELEMENTS_MAX` timestamps or UUIDs
ARRAY_ELEMENTS_MAX = 32_768
ALL_ARRAYS_CHARS_MAX = 8 * MIB  # long arrays in one statement; each use of a parameter counts, since it is copied


def parse_input(text: Late[str], kind: Type, zone: tzinfo, date_order: str = "MDY") -> SqlValue:
    """Return the constant that a text denotes in a type other than an interval or array. Raises CallerError."""
    if kind in (DATE, MICRO_TIMESTAMP, LOCAL_TIMESTAMP, TIME_OF_DAY):
        return constant(derive(parse_time, text, kind, zone, date_order), kind)
    return late_constant(_other_input, text, kind)


def parse_time(text: str, kind: Type, zone: tzinfo, date_order: str) -> int | date:
    bare = text.strip(BLANKS)
    try:
        return _time("1970-01-01 00:00Z" if bare.lower() == "epoch" else _with_iso_date(bare, date_order), kind, zone)
    except ValueError, OverflowError:
        raise semantic_error(f'date/time field value out of range: "{shorten(text)}"', "22008") from None


def _other_input(text: str, kind: Type) -> SqlValue:
    if kind is BLOB:
        return constant(parse_bytea(text), BLOB)
    word = text.strip(BLANKS).lower()
    if kind is BOOLEAN and word in (*TRUE_WORDS, *FALSE_WORDS):
        return constant(word in TRUE_WORDS, BOOLEAN)
    if kind in (*ALL_INTEGERS, OID) and re.fullmatch("[-+]?[0-9]{1,1000}", word):
        return integer_constant(int(word), kind)
    if kind in (*FLOATS, NUMERIC) and re.fullmatch(NUMERIC_TEXT, word):
        return numeric_constant(Decimal(word)) if kind is NUMERIC else float_constant(Decimal(word), kind)
    raise invalid_input(text, kind)


def out_of_range(kind: Type) -> CallerError:
    return semantic_error(f"{postgres_type(kind).sql_name} out of range", "22003")


def integer_constant(number: Late[int], kind: Type) -> SqlValue:
    if not assume(fits, number, kind):
        raise out_of_range(kind)
    return constant(number, kind)


def float_constant(number: Decimal, kind: Type) -> SqlValue:
    with np.errstate(all="ignore"):
        rounded = float(np.float32(float(number))) if kind is FLOAT else float(number)
    if math.isinf(rounded) != number.is_infinite() or bool(rounded) != bool(number):
        raise out_of_range(kind)
    return constant(rounded, kind)


def instant_of(local: int, zone: tzinfo) -> int:
    """Convert wall-clock microseconds to an instant. At a clock change, this is the later of the two readings."""
    clock = (_EPOCH + local * _MICROSECOND).replace(tzinfo=zone)
    return max((clock.replace(fold=fold) - _EPOCH) // _MICROSECOND for fold in (0, 1))


def wall_clock_of(instant: int, zone: tzinfo) -> int:
    return ((_EPOCH + instant * _MICROSECOND).astimezone(zone).replace(tzinfo=UTC) - _EPOCH) // _MICROSECOND


def invalid_input(text: str, kind: Type, sqlstate: str = "22P02") -> CallerError:
    return semantic_error(f'invalid input syntax for type {postgres_type(kind).sql_name}: "{shorten(text)}"', sqlstate)


def _unsupported_format(text: str) -> CallerError:
    return semantic_error(f'the time "{shorten(text)}" is not in a supported format: write YYYY-MM-DD HH:MM:SS+HH')


def _with_iso_date(text: str, order: str) -> str:
    """Rewrite a leading date such as 3/9/2025, March 9, 2025 or 9-Mar-2025."""
    if parts := _YEAR_LAST.match(text):
        if order == "YMD" and (parts[1] + parts[2]).isdigit():
            raise ValueError(text)
        is_day_first = parts[2].isalpha() or (order == "DMY" and parts[1].isdigit())
        month, day = (parts[2], parts[1]) if is_day_first else (parts[1], parts[2])
        return f"{parts[3]}-{_MONTHS.get(month.lower(), month)}-{day}{text[parts.end() :]}"
    return text


def _time(text: str, kind: Type, zone: tzinfo) -> int | date:
    parts = _DATE_TIME.fullmatch(text)
    if parts is None or not (parts["hour"] if kind is TIME_OF_DAY else parts["year"] or parts["compact"]):
        raise _unsupported_format(text) if _OTHER_TIME_FORMATS.search(text) else invalid_input(text, kind, "22007")
    hour, minute, second = (int(parts[name] or 0) for name in ("hour", "minute", "second"))
    if parts["half"]:
        if hour > 12:
            raise ValueError(text)
        hour = hour % 12 + 12 * (parts["half"] in "Pp")
    micros = (hour * 3600 + minute * 60 + second) * 10**6 + round(float(parts["fraction"] or 0) * 10**6)
    if minute > 59 or second > 60 or micros > DAY_US:
        raise ValueError(text)
    zone = _zone(parts) or zone
    if kind is TIME_OF_DAY:
        return micros
    day = (
        date.fromisoformat(parts["compact"])
        if parts["compact"]
        else date(*map(int, parts.group("year", "month", "day")))
    )
    local = (day - EPOCH_DATE).days * DAY_US + micros
    return day if kind is DATE else local if kind is LOCAL_TIMESTAMP else instant_of(local, zone)


def _zone(parts: re.Match[str]) -> tzinfo | None:
    if parts["zone"]:
        try:
            return parse_zone(parts["zone"])
        except ValueError:
            if "/" not in parts["zone"]:  # a rare abbreviation, or another word such as BC
                raise _unsupported_format(parts[0]) from None
            raise semantic_error(f'time zone "{parts["zone"]}" not recognized', "22023") from None
    if not parts["sign"]:
        return None
    if int(parts["hours"]) > 15:
        raise semantic_error(f'time zone displacement out of range: "{shorten(parts[0])}"', "22009")
    offset = timedelta(**{name: int(parts[name] or 0) for name in ("hours", "minutes", "seconds")})
    return timezone(-offset if parts["sign"] == "-" else offset)


def parse_bytea(text: str) -> bytes:
    def unescape(escape: re.Match[bytes]) -> bytes:
        if escape[1] is None:
            raise invalid_input(text, BLOB)
        return b"\\" if escape[1] == b"\\" else bytes([int(escape[1], 8)])

    try:
        return bytes.fromhex(text[2:]) if text.startswith("\\x") else _BYTE_ESCAPE.sub(unescape, text.encode())
    except ValueError:
        raise invalid_input(text, BLOB, "22023") from None


class LongLiterals:
    """Limits the texts of one statement that are longer than `LITERAL_CHARS_MAX`."""

    def __init__(self) -> None:
        self._chars = 0

    def admit(self, text: str) -> None:
        """Raise 54000 unless the text is short, or is an array within the limits."""
        if len(text) <= LITERAL_CHARS_MAX:
            return
        if len(text) > ARRAY_CHARS_MAX:
            raise _too_long()
        self._chars += len(text)
        if self._chars > ALL_ARRAYS_CHARS_MAX:
            raise semantic_error(f"the arrays of a query may have at most {ALL_ARRAYS_CHARS_MAX} characters", "54000")
        try:
            elements = parse_array(text)
        except CallerError:
            raise _too_long() from None
        if len(elements) > ARRAY_ELEMENTS_MAX or any(len(element or "") > LITERAL_CHARS_MAX for element in elements):
            raise _too_long()


def check_use(value: SqlValue, target: Type) -> None:
    """Raise 54000 if a text that was admitted as an array is given another type."""
    if value.is_untyped and not isinstance(target, ArrayType) and assume(_is_long, value.known):
        raise _too_long()


def _is_long(text: str | None) -> bool:
    return len(text or "") > LITERAL_CHARS_MAX


def _too_long() -> CallerError:
    return semantic_error(
        f"a literal or parameter may have at most {LITERAL_CHARS_MAX} characters; an array may have {ARRAY_CHARS_MAX}, "
        f"in up to {ARRAY_ELEMENTS_MAX} elements",
        "54000",
    )
