"""Converts between JSON values and columns, a whole column at a time."""

from __future__ import annotations

import binascii
import math
from collections.abc import Sequence
from typing import Any, cast

import msgspec
import numpy as np

from iotdb_cluster.common.columns import (
    BoolArray,
    Column,
    TextColumn,
    Values,
    decode_blobs,
    encode_blobs,
    spread,
)
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.schema.java_columns import printed_floats

JOINED_STRINGS_MIN = tunable(100, tests=(1,))  # fewer are encoded one by one
_NON_FINITE_NAMES = {math.inf: "Infinity", -math.inf: "-Infinity"}
_INTEGER_TYPES = (DataType.INT32, DataType.INT64)
_FLOAT_TYPES = (DataType.FLOAT, DataType.DOUBLE)
_JSON_NAMES = {str: "string", int: "integer", float: "number", bool: "boolean", list: "list", dict: "object"}
_ACCEPTED_JSON_TYPES: dict[DataType, frozenset[type]] = {
    DataType.BOOLEAN: frozenset((bool, int)),
    DataType.INT32: frozenset((int,)),
    DataType.INT64: frozenset((int,)),
    DataType.FLOAT: frozenset((int, float, str)),  # JSON has no NaN and no infinity: they are strings
    DataType.DOUBLE: frozenset((int, float, str)),
    DataType.TEXT: frozenset((str, int, float)),
}
_NONE: Any = None
_BOOL_TYPE: Any = bool
_WRONG_TYPE = 606  # Apache IoTDB's status code for a value of the wrong type


def read_column(client_type: ClientType, cells: Sequence[Any], label: str) -> Column:
    """Build a column from decoded JSON values, with None for null. Raises CallerError, naming it as `label`."""
    kind, json_types = client_type.stored_type, set(map(type, cells))
    if kind is DataType.DOUBLE and json_types == {float}:
        return Column(kind, np.array(cells, np.float64))
    valid: BoolArray | None = None
    if type(None) in json_types:
        json_types.discard(type(None))
        boxed = np.empty(len(cells), object)
        boxed[:] = cells
        valid = np.not_equal(boxed, _NONE).astype(np.bool_)
        boxed[~valid] = "" if kind is DataType.TEXT else 0
        cells = boxed.tolist()
    if kind is DataType.TEXT and bool in json_types:
        cells = _booleans_to_strings(cells)
        json_types = {*json_types - {bool}, str}
    unsupported = json_types - _ACCEPTED_JSON_TYPES[kind]
    if unsupported:
        names = " and ".join(sorted(_JSON_NAMES.get(json_type, json_type.__name__) for json_type in unsupported))
        raise _type_error(f"{label} is {client_type.name} and does not accept {names} values")
    try:
        values = _values(kind, cells)
    except (ValueError, OverflowError) as error:
        raise _type_error(f"{label} is {client_type.name}: {error}") from None
    if client_type is ClientType.BLOB and isinstance(values, TextColumn):
        values = encode_blobs(values)
    return Column(kind, values, valid)


def _type_error(text: str) -> CallerError:
    return CallerError(Status.ILLEGAL_PARAMETER, text, detailed_code=_WRONG_TYPE)


def _booleans_to_strings(cells: Sequence[Any]) -> list[Any]:
    """Replace the booleans among the cells by the strings "true" and "false"."""
    boxed = np.empty(len(cells), object)
    boxed[:] = cells
    is_bool = np.equal(np.array([*map(type, cells)], object), _BOOL_TYPE).astype(np.bool_)
    boxed[is_bool] = np.array(["false", "true"], object)[boxed[is_bool].astype(np.intp)]
    return list(boxed.tolist())


def _values(kind: DataType, cells: Sequence[Any]) -> Values:
    if kind is DataType.TEXT:
        return TextColumn.of(list(map(str.encode, map(str, cells))))
    if kind is DataType.BOOLEAN:
        return np.array(cells, np.int64).astype(np.bool_)
    if kind in _INTEGER_TYPES:
        wide = np.array(cells, np.int64)
        narrowed = wide.astype(kind.dtype)
        if (narrowed != wide).any():
            raise OverflowError("a value does not fit in 32 bits")
        return narrowed
    boxed = np.empty(len(cells), object)
    boxed[:] = cells
    with np.errstate(over="ignore"):
        return boxed.astype(np.float64).astype(kind.dtype)


# --- to JSON ----------------------------------------------------------------------------------------------------------


def json_values(column: Column, *, blob: bool = False) -> list[Any]:
    """Return the cells as Python values that JSON can hold. A `blob` becomes 0x and hexadecimal digits."""
    values = column.values
    cells: list[Any]
    if isinstance(values, TextColumn):
        texts = _hexadecimal(decode_blobs(values)) if blob else values
        cells = [text.decode("utf-8", "replace") for text in texts.tolist()]
    else:
        cells = (printed_floats(values) if column.type is DataType.FLOAT else values).tolist()
        if column.type in _FLOAT_TYPES and not math.isfinite(sum(cells)):
            for index in np.flatnonzero(~np.isfinite(values)).tolist():
                cells[index] = _NON_FINITE_NAMES.get(cells[index], "NaN")
    if column.valid is not None:
        for index in (~column.valid).nonzero()[0].tolist():
            cells[index] = None
    return cells


def write_cells(column: Column, *, blob: bool = False, separator: bytes = b",") -> bytes:
    """Return the JSON of the `json_values` with the separator between them."""
    values = column.values
    if not isinstance(values, TextColumn):
        return msgspec.json.encode(json_values(column))[1:-1].replace(b",", separator)
    texts = _hexadecimal(decode_blobs(values)) if blob else values
    if len(texts) >= JOINED_STRINGS_MIN and (written := _write_strings(texts, column.valid, separator)) is not None:
        return written
    return separator.join(map(msgspec.json.encode, json_values(Column(column.type, texts, column.valid))))


def _hexadecimal(blobs: TextColumn) -> TextColumn:
    digits = np.frombuffer(binascii.hexlify(blobs.packed()), np.uint16)  # two digits for each byte
    offsets = blobs.offsets - blobs.offsets[0]
    prefixed = np.insert(digits, offsets[:-1], np.frombuffer(b"0x", np.uint16)[0])
    return TextColumn(2 * (offsets + np.arange(len(offsets))), prefixed.tobytes())


# All strings are escaped in one call, with two control characters marking the separators and the nulls.
_SEPARATOR, _NULL = 0x1F, 0x1E


def _write_strings(values: TextColumn, valid: BoolArray | None, separator: bytes) -> bytes | None:
    """Encode one or more strings together. Return None if they contain the marks."""
    count = len(values)
    if valid is not None and valid.all():
        valid = None
    if valid is not None:
        valid_rows = np.flatnonzero(valid)
        values = cast(TextColumn, spread(values[valid_rows], valid_rows, count))
    data = values.packed()
    if b"\x1e" in data or b"\x1f" in data or b"\\u001" in data:
        return None
    offsets = values.offsets - values.offsets[0]
    if valid is None:
        positions, marks = offsets[1:-1], np.full(count - 1, _SEPARATOR, np.uint8)
    else:  # for each cell in order: a null marker if it is null, then a separator
        positions = np.column_stack((offsets[:-1], offsets[1:])).ravel()
        marks = np.tile(np.array([_NULL, _SEPARATOR], np.uint8), count)
        kept = np.column_stack((~valid, np.ones(count, np.bool_))).ravel()
        kept[-1] = False
        positions, marks = positions[kept], marks[kept]
    marked = np.insert(np.frombuffer(data, np.uint8), positions, marks).tobytes()
    escaped = msgspec.json.encode(marked.decode("utf-8", "replace"))
    return escaped.replace(b"\\u001f", b'"%b"' % separator).replace(b'"\\u001e"', b"null")
