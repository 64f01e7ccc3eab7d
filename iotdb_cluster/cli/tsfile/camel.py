"""Decodes CAMEL, an encoding of doubles. Each record's position depends on the one before, so Python walks them."""

from __future__ import annotations

import math
import struct
from collections.abc import Iterator
from itertools import islice

import numpy as np

from iotdb_cluster.cli.tsfile.binary import ByteCursor, corruption_error
from iotdb_cluster.cli.tsfile.bit_encodings import BitReader
from iotdb_cluster.common.columns import Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN

CAMEL = 14  # the code in a chunk header; a series cannot be declared with it
_DOUBLE = struct.Struct(">d")


def decode_camel(data: bytes, count: int) -> Array:
    """Decode a CAMEL page, which consists of blocks that are each prefixed with their size in bits."""
    cursor = ByteCursor(data)
    words: list[int] = []
    while not cursor.at_end and len(words) <= count:
        size = cursor.signed()
        words += islice(_decode_block(BitReader(cursor.take((size + 7) // 8)), size), count + 1)
    if len(words) != count:
        raise corruption_error(f"a page does not have {count} values in CAMEL")
    return np.array(words, np.uint64).view(np.float64)


def _decode_block(bits: BitReader, size: int) -> Iterator[int]:
    """Yield the bits of each double. Its magnitude is stored as a short decimal, or as an XOR with the last value."""
    word = bits.read(64)
    yield word
    (first,) = _DOUBLE.unpack(word.to_bytes(8))
    whole = 0 if math.isnan(first) else int(min(max(first, INT64_MIN), INT64_MAX))
    width = shift = 0
    while bits.position < size:
        sign, is_decimal = divmod(bits.read(2), 2)
        if is_decimal:
            whole = (whole + _varint(bits)) % 2**64
            digits = bits.read(4) + 1
            # The fraction is a multiple of 2**-digits, plus a remainder in units of 10**-digits.
            multiple = bits.read(digits) if bits.read(1) else 0
            units = whole * 10**digits + multiple * 5**digits + _varint(bits)
            word = int.from_bytes(_DOUBLE.pack(units / 10**digits))
        elif bits.read(1):
            if bits.read(1):
                leading, width = bits.read(6), bits.read(6) + 1
                if (shift := 64 - leading - width) < 0:
                    raise corruption_error("a CAMEL field is wider than its value")
            word ^= bits.read(width) << shift
        word ^= sign << 63
        yield word


def _varint(bits: BitReader) -> int:
    """Read a zigzag integer in groups of seven bits, each followed by a continuation bit."""
    number = 0
    for shift in range(0, 70, 7):
        group, has_more = divmod(bits.read(8), 2)
        number |= group << shift
        if not has_more:
            return (number >> 1) ^ -(number & 1)
    raise corruption_error("a number is too long")
