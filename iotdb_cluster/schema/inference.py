"""Infers types from, and parses, the string values of SQL statements and untyped inserts.

Numbers are parsed as in Java and error messages match Apache IoTDB's, because its clients rely on both.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from fractions import Fraction

import numpy as np

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.value_types import ClientType, DataType

type Value = bool | int | float | bytes

_BLANKS = "".join(map(chr, range(0x21)))  # the characters that Java's trim() removes
_DECIMAL = re.compile(r"[+-]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]+)?[fFdD]?")
_HEXADECIMAL = re.compile(r"[+-]?0[xX](?:[0-9a-fA-F]+\.?[0-9a-fA-F]*|\.[0-9a-fA-F]+)[pP][+-]?[0-9]+[fFdD]?")
_SPECIAL_FLOATS = {
    sign + name: factor * value
    for sign, factor in (("", 1.0), ("+", 1.0), ("-", -1.0))
    for name, value in (("NaN", float("nan")), ("Infinity", float("inf")))
}
_INTEGER = re.compile(r"[+-]?[0-9]+")
LONG_FROM = 1 << 25  # larger integers are classed as LONG, because a FLOAT would lose their precision
_BOUNDS = {DataType.INT32: (-(1 << 31), (1 << 31) - 1), DataType.INT64: (-(1 << 63), (1 << 63) - 1)}
_DIGITS_MAX = 5_000  # longer numbers are rejected: they gain no precision and are slow to parse


class ValueClass(Enum):
    """The category of an untyped value, from which the type of a new series is inferred."""

    BOOLEAN = auto()
    INTEGER = auto()
    LONG = auto()  # too large for the default integer type: above LONG_FROM in an insert, beyond 32 bits in a file
    FLOATING = auto()
    NAN = auto()
    SINGLE = auto()  # a 32-bit float in a binary file
    TIME = auto()  # a date literal in SQL, which is stored as a number
    DATE = auto()
    TIMESTAMP = auto()
    BINARY = auto()
    TEXT = auto()


@dataclass(frozen=True, slots=True)
class InferenceRules:
    """The configurable types that new series get, for each class of untyped values."""

    boolean: DataType = DataType.BOOLEAN
    integer: DataType = DataType.FLOAT
    long: DataType = DataType.DOUBLE
    floating: DataType = DataType.FLOAT
    nan: DataType = DataType.DOUBLE


_DEFAULT_RULES = InferenceRules()
# An insert sees only the first value of a series and must allow for decimals later. An import sees all of them.
WHOLE_COLUMN_RULES = InferenceRules(integer=DataType.INT32, long=DataType.INT64, floating=DataType.DOUBLE)
_INTEGER_TYPES = frozenset({ClientType.INT32, ClientType.INT64})
_NUMBER_TYPES = _INTEGER_TYPES | {ClientType.FLOAT, ClientType.DOUBLE}


def series_type(classes: Iterable[ValueClass], rules: InferenceRules) -> ClientType:
    """Return the type of a new series for values of these classes (at least one). All interfaces use this."""
    types: dict[ValueClass, DataType | ClientType] = {
        ValueClass.BOOLEAN: rules.boolean,
        ValueClass.INTEGER: rules.integer,
        ValueClass.LONG: rules.long,
        ValueClass.FLOATING: rules.floating,
        ValueClass.NAN: rules.nan,
        ValueClass.SINGLE: ClientType.FLOAT,
        ValueClass.TIME: ClientType.INT64,
        ValueClass.DATE: ClientType.DATE,
        ValueClass.TIMESTAMP: ClientType.TIMESTAMP,
        ValueClass.BINARY: ClientType.BLOB,
        ValueClass.TEXT: ClientType.TEXT,
    }
    return common_type({ClientType(types[value_class]) for value_class in classes})


def common_type(types: set[ClientType]) -> ClientType:
    """Return the type of a series that can hold values of all these types."""
    if len(types) == 1:
        return next(iter(types))
    if types <= _INTEGER_TYPES:
        return ClientType.INT64
    return ClientType.DOUBLE if types <= _NUMBER_TYPES else ClientType.TEXT


def whole_number_type(*, is_identifier: bool) -> ClientType:
    """Return the type of a new table column with whole numbers, which later files and collectors can write too."""
    return ClientType.INT64 if is_identifier else ClientType.DOUBLE


def _not_a_number(text: str) -> CallerError:
    return CallerError(Status.STORAGE_ENGINE_ERROR, f'For input string: "{text}"')


def infer_type(text: str, rules: InferenceRules = _DEFAULT_RULES) -> DataType:
    """Return the type of the series that inserting this string creates, by the rules of 0.12.

    As in Apache IoTDB, raises CallerError (500) for a number without a decimal point that is not a 64-bit integer, such
    as "1e5".
    """
    return series_type([_classify(text)], rules).stored_type


def _classify(text: str) -> ValueClass:
    if text.lower() in ("true", "false"):
        return ValueClass.BOOLEAN
    if text == "NaN":
        return ValueClass.NAN
    if not _is_floating(text):
        return ValueClass.TEXT
    if "." in text:
        return ValueClass.FLOATING
    try:
        integer = _parse_integer(text, DataType.INT64)
    except CallerError as error:
        raise CallerError(Status.INTERNAL_SERVER_ERROR, error.message) from None
    return ValueClass.LONG if integer > LONG_FROM else ValueClass.INTEGER


def convert(text: str, kind: DataType) -> Value:
    """Parse a string as a value of the given type; TEXT becomes UTF-8 bytes.

    Raises CallerError (313), whose message is only the cause.
    """
    if kind is DataType.TEXT:
        return unquote(text).encode("utf-8", "surrogatepass")
    if kind is DataType.BOOLEAN:
        folded = text.lower()
        if folded in ("true", "1"):
            return True
        if folded in ("false", "0"):
            return False
        message = "The BOOLEAN should be true/TRUE, false/FALSE or 0/1"
        raise CallerError(Status.STORAGE_ENGINE_ERROR, message)
    if kind in _BOUNDS:
        return _parse_integer(text, kind)
    return _parse_float(text, kind)


def insert_failure(measurements: Sequence[str], cause: str) -> CallerError:
    """Return the error (313) for an insert in which these measurements failed and the others were stored."""
    return CallerError(
        Status.STORAGE_ENGINE_ERROR, f"failed to insert measurements [{', '.join(measurements)}] caused by {cause}"
    )


def unquote(text: str) -> str:
    """Remove one pair of matching outer quotes, if present."""
    if len(text) >= 2 and text[0] == text[-1] and text[0] in "'\"":
        return text[1:-1]
    return text


def _parse_integer(text: str, kind: DataType) -> int:
    low, high = _BOUNDS[kind]
    if len(text) > _DIGITS_MAX or not _INTEGER.fullmatch(text):
        raise _not_a_number(text)
    # Python limits the digits that `int` parses. Such a long number is in range only if it has leading zeros.
    value = int(text[:1] + (text[1:].lstrip("0") or "0")[:25]) if len(text) > 25 else int(text)
    if not low <= value <= high:
        raise _not_a_number(text)
    return value


def _is_floating(text: str) -> bool:
    trimmed = text.strip(_BLANKS)
    if trimmed in _SPECIAL_FLOATS:
        return True
    if len(trimmed) > _DIGITS_MAX:
        return False
    return _DECIMAL.fullmatch(trimmed) is not None or _HEXADECIMAL.fullmatch(trimmed) is not None


def _parse_float(text: str, kind: DataType) -> float:
    trimmed = text.strip(_BLANKS)
    if not trimmed:
        raise CallerError(Status.STORAGE_ENGINE_ERROR, "empty String")
    if trimmed in _SPECIAL_FLOATS:
        return _SPECIAL_FLOATS[trimmed]
    if not _is_floating(text):
        raise _not_a_number(text)
    if "x" in trimmed or "X" in trimmed:
        value = _parse_hex_float(trimmed)
        return value if kind is DataType.DOUBLE else float(_to_float32(value, None))
    digits = trimmed.rstrip("fFdD")
    value = float(digits)
    return value if kind is DataType.DOUBLE else float(_to_float32(value, digits))


def _parse_hex_float(text: str) -> float:
    try:
        return float.fromhex(text.rstrip("fFdD") if text[-1] in "fFdD" else text)
    except OverflowError:
        return float("-inf") if text.startswith("-") else float("inf")


def _to_float32(value: float, digits: str | None) -> np.float32:
    """Return the FLOAT nearest to the decimal string `digits`, given the nearest double `value`.

    Rounding twice is wrong only if the double lies halfway between two FLOATs; the digits then break the tie.
    """
    with np.errstate(over="ignore"):
        rounded = np.float32(value)
    if digits is None or not np.isfinite(value) or float(rounded) == value:
        return rounded
    (bits,) = struct.unpack(">Q", struct.pack(">d", value))
    if bits & 0x1FFF_FFFF != 0x1000_0000 and abs(value) >= 2.0**-126:
        return rounded
    if abs(value) < 2.0**-150 or abs(value) > 3.5e38:
        return rounded
    exact, near = Fraction(digits), Fraction(value)
    if exact == near:
        return rounded
    # Break the tie by stepping from the halfway point towards the exact value.
    return np.float32(np.nextafter(value, np.inf if exact > near else -np.inf))
