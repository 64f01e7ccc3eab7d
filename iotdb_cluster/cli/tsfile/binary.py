"""Reads the numbers and strings of a TsFile with bounds checks."""

from __future__ import annotations

import struct
from typing import Any

_INT32, _INT64 = struct.Struct(">i"), struct.Struct(">q")


class TsFileError(Exception):
    """A file is truncated, corrupt, encrypted or unsupported."""


def corruption_error(reason: str) -> TsFileError:
    return TsFileError(f"corrupt: {reason}")


class ByteCursor:
    """Reads values in sequence from a TsFile buffer. Fixed-size numbers are big-endian."""

    __slots__ = ("data", "offset")

    def __init__(self, data: bytes, offset: int = 0) -> None:
        self.data = data
        self.offset = offset

    @property
    def at_end(self) -> bool:
        return self.offset >= len(self.data)

    def take(self, size: int) -> bytes:
        start, stop = self.offset, self.offset + size
        if size < 0 or stop > len(self.data):
            raise corruption_error("a record ends unexpectedly")
        self.offset = stop
        return self.data[start:stop]

    def rest(self) -> bytes:
        return self.take(len(self.data) - self.offset)

    def unpack(self, layout: struct.Struct) -> tuple[Any, ...]:
        return layout.unpack(self.take(layout.size))

    def byte(self) -> int:
        try:
            value = self.data[self.offset]
        except IndexError:
            raise corruption_error("a record ends unexpectedly") from None
        self.offset += 1
        return value

    def int32(self) -> int:
        return int(self.unpack(_INT32)[0])

    def int64(self) -> int:
        return int(self.unpack(_INT64)[0])

    def unsigned(self) -> int:
        """Read a 32-bit varint."""
        value = self.byte()
        if value < 0x80:
            return value
        value &= 0x7F
        for shift in (7, 14, 21, 28):
            byte = self.byte()
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                return value & 0xFFFF_FFFF
        raise corruption_error("a number is too long")

    def signed(self) -> int:
        """Read a 32-bit zigzag varint."""
        value = self.unsigned()
        return (value >> 1) ^ -(value & 1)

    def sized(self) -> bytes:
        """Read bytes that follow their 32-bit length."""
        return self.take(self.int32())

    def optional_string(self) -> str | None:
        size = self.signed()
        return None if size == -1 else decode_name(self.take(size))

    def string(self) -> str:
        return decode_name(self.take(self.signed()))

    def segments(self) -> tuple[str | None, ...]:
        """Read a device ID of format 4."""
        return tuple([self.optional_string() for _ in range(self.unsigned())])


def decode_name(data: bytes) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise corruption_error(f"the name {data[:60]!r} is not UTF-8") from None
