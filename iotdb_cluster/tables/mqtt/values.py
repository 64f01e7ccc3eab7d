"""Converts JSON values to the types of columns. A converter raises ValueError or OverflowError for a misfit."""

from __future__ import annotations

import struct
from collections.abc import Callable
from datetime import date
from functools import partial
from types import NoneType
from typing import Any, TypeAlias

from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables.mqtt.payloads import NUMBER

Converter: TypeAlias = Callable[[Any], Any]
# The type of a new column, by the class of its first value.
NEW_TYPES: dict[type, ClientType | None] = {
    int: ClientType.DOUBLE,
    float: ClientType.DOUBLE,
    bool: ClientType.BOOLEAN,
    str: ClientType.STRING,
    NoneType: None,
}
TEXT_TYPES = (ClientType.STRING, ClientType.TEXT, ClientType.BLOB)
_BOOLEANS = {"true": True, "on": True, "1": True, "false": False, "off": False, "0": False}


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
_SAME_TYPE: dict[ClientType, Converter] = {
    ClientType.DOUBLE: float,
    ClientType.BOOLEAN: bool,
    ClientType.STRING: str.encode,
}


def converter(value_type: ClientType, column_type: ClientType) -> Converter:
    """Return the function that converts values, whose type is one of `NEW_TYPES`, for a column."""
    return _SAME_TYPE[column_type] if value_type is column_type else _CONVERTERS[column_type]
