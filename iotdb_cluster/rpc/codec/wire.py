"""Decoders for the two Thrift protocols, with bounds checks everywhere.

A reader takes (frame, offset) and returns (value, next offset). Reads beyond the end raise IndexError or struct.error,
impossible lengths and counts raise `MalformedMessage`; `read_checked` turns all of them into `MalformedMessage`.
Nothing allocates more than a small multiple of the bytes that are in the frame.

Types are numbered as in the binary protocol. In the compact protocol the head of a bool field contains its value:
`field` then returns the type TRUE_FIELD or FALSE_FIELD, and no value follows.
"""

from __future__ import annotations

import struct
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import ClassVar, Protocol

import msgspec
import numpy as np

from iotdb_cluster.common.limits import NESTING_DEPTH_MAX

type Buffer = bytes | bytearray
type Extent = tuple[int, int]  # [start, stop) within the frame

STOP, BOOL, BYTE, DOUBLE, I16, I32, I64, STRING, STRUCT, MAP, SET, LIST = 0, 2, 3, 4, 6, 8, 10, 11, 12, 13, 14, 15
TRUE_FIELD, FALSE_FIELD = 33, 34
TYPES = frozenset((BOOL, BYTE, DOUBLE, I16, I32, I64, STRING, STRUCT, MAP, SET, LIST))

_U32 = struct.Struct(">I").unpack_from
_S32 = struct.Struct(">i").unpack_from
_S64 = struct.Struct(">q").unpack_from
_TWO_U32 = struct.Struct(">II").pack

READ_ERRORS = (IndexError, struct.error, UnicodeDecodeError)


class MalformedMessage(Exception):
    """The bytes are not a valid message, or not valid arguments of the method."""


class MessageKind:
    """The Thrift message types."""

    CALL = 1
    REPLY = 2
    EXCEPTION = 3
    ONEWAY = 4


class MessageHead(msgspec.Struct, frozen=True):
    """The head of a message; `body` is the offset of the arguments. `seqid` is unsigned."""

    kind: int
    name: str
    seqid: int
    body: int


class Wire(Protocol):
    """The readers of one Thrift protocol. Most take (frame, offset) and return (value, next offset)."""

    probe_bytes: int  # prefix of a list that distinguishes most lists and never extends into the next value

    def __hash__(self) -> int: ...
    def message(self, frame: Buffer, offset: int) -> MessageHead: ...
    def head(self, kind: int, name: str, seqid: int) -> bytes: ...
    def field(self, frame: Buffer, offset: int, last_field: int) -> tuple[int, int, int]: ...
    def skip(self, frame: Buffer, offset: int, kind: int, depth: int) -> int: ...
    def i32(self, frame: Buffer, offset: int) -> tuple[int, int]: ...
    def i64(self, frame: Buffer, offset: int) -> tuple[int, int]: ...
    def text(self, frame: Buffer, offset: int) -> tuple[str, int]: ...
    def blob(self, frame: Buffer, offset: int) -> tuple[Extent, int]: ...
    def sequence(self, frame: Buffer, offset: int, kind: int) -> tuple[int, int]: ...
    def mapping(self, frame: Buffer, offset: int) -> tuple[int, int, int, int]: ...
    def strings(self, frame: Buffer, offset: int) -> tuple[tuple[str, ...], int]: ...
    def i32s(self, frame: Buffer, offset: int) -> tuple[tuple[int, ...], int]: ...
    def i64s(self, frame: Buffer, offset: int) -> tuple[list[int], int]: ...
    def blobs(self, frame: Buffer, offset: int) -> tuple[list[Extent], int]: ...
    def fixed(self, kind: int) -> int: ...


def read_checked[T](read: Callable[[], T]) -> T:
    """Return `read()`, converting reads beyond the frame and invalid UTF-8 into `MalformedMessage`."""
    try:
        return read()
    except READ_ERRORS as error:
        raise malformed(error) from None


def malformed(error: Exception) -> MalformedMessage:
    """Convert one of the `READ_ERRORS`."""
    if isinstance(error, UnicodeDecodeError):
        return MalformedMessage(f"a string in the message is not UTF-8: {error}")
    return MalformedMessage("truncated message: a value extends beyond the end of the frame")


def read_head(frame: Buffer, offset: int) -> tuple[Wire, MessageHead]:
    """Return a message's protocol, which its first byte tells, and its head. Raises MalformedMessage."""
    first = frame[offset] if offset < len(frame) else -1
    if first in (0x80, 0x82):
        wire = BINARY if first == 0x80 else COMPACT
        try:
            return wire, wire.message(frame, offset)
        except READ_ERRORS as error:
            raise malformed(error) from None
    raise MalformedMessage(
        f"a frame of {len(frame) - offset} bytes is neither strict binary nor compact Thrift: it starts with {first}"
    )


def _too_many(count: int, frame: Buffer, offset: int) -> MalformedMessage:
    return MalformedMessage(f"a container claims {count} elements, {len(frame) - offset} bytes are left")


def _too_long(length: int, frame: Buffer, offset: int) -> MalformedMessage:
    return MalformedMessage(f"a value claims {length} bytes, {len(frame) - offset} are left")


class _Protocol(ABC):
    """The base of both protocols, which reads list headers and skips values of any type."""

    _FIXED: ClassVar[dict[int, int]]

    @abstractmethod
    def field(self, frame: Buffer, offset: int, last_field: int) -> tuple[int, int, int]: ...

    @abstractmethod
    def blob(self, frame: Buffer, offset: int) -> tuple[Extent, int]: ...

    @abstractmethod
    def mapping(self, frame: Buffer, offset: int) -> tuple[int, int, int, int]: ...

    @abstractmethod
    def _elements(self, frame: Buffer, offset: int) -> tuple[int, int, int]:
        """Read a list or set header and return (count, element type, next offset)."""

    def fixed(self, kind: int) -> int:
        """Return the size of values of this type, or 0 if it varies."""
        return self._FIXED.get(kind, 0)

    def sequence(self, frame: Buffer, offset: int, kind: int) -> tuple[int, int]:
        """Read a list or set header, verify its element type, and return (count, next offset)."""
        count, actual_kind, offset = self._elements(frame, offset)
        if count and actual_kind != kind:
            raise MalformedMessage(f"a container has elements of type {actual_kind}, expected {kind}")
        return count, offset

    def skip(self, frame: Buffer, offset: int, kind: int, depth: int) -> int:
        """Skip a value and return the offset after it. `depth` is the nesting depth of its container."""
        if kind not in (STRUCT, LIST, SET, MAP):
            return self._scalar_end(frame, offset, kind)
        if depth >= NESTING_DEPTH_MAX:
            raise MalformedMessage(f"nested more than {NESTING_DEPTH_MAX} levels deep")
        if kind == STRUCT:
            last_field = 0
            while True:
                inner, last_field, offset = self.field(frame, offset, last_field)
                if inner == STOP:
                    return offset
                offset = self.skip(frame, offset, inner, depth + 1)
        if kind == MAP:
            key_type, value_type, count, offset = self.mapping(frame, offset)
            return self._skip_many(frame, offset, (key_type, value_type), count, depth)
        count, element, offset = self._elements(frame, offset)
        return self._skip_many(frame, offset, (element,), count, depth)

    def _skip_many(self, frame: Buffer, offset: int, kinds: tuple[int, ...], count: int, depth: int) -> int:
        """Skip `count` elements and return the next offset. The caller has checked that they can fit in the frame."""
        if count and all(map(self.fixed, kinds)):
            return offset + count * sum(map(self.fixed, kinds))
        for _ in range(count):
            for kind in kinds:
                offset = self.skip(frame, offset, kind, depth + 1)
        return offset

    def _scalar_end(self, frame: Buffer, offset: int, kind: int) -> int:
        if kind == STRING:
            return self.blob(frame, offset)[1]
        width = self.fixed(kind)
        if not width:
            raise MalformedMessage(f"unknown type {kind}")
        if offset + width > len(frame):
            raise _too_long(width, frame, offset)
        return offset + width


class BinaryWire(_Protocol):
    """The strict binary protocol."""

    probe_bytes = 16

    _FIXED: ClassVar[dict[int, int]] = {BOOL: 1, BYTE: 1, I16: 2, I32: 4, I64: 8, DOUBLE: 8}
    _MIN_BYTES: ClassVar[dict[int, int]] = {**_FIXED, STRING: 4, STRUCT: 1, MAP: 6, SET: 5, LIST: 5}

    def message(self, frame: Buffer, offset: int) -> MessageHead:
        (version,) = _U32(frame, offset)
        if version & 0xFFFFFF00 != 0x80010000:
            raise MalformedMessage(f"unknown protocol version {version:#x}")
        name, after = self.text(frame, offset + 4)
        (seqid,) = _U32(frame, after)
        return MessageHead(version & 0xFF, name, seqid, after + 4)

    def head(self, kind: int, name: str, seqid: int) -> bytes:
        text = name.encode()
        return _TWO_U32(0x80010000 | kind, len(text)) + text + seqid.to_bytes(4)

    def field(self, frame: Buffer, offset: int, last_field: int) -> tuple[int, int, int]:  # noqa: ARG002 - for Compact
        kind = frame[offset]
        if kind == 0:
            return 0, 0, offset + 1
        if kind not in self._MIN_BYTES:
            raise MalformedMessage(f"unknown type {kind}")
        return kind, frame[offset + 1] << 8 | frame[offset + 2], offset + 3

    def i32(self, frame: Buffer, offset: int) -> tuple[int, int]:
        return _S32(frame, offset)[0], offset + 4

    def i64(self, frame: Buffer, offset: int) -> tuple[int, int]:
        return _S64(frame, offset)[0], offset + 8

    def blob(self, frame: Buffer, offset: int) -> tuple[Extent, int]:
        start = offset + 4
        stop = start + _U32(frame, offset)[0]
        if stop > len(frame):
            raise _too_long(stop - start, frame, start)
        return (start, stop), stop

    def text(self, frame: Buffer, offset: int) -> tuple[str, int]:
        start = offset + 4
        stop = start + _U32(frame, offset)[0]
        if stop > len(frame):
            raise _too_long(stop - start, frame, start)
        return frame[start:stop].decode(), stop

    def _elements(self, frame: Buffer, offset: int) -> tuple[int, int, int]:
        kind = frame[offset]
        (count,) = _U32(frame, offset + 1)
        offset += 5
        if count and kind not in TYPES:
            raise MalformedMessage(f"unknown element type {kind}")
        if count and count * self._MIN_BYTES[kind] > len(frame) - offset:
            raise _too_many(count, frame, offset)
        return count, kind, offset

    def mapping(self, frame: Buffer, offset: int) -> tuple[int, int, int, int]:
        """Read a map header and return (key type, value type, count, next offset)."""
        key_type, value_type = frame[offset], frame[offset + 1]
        (count,) = _U32(frame, offset + 2)
        offset += 6
        if count and (key_type not in TYPES or value_type not in TYPES):
            raise MalformedMessage(f"unknown element types {key_type} and {value_type}")
        if count and count * (self._MIN_BYTES[key_type] + self._MIN_BYTES[value_type]) > len(frame) - offset:
            raise _too_many(count, frame, offset)
        return key_type, value_type, count, offset

    def strings(self, frame: Buffer, offset: int) -> tuple[tuple[str, ...], int]:
        count, offset = self.sequence(frame, offset, STRING)
        elements: list[str] = []
        end = len(frame)
        for _ in range(count):
            start = offset + 4
            offset = start + _U32(frame, offset)[0]
            if offset > end:
                raise _too_long(offset - start, frame, start)
            elements.append(frame[start:offset].decode())
        return tuple(elements), offset

    def i32s(self, frame: Buffer, offset: int) -> tuple[tuple[int, ...], int]:
        count, offset = self.sequence(frame, offset, I32)
        return struct.unpack_from(f">{count}i", frame, offset), offset + 4 * count

    def i64s(self, frame: Buffer, offset: int) -> tuple[list[int], int]:
        count, offset = self.sequence(frame, offset, I64)
        if count == 0:
            return [], offset
        return np.frombuffer(frame, ">i8", count, offset).tolist(), offset + 8 * count

    def blobs(self, frame: Buffer, offset: int) -> tuple[list[Extent], int]:
        count, offset = self.sequence(frame, offset, STRING)
        elements: list[Extent] = []
        end = len(frame)
        for _ in range(count):
            start = offset + 4
            offset = start + _U32(frame, offset)[0]
            if offset > end:
                raise _too_long(offset - start, frame, start)
            elements.append((start, offset))
        return elements, offset


class CompactWire(_Protocol):
    """The compact protocol."""

    probe_bytes = 6

    _TYPES: ClassVar[dict[int, int]] = {
        1: BOOL,
        2: BOOL,
        3: BYTE,
        4: I16,
        5: I32,
        6: I64,
        7: DOUBLE,
        8: STRING,
        9: LIST,
        10: SET,
        11: MAP,
        12: STRUCT,
    }
    _FIXED: ClassVar[dict[int, int]] = {BOOL: 1, BYTE: 1, DOUBLE: 8}

    def message(self, frame: Buffer, offset: int) -> MessageHead:
        kind = frame[offset + 1]
        if frame[offset] != 0x82 or kind & 0x1F != 1:
            raise MalformedMessage(f"unknown protocol version {frame[offset]:#x} {kind & 0x1F}")
        seqid, after = self._varint(frame, offset + 2, 5)
        name, after = self.text(frame, after)
        return MessageHead(kind >> 5, name, seqid & 0xFFFFFFFF, after)

    def head(self, kind: int, name: str, seqid: int) -> bytes:
        text = name.encode()
        head = bytearray((0x82, kind << 5 | 1))
        for number in (seqid, len(text)):
            while number > 0x7F:
                head.append(number & 0x7F | 0x80)
                number >>= 7
            head.append(number)
        return bytes(head) + text

    def field(self, frame: Buffer, offset: int, last_field: int) -> tuple[int, int, int]:
        head = frame[offset]
        code = head & 0x0F
        offset += 1
        if code == 0:
            return 0, 0, offset
        if head > 0x0F:
            number = last_field + (head >> 4)
        else:
            number, offset = self._zigzag(frame, offset, 3)
        if code <= 2:
            return TRUE_FIELD if code == 1 else FALSE_FIELD, number, offset
        if code > 12:
            raise MalformedMessage(f"unknown type {code}")
        return self._TYPES[code], number, offset

    def _scalar_end(self, frame: Buffer, offset: int, kind: int) -> int:
        if kind in (TRUE_FIELD, FALSE_FIELD):
            return offset
        if kind in (I16, I32, I64):
            return self._varint(frame, offset, 10)[1]
        return super()._scalar_end(frame, offset, kind)

    def _varint(self, frame: Buffer, offset: int, bytes_max: int) -> tuple[int, int]:
        byte = frame[offset]
        if byte < 0x80:
            return byte, offset + 1
        number, shift = byte & 0x7F, 7
        for position in range(offset + 1, offset + bytes_max):
            byte = frame[position]
            number |= (byte & 0x7F) << shift
            if byte < 0x80:
                return number, position + 1
            shift += 7
        raise MalformedMessage(f"a number has more than {bytes_max} bytes")

    def _zigzag(self, frame: Buffer, offset: int, bytes_max: int) -> tuple[int, int]:
        number, offset = self._varint(frame, offset, bytes_max)
        return number >> 1 ^ -(number & 1), offset

    def i32(self, frame: Buffer, offset: int) -> tuple[int, int]:
        number, offset = self._zigzag(frame, offset, 5)
        if not -0x80000000 <= number <= 0x7FFFFFFF:
            raise MalformedMessage(f"{number} does not fit into 32 bits")
        return number, offset

    def i64(self, frame: Buffer, offset: int) -> tuple[int, int]:
        number, offset = self._zigzag(frame, offset, 10)
        if not -0x8000000000000000 <= number <= 0x7FFFFFFFFFFFFFFF:
            raise MalformedMessage(f"{number} does not fit into 64 bits")
        return number, offset

    def blob(self, frame: Buffer, offset: int) -> tuple[Extent, int]:
        length, start = self._varint(frame, offset, 5)
        stop = start + length
        if stop > len(frame):
            raise _too_long(length, frame, start)
        return (start, stop), stop

    def text(self, frame: Buffer, offset: int) -> tuple[str, int]:
        (start, stop), _ = self.blob(frame, offset)
        return frame[start:stop].decode(), stop

    def _elements(self, frame: Buffer, offset: int) -> tuple[int, int, int]:
        head = frame[offset]
        count, offset = head >> 4, offset + 1
        if count == 15:
            count, offset = self._varint(frame, offset, 5)
        kind = self._TYPES.get(head & 0x0F, 0)
        if not kind and (count or head & 0x0F):
            raise MalformedMessage(f"unknown element type {head & 0x0F}")
        if count * (self._FIXED.get(kind) or 1) > len(frame) - offset:
            raise _too_many(count, frame, offset)
        return count, kind, offset

    def mapping(self, frame: Buffer, offset: int) -> tuple[int, int, int, int]:
        """Read a map header and return (key type, value type, count, next offset). An empty map has the types 0."""
        count, offset = self._varint(frame, offset, 5)
        if count == 0:
            return 0, 0, 0, offset
        key_type, value_type = self._TYPES.get(frame[offset] >> 4, 0), self._TYPES.get(frame[offset] & 0x0F, 0)
        offset += 1
        if not key_type or not value_type:
            raise MalformedMessage(f"unknown element types {frame[offset - 1]:#x}")
        if count * 2 > len(frame) - offset:
            raise _too_many(count, frame, offset)
        return key_type, value_type, count, offset

    def strings(self, frame: Buffer, offset: int) -> tuple[tuple[str, ...], int]:
        extents, offset = self.blobs(frame, offset)
        return tuple([frame[start:stop].decode() for start, stop in extents]), offset

    def i32s(self, frame: Buffer, offset: int) -> tuple[tuple[int, ...], int]:
        count, offset = self.sequence(frame, offset, I32)
        elements: list[int] = []
        for _ in range(count):
            number, offset = self.i32(frame, offset)
            elements.append(number)
        return tuple(elements), offset

    def i64s(self, frame: Buffer, offset: int) -> tuple[list[int], int]:
        count, offset = self.sequence(frame, offset, I64)
        elements: list[int] = []
        for _ in range(count):
            number, offset = self.i64(frame, offset)
            elements.append(number)
        return elements, offset

    def blobs(self, frame: Buffer, offset: int) -> tuple[list[Extent], int]:
        count, offset = self.sequence(frame, offset, STRING)
        elements: list[Extent] = []
        end = len(frame)
        for _ in range(count):
            length = frame[offset]
            start = offset + 1
            if length > 0x7F:
                length, start = self._varint(frame, offset, 5)
            offset = start + length
            if offset > end:
                raise _too_long(length, frame, start)
            elements.append((start, offset))
        return elements, offset


BINARY: Wire = BinaryWire()
COMPACT: Wire = CompactWire()
