"""Converts between storage columns and Arrow arrays.

TIMESTAMP is int64 in the cluster's precision, DATE is date32, BLOB is large_binary, TEXT and STRING are large_string.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from iotdb_cluster.common.columns import (
    Array,
    BoolArray,
    Column,
    Int64Array,
    TextColumn,
    decode_blobs,
    encode_blobs,
    native,
)
from iotdb_cluster.common.dates import dates_of_days, days_of_dates
from iotdb_cluster.common.value_types import ClientType, DataType

ARROW_TYPES: dict[ClientType, pa.DataType] = {
    ClientType.BOOLEAN: pa.bool_(),
    ClientType.INT32: pa.int32(),
    ClientType.INT64: pa.int64(),
    ClientType.FLOAT: pa.float32(),
    ClientType.DOUBLE: pa.float64(),
    ClientType.TEXT: pa.large_string(),
    ClientType.STRING: pa.large_string(),
    ClientType.BLOB: pa.large_binary(),
    ClientType.TIMESTAMP: pa.int64(),
    ClientType.DATE: pa.date32(),
}
_KINDS = {arrow.id: kind for kind, arrow in ARROW_TYPES.items()}
type Cells = Column | pa.Array  # a column in either form, which is converted only where that is needed
LABEL_TYPE = pa.dictionary(pa.int32(), pa.large_string())  # the type of tags and attributes in row batches


def to_arrow(column: Column, kind: ClientType) -> pa.Array:
    """Return a stored column as an array of `ARROW_TYPES[kind]`, sharing its memory if possible."""
    values, validity = native(column.values), None if column.valid is None else _pack_bits(column.valid)
    if isinstance(values, TextColumn):
        values = decode_blobs(values) if kind is ClientType.BLOB else values
        buffers = [pa.py_buffer(np.ascontiguousarray(values.offsets, np.int64)), pa.py_buffer(values.data)]
    elif kind is ClientType.BOOLEAN:
        buffers = [_pack_bits(values)]
    else:
        buffers = [pa.py_buffer(days_of_dates(values) if kind is ClientType.DATE else values)]
    return pa.Array.from_buffers(ARROW_TYPES[kind], len(column), [validity, *buffers])


def array_of(cells: Sequence[Any], kind: ClientType) -> pa.Array:
    """Return Python values, None for null, as an array. Unlike `pa.array`, this does not import pandas."""
    return to_arrow(Column.of(kind.stored_type, cells), kind)


def integer_array(values: Array, kind: ClientType = ClientType.INT64) -> pa.Array:
    cells = pa.py_buffer(np.ascontiguousarray(values, kind.stored_type.dtype))
    return pa.Array.from_buffers(ARROW_TYPES[kind], len(values), [None, cells], 0)


def boolean_array(flags: BoolArray) -> pa.Array:
    return pa.Array.from_buffers(pa.bool_(), len(flags), [None, _pack_bits(flags)], 0)


def single_array(column: pa.ChunkedArray) -> pa.Array:
    """Return a column's chunks as one array. Unlike `combine_chunks`, this does not import pandas if there are none."""
    if not column.num_chunks:
        return pa.nulls(0, column.type)
    return column.chunk(0) if column.num_chunks == 1 else column.combine_chunks()


def to_int64(array: pa.Array | pa.ChunkedArray) -> Int64Array:
    """Return the values of an array of integers without nulls."""
    kind = ClientType.INT32 if isinstance(array, pa.Int32Array) else ClientType.INT64  # Arrow's cast is slow to call
    return np.asarray(from_arrow(array, kind).values, np.int64)


def labels_at(labels: pa.Array, devices: Array, counts: Int64Array) -> pa.Array:
    """Return the label of `devices[i]` `counts[i]` times, as a `LABEL_TYPE` whose dictionary has no other values."""
    encoded = labels.take(integer_array(devices)).dictionary_encode()
    codes = from_arrow(encoded.indices, ClientType.INT32)
    valid = None if codes.valid is None else codes.valid.repeat(counts)
    repeated = to_arrow(Column(codes.type, np.asarray(codes.values).repeat(counts), valid), ClientType.INT32)
    return pa.DictionaryArray.from_arrays(repeated, encoded.dictionary, safe=False)


def string_lengths(strings: pa.Array) -> Int64Array:
    """Return the length in bytes of each large string or large binary value."""
    if not len(strings):
        return np.zeros(0, np.int64)
    offsets: Int64Array = np.frombuffer(strings.buffers()[1], np.int64, len(strings) + 1, 8 * strings.offset)
    return offsets[1:] - offsets[:-1]


def are_identical(left: Column, right: Column) -> BoolArray:
    """Compare values bit by bit, so that NaN equals itself. The result for a null is arbitrary."""
    if isinstance(left.values, TextColumn) and isinstance(right.values, TextColumn):
        return equal_strings(left.values, right.values)
    first = np.asarray(left.values)
    second = np.asarray(right.values, first.dtype)  # the byte orders can differ
    bits = f"u{left.type.width}"
    return np.asarray(first.view(bits) == second.view(bits))


def equal_strings(left: TextColumn, right: TextColumn) -> BoolArray:
    """Compare two columns of strings cell by cell."""
    import pyarrow.compute as pc  # slow to import, and most users of this module do not need it

    arrays = [to_arrow(Column(DataType.TEXT, strings), ClientType.STRING) for strings in (left, right)]
    return np.asarray(from_arrow(pc.equal(*arrays), ClientType.BOOLEAN).values)


def from_arrow(array: pa.Array | pa.ChunkedArray, kind: ClientType) -> Column:
    """Return an array that can be cast to `ARROW_TYPES[kind]` as a stored column."""
    if isinstance(array, pa.ChunkedArray):
        array = single_array(array)
    if array.type != ARROW_TYPES[kind]:
        array = array.cast(ARROW_TYPES[kind])
    count, first, buffers = len(array), array.offset, array.buffers()
    if not count:
        return Column.of(kind.stored_type, [])
    valid = _unpack_bits(buffers[0], first, count) if array.null_count else None
    if kind is ClientType.BOOLEAN:
        return Column(kind.stored_type, _unpack_bits(buffers[1], first, count), valid)
    if kind.stored_type.width:
        values = np.frombuffer(buffers[1], kind.stored_type.dtype, first + count)[first:]
        return Column(kind.stored_type, dates_of_days(values) if kind is ClientType.DATE else values, valid)
    offsets = np.frombuffer(buffers[1], np.int64, first + count + 1)[first:]
    strings = TextColumn(offsets, b"" if buffers[2] is None else memoryview(buffers[2]).cast("B"))
    return Column(kind.stored_type, encode_blobs(strings) if kind is ClientType.BLOB else strings, valid)


def column_of(cells: Cells) -> Column:
    """Return an array of one of the `ARROW_TYPES` as a stored column, and a stored column as it is."""
    return cells if isinstance(cells, Column) else from_arrow(cells, _KINDS[cells.type.id])


def arrow_of(cells: Cells) -> pa.Array:
    """Return a stored column as an array of the type that it is stored in, and an array as it is."""
    return to_arrow(cells, ClientType[cells.type.name]) if isinstance(cells, Column) else cells


def valid_rows(cells: Cells) -> BoolArray:
    """Return a mask of the cells that are not null."""
    return cells.mask() if isinstance(cells, Column) else np.asarray(column_of(cells.is_valid()).values)


def _pack_bits(flags: BoolArray) -> pa.Buffer:
    return pa.py_buffer(np.packbits(flags, bitorder="little"))


def _unpack_bits(bits: pa.Buffer, first: int, count: int) -> BoolArray:
    whole_bytes, first = divmod(first, 8)
    flags = np.unpackbits(np.frombuffer(bits, np.uint8, -1, whole_bytes), count=first + count, bitorder="little")
    return flags[first:].view(np.bool_)
