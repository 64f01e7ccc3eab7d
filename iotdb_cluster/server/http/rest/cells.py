"""Converts between JSON values and columns, a whole column at a time."""

from __future__ import annotations

import binascii
from collections.abc import Sequence
from typing import Any, cast

import msgspec
import numpy as np

from iotdb_cluster.common.columns import (
    Array,
    BoolArray,
    ClientType,
    Column,
    DataType,
    TextColumn,
    Values,
    bytes_of_text,
    spread,
    text_of_bytes,
)
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.schema.java_columns import printed_floats

_WHOLE = (DataType.INT32, DataType.INT64)
_FLOATING = (DataType.FLOAT, DataType.DOUBLE)
_JSON_NAMES = {str: "string", int: "integer", float: "number", bool: "boolean", list: "list", dict: "object"}
_TAKEN: dict[DataType, frozenset[type]] = {
    DataType.BOOLEAN: frozenset((bool, int)),
    DataType.INT32: frozenset((int,)),
    DataType.INT64: frozenset((int,)),
    DataType.FLOAT: frozenset((int, float, str)),  # JSON has no NaN and no infinity: they are strings
    DataType.DOUBLE: frozenset((int, float, str)),
    DataType.TEXT: frozenset((str, int, float)),
}
_NOTHING: Any = None
_TRUTH: Any = bool
_REFUSED = 606  # Apache IoTDB's status code for a value of the wrong type


def read_column(named: ClientType, cells: Sequence[Any], what: str) -> Column:
    """Build a column from decoded JSON values, with None for null. Raises CallerError, naming it as `label`."""
    kind, found = named.kept, set(map(type, cells))
    if kind is DataType.DOUBLE and found == {float}:
        return Column(kind, np.array(cells, np.float64))
    valid: BoolArray | None = None
    if type(None) in found:
        found.discard(type(None))
        boxed = np.empty(len(cells), object)
        boxed[:] = cells
        valid = np.not_equal(boxed, _NOTHING).astype(np.bool_)
        boxed[~valid] = "" if kind is DataType.TEXT else 0
        cells = boxed.tolist()
    if kind is DataType.TEXT and bool in found:
        cells = _with_words(cells)
        found = {*found - {bool}, str}
    strange = found - _TAKEN[kind]
    if strange:
        names = " and ".join(sorted(_JSON_NAMES.get(one, one.__name__) for one in strange))
        raise _refused(f"{what} is {named.name} and does not accept {names} values")
    try:
        values = _values(kind, cells)
    except (ValueError, OverflowError) as error:
        raise _refused(f"{what} is {named.name}: {error}") from None
    if named is ClientType.BLOB and isinstance(values, TextColumn):
        values = text_of_bytes(values)
    return Column(kind, values, valid)


def _refused(text: str) -> CallerError:
    return CallerError(Status.ILLEGAL_PARAMETER, text, detailed_code=_REFUSED)


def _with_words(cells: Sequence[Any]) -> list[Any]:
    """Replace the booleans among the cells by the strings "true" and "false"."""
    boxed = np.empty(len(cells), object)
    boxed[:] = cells
    truth = np.equal(np.array([*map(type, cells)], object), _TRUTH).astype(np.bool_)
    boxed[truth] = np.array(["false", "true"], object)[boxed[truth].astype(np.intp)]
    return list(boxed.tolist())


def _values(kind: DataType, cells: Sequence[Any]) -> Values:
    if kind is DataType.TEXT:
        return TextColumn.of(list(map(str.encode, map(str, cells))))
    if kind is DataType.BOOLEAN:
        return np.array(cells, np.int64).astype(np.bool_)
    if kind in _WHOLE:
        whole = np.array(cells, np.int64)
        found = whole.astype(kind.dtype)
        if (found != whole).any():
            raise OverflowError("a value does not fit in 32 bits")
        return found
    boxed = np.empty(len(cells), object)
    boxed[:] = cells
    with np.errstate(over="ignore"):
        return boxed.astype(np.float64).astype(kind.dtype)


# --- to JSON ----------------------------------------------------------------------------------------------------------


def write_cells(column: Column, *, blob: bool = False, separator: bytes = b",") -> bytes:
    """Return the JSON of the cells with the separator between them. A `blob` becomes 0x and hexadecimal digits."""
    values, valid = column.values, column.valid
    if valid is not None and valid.all():
        valid = None
    if isinstance(values, TextColumn):
        return _write_texts(_hexadecimal(bytes_of_text(values)) if blob else values, valid, separator)
    if column.type not in _FLOATING:
        return _write(values, valid).replace(b",", separator)
    strange = ~np.isfinite(values)
    if column.type is DataType.FLOAT:
        values = printed_floats(values)
    return _write(values, valid, strange if strange.any() else None).replace(b",", separator)


def _hexadecimal(blobs: TextColumn) -> TextColumn:
    digits = np.frombuffer(binascii.hexlify(blobs.packed()), np.uint16)  # two digits for each byte
    offsets = blobs.offsets - blobs.offsets[0]
    prefixed = np.insert(digits, offsets[:-1], np.frombuffer(b"0x", np.uint16)[0])
    return TextColumn(2 * (offsets + np.arange(len(offsets))), prefixed.tobytes())


def _write(values: Array, valid: BoolArray | None, strange: BoolArray | None = None) -> bytes:
    if valid is not None or strange is not None:
        values = values.astype(object)
        if strange is not None:
            names = np.array(["NaN", "Infinity", "-Infinity"], object)
            found = values[strange].astype(np.float64)
            values[strange] = names[np.where(np.isnan(found), 0, np.where(found > 0, 1, 2))]
        if valid is not None:
            values[~valid] = None
    return msgspec.json.encode(values.tolist())[1:-1]


# All strings are escaped in one call, with two control characters marking the separators and the nulls.
_BETWEEN, _NULL = 0x1F, 0x1E


def _write_texts(values: TextColumn, valid: BoolArray | None, separator: bytes) -> bytes:
    count = len(values)
    if not count:
        return b""
    if valid is not None:
        there = np.flatnonzero(valid)
        values = cast(TextColumn, spread(values[there], there, count))
    data = values.packed()
    if b"\x1e" in data or b"\x1f" in data or b"\\u001" in data:
        texts = np.array([*(text.decode("utf-8", "replace") for text in values.tolist()), None], object)[:-1]
        if valid is not None:
            texts[~valid] = None
        return separator.join(map(msgspec.json.encode, texts.tolist()))
    offsets = values.offsets - values.offsets[0]
    if valid is None:
        places, marks = offsets[1:-1], np.full(count - 1, _BETWEEN, np.uint8)
    else:  # for each cell in order: a null marker if it is null, then a separator
        places = np.column_stack((offsets[:-1], offsets[1:])).ravel()
        marks = np.tile(np.array([_NULL, _BETWEEN], np.uint8), count)
        kept = np.column_stack((~valid, np.ones(count, np.bool_))).ravel()
        kept[-1] = False
        places, marks = places[kept], marks[kept]
    marked = np.insert(np.frombuffer(data, np.uint8), places, marks).tobytes()
    escaped = msgspec.json.encode(marked.decode("utf-8", "replace"))
    return escaped.replace(b"\\u001f", b'"%b"' % separator).replace(b'"\\u001e"', b"null")
