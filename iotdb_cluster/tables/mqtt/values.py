"""Classifies JSON values and converts them for columns. A converter raises ValueError or OverflowError for a misfit."""

from __future__ import annotations

import math
import re
import struct
from collections.abc import Callable
from datetime import date
from enum import IntEnum
from functools import partial
from types import NoneType
from typing import Any

from iotdb_cluster.common.limits import EXACT_DOUBLE_MAX, INT64_MAX, INT64_MIN
from iotdb_cluster.common.mqtt_payloads import NUMBER
from iotdb_cluster.common.value_types import ClientType

type Converter = Callable[[Any], Any]


class ValueKind(IntEnum):
    """The classes of values that may need different columns."""

    NUMBER = 1
    BOOLEAN = 2
    TEXT = 3
    QUOTED_NUMBER = 4
    LONG_INTEGER = 5
    HUGE_INTEGER = 6
    PLACEHOLDER = 7  # a text that stands for a missing reading of any type


KINDS: dict[type, ValueKind | None] = {
    int: ValueKind.NUMBER,
    float: ValueKind.NUMBER,
    bool: ValueKind.BOOLEAN,
    str: ValueKind.TEXT,
    NoneType: None,
}
NEW_TYPES = {
    ValueKind.NUMBER: ClientType.DOUBLE,
    ValueKind.BOOLEAN: ClientType.BOOLEAN,
    ValueKind.TEXT: ClientType.STRING,
    ValueKind.QUOTED_NUMBER: ClientType.DOUBLE,
    ValueKind.LONG_INTEGER: ClientType.INT64,
    ValueKind.HUGE_INTEGER: ClientType.STRING,
}
# Codes such as 007, +4930123, 12E3 and long serial numbers do not match: as numbers they would lose their form.
is_quoted_number = re.compile(
    r" *+(?:-?(?:0|[1-9][0-9]{0,14}|[1-9]e[-+][0-9]{1,2})|[-+]?[0-9]{0,15}\.[0-9]{1,24}(?:[eE][-+]?[0-9]{1,2})?) *+"
).fullmatch
is_placeholder = re.compile(
    r" *+(?:un(?:available|known|defined)|not[ _]?available|no[ _]?(?:data|value)|n/?a|none|null|nil|invalid|missing"
    r"|err(?:or)?|ovf|overflow|[-+]?(?:nan|inf|infinity)|[-?]*+) *+",
    re.IGNORECASE,
).fullmatch
TEXT_TYPES = (ClientType.STRING, ClientType.TEXT, ClientType.BLOB)
_BOOLEANS = {"true": True, "on": True, "1": True, "false": False, "off": False, "0": False}


def exact_kind(value: object) -> ValueKind | None:
    """Return the kind of a value by its content, whereas `KINDS` knows only its class."""
    if type(value) is str and is_quoted_number(value):
        return ValueKind.QUOTED_NUMBER
    if type(value) is str and is_placeholder(value):
        return ValueKind.PLACEHOLDER
    if type(value) is int and abs(value) > EXACT_DOUBLE_MAX:
        return ValueKind.LONG_INTEGER if INT64_MIN <= value <= INT64_MAX else ValueKind.HUGE_INTEGER
    return KINDS[type(value)]


def is_boolean_word(text: str) -> bool:
    """Return whether a BOOLEAN column would take a text, such as "ON"."""
    return text.lower() in _BOOLEANS


def to_text(value: Any) -> bytes | None:
    if type(value) is str:
        return value.encode()
    return None if value is None else str(value).lower().removesuffix(".0").encode()


def _to_number(value: Any) -> int | float:
    if type(value) is str and NUMBER.fullmatch(text := value.strip()):
        return int(text) if text.lstrip("+-").isdecimal() else float(text)
    if type(value) is int or type(value) is float:
        return value
    raise ValueError("not a number")


def _to_double(value: Any) -> float:
    return float(_to_number(value))


def to_exact_double(text: str) -> float:
    """Convert a text, unless it is an integer that a DOUBLE would round, or is out of range."""
    number = _to_number(text)
    if math.isinf(number) or (type(number) is int and abs(number) > EXACT_DOUBLE_MAX):
        raise ValueError("too large")
    return float(number)


def to_reversible_double(text: str) -> float:
    """Convert a quoted number, unless the result is printed differently, as for "1.10"."""
    number = float(text)
    if repr(number).removesuffix(".0") != text.strip().removesuffix(".0"):
        raise ValueError("not the shortest form")
    return number


def _to_float(value: Any) -> float:
    number = _to_double(value)
    struct.pack(">f", number)  # raises if it is out of range
    return number


def _to_integer(bound: int, value: Any) -> int:
    number = _to_number(value)
    if number != int(number) or not -bound <= number < bound:
        raise ValueError("not an integer of this size")
    return int(number)


def _to_boolean(value: Any) -> bool:
    if (boolean := _BOOLEANS.get(str(value).lower())) is None:
        raise ValueError("not a boolean")
    return boolean


def _to_date(value: Any) -> int:
    day = date.fromisoformat(str(value))
    if day.year < 1000:
        raise ValueError("before the first date that can be stored")
    return day.year * 10_000 + day.month * 100 + day.day


_CONVERTERS: dict[ClientType, Converter] = {
    ClientType.DOUBLE: _to_double,
    ClientType.FLOAT: _to_float,
    ClientType.INT32: partial(_to_integer, 2**31),
    ClientType.INT64: partial(_to_integer, 2**63),
    ClientType.TIMESTAMP: partial(_to_integer, 2**63),
    ClientType.BOOLEAN: _to_boolean,
    ClientType.DATE: _to_date,
    **dict.fromkeys(TEXT_TYPES, to_text),
}
_WITHOUT_CHECKS: dict[tuple[ValueKind, ClientType], Converter] = {
    (ValueKind.NUMBER, ClientType.DOUBLE): float,
    (ValueKind.QUOTED_NUMBER, ClientType.DOUBLE): float,
    (ValueKind.BOOLEAN, ClientType.BOOLEAN): bool,
    (ValueKind.TEXT, ClientType.STRING): str.encode,
}


def converter(kind: ValueKind, column_type: ClientType) -> Converter:
    """Return the function that converts values of one kind for a column."""
    return _WITHOUT_CHECKS.get((kind, column_type), _CONVERTERS[column_type])
