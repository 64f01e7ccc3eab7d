"""The binary format of each type, and the length-prefixed fields of rows and arrays.

A *piece* has some bytes for every row. It is a numpy array if all rows have the same number, and else an Arrow array of
strings without nulls. Adjacent numpy pieces are interleaved by plain copies, which is much faster than joining strings.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.postgres.types import TYPES_BY_OID, PostgresType
from iotdb_cluster.common.time_units import DAY_US
from iotdb_cluster.server.postgres.errors import not_supported
from iotdb_cluster.server.postgres.formats import buffers

type Piece = "NDArray[Any] | pa.Array"

EPOCH_DAYS = 10_957  # PostgreSQL counts from the year 2000
COPY_SIGNATURE = b"PGCOPY\n\xff\r\n\0"
COPY_TRAILER = b"\xff\xff"
PADDED_DIGITS_MAX = 4 * MIB  # digits of the numerics that are converted together
_NUMBERS = {
    # The type in Arrow, the type on the wire, and the difference of their origins.
    "int2": ("i2", ">i2", 0),
    "int4": ("i4", ">i4", 0),
    "int8": ("i8", ">i8", 0),
    "oid": ("i8", ">u4", 0),
    "float4": ("f4", ">f4", 0),
    "float8": ("f8", ">f8", 0),
    "date": ("i4", ">i4", EPOCH_DAYS),
    "time": ("i8", ">i8", 0),
    "timestamp": ("i8", ">i8", EPOCH_DAYS * DAY_US),
    "timestamptz": ("i8", ">i8", EPOCH_DAYS * DAY_US),
}
_STRINGS = ("text", "varchar", "bpchar", "name", "char", "bytea", "json", "unknown", "void")
_NUMERIC_SIGNS = (("-", 0x4000), ("NaN", 0xC000), ("Inf", 0xD000), ("-Inf", 0xF000))


def piece_sizes(piece: Piece) -> int | NDArray[np.int64]:
    if isinstance(piece, np.ndarray):
        return piece.itemsize
    offsets = buffers.offsets_of(piece)
    return offsets[1:] - offsets[:-1]


def _interleave(columns: Sequence[NDArray[Any]]) -> NDArray[Any]:
    records = np.empty(len(columns[0]), f"V{sum([column.itemsize for column in columns])}")
    offset = 0
    for column in columns if len(records) else ():
        np.ndarray(len(records), column.dtype, records, offset, records.itemsize)[:] = column
        offset += column.itemsize
    return records


def join_pieces(pieces: Sequence[Piece]) -> pa.Array:
    """Concatenate the pieces of each row."""
    strings = []
    for is_fixed, group in groupby(pieces, lambda piece: isinstance(piece, np.ndarray)):
        if is_fixed:
            records = _interleave(list(group))
            strings.append(buffers.split_bytes(records.view(np.uint8), np.full(len(records), records.itemsize)))
        else:
            strings += group
    return strings[0] if len(strings) == 1 else buffers.concatenate(*strings)


def field_pieces(column: pa.Array, values: Piece) -> list[Piece]:
    """Prefix each encoded value with its length. Where the column is null, the length is -1 and no value follows."""
    sizes = np.full(len(column), piece_sizes(values), ">i4")
    if column.null_count:
        is_valid = buffers.flags_of(column.is_valid())
        sizes[~is_valid] = -1
        if isinstance(values, np.ndarray):
            return [sizes, buffers.split_bytes(values[is_valid].view(np.uint8), is_valid * values.itemsize)]
        return [sizes, buffers.choose(is_valid, values, "")]
    if not isinstance(values, np.ndarray) and len(sizes) and sizes[0] and (sizes == sizes[0]).all():
        return [sizes, np.frombuffer(buffers.bytes_of(values), f"V{sizes[0]}")]
    return [sizes, values]


def binary_values(array: pa.Array, kind: PostgresType) -> Piece:
    """Encode a column in binary format. The values of nulls are undefined."""
    if array.null_count == len(array):
        return np.zeros(len(array), np.uint8)
    if kind.name in _NUMBERS:
        source, target, origin = _NUMBERS[kind.name]
        numbers = buffers.numbers_of(array, source)
        return (numbers - origin if origin else numbers).astype(target)
    if kind.name in _STRINGS:
        return array.cast(pa.large_binary()).view(buffers.STRING)
    if kind.name == "jsonb":
        return buffers.concatenate("\x01", array)  # the version of the format
    if kind.name == "bool":
        return buffers.flags_of(array)
    if kind.name == "interval":
        months, days, micros = buffers.interval_fields(array)
        return _interleave([micros.astype(">i8"), days.astype(">i4"), months.astype(">i4")])
    if kind.name == "numeric":
        return _numerics(pc.coalesce(array, buffers.operand("0")))
    if kind.element_oid:
        return _arrays(array, TYPES_BY_OID[kind.element_oid])
    raise not_supported(f"the binary format of type {kind.sql_name}")


def _arrays(lists: pa.Array, element: PostgresType) -> pa.Array:
    items, offsets = buffers.list_elements(lists), buffers.offsets_of(lists)
    counts = np.diff(offsets)
    nulls = np.diff(np.append(0, np.cumsum(buffers.flags_of(items.is_null())))[offsets - offsets[0]])
    head = [np.full(len(lists), value, ">i4") for value in (counts > 0, nulls > 0, element.oid)]
    bounds = buffers.choose(counts > 0, join_pieces([counts.astype(">i4"), np.ones(len(lists), ">i4")]), "")
    fields = join_pieces(field_pieces(items, binary_values(items, element)))
    return join_pieces([*head, bounds, buffers.join_elements(lists, fields, "")])


def _numerics(strings: pa.Array) -> pa.Array:
    """Encode decimal strings as digits of base 10,000, without leading and trailing zeros."""
    rows = len(strings)
    whole, fraction = pc.extract_regex(strings, r"^-?(?P<whole>\d*)\.?(?P<fraction>\d*)").flatten()
    before, after = (int(np.max(piece_sizes(part))) // 4 + 1 for part in (whole, fraction))
    if rows > 1 and 4 * (before + after) * rows > PADDED_DIGITS_MAX:
        return pa.concat_arrays([_numerics(strings[: rows // 2]), _numerics(strings[rows // 2 :])])
    padded = buffers.concatenate(pc.ascii_lpad(whole, 4 * before, "0"), pc.ascii_rpad(fraction, 4 * after, "0"))
    digits = np.frombuffer(buffers.bytes_of(padded), np.uint8).reshape(rows, -1, 4) - ord("0")
    groups = digits @ np.array([1_000, 100, 10, 1], np.int16)
    is_kept = np.logical_or.accumulate(groups > 0, 1) & np.logical_or.accumulate(groups[:, ::-1] > 0, 1)[:, ::-1]
    counts, signs = is_kept.sum(1), np.zeros(rows, np.int64)
    for prefix, sign in _NUMERIC_SIGNS:
        signs[buffers.flags_of(pc.starts_with(strings, prefix))] = sign
    weights = np.where(counts > 0, before - 1 - is_kept.argmax(1), 0)
    head = [np.full(rows, field).astype(">u2") for field in (counts, weights, signs, piece_sizes(fraction))]
    return join_pieces([*head, buffers.split_bytes(groups[is_kept].astype(">i2").view(np.uint8), 2 * counts)])
