"""Decodes the values of one tablet or record: a tablet becomes views on the frame, a typed record stays encoded.

Invalid buffers raise `CallerError`, whatever the bytes are, and never another exception.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import pairwise
from operator import itemgetter
from typing import Any

import numpy as np

from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.columns import (
    NULL,
    Block,
    BoolArray,
    ClientType,
    Column,
    DataType,
    Rows,
    Shape,
    Tablet,
    TextColumn,
    Values,
    client_shape,
    text_of_bytes,
)
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import RPC_PLANS_MAX, TABLET_COLUMNS_MAX, TABLET_ROWS_MAX
from iotdb_cluster.rpc.handler import InsertKind, TextRow
from iotdb_cluster.rpc.wire import Buffer, Extent

NOTHING_NAMED = "Measurements are null"
UNTYPED = 255  # the type byte -1 of a record's value: text whose type is inferred
_CODES = {int(kind): kind for kind in ClientType}
_TEXTS = frozenset(int(kind) for kind in ClientType if kind.kept is DataType.TEXT)
_WIDTH = {int(kind): kind.kept.width for kind in ClientType if kind not in _TEXTS}
_WIRE = {int(kind): kind.kept.wire_dtype for kind in ClientType if kind not in _TEXTS}
_LITTLE = {code: dtype.newbyteorder("<") for code, dtype in _WIRE.items()}
_U32 = struct.Struct(">I").unpack_from
_TIME = struct.Struct(">q").pack
_LONG_TEXT = 64  # bytes
_PLANS_PER_LIST_MAX = 8
_BOOLEAN, _BLOB = int(ClientType.BOOLEAN), int(ClientType.BLOB)


def _refused(message: str) -> CallerError:
    return CallerError(Status.ILLEGAL_PARAMETER, message)


@dataclass(slots=True)
class Insert:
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
    rest: Callable[[], None] | None = None  # expensive decoding that a worker thread must still do
    categories: bytes | None = None  # the category of each column of a relational tablet


# --- tablets ----------------------------------------------------------------------------------------------------------


@cached("tablet_shapes", RPC_PLANS_MAX)
def tablet_shape(measurements: tuple[str, ...], codes: tuple[int, ...]) -> Shape:
    """Return the shape of these names and type codes. Raises CallerError if they are invalid."""
    if len(measurements) != len(codes):
        raise _refused(f"a tablet has {len(measurements)} measurements and {len(codes)} types")
    if not measurements:
        raise CallerError(Status.QUERY_PROCESS_ERROR, NOTHING_NAMED)
    if len(measurements) > TABLET_COLUMNS_MAX:
        raise _refused(f"a tablet of {len(measurements)} columns exceeds the limit of {TABLET_COLUMNS_MAX}")
    unknown = [code for code in codes if code not in _CODES]
    if unknown:
        raise _refused(f"unknown data type {unknown[0]}")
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
) -> Tablet | None:
    """Decode a tablet into views on the frame. Return None if it has no rows.

    If `unpacked`, the buffers come from `tsfile_columns`: numbers are little-endian, and strings follow their offsets.
    """
    if size == 0:
        return None
    if not 0 < size <= TABLET_ROWS_MAX:
        raise _refused(f"invalid tablet size: {size} rows, expected 1 to {TABLET_ROWS_MAX}")
    if times[1] - times[0] != 8 * size:
        raise _refused(
            f"the timestamps of a tablet of {size} rows have {times[1] - times[0]} bytes, expected {8 * size}"
        )
    shape = tablet_shape(measurements, codes)
    at, stop = values
    columns: list[Column] = []
    for kind, code in zip(shape.types, codes, strict=True):
        found: Values
        width = _WIDTH.get(code)
        if width is None:
            texts, at = _unpacked_texts(frame, at, size) if unpacked else _read_texts(frame, at, stop, size)
            found = text_of_bytes(texts) if code == _BLOB else _checked(texts)
        else:
            after = at + width * size
            if after > stop:
                raise _refused(
                    f"the values of a tablet end within column {len(columns)} ({shape.measurements[len(columns)]}): "
                    f"{size} rows of {kind.name} need {width * size} bytes, {stop - at} are left"
                )
            if kind == _BOOLEAN:
                found = np.frombuffer(frame, np.uint8, size, at) == 1
            else:
                found = np.frombuffer(frame, (_LITTLE if unpacked else _WIRE)[kind], size, at)
            at = after
        columns.append(Column(kind, found))
    if at != stop:
        _read_nulls(frame, at, stop, size, columns)
    return Tablet(device, shape, np.frombuffer(frame, "<i8" if unpacked else ">i8", size, times[0]), columns)


def add_tablet(insert: Insert, item: int, frame: Buffer, *parts: Any) -> None:
    """Add the result of `read_tablet(frame, *parts)` to `insert`, as a block or an error."""
    try:
        tablet = read_tablet(frame, *parts)
    except CallerError as error:
        insert.errors[item] = error
        return
    if tablet is not None:
        insert.blocks.append(tablet)
        insert.block_items.append(item)


def _unpacked_texts(frame: Buffer, at: int, size: int) -> tuple[TextColumn, int]:
    offsets = np.frombuffer(frame, "<i8", size + 1, at)
    return TextColumn(offsets, frame), int(offsets[-1])


def _read_texts(frame: Buffer, at: int, stop: int, size: int) -> tuple[TextColumn, int]:
    """Read `size` length-prefixed strings, and return them with the offset after them."""
    if 4 * size > stop - at:
        raise _refused(f"{size} strings of a tablet need at least {4 * size} bytes, {stop - at} are left")
    start = at
    (first,) = _U32(frame, at)
    stride = 4 + first
    if stride * size <= stop - at:  # fast path for strings of equal length, as codes and identifiers often are
        table = np.frombuffer(frame, np.uint8, stride * size, at).reshape(size, stride)
        if (table[:, :4] == table[0, :4]).all():
            data = table[:, 4:].tobytes()
            offsets = np.arange(size + 1, dtype=np.int64) * first
            return TextColumn(offsets, data), at + stride * size
    heads: list[int] = []
    try:
        for _ in range(size):
            heads.append(at)
            at += 4 + _U32(frame, at)[0]
    except struct.error:
        at = stop + 1
    if at > stop:
        raise _refused(f"the values of a tablet end within string {len(heads)} of {size}")
    places = np.array(heads, np.int64) - start
    offsets = np.empty(size + 1, np.int64)
    offsets[:size] = places
    offsets[size] = at - start
    offsets -= 4 * np.arange(size + 1)
    if at - start > _LONG_TEXT * size:  # for long strings joining cells costs less than a mask over all bytes
        data = b"".join([frame[low + 4 : high] for low, high in pairwise([*heads, at])])
        return TextColumn(offsets, data), at
    kept = np.ones(at - start, np.bool_)
    kept[(places[:, None] + np.arange(4)).ravel()] = False
    data = np.frombuffer(frame, np.uint8, at - start, start)[kept].tobytes()
    return TextColumn(offsets, data), at


def _checked(texts: TextColumn) -> TextColumn:
    """Return the strings if they are valid UTF-8, and raise CallerError otherwise."""
    fault = texts.utf8_fault()
    if fault:
        raise _refused(f"a text value is not UTF-8: {fault}; use BLOB for binary data")
    return texts


def _read_nulls(frame: Buffer, at: int, stop: int, size: int, columns: list[Column]) -> None:
    """Read the null bitmaps that 0.13 clients append: one flag per column; after a 1 follow its bits (1 = null)."""
    width = size // 8 + 1
    for column in columns:
        flag = frame[at] if at < stop else -1
        at += 1
        if flag == 1 and at + width <= stop:
            bits = np.frombuffer(frame, np.uint8, width, at)
            valid: BoolArray = np.unpackbits(bits, count=size, bitorder="little") == 0
            column.valid = valid
            at += width
        elif flag != 0:
            raise _refused(f"the {stop - at + 1} bytes after the columns of a tablet are not null bitmaps")
    if at != stop:
        raise _refused(f"{stop - at} unexpected bytes after the null bitmaps of a tablet")


# --- records ----------------------------------------------------------------------------------------------------------


@dataclass(slots=True, frozen=True)
class Plan:
    """The byte layout of a record with only fixed-width values. A record matches if `pick(cells) == types`."""

    length: int
    pick: Callable[[Buffer], Any]
    types: Any
    codes: bytes
    booleans: tuple[int, ...]
    shape: Shape


@cached("record_plans", RPC_PLANS_MAX)
def plan_of(shape: Shape) -> Plan:
    """Return the byte layout of records with this shape, which must not have strings."""
    heads, codes = (shape.heads - 8).tolist(), bytes(shape.client_types)
    booleans = tuple(head + 1 for head, kind in zip(heads, shape.types, strict=True) if kind is DataType.BOOLEAN)
    expected = itemgetter(*range(len(codes)))(codes)
    return Plan(shape.row_bytes - 8, itemgetter(*heads), expected, codes, booleans, shape)


class RecordReader:
    """Decodes single records and reports what is wrong with invalid ones. Caches formats by measurement list."""

    def __init__(self) -> None:
        self.plans: dict[tuple[str, ...], list[Plan]] = {}

    def plan(self, names: tuple[str, ...], cells: Buffer) -> Plan | None:
        """Return the format of a valid record that has only fixed-width values, otherwise None."""
        for plan in self.plans.get(names, ()):
            if plan.length == len(cells) and plan.pick(cells) == plan.types:
                return plan
        if not 0 < len(names) <= TABLET_COLUMNS_MAX:
            return None
        codes: list[int] = []
        at = 0
        while len(codes) < len(names) and at < len(cells) and cells[at] in _WIDTH:
            codes.append(cells[at])
            at += 1 + _WIDTH[cells[at]]
        if len(codes) < len(names) or at != len(cells):
            return None
        if len(self.plans) >= RPC_PLANS_MAX:
            self.plans.clear()
        plan = plan_of(tablet_shape(names, tuple(codes)))
        self.plans[names] = [plan, *self.plans.get(names, ())[: _PLANS_PER_LIST_MAX - 1]]
        return plan

    def add(self, insert: Insert, item: int, device: str, names: tuple[str, ...], cells: Buffer, time: int) -> None:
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
        plan = self.plan(names, cells)
        if plan is not None:
            if plan.booleans:
                cells = _normalize_booleans(cells, plan.booleans)
            return loggable(Rows(device, plan.shape, _TIME(time) + cells))
        if not names:
            raise CallerError(Status.QUERY_PROCESS_ERROR, NOTHING_NAMED)
        if len(names) > TABLET_COLUMNS_MAX:
            raise _refused(f"a record of {len(names)} measurements exceeds the limit of {TABLET_COLUMNS_MAX}")
        codes, extents = _walk(names, cells)
        if NULL in codes:
            kept = [index for index, code in enumerate(codes) if code != NULL]
            cells = b"".join([cells[extents[index][0] : extents[index][2]] for index in kept])
            return self._read(device, tuple([names[index] for index in kept]), cells, time) if kept else None
        if UNTYPED in codes:
            return _text_row(device, names, codes, extents, cells, time)
        packed, texts = [_TIME(time)], []
        for code, (head, start, stop) in zip(codes, extents, strict=True):
            if code in _TEXTS:
                if code != _BLOB:
                    _text(cells, start, stop)
                packed.append(bytes(cells[head:start]))
                texts.append(cells[start:stop])
            else:
                packed.append(bytes([code, cells[start] == 1] if code == _BOOLEAN else cells[head:stop]))
        return loggable(Rows(device, tablet_shape(names, tuple(codes)), b"".join(packed), b"".join(texts)))


def loggable(rows: Rows) -> Block:
    """Return the rows as a block. Logs have only the 0.12 types in packed form, so others become a tablet."""
    if not rows.shape.declared:
        return rows
    tablet = rows.to_tablet()
    for column, kind in zip(tablet.columns, rows.shape.declared, strict=True):
        if kind is ClientType.BLOB and isinstance(column.values, TextColumn):
            column.values = text_of_bytes(column.values)
    return tablet


def _walk(names: tuple[str, ...], cells: Buffer) -> tuple[list[int], list[tuple[int, int, int]]]:
    """Return a record's type codes and, for each value, the offsets of its type byte, its start and its end."""
    codes: list[int] = []
    extents: list[tuple[int, int, int]] = []
    at, end = 0, len(cells)
    for name in names:
        head = at
        code = cells[at] if at < end else -1
        at += 1
        if code in _TEXTS or code == UNTYPED:
            start = at + 4
            at = start + (_U32(cells, at)[0] if start <= end else 0)
        else:
            width = 0 if code == NULL else _WIDTH.get(code)
            if width is None:
                if code < 0:
                    raise _refused(f"the values of a record end before measurement {name}")
                raise _refused(f"unknown data type {code - 256 if code > 127 else code} of measurement {name}")
            start = at
            at += width
        if at > end:
            raise _refused(f"the values of a record end within measurement {name}")
        codes.append(code)
        extents.append((head, start, at))
    if at != end:
        raise _refused(f"{end - at} unexpected bytes after the {len(names)} values of a record")
    return codes, extents


def _text(cells: Buffer, start: int, stop: int) -> str:
    try:
        return cells[start:stop].decode()
    except UnicodeDecodeError as error:
        raise _refused(f"a text value is not UTF-8: {error.reason}; use BLOB for binary data") from None


def _text_row(
    device: str,
    names: tuple[str, ...],
    codes: list[int],
    extents: list[tuple[int, int, int]],
    cells: Buffer,
    time: int,
) -> TextRow:
    texts: list[str] = []
    for code, (_, start, stop) in zip(codes, extents, strict=True):
        if code in _TEXTS or code == UNTYPED:
            texts.append(_text(cells, start, stop))
        elif code == _BOOLEAN:
            texts.append("true" if cells[start] == 1 else "false")
        else:
            texts.append(str(np.frombuffer(cells, _WIRE[code], 1, start)[0]))
    types = tuple([None if code == UNTYPED else _CODES[code].kept for code in codes])
    return TextRow(device, names, texts, time, types if any(kind is not None for kind in types) else None)


def _normalize_booleans(cells: Buffer, offsets: tuple[int, ...]) -> Buffer:
    """Return the cells with every boolean byte other than 1 set to 0."""
    if all(cells[offset] <= 1 for offset in offsets):
        return cells
    normalized = bytearray(cells)
    for offset in offsets:
        normalized[offset] = normalized[offset] == 1
    return bytes(normalized)
