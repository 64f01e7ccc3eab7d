"""Decodes the blocks of a result set: TSQueryDataSet for 0.12 and 0.13 sessions, TsBlock for 1.0 sessions."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Column, Int64Array, spread
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.rpc.ingest.strings import read_strings

_REPEATED = 4  # the encoding of a TsBlock column with one value for all rows; lower ones follow from the type


def decode_data_set(block: Any, types: Sequence[DataType]) -> tuple[Int64Array, list[Column]]:
    """Return the timestamps and the columns of a TSQueryDataSet, whose column types are given by the header."""
    times = np.frombuffer(block.time, ">i8").astype(np.int64)
    return times, [
        decode_values(data_type, values, _unpack_bits(bitmap, 0, len(times)))[0]
        for data_type, values, bitmap in zip(types, block.valueList, block.bitmapList, strict=True)
    ]


def decode_ts_block(block: bytes) -> tuple[Int64Array, list[Column]]:
    """Return the timestamps and the columns of a TsBlock; `rpc.results.pack_ts_block` describes the layout."""
    (width,) = struct.unpack_from(">i", block)
    types = [ClientType(code).stored_type for code in block[4 : 4 + width]]
    (rows,) = struct.unpack_from(">i", block, 4 + width)
    offset = 4 + width + 4 + 1 + width
    columns = []
    for data_type, encoding in zip((DataType.INT64, *types), block[offset - 1 - width : offset], strict=True):
        if encoding > _REPEATED:
            raise ValueError(f"a result column has the unknown encoding {encoding}")
        if encoding == _REPEATED:
            cell, offset = _decode_column(data_type, block, offset + 1, 1)
            column = cell[np.zeros(rows, np.int64)]
        else:
            column, offset = _decode_column(data_type, block, offset, rows)
        columns.append(column)
    return np.asarray(columns[0].values), columns[1:]


def _decode_column(data_type: DataType, block: bytes, offset: int, rows: int) -> tuple[Column, int]:
    bitmap_bytes, has_nulls = (rows + 7) // 8, block[offset] != 0
    valid = ~_unpack_bits(block, offset + 1, rows) if has_nulls else np.ones(rows, np.bool_)
    offset += 1 + has_nulls * bitmap_bytes
    if data_type is DataType.BOOLEAN:
        return Column(
            data_type, _unpack_bits(block, offset, rows), None if valid.all() else valid
        ), offset + bitmap_bytes
    return decode_values(data_type, block, valid, offset)


def decode_values(data_type: DataType, data: bytes, valid: BoolArray, offset: int = 0) -> tuple[Column, int]:
    """Spread the non-null values that start at `offset` over all rows. Return the column and the end offset."""
    count = int(np.count_nonzero(valid))
    if data_type is DataType.TEXT:
        strings, offset = read_strings(data, offset, len(data), count)
        if count == len(valid):
            return Column(data_type, strings), offset
        return Column(data_type, spread(strings, np.flatnonzero(valid), len(valid)), valid), offset
    values = np.frombuffer(data, data_type.wire_dtype, count, offset).astype(data_type.dtype)
    offset += count * data_type.width
    if count == len(valid):
        return Column(data_type, values), offset
    return Column(data_type, spread(values, np.flatnonzero(valid), len(valid)), valid), offset


def _unpack_bits(data: bytes, offset: int, count: int) -> BoolArray:
    return np.unpackbits(np.frombuffer(data, np.uint8, (count + 7) // 8, offset), count=count).astype(np.bool_)
