"""Encodes result sets: the columns of a block are packed with numpy, not cell by cell.

A value list holds the cells that are not null, big-endian; a TEXT is a 4 byte length followed by its bytes. A bitmap
has one bit per row, most significant first, which is 1 if the row has a value.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import Column, DictionaryText, Int64Array, RowBatch, TextColumn
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.rpc.ingest.lists import unaligned
from iotdb_cluster.runtime.offload import INLINE_CONVERTED_MAX, INLINE_ITEMS_MAX, UNBOUNDED_COST

INLINE_BYTES_MAX = 1 << 20  # a larger block is packed on a worker thread
_LONG_STRING = 64  # bytes
_FEW_STRINGS = 64
_SMALL_BYTES_MAX = 8 * INLINE_CONVERTED_MAX  # too small for many strings, each of which has an offset of 8 bytes
_TYPE, _VALUE_BYTES = attrgetter("type"), attrgetter("values.nbytes")
_WIRE_TYPES: dict[DataType, Any] = {kind: kind.wire_dtype for kind in DataType if kind is not DataType.TEXT}
_WIRE_TIMES = DataType.INT64.wire_dtype


@dataclass(slots=True)
class PackedDataSet:
    """The three parts of a TSQueryDataSet."""

    time: bytes
    values: list[bytes]
    bitmaps: list[bytes]


@dataclass(frozen=True, slots=True)
class PackedNonAlignDataSet:
    """The two parts of a TSQueryNonAlignDataSet."""

    times: list[bytes]
    values: list[bytes]


def packing_cost(columns: Sequence[Column]) -> float:
    """Return the cost of packing these columns, for `run_by_cost`."""
    if len(columns) > INLINE_ITEMS_MAX:  # too many even to add up their sizes
        return UNBOUNDED_COST
    size = _bytes_at_most(columns)
    if size <= _SMALL_BYTES_MAX:
        return size / INLINE_BYTES_MAX
    strings = sum(len(column) for column in columns if column.type is DataType.TEXT)
    return max(size / INLINE_BYTES_MAX, strings / INLINE_CONVERTED_MAX)


def is_one_small_block(rows: RowBatch, count: int, capacity: int) -> bool:
    """Return whether rows evidently need no `split_rows`, and can be packed on the event loop."""
    length, width = len(rows.times), len(rows.columns)
    if length > count or width > INLINE_ITEMS_MAX:
        return False
    return (length + 1) * (9 + width) + _bytes_at_most(rows.columns) <= min(capacity, _SMALL_BYTES_MAX)


def pack_cells(column: Column) -> bytes:
    """Encode the non-null cells of a column."""
    values = column.values if column.valid is None else column.values[column.valid]
    if isinstance(values, TextColumn):
        return _pack_strings(values)
    return np.ascontiguousarray(values, _WIRE_TYPES[column.type]).tobytes()


def _pack_strings(values: TextColumn) -> bytes:
    if isinstance(values, DictionaryText) and len(values):
        widths = values.dictionary.lengths
        if (widths == widths[0]).all():
            return np.frombuffer(_pack_strings(values.dictionary), f"V{4 + widths[0]}").take(values.codes).tobytes()
    count, start, stop = len(values), values.offsets.item(0), values.offsets.item(-1)
    # joining them costs less than a mask over all bytes
    if count <= _FEW_STRINGS or stop - start > _LONG_STRING * count:
        return b"".join([len(text).to_bytes(4) + text for text in values.tolist()])
    lengths = values.lengths
    if (width := lengths.item(0)) and (lengths == width).all():  # as codes and identifiers often are
        cells = np.empty(count, [("length", ">u4"), ("text", f"V{width}")])
        cells["length"] = width
        cells["text"] = np.frombuffer(values.data, f"V{width}", count, start)
        return cells.tobytes()
    heads = values.offsets[:-1] + np.arange(-start, 4 * count - start, 4)
    packed = np.empty(stop - start + 4 * count, np.uint8)
    is_text = np.ones(len(packed), np.bool_)
    unaligned(is_text.data, "u4")[heads] = 0
    unaligned(packed.data, ">u4")[heads] = lengths
    packed[is_text] = np.frombuffer(values.data, np.uint8, stop - start, start) if stop > start else 0
    return packed.tobytes()


def _pack_times(times: Int64Array) -> bytes:
    return np.ascontiguousarray(times, _WIRE_TIMES).tobytes()


def pack_aligned(rows: RowBatch) -> PackedDataSet:
    """Pack all rows of the batch, which `split_rows` has limited to the size of a response."""
    values = [pack_cells(column) for column in rows.columns]
    full_bitmap = _full_bitmap(len(rows.times))
    bitmaps = [full_bitmap if column.valid is None else np.packbits(column.valid).tobytes() for column in rows.columns]
    return PackedDataSet(_pack_times(rows.times), values, bitmaps)


def _full_bitmap(count: int) -> bytes:
    """Return the bitmap for `count` rows that all have a value."""
    octets, rest = divmod(count, 8)
    return b"\xff" * octets + (bytes([0xFF & 0xFF << 8 - rest]) if rest else b"")


# The TsBlock column encodings: 0 for bits, 1 for 4-byte cells, 2 for 8-byte cells, 3 for strings.
_BLOCK_ENCODINGS = {
    DataType.BOOLEAN: 0,
    DataType.INT32: 1,
    DataType.FLOAT: 1,
    DataType.INT64: 2,
    DataType.DOUBLE: 2,
    DataType.TEXT: 3,
}
_ENCODING_BY_TYPE = bytes.maketrans(bytes(_BLOCK_ENCODINGS), bytes(_BLOCK_ENCODINGS.values()))


def pack_ts_block(rows: RowBatch) -> bytes:
    """Encode rows as one TsBlock, the format that 1.0+ clients read.

    The header has the column count (i32), each column's type (u8), the row count (i32), and the encoding (u8) of the
    times and of each column. The times and columns follow, each with a has-nulls flag (u8), a bitmap with 1 for null if
    the flag is set, and the non-null cells. Boolean columns have a bit for every row.
    """
    kinds = bytes(map(_TYPE, rows.columns))
    head = len(kinds).to_bytes(4), kinds, len(rows.times).to_bytes(4), b"\2", kinds.translate(_ENCODING_BY_TYPE), b"\0"
    parts: list[Any] = [*head, np.ascontiguousarray(rows.times, _WIRE_TIMES)]  # only `join` copies the arrays
    for column in rows.columns:
        values = column.values
        if column.valid is None or column.valid.all():
            parts.append(b"\0")
        else:
            parts += (b"\1", np.packbits(~column.valid))
            if column.type is DataType.BOOLEAN:
                values = np.asarray(values) & column.valid
            else:
                values = values[column.valid]
        if isinstance(values, TextColumn):
            parts.append(_pack_strings(values))
        elif column.type is DataType.BOOLEAN:
            parts.append(np.packbits(np.asarray(values, np.bool_)))
        else:
            parts.append(np.ascontiguousarray(values, _WIRE_TYPES[column.type]))
    return b"".join(parts)


def pack_columns(series: Sequence[tuple[Int64Array, Column]]) -> PackedNonAlignDataSet:
    """Pack each series' points; a series without points has empty buffers."""
    times: list[bytes] = []
    values: list[bytes] = []
    for timestamps, column in series:
        times.append(_pack_times(timestamps if column.valid is None else timestamps[column.valid]))
        values.append(pack_cells(column))
    return PackedNonAlignDataSet(times, values)


def _cell_bytes(column: Column) -> Int64Array:
    """Return the encoded size of each cell."""
    sizes: Int64Array
    if isinstance(column.values, TextColumn):
        sizes = column.values.lengths + 4
    else:
        sizes = np.full(len(column), column.type.width, np.int64)
    return sizes if column.valid is None else sizes * column.valid


def _bytes_at_most(columns: Sequence[Column]) -> int:
    return sum(map(_VALUE_BYTES, columns))


def rows_within(rows: RowBatch, capacity: int) -> int:
    """Return how many leading rows fit into `capacity` bytes, but at least one unless the batch is empty."""
    bits = len(rows.columns) // 8 + 1  # bitmap bytes per row; the last byte of each column's bitmap is deducted below
    capacity -= len(rows.columns)
    if len(rows) * (8 + bits) + _bytes_at_most(rows.columns) <= capacity:
        return len(rows)
    sizes = np.full(len(rows), 8 + bits, np.int64)
    for column in rows.columns:
        sizes += _cell_bytes(column)
    return max(1, int(np.searchsorted(np.cumsum(sizes), capacity, "right")))


def split_rows(rows: RowBatch, count: int, capacity: int) -> tuple[RowBatch, RowBatch | None]:
    """Split off up to `count` rows that fit into `capacity` bytes. Return them and the remaining rows, or None."""
    split = min(count, rows_within(rows, capacity))
    if split >= len(rows):
        return rows, None
    return rows[:split], rows[split:]


SeriesPoints = list[tuple[Int64Array, Column]]


def split_columns(series: SeriesPoints, count: int, capacity: int) -> tuple[SeriesPoints, SeriesPoints | None]:
    """Split off up to `count` points per series that fit into `capacity` bytes. Return them and the rest, or None."""
    split = min(count, max((len(times) for times, _ in series), default=0))
    sizes = [np.cumsum(_cell_bytes(column) + 8) for _, column in series]
    while split > 1 and sum(int(size[min(split, len(size)) - 1]) for size in sizes if len(size)) > capacity:
        split //= 2
    if all(len(times) <= split for times, _ in series):
        return series, None
    first, rest = slice(0, split), slice(split, None)
    return (
        [(times[first], column[first]) for times, column in series],
        [(times[rest], column[rest]) for times, column in series],
    )
