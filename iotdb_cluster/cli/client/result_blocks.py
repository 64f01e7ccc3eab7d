"""Decodes the blocks of a result set: TSQueryDataSet for 0.12 and 0.13 sessions, TsBlock for 1.0 sessions."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import BoolArray, ClientType, Column, DataType, Int64Array


def decode_data_set(block: Any, types: Sequence[DataType]) -> tuple[Int64Array, list[Column]]:
    """Return the timestamps and the columns of a TSQueryDataSet, whose column types are given by the header."""
    times = np.frombuffer(block.time, ">i8").astype(np.int64)
    return times, [
        decode_values(kind, values, _bits(bitmap, 0, len(times)))[0]
        for kind, values, bitmap in zip(types, block.valueList, block.bitmapList, strict=True)
    ]


def decode_ts_block(block: bytes) -> tuple[Int64Array, list[Column]]:
    """Return the timestamps and the columns of a TsBlock; `rpc.results.pack_ts_block` describes the layout."""
    (width,) = struct.unpack_from(">i", block)
    types = [ClientType(code).kept for code in block[4 : 4 + width]]
    (rows,) = struct.unpack_from(">i", block, 4 + width)
    offset = 4 + width + 4 + 1 + width  # the encodings follow from the types
    bitmap_bytes = (rows + 7) // 8
    columns = []
    for kind in (DataType.INT64, *types):
        has_nulls = block[offset] != 0
        valid = ~_bits(block, offset + 1, rows) if has_nulls else np.ones(rows, np.bool_)
        offset += 1 + has_nulls * bitmap_bytes
        if kind is DataType.BOOLEAN:
            column = Column(kind, _bits(block, offset, rows), None if valid.all() else valid)
            offset += bitmap_bytes
        else:
            column, offset = decode_values(kind, block, valid, offset)
        columns.append(column)
    return np.asarray(columns[0].values), columns[1:]


def decode_values(kind: DataType, data: bytes, valid: BoolArray, offset: int = 0) -> tuple[Column, int]:
    """Spread the non-null values that start at `offset` over all rows. Return the column and the end offset."""
    if kind is DataType.TEXT:
        strings: list[bytes | None] = []
        for has_value in valid.tolist():
            if has_value:
                (length,) = struct.unpack_from(">i", data, offset)
                offset += 4 + length
                strings.append(data[offset - length : offset])
            else:
                strings.append(None)
        return Column.of(kind, strings), offset
    count = int(np.count_nonzero(valid))
    values = np.zeros(len(valid), kind.dtype)
    values[valid] = np.frombuffer(data, kind.wire_dtype, count, offset)
    return Column(kind, values, None if count == len(valid) else valid), offset + count * kind.width


def _bits(data: bytes, offset: int, count: int) -> BoolArray:
    return np.unpackbits(np.frombuffer(data, np.uint8, (count + 7) // 8, offset), count=count).astype(np.bool_)
