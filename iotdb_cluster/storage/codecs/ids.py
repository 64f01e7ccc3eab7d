"""Codec identifiers, and the framing of an encoded page that is nested in another structure."""

from __future__ import annotations

import struct
from enum import IntEnum

from iotdb_cluster.common.errors import CorruptData

CODEC_VERSION = 1


class Codec(IntEnum):
    """The encoding of a page. The numbers are stored in files."""

    PLAIN = 0
    LZ4 = 1
    PCO = 2
    ZSTD = 3
    STRIDE = 4
    DECIMAL = 5
    RUNS = 6
    TEXTS = 7
    DICTIONARY = 8
    LINES = 9  # only in chunk files of version 4 or later


type Encoded = tuple[Codec, bytes]
NESTED = struct.Struct("<BBxxI")  # codec, its version, bytes


def pack_nested(encoded: Encoded) -> bytes:
    """Prefix an encoded page with its codec, version and length, so that it can be nested in another."""
    codec, data = encoded
    return NESTED.pack(codec, CODEC_VERSION, len(data)) + data


def take_nested(data: bytes, offset: int) -> tuple[int, int, bytes, int]:
    """Return (codec, version, bytes, end offset) of the nested page at `offset`. Raises CorruptData if truncated."""
    if offset + NESTED.size > len(data):
        raise CorruptData(f"a page of {len(data)} bytes is too short for its declared content")
    codec, version, length = NESTED.unpack_from(data, offset)
    end = offset + NESTED.size + length
    if end > len(data):
        raise CorruptData(f"a page of {len(data)} bytes is too short for its declared content")
    return codec, version, data[offset + NESTED.size : end], end
