"""Simple reference implementations of the encodings and compression that Java clients from 2.0 on use for tablets."""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any

import lz4.block
import zstandard

BOOLEAN, INT32, INT64, FLOAT, DOUBLE, TEXT = range(6)
PLAIN, RLE, TS_2DIFF, GORILLA = 0, 2, 4, 8
UNCOMPRESSED, SNAPPY, GZIP, LZ4, ZSTD = 0, 1, 2, 7, 8
FORMS = {BOOLEAN: ">?", INT32: ">i", INT64: ">q", FLOAT: ">f", DOUBLE: ">d"}
SIZE = {BOOLEAN: 32, INT32: 32, INT64: 64, FLOAT: 32, DOUBLE: 64}


def to_bytes(bits: str) -> bytes:
    return bytes(int(bits[offset : offset + 8].ljust(8, "0"), 2) for offset in range(0, len(bits), 8))


def number(cell: Any, kind: int) -> int:
    """Return the bit pattern of a value as an unsigned integer."""
    if kind == BOOLEAN:
        return int(cell)
    return int.from_bytes(struct.pack(FORMS[kind], cell), "big")


def ts_2diff(cells: Sequence[int], kind: int) -> bytes:
    """Encode signed integers with TS_2DIFF, in blocks of 129."""
    size, form = SIZE[kind], ">iiii" if kind == INT32 else ">iiqq"
    top, output = 1 << size, b""

    def signed(value: int) -> int:
        value %= top
        return value - top if value >= top // 2 else value

    for offset in range(0, len(cells), 129):
        pack = cells[offset : offset + 129]
        steps = [signed(after - before) for before, after in pairwise(pack)]
        least = min(steps, default=0)
        width = max([(step - least).bit_length() for step in steps], default=0)
        output += struct.pack(form, len(steps), width, least, pack[0])
        output += to_bytes("".join(f"{step - least:0{width}b}" for step in steps if width))
    return output


def varint(value: int) -> bytes:
    output = b""
    while value > 127:
        output, value = output + bytes([value & 127 | 128]), value >> 7
    return output + bytes([value])


def rle(cells: Sequence[int], kind: int) -> bytes:
    """Encode values with RLE: runs for groups of 8 equal values, bit packing for the others."""
    width = max(1, max(cells).bit_length())
    runs, groups = b"", [cells[offset : offset + 8] for offset in range(0, len(cells), 8)]
    while groups:
        first = groups[0]
        if len(first) == 8 and len(set(first)) == 1:
            count = 1
            while count < len(groups) and list(groups[count]) == list(first):
                count += 1
            runs += varint(8 * count << 1) + first[0].to_bytes((width + 7) // 8, "big" if kind == INT64 else "little")
        else:
            count = 1
            bits = "".join(f"{cell:0{width}b}" for cell in first).ljust(8 * width, "0")
            runs += varint(1 << 1 | 1) + bytes([len(first)]) + to_bytes(bits)
        groups = groups[count:]
    return varint(len(runs) + 1) + bytes([width]) + runs


def gorilla(cells: Sequence[int], kind: int) -> bytes:
    size, head = SIZE[kind], 5 if SIZE[kind] == 32 else 6
    end = number(float("nan"), kind) if kind in (FLOAT, DOUBLE) else 1 << size - 1
    before, window = cells[0], (size, size)
    bits = f"{before:0{size}b}"
    for cell in [*cells[1:], end]:
        change, before = before ^ cell, cell
        if not change:
            bits += "0"
            continue
        zeros, rest = size - change.bit_length(), (change & -change).bit_length() - 1
        if zeros >= window[0] and rest >= window[1]:
            bits += "10" + f"{change >> window[1]:0{size - sum(window)}b}"
        else:
            window = zeros, rest
            used = size - zeros - rest
            bits += "11" + f"{zeros:0{head}b}{used - 1:0{head}b}{change >> rest:0{used}b}"
    return to_bytes(bits + "0" * (8 - len(bits) % 8))


def plain(cells: Sequence[Any], kind: int) -> bytes:
    if kind == TEXT:
        return b"".join(struct.pack(">i", len(cell)) + cell for cell in cells)
    return b"".join(struct.pack(FORMS[kind], cell) for cell in cells)


def encoded(cells: Sequence[Any], kind: int, encoding: int) -> bytes:
    if encoding == PLAIN:
        return plain(cells, kind)
    if encoding == TS_2DIFF:
        return ts_2diff(cells, kind)
    return (rle if encoding == RLE else gorilla)([number(cell, kind) for cell in cells], kind)


def pack(block: bytes, method: int = LZ4) -> bytes:
    compressors: dict[int, Callable[[bytes], bytes]] = {
        LZ4: lambda data: lz4.block.compress(data, store_size=False),
        GZIP: lambda data: zlib.compress(data, wbits=31),
        ZSTD: zstandard.ZstdCompressor().compress,
    }
    return block if method == UNCOMPRESSED else compressors[method](block) + struct.pack(">i", len(block))
