"""Encodes and decodes the blocks of an INSERT entry.

Big-endian, after the entry's header:

    u16 shapes, u32 blocks
    for each shape: u32 length and the encoded shape: u16 columns, u8 type of each, then each name (u16 length, UTF-8)
    for each block: u8 flags, u16 length of the device's name, u16 shape, u32 rows, the device's name (UTF-8), then
      packed rows (flag 1):  the rows (`Shape.row_dtype`) and, if the shape has TEXT, u32 bytes and the strings
      tablet:                u8 flags of each column, i64 times, and for each column its values (TEXT: u32 length of
                             each cell, then the strings) and, if it has nulls, a bitmap of its valid cells

Block flag 4, since cluster level 5, marks a block of several devices. The length of the device's name is then 0, and in
place of the name come u32 names, u32 bytes, and the names (UTF-8) separated by zero bytes. There is one name per row
unless block flag 8 is set: then an i32 (little-endian) per row follows, the index of the row's name.

Packed rows with TEXT also need level 5, as does block flag 16: packed rows that may have nulls.

Block flag 2 and column flag 1 mean that the times or values are little-endian: arrays keep the byte order in which they
arrived. Column flag 2 means that a bitmap follows (first row: highest bit of the first byte).

Column flag 4, since level 8, marks a sparse column: it has only its non-null values, and no bitmap. If a tablet has
such columns, its times are followed by the number of values of each, and then by the ascending row numbers of each. All
are little-endian i32.

Most inserts repeat the same few shapes, so bounded caches hold their encoded and decoded forms.
"""

from __future__ import annotations

import struct
import sys
from collections.abc import Iterator, Sequence
from itertools import pairwise
from operator import itemgetter
from typing import Any

import numpy as np

from iotdb_cluster.common.blocks import NULL, SHAPES_MAX, Block, Devices, RowBlock, Shape, Tablet, shape_of
from iotdb_cluster.common.cache import Memo, cached
from iotdb_cluster.common.columns import Array, BoolArray, Column, TextColumn, Values, offsets_of
from iotdb_cluster.common.errors import CorruptData, check
from iotdb_cluster.common.sparse_columns import SparseColumn
from iotdb_cluster.common.value_types import DataType

_COUNTS = struct.Struct(">HI")
_SHAPE = _STRING_BYTES = struct.Struct(">I")
_COLUMNS = struct.Struct(">H")
_BLOCK = struct.Struct(">BHHI")
_HEADS_BYTES = _BLOCK.size + _SHAPE.size + _STRING_BYTES.size
_NAMES = struct.Struct(">II")
_PACKED, _TIMES_LITTLE, _DEVICES, _INDEXED, _NULLABLE = 1, 2, 4, 8, 16
_BLOCK_FLAGS = frozenset(
    layout | devices
    for layout in (0, _TIMES_LITTLE, _PACKED, _PACKED | _NULLABLE)
    for devices in (0, _DEVICES, _DEVICES | _INDEXED)
)
_ROWS_CHECKED_SINGLY_MAX = 16  # for more, one numpy comparison is faster
_LITTLE, _BITMAP, _SPARSE = 1, 2, 4
_ROW_NUMBER = np.dtype("<i4")
ROW_NUMBER_BYTES = _ROW_NUMBER.itemsize  # of each value of a sparse column, and of their count
_TIME_WIRE = np.dtype(">i8")
_TIME_LITTLE = np.dtype("<i8")
_LENGTH_WIRE = np.dtype(">u4")
_BIG_ENDIAN_DTYPES: dict[DataType, np.dtype[Any]] = {
    kind: kind.wire_dtype for kind in DataType if kind is not DataType.TEXT
}
_LITTLE_ENDIAN_DTYPES: dict[DataType, np.dtype[Any]] = {
    kind: np.dtype(dtype.str.replace(">", "<")) for kind, dtype in _BIG_ENDIAN_DTYPES.items()
}
_COLUMN_FORMATS = {
    kind: (kind, _BIG_ENDIAN_DTYPES.get(kind), _LITTLE_ENDIAN_DTYPES.get(kind), kind.width) for kind in DataType
}


class _DecodedShape:
    """A decoded shape, with the precomputed data that decoding and validating its blocks needs."""

    __slots__ = ("boolean_offsets", "codes", "columns", "get_codes", "shape", "types")

    def __init__(self, shape: Shape) -> None:
        self.shape = shape
        self.columns = list(map(_COLUMN_FORMATS.__getitem__, shape.types))
        self.types = np.frombuffer(bytes(shape.types), np.uint8)
        self.boolean_offsets = shape.type_offsets[self.types == DataType.BOOLEAN] + 1  # offsets in a packed row
        self.get_codes = itemgetter(*shape.type_offsets.tolist())  # extracts the type bytes of a packed row
        self.codes = itemgetter(*range(len(shape)))(bytes(shape.types))  # the type bytes of a row without nulls


@cached("encoded_shapes", SHAPES_MAX)
def _encode_shape(shape: Shape) -> bytes:
    names = [name.encode() for name in shape.measurements]
    check(len(names) == len(shape.types), "%d measurements have %d types", len(names), len(shape.types))
    parts = [_COLUMNS.pack(len(names)), bytes(shape.types)]
    parts.extend(_COLUMNS.pack(len(name)) + name for name in names)
    return b"".join(parts)


@cached("decoded_shapes", SHAPES_MAX)
def _decode_shape(encoded: bytes) -> _DecodedShape:
    try:
        (columns,) = _COLUMNS.unpack_from(encoded)
        offset = 2 + columns
        types = tuple(map(Memo(DataType).__getitem__, encoded[2:offset]))
        names = []
        for _ in range(columns):
            (length,) = _COLUMNS.unpack_from(encoded, offset)
            name = encoded[offset + 2 : offset + 2 + length]
            offset += 2 + length
            names.append(name.decode())
    except (struct.error, ValueError) as error:
        raise CorruptData(f"the columns of an insert cannot be read: {error}") from None
    if offset != len(encoded) or len(types) != columns:
        raise CorruptData(f"the columns of an insert take {offset} bytes of {len(encoded)}")
    if len(set(names)) != columns or not columns:
        raise CorruptData("an insert has no columns, or a duplicate column")
    return _DecodedShape(shape_of(tuple(names), types))


# --- encoding ---------------------------------------------------------------------------------------------------------


def encode_blocks(blocks: Sequence[Block], parts: list[Any]) -> None:
    """Append the buffers of the blocks to `parts`. Contiguous arrays are not copied.

    Raises InvariantViolation if a block is empty or has columns of different lengths.
    """
    # The shapes precede the blocks in the entry, but are known only after all blocks have been visited.
    shape_indexes: dict[int, int] = {}
    shapes: list[bytes] = []
    body: list[Any] = []
    for block in blocks:
        shape = block.shape
        shape_index = shape_indexes.get(id(shape))
        if shape_index is None:
            shape_index = shape_indexes[id(shape)] = len(shapes)
            shapes.append(_encode_shape(shape))

        if len(block.devices.names) == 1:
            device = block.devices.joined
            flags, length = 0, len(device)
        else:
            device = _encode_devices(block.devices, len(block))
            flags, length = _DEVICES if block.devices.index is None else _DEVICES | _INDEXED, 0

        if isinstance(block, RowBlock):
            rows = len(block)
            check(rows, "an insert has a block without rows")
            flags |= _PACKED | _NULLABLE if block.nullable else _PACKED
            body += _BLOCK.pack(flags, length, shape_index, rows), device, block.packed
            if shape.has_text:
                body += _STRING_BYTES.pack(len(block.strings)), block.strings
        else:
            flags |= _TIMES_LITTLE if _is_little(block.times.dtype) else 0
            body += _BLOCK.pack(flags, length, shape_index, len(block.times)), device
            _encode_tablet(block, body)

    check(len(shapes) < 65_536, "an insert has %d shapes", len(shapes))
    parts.append(_COUNTS.pack(len(shapes), len(blocks)))
    for encoded_shape in shapes:
        parts.append(_SHAPE.pack(len(encoded_shape)))
        parts.append(encoded_shape)
    parts.extend(body)


def _encode_devices(devices: Devices, rows: int) -> bytes:
    count, joined, index = len(devices.names), devices.joined, devices.index
    check(joined.count(0) == count - 1, "a device name in an insert has a zero byte")
    check(rows == (count if index is None else len(index)), "a block of %d rows has %d device names", rows, count)
    return _NAMES.pack(count, len(joined)) + joined + (b"" if index is None else index.astype("<i4").tobytes())


def _encode_tablet(block: Tablet, body: list[Any]) -> None:
    rows = len(block.times)
    check(rows, "an insert has a block without rows")

    flags = bytearray(len(block.columns))
    values: list[Any] = []
    sparse_rows = []
    for index, column in enumerate(block.columns):
        # Only the tablet's row count is stored, so a column of another length would shift all that follows it.
        check(len(column) == rows, "a column of %d cells in a tablet of %d rows", len(column), rows)
        if isinstance(column, SparseColumn):
            flags[index] = _SPARSE
            sparse_rows.append(column.rows)

        cells = column.cells if isinstance(column, SparseColumn) else column.values
        if isinstance(cells, TextColumn):
            values.append(cells.lengths.astype(_LENGTH_WIRE))
            # A slice of a column shares its buffer with strings that are not part of this tablet.
            values.append(memoryview(cells.data)[int(cells.offsets[0]) : int(cells.offsets[-1])])
        else:
            # Recording the byte order saves the copy that converting it would need.
            if _is_little(cells.dtype):
                flags[index] |= _LITTLE
            values.append(np.ascontiguousarray(cells))
        if not flags[index] & _SPARSE and column.valid is not None:
            flags[index] |= _BITMAP
            values.append(np.packbits(column.valid))

    body.append(flags)
    body.append(np.ascontiguousarray(block.times))
    if sparse_rows:
        body.append(np.concatenate([list(map(len, sparse_rows)), *sparse_rows], dtype=_ROW_NUMBER))
    body.extend(values)


def _is_little(dtype: np.dtype[Any]) -> bool:
    order = dtype.byteorder
    return order == "<" or (order == "=" and sys.byteorder == "little")


def block_overhead(block: Block) -> int:
    """Return the encoded size of a block without its rows, including its shape."""
    devices = block.devices
    return (
        _HEADS_BYTES + _NAMES.size + (len(devices.joined) if len(devices.names) == 1 else 0) + block.shape.entry_bytes
    )


def encoded_bytes(block: Block) -> int:
    """Return a close upper bound of the block's size in an entry."""
    size = block_overhead(block)
    if len(block.devices.names) > 1:
        size += len(block.devices.joined) + (0 if block.devices.index is None else 4 * len(block))
    if isinstance(block, RowBlock):
        return size + len(block.packed) + len(block.strings)
    rows = len(block.times)
    size += 8 * rows
    for column in block.columns:
        if isinstance(column, SparseColumn):
            cells = column.cells
            size += ROW_NUMBER_BYTES * (1 + len(cells))
        else:
            cells = column.values
            size += 0 if column.valid is None else (rows + 7) // 8
        if isinstance(cells, TextColumn):
            size += 4 * len(cells) + int(cells.offsets[-1]) - int(cells.offsets[0])
        else:
            size += cells.nbytes
    return size


# --- decoding ---------------------------------------------------------------------------------------------------------


def decode_blocks(payload: bytes, offset: int, strict: bool) -> list[Block]:
    """Decode the blocks from `offset` to the end of `payload`, as views on it. Raises CorruptData.

    `strict` also validates every cell.
    """
    try:
        shape_count, block_count = _COUNTS.unpack_from(payload, offset)
        offset += _COUNTS.size
        decoded_shapes: list[_DecodedShape] = []
        for _ in range(shape_count):
            (length,) = _SHAPE.unpack_from(payload, offset)
            offset += 4
            # A slice beyond the end would be shortened without an error.
            if offset + length > len(payload):
                raise CorruptData("an insert is truncated within the names of its columns")
            decoded_shapes.append(_decode_shape(payload[offset : offset + length]))
            offset += length

        blocks: list[Block] = []
        view = memoryview(payload)
        for _ in range(block_count):
            flags, device_length, shape_index, rows = _BLOCK.unpack_from(payload, offset)
            offset += _BLOCK.size
            decoded_shape = decoded_shapes[shape_index]
            # An unknown flag may change the layout, so ignoring it could turn other bytes into values.
            if not rows or flags not in _BLOCK_FLAGS or (flags & _DEVICES and device_length):
                raise CorruptData(f"an insert has a block of {rows} rows with flags {flags}")
            if flags & _DEVICES:
                device, offset = _decode_devices(payload, offset, rows, flags, strict)
            else:
                device = Devices([payload[offset : offset + device_length].decode()])
                offset += device_length

            if flags & _PACKED:
                block, offset = _decode_rows(view, offset, device, decoded_shape.shape, rows, flags)
                if strict:
                    _check_rows(decoded_shape, block)
                blocks.append(block)
            else:
                tablet, offset = _decode_tablet(payload, offset, device, decoded_shape, rows, flags)
                if strict:
                    _check_cells(tablet)
                blocks.append(tablet)
    except (struct.error, IndexError, UnicodeDecodeError) as error:
        raise CorruptData(f"an insert cannot be read: {error}") from None

    # Remaining bytes mean that a count is wrong, so accepting the entry could drop rows unnoticed.
    if offset != len(payload):
        raise CorruptData(f"an insert has {len(payload) - offset} bytes after its last block")
    return blocks


def _decode_devices(payload: bytes, offset: int, rows: int, flags: int, strict: bool) -> tuple[Devices, int]:
    count, size = _NAMES.unpack_from(payload, offset)
    start = offset + _NAMES.size
    offset = start + size
    end = offset + (4 * rows if flags & _INDEXED else 0)
    if end > len(payload):
        raise CorruptData(f"an insert is truncated within {count} device names")
    names = payload[start:offset].decode().split("\0")
    if len(names) != count or (strict and not all(names)):
        raise CorruptData(f"a block should have {count} device names, none of them empty, and has {len(names)}")
    if not flags & _INDEXED:
        if count != rows:
            raise CorruptData(f"a block of {rows} rows has {count} device names")
        return Devices(names), end
    index = np.frombuffer(payload, "<i4", rows, offset).astype(np.int32)
    if index.min() < 0 or index.max() >= count or (strict and not np.bincount(index, minlength=count).all()):
        raise CorruptData(f"the rows of a block do not refer to exactly its {count} device names")
    return Devices(names, index), end


def _decode_rows(
    payload: memoryview, start: int, device: Devices, shape: Shape, rows: int, flags: int
) -> tuple[RowBlock, int]:
    end = start + shape.row_bytes * rows
    block = RowBlock(device, shape, payload[start:end], b"", bool(flags & _NULLABLE))
    if shape.has_text:
        start = end + _STRING_BYTES.size
        end = start + _STRING_BYTES.unpack_from(payload, end)[0]
        block.strings = payload[start:end]
    if end > len(payload):
        raise CorruptData(f"an insert is truncated within {rows} packed rows")
    return block, end


def _decode_tablet(
    payload: bytes, offset: int, device: Devices, decoded_shape: _DecodedShape, rows: int, block_flags: int
) -> tuple[Tablet, int]:
    # Each size is checked first: NumPy would raise ValueError, but callers refuse an entry only for CorruptData.
    count = len(decoded_shape.columns)
    flags = payload[offset : offset + count]
    offset += count
    end = len(payload)
    if offset + 8 * rows > end or max(flags) > _SPARSE | _LITTLE:
        raise CorruptData(f"an insert is truncated within {rows} times, or has unknown flags")
    times = np.frombuffer(payload, _TIME_LITTLE if block_flags & _TIMES_LITTLE else _TIME_WIRE, rows, offset)
    offset += 8 * rows
    sparse_rows, offset = _decode_sparse_rows(payload, offset, flags, rows)

    columns: list[Column] = []
    for (kind, wire, little, width), flag in zip(decoded_shape.columns, flags, strict=True):
        present = next(sparse_rows) if flag & _SPARSE else None
        count = rows if present is None else len(present)
        values: Values
        if wire is None:
            values, offset = _decode_text(payload, offset, count)
        else:
            size = width * count
            if offset + size > end:
                raise CorruptData(f"an insert is truncated within {count} values of type {kind.name}")
            values = np.frombuffer(payload, little if flag & _LITTLE else wire, count, offset)
            offset += size
        column = Column(kind, values) if present is None else SparseColumn(kind, rows, present, values)

        # The limit on the flags above ensures that a sparse column has no bitmap.
        if flag & _BITMAP:
            size = (rows + 7) // 8
            if offset + size > end:
                raise CorruptData(f"an insert is truncated within the bitmap of {rows} cells")
            bits = np.frombuffer(payload, np.uint8, size, offset)
            valid: BoolArray = np.unpackbits(bits, count=rows).view(np.bool_)
            column.valid = valid
            offset += size
        columns.append(column)

    return Tablet(device, decoded_shape.shape, times, columns), offset


def _decode_sparse_rows(payload: bytes, offset: int, flags: bytes, rows: int) -> tuple[Iterator[Array], int]:
    """Return the row numbers of each sparse column of a tablet, and the offset after them."""
    columns = flags.count(_SPARSE) + flags.count(_SPARSE | _LITTLE)
    if not columns:
        return iter(()), offset
    numbers = np.frombuffer(payload, _ROW_NUMBER, (len(payload) - offset) // ROW_NUMBER_BYTES, offset)
    counts = numbers[:columns]
    bounds = offsets_of(counts)
    if len(counts) < columns or counts.min() < 0 or columns + bounds.item(-1) > len(numbers):
        raise CorruptData(f"an insert is truncated within the row numbers of {columns} sparse columns")
    present = numbers[columns : columns + bounds.item(-1)]
    cells = np.repeat(np.arange(columns) * rows, counts) + present
    if len(present) and (present.min() < 0 or present.max() >= rows or (cells[1:] <= cells[:-1]).any()):
        raise CorruptData(f"the row numbers of a sparse column do not ascend within {rows} rows")
    return (present[first:end] for first, end in pairwise(bounds.tolist())), offset + counts.nbytes + present.nbytes


def _decode_text(payload: bytes, offset: int, rows: int) -> tuple[TextColumn, int]:
    if offset + 4 * rows > len(payload):
        raise CorruptData(f"an insert is truncated within the lengths of {rows} strings")
    offsets = offsets_of(np.frombuffer(payload, _LENGTH_WIRE, rows, offset))
    offset += 4 * rows
    size = int(offsets[-1])
    if offset + size > len(payload):
        raise CorruptData(f"an insert is truncated within {rows} strings of {size} bytes")
    return TextColumn(offsets, memoryview(payload)[offset : offset + size]), offset + size


def _check_rows(decoded_shape: _DecodedShape, block: RowBlock) -> None:
    """Validate packed rows. Raises CorruptData if a cell has the wrong type or an invalid value."""
    # Rows are later read by the shape's types alone, so a cell of another type would become a wrong value.
    view, width = memoryview(block.packed), decoded_shape.shape.row_bytes
    if len(view) <= _ROWS_CHECKED_SINGLY_MAX * width and not block.nullable:
        valid = all(
            decoded_shape.get_codes(view[offset : offset + width]) == decoded_shape.codes
            for offset in range(0, len(view), width)
        )
    else:
        codes = block.type_codes()
        valid = bool(
            ((codes == decoded_shape.types) | (codes == NULL) if block.nullable else codes == decoded_shape.types).all()
        )
    device = block.device if len(block.devices.names) == 1 else "a block of several devices"
    if not valid:
        raise CorruptData(f"a packed row of {device} does not match the types of its columns")

    # NumPy views these bytes as booleans without converting them, which is reliable only for 0 and 1.
    if (
        len(decoded_shape.boolean_offsets)
        and np.frombuffer(view, np.uint8).reshape(-1, width).take(decoded_shape.boolean_offsets, axis=1).max() > 1
    ):
        raise CorruptData(f"a value of {device} is neither true nor false")

    # The rows have only the lengths of their strings, so one wrong length would shift all later strings.
    if decoded_shape.shape.has_text:
        strings = block.all_strings()
        if strings.offsets[-1] != len(block.strings):
            raise CorruptData(
                f"the strings of {device} should have {strings.offsets[-1]} bytes, not {len(block.strings)}"
            )
        if fault := strings.utf8_error():
            raise CorruptData(f"a string of {device} is not UTF-8: {fault}")


def _check_cells(block: Tablet) -> None:
    """Validate a tablet. Raises CorruptData if a boolean is neither 0 nor 1, or a string is not UTF-8."""
    for name, column in zip(block.shape.measurements, block.columns, strict=True):
        cells = column.cells if isinstance(column, SparseColumn) else column.values
        if isinstance(cells, TextColumn):
            fault = cells.utf8_error()
            if fault:
                raise CorruptData(f"a string of {name} is not UTF-8: {fault}")
        elif column.type is DataType.BOOLEAN and len(cells) and int(np.max(cells.view(np.uint8))) > 1:
            raise CorruptData(f"a value of {name} is neither true nor false")
