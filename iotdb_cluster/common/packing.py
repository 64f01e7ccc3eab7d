"""A JSON head and byte buffers in one byte string: the form of what is not hot between nodes and in entries.

Layout, big-endian: u8 version (1), u32 bytes of the head, the head (UTF-8 JSON), then a buffer after another, each
behind its u32 length.
Keys are written sorted, so that equal values give equal bytes on every node.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Sequence
from typing import Any, TypeAlias, TypeVar

import crc32c
import msgspec
import numpy as np

from iotdb_cluster.common.columns import Column, DataType, RowBatch, TextColumn, Values, native, offsets_of
from iotdb_cluster.common.errors import CorruptData

Buffer: TypeAlias = bytes | bytearray | memoryview
T = TypeVar("T")

VERSION = 1
_HEAD = struct.Struct(">BI")
_LENGTH = struct.Struct(">I")


def pack(head: Any, buffers: Sequence[Buffer] = ()) -> bytes:
    """`head` is anything that JSON can say."""
    return join(json.dumps(head, sort_keys=True, separators=(",", ":"), ensure_ascii=False).encode(), buffers)


def unpack(data: bytes | memoryview) -> tuple[Any, list[memoryview]]:
    """(head, buffers); CorruptData where the bytes are cut, or of a version that this program does not know."""
    view, buffers = split(data)
    text = bytes(view)
    head = json.loads(text)
    if rb"\u" in text:  # ValueError where a text holds half a character: nobody could write it again
        json.dumps(head, ensure_ascii=False).encode()
    return head, buffers


def join(text: bytes, buffers: Sequence[Buffer] = ()) -> bytes:
    """A message of which the head is JSON already."""
    parts: list[Buffer] = [_HEAD.pack(VERSION, len(text)), text]
    for buffer in buffers:
        parts.append(_LENGTH.pack(len(buffer)))
        parts.append(buffer)
    return b"".join(parts)


def split(data: bytes | memoryview) -> tuple[memoryview, list[memoryview]]:
    """As `unpack`, with the head as JSON."""
    view = memoryview(data)
    if len(view) < _HEAD.size:
        raise CorruptData(f"a packed message of {len(view)} bytes is too short")
    version, length = _HEAD.unpack_from(view)
    if version != VERSION:
        raise CorruptData(f"a packed message has unsupported version {version} (supported: {VERSION})")
    at = _HEAD.size + length
    if at > len(view):
        raise CorruptData(f"a packed message of {len(view)} bytes declares a header of {length} bytes")
    text = view[_HEAD.size : at]
    buffers = []
    while at < len(view):
        if at + 4 > len(view):
            raise CorruptData("a packed message is truncated within a length")
        (length,) = _LENGTH.unpack_from(view, at)
        at += 4
        if at + length > len(view):
            raise CorruptData(f"a packed message is truncated within a buffer of {length} bytes")
        buffers.append(view[at : at + length])
        at += length
    return text, buffers


def typed(value: Any, kind: type[T]) -> T:
    """What JSON said as a value of this type; CorruptData where it is none."""
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise CorruptData(f"{error} of {getattr(kind, '__name__', 'a value')}") from None


class Envelope:
    """What stands before bytes that are kept: magic, u8 version, u32 CRC32C and, with `length`, their u64 length.

    `what` names them in messages. The last of `versions` is written, all can be read.
    """

    def __init__(self, what: str, magic: bytes, *versions: int, length: bool = False) -> None:
        self._what, self._magic, self._versions, self._length = what, magic, versions, length
        self._head = struct.Struct(f">{len(magic)}sBI{'Q' if length else ''}")

    def seal(self, content: bytes) -> bytes:
        length = (len(content),) if self._length else ()
        return self._head.pack(self._magic, self._versions[-1], crc32c.crc32c(content), *length) + content

    def open(self, data: bytes | memoryview, place: str = "") -> tuple[int, memoryview]:
        """(version, content); CorruptData, with the path or other `place`, where they are damaged or too new."""
        what = f"{place}: {self._what}" if place else self._what
        if len(data) < self._head.size:
            raise CorruptData(f"{what} of {len(data)} bytes is too short")
        magic, version, checksum, *length = self._head.unpack_from(data)
        if magic != self._magic or version not in self._versions:
            raise CorruptData(f"{what} has unsupported version {version} of {magic!r} (supported: {self._versions})")
        content = memoryview(data)[self._head.size :]
        if length not in ([], [len(content)]) or crc32c.crc32c(content) != checksum:
            raise CorruptData(f"{what} does not match its checksum")
        return version, content


def pack_columns(columns: Sequence[Column]) -> tuple[list[list[int]], list[bytes]]:
    """(for each column [type, count, 1 if it has nulls], the buffers that follow each other in that order)."""
    kinds: list[list[int]] = []
    buffers: list[bytes] = []
    for column in columns:
        kinds.append([int(column.type), len(column), int(column.valid is not None)])
        values = column.values
        if isinstance(values, TextColumn):
            buffers.append(values.lengths.astype("<i4").tobytes())
            buffers.append(values.packed())
        else:
            buffers.append(np.asarray(native(values)).tobytes())
        if column.valid is not None:
            buffers.append(np.packbits(column.valid).tobytes())
    return kinds, buffers


def unpack_columns(kinds: Sequence[Sequence[int]], buffers: Sequence[memoryview]) -> tuple[list[Column], int]:
    """(the columns, how many buffers they took)."""
    columns: list[Column] = []
    at = 0
    for code, count, has_nulls in kinds:
        kind = DataType(code)
        values: Values
        if kind is DataType.TEXT:
            values = TextColumn(offsets_of(np.frombuffer(buffers[at], "<i4", count)), buffers[at + 1])
            at += 2
        else:
            values = np.frombuffer(buffers[at], kind.dtype)
            at += 1
        valid = None
        if has_nulls:
            valid = np.unpackbits(np.frombuffer(buffers[at], np.uint8), count=count).astype(np.bool_)
            at += 1
        if len(values) != count:
            raise CorruptData(f"a packed column of {count} cells holds {len(values)}")
        columns.append(Column(kind, values, valid))
    return columns, at


def pack_rows(rows: RowBatch) -> tuple[list[list[int]], list[bytes]]:
    """As `pack_columns`, the times as first column."""
    return pack_columns([Column(DataType.INT64, rows.times), *rows.columns])


def unpack_rows(kinds: Sequence[Sequence[int]], buffers: Sequence[memoryview]) -> tuple[RowBatch, int]:
    """(the rows, how many buffers they took)."""
    columns, taken = unpack_columns(kinds, buffers)
    return RowBatch(np.asarray(columns[0].values), columns[1:]), taken
