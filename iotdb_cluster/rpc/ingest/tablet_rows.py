"""Converts a short tablet to packed rows, which later steps handle as one buffer instead of column by column.

A tablet that is invalid or unsuitable is left to `values.read_tablet`, which has the error messages.
"""

from __future__ import annotations

from itertools import accumulate
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.blocks import NULL, RowBlock, Shape
from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.columns import Array, BoolArray, Int64Array, TextColumn
from iotdb_cluster.common.limits import MIB, RPC_PLANS_MAX
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.rpc.codec.wire import Buffer, Extent
from iotdb_cluster.rpc.ingest.record_formats import has_valid_strings
from iotdb_cluster.rpc.ingest.strings import StringsTruncated, follow_lengths

PACKED_ROWS_MAX = tunable(200, tests=(0, 3))  # copying a longer column costs more than handling it by itself
PACKED_COLUMNS_MIN = tunable(4, tests=(1,))
PACKED_BYTES_MAX = MIB  # the copies of a larger tablet would take too much memory
NULL_SHARE_MAX = 1 / 2  # an emptier tablet may have sparse columns, which take less space
_TEXT_WIDTH = 0


class _ColumnsOfWidth(NamedTuple):
    """The columns of a shape whose values have the same size."""

    numbers: Int64Array
    targets: Int64Array  # the offset of each one's value in a packed row


class _Packing(NamedTuple):
    """Where the columns of a shape are in a tablet, and in a packed row."""

    by_width: dict[int, _ColumnsOfWidth]
    widths_before: Int64Array  # for each column, the total width of the earlier ones that are not strings
    texts_before: Int64Array  # for each column, the number of earlier ones that are
    text_positions: list[int]  # `widths_before` of the columns of strings
    total_width: int


@cached("tablet_packings", RPC_PLANS_MAX)
def _packing(shape: Shape) -> _Packing:
    widths = [kind.width for kind in shape.types]
    *before, total = accumulate(widths, initial=0)
    by_width = {}
    for width in set(widths):
        numbers = np.flatnonzero(np.equal(widths, width))
        by_width[width] = _ColumnsOfWidth(numbers, shape.type_offsets[numbers] + 1)
    is_text = np.equal(widths, _TEXT_WIDTH)
    positions = np.array(before)
    return _Packing(by_width, positions, is_text.cumsum() - is_text, positions[is_text].tolist(), total)


@cached("tablet_packings", RPC_PLANS_MAX)
def blank_row(shape: Shape) -> bytes:
    """Return a packed row that has only its type bytes."""
    row = np.zeros(shape.row_bytes, np.uint8)
    row[shape.type_offsets] = shape.types
    return row.tobytes()


def is_worth_packing(shape: Shape, rows: int, value_bytes: int) -> bool:
    """Return whether a tablet costs less as packed rows. BLOB cells never do, because they must be converted."""
    is_small = rows <= PACKED_ROWS_MAX and max(value_bytes, rows * shape.row_bytes) <= PACKED_BYTES_MAX
    return is_small and len(shape) >= PACKED_COLUMNS_MIN and ClientType.BLOB not in shape.declared


def _columns_in(buffer: Buffer, width: int, rows: int, step: int) -> Array:
    """Return a view whose item i is the column of integers that begins at byte i and has one every `step` bytes."""
    return np.ndarray((len(buffer) - (rows - 1) * step - width + 1, rows), f"i{width}", buffer, 0, (1, step))


def pack_tablet(frame: Buffer, device: str, shape: Shape, values: Extent, times: Int64Array) -> RowBlock | None:
    """Return a plain tablet as packed rows, or None if it should be read by column."""
    rows = len(times)
    first, stop = values
    if not is_worth_packing(shape, rows, stop - first):
        return None
    packing = _packing(shape)
    shifts = [first]  # plus the size of the first 0, 1, ... columns of strings
    string_bounds = []
    try:
        for position in packing.text_positions:
            string_bounds.append(follow_lengths(frame, shifts[-1] + position * rows, stop, rows))
            shifts.append(string_bounds[-1].item(rows) - position * rows)
    except StringsTruncated:
        return None
    if (end := shifts[-1] + packing.total_width * rows) > stop:
        return None
    starts = np.array(shifts)[packing.texts_before] + packing.widths_before * rows
    packed = bytearray(blank_row(shape)) * rows
    np.ndarray(rows, ">i8", packed, 0, shape.row_bytes)[:] = times
    block = RowBlock(device, shape, packed)
    for width, (numbers, targets) in packing.by_width.items():
        if width == _TEXT_WIDTH:
            bounds = np.array(string_bounds)
            firsts = bounds[:, :-1] + 4
            lengths = bounds[:, 1:] - firsts
            block.strings = TextColumn.gather(frame, firsts.T.ravel(), lengths.T.ravel()).data
            cells = lengths.astype(">i4").view("i4")
        else:
            cells = _columns_in(frame, width, rows, width)[starts[numbers]]
        _columns_in(packed, width or 4, rows, shape.row_bytes)[targets] = cells == 1 if width == 1 else cells
    return finished_rows(block, frame[end:stop])


def finished_rows(block: RowBlock, bitmaps: Buffer) -> RowBlock | None:
    """Check the strings of a packed tablet and apply its null bitmaps. Return None if it should be read by column."""
    shape = block.shape
    if not has_valid_strings(block):
        return None
    if not bitmaps or bitmaps == bytes(len(shape)):
        return block
    nulls = _read_nulls(bitmaps, len(block), len(shape))
    if nulls is None or np.count_nonzero(nulls) > NULL_SHARE_MAX * nulls.size:
        return None
    null_row = np.zeros(shape.row_bytes, np.uint8)
    null_row[shape.type_offsets] = NULL
    is_null_byte = nulls.repeat(np.diff(shape.type_offsets, append=shape.row_bytes), axis=0).T
    packed = bytearray(block.packed)
    np.copyto(np.frombuffer(packed, np.uint8).reshape(len(block), -1)[:, 8:], null_row[8:], where=is_null_byte)
    block = RowBlock(block.devices, shape, packed, block.strings, nullable=True)
    has_text_in_nulls = block.strings and block.all_strings().offsets.item(-1) != len(block.strings)
    return None if has_text_in_nulls else block


def _read_nulls(bitmaps: Buffer, rows: int, columns: int) -> BoolArray | None:
    """Read the flags and bitmaps of a tablet into bool[columns, rows]. Return None if they are malformed."""
    size = rows // 8 + 1
    offset = 0
    by_column = []
    for _ in range(columns):
        if offset >= len(bitmaps) or (flag := bitmaps[offset]) > 1:
            return None
        by_column.append(bitmaps[offset + 1 : offset + 1 + size] if flag else bytes(size))
        offset += 1 + flag * size
    if offset != len(bitmaps):
        return None
    bits = np.frombuffer(b"".join(by_column), np.uint8).reshape(columns, size)
    return np.unpackbits(bits, axis=1, count=rows, bitorder="little").view(np.bool_)
