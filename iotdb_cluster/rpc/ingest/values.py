"""Decodes the values of one tablet or record: a long tablet becomes views on the frame, the others packed rows.

Invalid buffers raise `CallerError`, whatever the bytes are, and never another exception.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from iotdb_cluster.common.blocks import NULL, Block, RowBlock, Shape, Tablet, client_shape
from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.columns import BoolArray, Column, TextColumn, Values, encode_blobs
from iotdb_cluster.common.errors import CallerError, InvariantViolation, Status
from iotdb_cluster.common.limits import RPC_PLANS_MAX, TABLET_COLUMNS_MAX, TABLET_ROWS_MAX
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.rpc.codec.wire import Buffer, Extent
from iotdb_cluster.rpc.handler import InsertKind, TextRow
from iotdb_cluster.rpc.ingest.record_formats import RecordFormat, has_valid_strings
from iotdb_cluster.rpc.ingest.strings import StringsTruncated, read_strings
from iotdb_cluster.rpc.ingest.tablet_rows import pack_tablet

NO_MEASUREMENTS = "Measurements are null"
UNTYPED = 255  # the type byte -1 of a record's value: text whose type is inferred
_CODES = {int(kind): kind for kind in ClientType}
_STRING_CODES = frozenset(int(kind) for kind in ClientType if kind.stored_type is DataType.TEXT)
_WIDTH = {int(kind): kind.stored_type.width for kind in ClientType if kind not in _STRING_CODES}
_WIRE = {int(kind): kind.stored_type.wire_dtype for kind in ClientType if kind not in _STRING_CODES}
_LITTLE = {code: dtype.newbyteorder("<") for code, dtype in _WIRE.items()}
_STORED_CODES = np.array([_CODES[code].stored_type if code in _CODES else code for code in range(256)], np.uint8)
_U32 = struct.Struct(">I").unpack_from
_FORMATS_PER_LIST_MAX = 8
_BOOLEAN, _BLOB = int(ClientType.BOOLEAN), int(ClientType.BLOB)


def _invalid_values(message: str) -> CallerError:
    return CallerError(Status.ILLEGAL_PARAMETER, message)


@dataclass(slots=True)
class InsertCall:
    """A decoded insert call of `count` items (records or tablets).

    Part i of `blocks` (see `ClientHandler.insert`) is item `block_items[i]` of the client's call, and `rows[i]` is item
    `row_items[i]`. `errors` has the invalid items. Items that are in none of these have nothing to write.
    """

    session_id: int
    kind: InsertKind
    count: int
    aligned: bool = False
    blocks: list[Block] = field(default_factory=list)
    block_items: list[int] = field(default_factory=list)
    rows: list[TextRow] = field(default_factory=list)
    row_items: list[int] = field(default_factory=list)
    errors: dict[int, CallerError] = field(default_factory=dict)
    deferred_work: Callable[[], None] | None = None  # expensive decoding that a worker thread must still do
    categories: bytes | None = None  # the category of each column of a relational tablet


# --- tablets ----------------------------------------------------------------------------------------------------------


@cached("tablet_shapes", RPC_PLANS_MAX)
def tablet_shape(measurements: tuple[str, ...], codes: tuple[int, ...]) -> Shape:
    """Return the shape of these names and type codes. Raises CallerError if they are invalid."""
    if len(measurements) != len(codes):
        raise _invalid_values(f"a tablet has {len(measurements)} measurements and {len(codes)} types")
    if not measurements:
        raise CallerError(Status.QUERY_PROCESS_ERROR, NO_MEASUREMENTS)
    if len(measurements) > TABLET_COLUMNS_MAX:
        raise _invalid_values(f"a tablet of {len(measurements)} columns exceeds the limit of {TABLET_COLUMNS_MAX}")
    unknown = [code for code in codes if code not in _CODES]
    if unknown:
        raise _invalid_values(f"unknown data type {unknown[0]}")
    return client_shape(measurements, tuple([_CODES[code] for code in codes]))


def read_tablet(
    frame: Buffer,
    device: str,
    measurements: tuple[str, ...],
    codes: tuple[int, ...],
    values: Extent,
    times: Extent,
    size: int,
    unpacked: bool = False,
    *,
    may_pack: bool = False,
) -> Block | None:
    """Decode a tablet into views on the frame or, with `may_pack`, into packed rows. Return None if it has no rows.

    If `unpacked`, the buffers come from `tsfile_columns`: numbers are little-endian, and strings follow their offsets.
    """
    if size == 0:
        return None
    if not 0 < size <= TABLET_ROWS_MAX:
        raise _invalid_values(f"invalid tablet size: {size} rows, expected 1 to {TABLET_ROWS_MAX}")
    if times[1] - times[0] != 8 * size:
        raise _invalid_values(
            f"the timestamps of a tablet of {size} rows have {times[1] - times[0]} bytes, expected {8 * size}"
        )
    shape = tablet_shape(measurements, codes)
    timestamps = np.frombuffer(frame, "<i8" if unpacked else ">i8", size, times[0])
    if may_pack and not unpacked and (rows := pack_tablet(frame, device, shape, values, timestamps)) is not None:
        return rows
    offset, stop = values
    columns: list[Column] = []
    for kind, code in zip(shape.types, codes, strict=True):
        cells: Values
        width = _WIDTH.get(code)
        if width is None:
            strings, offset = (
                _unpacked_strings(frame, offset, size) if unpacked else _read_strings(frame, offset, stop, size)
            )
            cells = encode_blobs(strings) if code == _BLOB else _require_utf8(strings)
        else:
            after = offset + width * size
            if after > stop:
                raise _invalid_values(
                    f"the values of a tablet end within column {len(columns)} ({shape.measurements[len(columns)]}): "
                    f"{size} rows of {kind.name} need {width * size} bytes, {stop - offset} are left"
                )
            if kind == _BOOLEAN:
                cells = np.frombuffer(frame, np.uint8, size, offset) == 1
            else:
                cells = np.frombuffer(frame, (_LITTLE if unpacked else _WIRE)[kind], size, offset)
            offset = after
        columns.append(Column(kind, cells))
    if offset != stop:
        _apply_nulls(frame, offset, stop, size, columns)
    return Tablet(device, shape, timestamps, columns)


def add_tablet(insert: InsertCall, item: int, frame: Buffer, *parts: Any) -> None:
    """Add the result of `read_tablet(frame, *parts)` to `insert`, as a block or an error."""
    try:
        tablet = read_tablet(frame, *parts, may_pack=insert.categories is None)  # a table needs its tags by column
    except CallerError as error:
        insert.errors[item] = error
        return
    if tablet is not None:
        insert.blocks.append(tablet)
        insert.block_items.append(item)


def _unpacked_strings(frame: Buffer, offset: int, size: int) -> tuple[TextColumn, int]:
    offsets = np.frombuffer(frame, "<i8", size + 1, offset)
    return TextColumn(offsets, frame), int(offsets[-1])


def _read_strings(frame: Buffer, offset: int, stop: int, size: int) -> tuple[TextColumn, int]:
    """Read `size` length-prefixed strings, and return them with the offset after them."""
    if 4 * size > stop - offset:
        raise _invalid_values(f"{size} strings of a tablet need at least {4 * size} bytes, {stop - offset} are left")
    try:
        return read_strings(frame, offset, stop, size)
    except StringsTruncated as error:
        raise _invalid_values(f"the values of a tablet end within string {error.number} of {size}") from None


def _require_utf8(strings: TextColumn) -> TextColumn:
    """Return the strings if they are valid UTF-8, and raise CallerError otherwise."""
    fault = strings.utf8_error()
    if fault:
        raise _invalid_values(f"a text value is not UTF-8: {fault}; use BLOB for binary data")
    return strings


def _apply_nulls(frame: Buffer, offset: int, stop: int, size: int, columns: list[Column]) -> None:
    """Apply the null bitmaps that 0.13 clients append: one flag per column; after a 1 follow its bits (1 = null)."""
    width = size // 8 + 1
    for column in columns:
        flag = frame[offset] if offset < stop else -1
        offset += 1
        if flag == 1 and offset + width <= stop:
            bits = np.frombuffer(frame, np.uint8, width, offset)
            valid: BoolArray = np.unpackbits(bits, count=size, bitorder="little") == 0
            column.valid = valid
            offset += width
        elif flag != 0:
            raise _invalid_values(f"the {stop - offset + 1} bytes after the columns of a tablet are not null bitmaps")
    if offset != stop:
        raise _invalid_values(f"{stop - offset} unexpected bytes after the null bitmaps of a tablet")


# --- records ----------------------------------------------------------------------------------------------------------


_record_format = cached("record_plans", RPC_PLANS_MAX)(RecordFormat)


class RecordReader:
    """Decodes single records and reports what is wrong with invalid ones. Caches formats by measurement list."""

    def __init__(self) -> None:
        self.formats: dict[tuple[str, ...], list[RecordFormat]] = {}

    def format_of(self, names: tuple[str, ...], cells: Buffer) -> RecordFormat | None:
        """Return the format of a record, or None if it is malformed or has a null or an untyped value."""
        for row_format in self.formats.get(names, ()):
            if row_format.pack("", cells, 0) is not None:
                return row_format
        try:
            codes, _ = _locate_values(names, cells)
        except CallerError:  # `add` reports it
            return None
        return None if NULL in codes or UNTYPED in codes else self._remember(names, codes)

    def _remember(self, names: tuple[str, ...], codes: list[int]) -> RecordFormat:
        """Return the format of these types, and try it first for the next records with these measurements."""
        if len(self.formats) >= RPC_PLANS_MAX:
            self.formats.clear()
        row_format = _record_format(tablet_shape(names, tuple(codes)))
        others = [other for other in self.formats.get(names, ()) if other is not row_format]
        self.formats[names] = [row_format, *others[: _FORMATS_PER_LIST_MAX - 1]]
        return row_format

    def add(self, insert: InsertCall, item: int, device: str, names: tuple[str, ...], cells: Buffer, time: int) -> None:
        """Add a record to `insert`: as a block, a text row or an error, or not at all if it has only nulls."""
        try:
            row = self._read(device, names, cells, time)
        except CallerError as error:
            insert.errors[item] = error
            return
        if isinstance(row, TextRow):
            insert.rows.append(row)
            insert.row_items.append(item)
        elif row is not None:
            insert.blocks.append(row)
            insert.block_items.append(item)

    def _read(self, device: str, names: tuple[str, ...], cells: Buffer, time: int) -> Block | TextRow | None:
        for row_format in self.formats.get(names, ()):
            if (row := row_format.pack(device, cells, time)) is not None and has_valid_strings(row):
                return loggable(row)
        codes, extents = _locate_values(names, cells)
        if NULL in codes:
            non_null = [index for index, code in enumerate(codes) if code != NULL]
            cells = b"".join([cells[extents[index][0] : extents[index][2]] for index in non_null])
            return self._read(device, tuple([names[index] for index in non_null]), cells, time) if non_null else None
        if UNTYPED in codes:
            return _text_row(device, names, codes, extents, cells, time)
        for code, (_, start, stop) in zip(codes, extents, strict=True):
            if code in _STRING_CODES and code != _BLOB:
                _decode_utf8(cells, start, stop)
        if (row := self._remember(names, codes).pack(device, cells, time)) is None:
            raise InvariantViolation("a record does not have the format of its own types")
        return loggable(row)


def loggable(rows: RowBlock) -> Block:
    """Convert packed rows with a client's type bytes to a block for the log, which has only the stored types."""
    if not rows.shape.declared:
        return rows
    if ClientType.BLOB not in rows.shape.declared:
        packed = bytearray(rows.packed)
        table = np.frombuffer(packed, np.uint8).reshape(len(rows), -1)
        table[:, rows.shape.type_offsets] = _STORED_CODES.take(rows.type_codes())
        return RowBlock(rows.devices, rows.shape, packed, rows.strings, rows.nullable, rows.named)
    tablet = rows.to_tablet()
    for column, kind in zip(tablet.columns, rows.shape.declared, strict=True):
        if kind is ClientType.BLOB and isinstance(column.values, TextColumn):
            column.values = encode_blobs(column.values)
    return tablet


def _locate_values(names: tuple[str, ...], cells: Buffer) -> tuple[list[int], list[tuple[int, int, int]]]:
    """Return a record's type codes and, for each value, the offsets of its type byte, its start and its end."""
    if not names:
        raise CallerError(Status.QUERY_PROCESS_ERROR, NO_MEASUREMENTS)
    if len(names) > TABLET_COLUMNS_MAX:
        raise _invalid_values(f"a record of {len(names)} measurements exceeds the limit of {TABLET_COLUMNS_MAX}")
    codes: list[int] = []
    extents: list[tuple[int, int, int]] = []
    offset, end = 0, len(cells)
    for name in names:
        head = offset
        code = cells[offset] if offset < end else -1
        offset += 1
        if code in _STRING_CODES or code == UNTYPED:
            start = offset + 4
            offset = start + (_U32(cells, offset)[0] if start <= end else 0)
        else:
            width = 0 if code == NULL else _WIDTH.get(code)
            if width is None:
                if code < 0:
                    raise _invalid_values(f"the values of a record end before measurement {name}")
                raise _invalid_values(f"unknown data type {code - 256 if code > 127 else code} of measurement {name}")
            start = offset
            offset += width
        if offset > end:
            raise _invalid_values(f"the values of a record end within measurement {name}")
        codes.append(code)
        extents.append((head, start, offset))
    if offset != end:
        raise _invalid_values(f"{end - offset} unexpected bytes after the {len(names)} values of a record")
    return codes, extents


def _decode_utf8(cells: Buffer, start: int, stop: int) -> str:
    try:
        return cells[start:stop].decode()
    except UnicodeDecodeError as error:
        raise _invalid_values(f"a text value is not UTF-8: {error.reason}; use BLOB for binary data") from None


def _text_row(
    device: str,
    names: tuple[str, ...],
    codes: list[int],
    extents: list[tuple[int, int, int]],
    cells: Buffer,
    time: int,
) -> TextRow:
    strings: list[str] = []
    for code, (_, start, stop) in zip(codes, extents, strict=True):
        if code in _STRING_CODES or code == UNTYPED:
            strings.append(_decode_utf8(cells, start, stop))
        elif code == _BOOLEAN:
            strings.append("true" if cells[start] == 1 else "false")
        else:
            strings.append(str(np.frombuffer(cells, _WIRE[code], 1, start)[0]))
    types = tuple([None if code == UNTYPED else _CODES[code].stored_type for code in codes])
    return TextRow(device, names, strings, time, types if any(kind is not None for kind in types) else None)
