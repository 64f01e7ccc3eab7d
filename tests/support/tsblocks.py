"""An independent, cell-by-cell decoder for TsBlocks, the result format of 1.0+ clients."""

from __future__ import annotations

import struct
from typing import Any

BOOLEAN, INT32, INT64, FLOAT, DOUBLE, TEXT = range(6)  # physical column types
BITS, NARROW, WIDE, STRINGS, REPEATED = range(5)  # encodings
DICTIONARY = 5  # an encoding that only Apache IoTDB sends
NUMBERS = {INT32: ">i", INT64: ">q", FLOAT: ">f", DOUBLE: ">d"}


class TsBlockReader:
    def __init__(self, data: bytes) -> None:
        self.data = data
        self.offset = 0

    def take(self, count: int) -> bytes:
        self.offset += count
        assert self.offset <= len(self.data)
        return self.data[self.offset - count : self.offset]

    def number(self, form: str = ">i") -> Any:
        return struct.unpack(form, self.take(struct.calcsize(form)))[0]

    def bits(self, count: int) -> list[bool]:
        packed = self.take((count + 7) // 8)
        return [bool(packed[i // 8] >> (7 - i % 8) & 1) for i in range(count)]

    def column(self, kind: int, encoding: int, rows: int) -> list[Any]:
        if encoding == DICTIONARY:
            inner, size = struct.unpack(">bi", self.take(5))
            entries = self.column(kind, inner, size)
            return [entries[index] for (index,) in struct.iter_unpack(">i", self.take(4 * self.number()))][:rows]
        if encoding == REPEATED:
            return self.column(kind, self.number(">B"), 1) * rows
        nulls = self.bits(rows) if self.number(">B") else [False] * rows
        if encoding == BITS:
            truth = self.bits(rows)
            return [None if null else bit for null, bit in zip(nulls, truth, strict=True)]
        return [None if null else self.cell(kind, encoding) for null in nulls]

    def cell(self, kind: int, encoding: int) -> Any:
        if encoding == STRINGS:
            return self.take(self.number())
        assert struct.calcsize(NUMBERS[kind]) == {NARROW: 4, WIDE: 8}[encoding]
        return self.number(NUMBERS[kind])

    def block(self) -> tuple[list[int], list[int], list[list[Any]]]:
        """Decode the block and return its column types, timestamps and columns."""
        kinds = list(self.take(self.number()))
        rows = self.number()
        time_encoding, *encodings = self.take(1 + len(kinds))
        times = self.column(INT64, time_encoding, rows)
        columns = [self.column(kind, encoding, rows) for kind, encoding in zip(kinds, encodings, strict=True)]
        assert self.offset == len(self.data)
        return kinds, times, columns
