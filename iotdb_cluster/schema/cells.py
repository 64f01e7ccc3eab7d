"""Infers the types of the untyped values that 0.13+ clients insert, and parses them into columns."""

from __future__ import annotations

import re
from calendar import monthrange
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import compress
from operator import is_not
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import Column, TextColumn, Values, offsets_of, spread
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.dialects import Dialect
from iotdb_cluster.schema.inference import LONG_FROM, InferenceRules, Value, ValueClass, convert, series_type, unquote

type Cell = str | int | None
"""An untyped value of an insert: a literal as written, including quotes or X'0aff'; a timestamp; or null."""
type CellErrors = dict[int, str]
"""The error message for each cell that is not a valid value of its column's type, by row index."""
type TimeParser = Callable[[str], int]

_INTEGER = re.compile(r"[+-]?[0-9]+")
_DECIMAL = re.compile(r"[+-]?(?:Infinity|(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]+)?)")
_DATE = re.compile(r"([0-9]{4})-([0-9]{2})-([0-9]{2})")
_BINARY = re.compile(r"X'([^']*)'")
_HEXADECIMAL = re.compile(r"[0-9a-fA-F]*")
# The characters that `int` and `float` parse as Java does. Python accepts more, such as 1_000 or nan.
_INTEGERS = re.compile(r"[-+0-9,]*+")
_NUMBERS = re.compile(r"[-+0-9.eE,]*+")
_BOOLEANS = {"true": True, "TRUE": True, "True": True, "1": True}
_BOOLEANS |= {"false": False, "FALSE": False, "False": False, "0": False}
_FLOAT_MIN = 2.0**-126  # smaller FLOAT values are subnormal, and have less precision
_QUOTES = b"'\""


def rules_for(dialect: Dialect, configured: InferenceRules, exact: bool = False) -> InferenceRules:
    """Return the type inference rules for a client's dialect.

    Unless `exact` is set, a configured FLOAT is replaced by the dialect's default number type. Existing property files
    all specify FLOAT, so applying it literally would reduce the precision of new series.
    """
    if exact:
        return configured
    number = dialect.inferred_number_type
    return replace(
        configured,
        integer=number if configured.integer is DataType.FLOAT else configured.integer,
        floating=number if configured.floating is DataType.FLOAT else configured.floating,
    )


def infer_cell(cell: str | int, rules: InferenceRules) -> ClientType:
    """Return the type of the series that inserting this value creates."""
    return series_type([_classify(cell)], rules)


def _classify(cell: str | int) -> ValueClass:
    if isinstance(cell, int):
        return ValueClass.TIME
    text = cell.strip()
    if text.lower() in ("true", "false"):
        return ValueClass.BOOLEAN
    if text == "NaN":
        return ValueClass.NAN
    if _BINARY.fullmatch(cell):
        return ValueClass.BINARY
    if not _DECIMAL.fullmatch(text):
        return ValueClass.TEXT
    if not _INTEGER.fullmatch(text):
        return ValueClass.FLOATING
    digits = text.lstrip("+-0") or "0"
    large = len(digits) > len(str(LONG_FROM)) or int(digits) > LONG_FROM
    return ValueClass.LONG if large and text[0] != "-" else ValueClass.INTEGER


def read_cells(cells: Sequence[Cell], kind: ClientType, parse_time: TimeParser) -> tuple[Column, CellErrors]:
    """Parse untyped cells into a column of the given type. Invalid cells become null and get an error message.

    `parse_time` converts a date string for a TIMESTAMP column, and raises CallerError if it is invalid.
    """
    valid = np.fromiter(map(partial(is_not, None), cells), np.bool_, len(cells))
    all_valid = bool(valid.all())
    dense: Sequence[Any] = cells if all_valid else list(compress(cells, valid))
    values = _parse_all(dense, kind)
    if values is not None:
        if all_valid:
            return Column(kind.stored_type, values), {}
        return Column(kind.stored_type, spread(values, np.flatnonzero(valid), len(cells)), valid), {}
    return read_each(cells, kind, lambda cell: read_value(cell, kind, parse_time))


def read_each(cells: Sequence[Cell], kind: ClientType, read: Callable[[str | int], Value]) -> tuple[Column, CellErrors]:
    """Parse cells one at a time. A cell for which `read` raises CallerError becomes null and gets its message."""
    values: list[Value | None] = []
    errors: CellErrors = {}
    for row, cell in enumerate(cells):
        try:
            values.append(None if cell is None else read(cell))
        except CallerError as error:
            values.append(None)
            errors[row] = error.message
    return Column.of(kind.stored_type, values), errors


def read_value(cell: str | int, kind: ClientType, parse_time: TimeParser) -> Value:
    """Parse one cell as the given type. Raises CallerError (313), whose message is only the cause."""
    text = str(cell)
    hint = ""
    try:
        match kind:
            case ClientType.BLOB:
                return read_binary(text)
            case ClientType.DATE:
                hint = " because Invalid date format. Please use YYYY-MM-DD format."
                if _DATE.fullmatch(unquote(text)):
                    hint = " because there is no such day in the years 1000 to 9999."
                return read_date(text)
            case ClientType.TIMESTAMP if not _INTEGER.fullmatch(text):
                return parse_time(text)
        value = convert(text.strip() if kind.stored_type.is_numeric else text, kind.stored_type)
    except CallerError:
        if kind in (ClientType.BOOLEAN, ClientType.BLOB):
            raise
        cause = f"data type is not consistent, input {text}, registered {kind.name}{hint}"
        raise CallerError(Status.STORAGE_ENGINE_ERROR, cause) from None
    if isinstance(value, float) and np.isinf(value):
        raise CallerError(Status.STORAGE_ENGINE_ERROR, f"The input {kind.name.lower()} value is Infinity")
    return value


def read_binary(text: str) -> bytes:
    """Parse a hexadecimal literal such as X'0aff' into the stored form of a BLOB."""
    match = _BINARY.fullmatch(text)
    cause = "Binary literal must be in the form X'hexstring'"
    if match is not None:
        if len(match[1]) % 2:
            cause = "Binary literal must contain an even number of digits"
        elif not _HEXADECIMAL.fullmatch(match[1]):
            cause = "Binary literal can only contain hexadecimal digits"
        else:
            return bytes.fromhex(match[1]).decode("latin-1").encode()
    raise CallerError(Status.STORAGE_ENGINE_ERROR, cause)


def read_date(text: str) -> int:
    """Parse a date into the integer yyyymmdd. Raises CallerError (313) if it is invalid."""
    match = _DATE.fullmatch(unquote(text))
    if match is not None:
        year, month, day = map(int, match.groups())
        if year >= 1000 and 1 <= month <= 12 and 1 <= day <= monthrange(year, month)[1]:
            return year * 10_000 + month * 100 + day
    raise CallerError(Status.STORAGE_ENGINE_ERROR, text)


def _parse_all(cells: Sequence[Any], client_type: ClientType) -> Values | None:
    """Parse all cells in one pass. Return None if they must be parsed individually."""
    kind = client_type.stored_type
    try:
        if client_type in (ClientType.BLOB, ClientType.DATE):
            return None
        if kind is DataType.TEXT:
            return _parse_strings(cells)
        if kind is DataType.BOOLEAN:
            booleans = list(map(_BOOLEANS.get, cells))
            return None if None in booleans else np.array(booleans, np.bool_)
        is_integer = kind in (DataType.INT32, DataType.INT64)
        if set(map(type, cells)) != {int} and not (_INTEGERS if is_integer else _NUMBERS).fullmatch(",".join(cells)):
            return None
        if not is_integer:
            return _parse_floats(cells, kind)
        numbers = np.fromiter(map(int, cells), np.int64, len(cells))
        narrowed = numbers.astype(kind.dtype)
        return narrowed if (narrowed == numbers).all() else None
    except TypeError, ValueError, OverflowError:
        return None


def _parse_floats(cells: Sequence[Any], kind: DataType) -> Values | None:
    doubles = np.fromiter(map(float, cells), np.float64, len(cells))
    with np.errstate(over="ignore"):
        values = doubles.astype(kind.dtype)
    if np.isinf(values).any():
        return None
    if kind is DataType.FLOAT:  # rounding via a double can be wrong halfway between two FLOAT values
        halfway = doubles.view(np.int64) & 0x1FFF_FFFF == 0x1000_0000
        for row in np.flatnonzero(halfway | ((np.abs(doubles) < _FLOAT_MIN) & (doubles != 0))).tolist():
            values[row] = convert(str(cells[row]), kind)
    return values


def _parse_strings(cells: Sequence[str]) -> TextColumn:
    """Build a string column from literals, removing their outer quotes."""
    column = TextColumn.of(list(map(str.encode, cells)))
    data = np.frombuffer(column.data, np.uint8)
    lengths = column.lengths
    wide = np.flatnonzero(lengths >= 2)
    first, last = column.offsets[:-1][wide], column.offsets[1:][wide] - 1
    quoted = (data[first] == data[last]) & np.isin(data[first], np.frombuffer(_QUOTES, np.uint8))
    kept = np.ones(len(data), np.bool_)
    kept[first[quoted]] = kept[last[quoted]] = False
    lengths[wide[quoted]] -= 2
    return TextColumn(offsets_of(lengths), data[kept].tobytes())
