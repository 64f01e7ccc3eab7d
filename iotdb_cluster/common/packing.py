"""Packs a JSON header and binary buffers into one message, for calls and log entries off the hot path.

Layout, big-endian: u8 version (1), u32 length of the header, the header (UTF-8 JSON), then each buffer preceded by its
u32 length. Keys are sorted, so that equal values give equal bytes on every node.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import crc32c
import msgspec
import numpy as np

from iotdb_cluster.common.columns import Column, RowBatch, TextColumn, Values, native, offsets_of
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.sparse_columns import SparseColumn
from iotdb_cluster.common.value_types import DataType

type Buffer = bytes | bytearray | memoryview

VERSION = 1
_SPARSE = 2  # since cluster level 8
_HEAD = struct.Struct(">BI")
_LENGTH = struct.Struct(">I")
_DIVIDED_ITEMS_MAX = 16  # a short list is often a record, one of whose fields may be a long list of integers


def pack(head: Any, buffers: Sequence[Buffer] = ()) -> bytes:
    """Pack a JSON-serializable header and binary buffers into one message."""
    return join(_encode(head), buffers)


def _encode(value: Any) -> bytes:
    return json.dumps(value, sort_keys=True, separators=(",", ":"), ensure_ascii=False).encode()


def _encode_slice(value: Any) -> bytes:
    """Return the same bytes as `_encode`. Lists that hold only integers, at any depth, take a tenth of the time."""
    if not isinstance(value, list):
        return _encode(value)
    text = msgspec.json.encode(value)  # spells some floats and strings differently, and does not sort keys
    if not text.translate(None, b"[],-0123456789"):
        return text
    return _encode(value) if len(value) > _DIVIDED_ITEMS_MAX else b"[%b]" % b",".join(map(_encode_slice, value))


class SlicedList(NamedTuple):
    """A long list whose items are computed when it is packed. `slices` yields them as lists that are not empty."""

    slices: Callable[[], Iterable[list[Any]]]


def pack_sliced(head: Mapping[str, Any], buffers: Sequence[Buffer] = ()) -> bytes:
    """Pack like `pack` an object whose values may be a `SlicedList`. Other threads can run between its slices."""

    def encode(value: Any) -> bytes:
        if isinstance(value, SlicedList):
            return b"[%b]" % b",".join(_encode_slice(items)[1:-1] for items in value.slices())
        return _encode(value)

    return join(b"{%b}" % b",".join(b"%b:%b" % (_encode(key), encode(head[key])) for key in sorted(head)), buffers)


def unpack(data: bytes | memoryview) -> tuple[Any, list[memoryview]]:
    """Return a message's decoded header and its buffers.

    Raises CorruptData if the message is truncated or has an unsupported version.
    """
    view, buffers = split(data)
    text = bytes(view)
    head = json.loads(text)
    if rb"\u" in text:  # raise ValueError for a lone surrogate, which could not be encoded again
        json.dumps(head, ensure_ascii=False).encode()
    return head, buffers


def join(text: bytes, buffers: Sequence[Buffer] = ()) -> bytes:
    """Pack a header that is already encoded as JSON, and binary buffers, into one message."""
    parts: list[Buffer] = [_HEAD.pack(VERSION, len(text)), text]
    for buffer in buffers:
        parts.append(_LENGTH.pack(len(buffer)))
        parts.append(buffer)
    return b"".join(parts)


def split(data: bytes | memoryview) -> tuple[memoryview, list[memoryview]]:
    """Split a message into its undecoded JSON header and its buffers. Raises CorruptData if it is malformed."""
    view = memoryview(data)
    if len(view) < _HEAD.size:
        raise CorruptData(f"a packed message of {len(view)} bytes is too short")
    version, length = _HEAD.unpack_from(view)
    if version != VERSION:
        raise CorruptData(f"a packed message has unsupported version {version} (supported: {VERSION})")
    offset = _HEAD.size + length
    if offset > len(view):
        raise CorruptData(f"a packed message of {len(view)} bytes declares a header of {length} bytes")
    text = view[_HEAD.size : offset]
    buffers = []
    while offset < len(view):
        if offset + 4 > len(view):
            raise CorruptData("a packed message is truncated within a length")
        (length,) = _LENGTH.unpack_from(view, offset)
        offset += 4
        if offset + length > len(view):
            raise CorruptData(f"a packed message is truncated within a buffer of {length} bytes")
        buffers.append(view[offset : offset + length])
        offset += length
    return text, buffers


def convert_json[T](value: Any, kind: type[T]) -> T:
    """Convert a decoded JSON value to the given type. Raises CorruptData if it does not fit."""
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise CorruptData(f"{error} of {getattr(kind, '__name__', 'a value')}") from None


class ChecksumEnvelope:
    """A checksummed header for stored bytes: magic, u8 version, u32 CRC32C and, with `length`, a u64 length.

    `description` names the content in error messages. All `versions` can be read, and the last is the default.
    """

    def __init__(self, description: str, magic: bytes, *versions: int, length: bool = False) -> None:
        self._description, self._magic, self._versions, self._has_length = description, magic, versions, length
        self._head = struct.Struct(f">{len(magic)}sBI{'Q' if length else ''}")

    def seal(self, content: bytes, version: int | None = None) -> bytes:
        """Return the content preceded by its checksummed header."""
        length = (len(content),) if self._has_length else ()
        return self._head.pack(self._magic, version or self._versions[-1], crc32c.crc32c(content), *length) + content

    def open(self, data: bytes | memoryview, location: str = "") -> tuple[int, memoryview]:
        """Verify the header and checksum of stored bytes, and return (version, content).

        Raises CorruptData, naming `location`, if they are corrupt or have an unsupported version.
        """
        description = f"{location}: {self._description}" if location else self._description
        if len(data) < self._head.size:
            raise CorruptData(f"{description} of {len(data)} bytes is too short")
        magic, version, checksum, *length = self._head.unpack_from(data)
        if magic != self._magic or version not in self._versions:
            raise CorruptData(
                f"{description} has unsupported version {version} of {magic!r} (supported: {self._versions})"
            )
        content = memoryview(data)[self._head.size :]
        if length not in ([], [len(content)]) or crc32c.crc32c(content) != checksum:
            raise CorruptData(f"{description} does not match its checksum")
        return version, content


def pack_columns(columns: Sequence[Column], *, keeps_sparse: bool = False) -> tuple[list[list[int]], list[bytes]]:
    """Serialize columns. Return [type, count, has nulls] for each column, and the buffers in column order.

    With `keeps_sparse`, a sparse column has `_SPARSE` as its third number, and its row numbers in place of a bitmap.
    """
    descriptors: list[list[int]] = []
    buffers: list[bytes] = []
    for column in columns:
        sparse = column if keeps_sparse and isinstance(column, SparseColumn) else None
        valid = column.valid if sparse is None else None
        descriptors.append([int(column.type), len(column), int(valid is not None) if sparse is None else _SPARSE])
        values = column.values if sparse is None else sparse.cells
        if isinstance(values, TextColumn):
            buffers.append(values.lengths.astype("<i4").tobytes())
            buffers.append(values.packed())
        else:
            buffers.append(np.asarray(native(values)).tobytes())
        if sparse is not None:
            buffers.append(sparse.rows.astype("<i4").tobytes())
        elif valid is not None:
            buffers.append(np.packbits(valid).tobytes())
    return descriptors, buffers


def unpack_columns(descriptors: Sequence[Sequence[int]], buffers: Sequence[memoryview]) -> tuple[list[Column], int]:
    """Deserialize the output of `pack_columns`. Return the columns and the number of buffers consumed."""
    columns: list[Column] = []
    index = 0
    for code, count, has_nulls in descriptors:
        data_type = DataType(code)
        values: Values
        if data_type is DataType.TEXT:
            values = TextColumn(offsets_of(np.frombuffer(buffers[index], "<i4")), buffers[index + 1])
            index += 2
        else:
            values = np.frombuffer(buffers[index], data_type.dtype)
            index += 1
        if has_nulls == _SPARSE:
            rows = np.frombuffer(buffers[index], "<i4").astype(np.intp)
            index += 1
            if len(rows) != len(values):
                raise CorruptData(f"a packed column has {len(values)} values for {len(rows)} rows")
            columns.append(SparseColumn(data_type, count, rows, values))
            continue
        valid = None
        if has_nulls:
            valid = np.unpackbits(np.frombuffer(buffers[index], np.uint8), count=count).astype(np.bool_)
            index += 1
        if len(values) != count:
            raise CorruptData(f"a packed column of {count} cells holds {len(values)}")
        columns.append(Column(data_type, values, valid))
    return columns, index


def pack_rows(rows: RowBatch) -> tuple[list[list[int]], list[bytes]]:
    """Serialize a row batch with `pack_columns`, with the timestamps as the first column."""
    return pack_columns([Column(DataType.INT64, rows.times), *rows.columns])


def unpack_rows(descriptors: Sequence[Sequence[int]], buffers: Sequence[memoryview]) -> tuple[RowBatch, int]:
    """Deserialize the output of `pack_rows`. Return the rows and the number of buffers consumed."""
    columns, consumed = unpack_columns(descriptors, buffers)
    return RowBatch(np.asarray(columns[0].values), columns[1:]), consumed
