"""Encodes and decodes pages of strings. docs/design/chunk-file.md specifies the formats.

* PLAIN, LZ4, ZSTD: the u32 length of each string, then all bytes.
* `TEXTS`: the lengths as a numeric page, then all bytes, compressed separately.
* DICTIONARY: the distinct strings, and an index into them for each cell.
"""

from __future__ import annotations

import struct

import numpy as np

from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.columns import (
    SHARED_DICTIONARIES_MAX,
    SHARED_DICTIONARY_BYTES_MAX,
    Array,
    Int64Array,
    TextColumn,
    coded_text,
    offsets_of,
)
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.storage.codecs.compression import THOROUGH_LEVEL, decode_bytes, encode_bytes
from iotdb_cluster.storage.codecs.ids import CODEC_VERSION, Codec, Encoded, pack_nested, take_nested
from iotdb_cluster.storage.codecs.numbers import NumberEncoder, decode_numbers

INT32 = np.dtype(np.int32)
PACKED_BYTES_MIN = 4096  # smaller pages compress lengths and bytes together
TEXT_BYTES_MAX = 1 << 31  # decoded size of one page
DICTIONARY_CELLS_MIN = tunable(64, tiny_pages=2)
DICTIONARY_BYTES_MAX = 8 << 20  # larger pages get no dictionary: building one takes 40 times their size
DICTIONARY_SAMPLE = 256  # evenly spaced cells; no dictionary is built if more than half are distinct
BYTE_CODES_MAX = 256  # the indexes into a dictionary of this size can be compressed bytes, which decode faster, ...
BYTE_CODES_SHARE_MAX = 1 / 3  # ... if they shrink to this share
HASH_FACTOR = np.uint64(0x9E3779B97F4A7C15)


def encode_strings(strings: TextColumn, level: int, *, byte_codes: bool = False) -> Encoded:
    """Encode a non-empty page of strings. `level` is the pcodec compression level.

    `byte_codes` allows a form of dictionary pages that only files of version 5 may have.
    """
    data = strings.packed()
    lengths = strings.lengths
    best: Encoded | None = _encode_dictionary(strings, data, level, byte_codes)
    if best is not None and level < THOROUGH_LEVEL:
        return best
    if 4 * len(strings) + len(data) < PACKED_BYTES_MIN:
        plain = encode_bytes(lengths.astype("<u4").tobytes() + data, level)
    else:
        packed = pack_nested(NumberEncoder(level).encode(lengths.astype(np.int32))) + pack_nested(
            encode_bytes(data, level)
        )
        plain = (Codec.TEXTS, packed)
    return plain if best is None or len(plain[1]) <= len(best[1]) else best


def _encode_dictionary(strings: TextColumn, data: bytes, level: int, byte_codes: bool) -> Encoded | None:
    """Dictionary-encode a page of strings. Return None if too few strings repeat."""
    count = len(strings)
    if count < DICTIONARY_CELLS_MIN or len(data) > DICTIONARY_BYTES_MAX:
        return None
    sample = strings[np.arange(0, count, -(-count // DICTIONARY_SAMPLE))]
    if len(np.unique(_hashes(sample, sample.packed()))) > len(sample) // 2:
        return None
    _, firsts, codes = np.unique(_hashes(strings, data), return_index=True, return_inverse=True)
    if 2 * len(firsts) > count:
        return None
    dictionary = strings[firsts]
    numbers = codes.astype(np.int32)
    # Rule out hash collisions.
    decoded = dictionary[numbers]
    if decoded.packed() != data or not np.array_equal(decoded.lengths, strings.lengths):
        return None
    coded = _encode_codes(numbers, level, byte_codes and len(dictionary) <= BYTE_CODES_MAX)
    inner = encode_bytes(dictionary.lengths.astype("<u4").tobytes() + dictionary.packed(), level)
    packed = struct.pack("<I", len(dictionary)) + pack_nested(inner) + pack_nested(coded)
    return (Codec.DICTIONARY, packed) if len(packed) < 4 * count + len(data) else None


def _encode_codes(codes: Array, level: int, may_be_bytes: bool) -> Encoded:
    if may_be_bytes:
        codec, data = encode_bytes(codes.astype(np.uint8).tobytes(), level)
        if len(data) <= BYTE_CODES_SHARE_MAX * len(codes):
            return codec, data
    return NumberEncoder(level).encode(codes)


def _decode_codes(codec: int, version: int, data: bytes, count: int) -> Array:
    """Decode the indexes of a dictionary page as unsigned numbers, so that a negative one is out of range."""
    if codec in (Codec.LZ4, Codec.ZSTD):
        return np.frombuffer(decode_bytes(codec, version, data, count), np.uint8)
    return decode_numbers(INT32, codec, version, data, count).view(np.uint32)


def _hashes(strings: TextColumn, data: bytes) -> Int64Array:
    """Return a 64-bit hash of each string. `data` is their concatenation."""
    lengths = strings.lengths
    starts = np.cumsum(lengths) - lengths
    hashes = lengths.astype(np.uint64) * HASH_FACTOR
    filled = np.flatnonzero(lengths)
    if len(filled):
        powers = np.cumprod(np.full(int(lengths.max()), HASH_FACTOR))
        byte_indexes = np.arange(len(data)) - np.repeat(starts, lengths)
        weighted = (np.frombuffer(data, np.uint8).astype(np.uint64) + np.uint64(1)) * powers[byte_indexes]
        hashes[filled] += np.add.reduceat(weighted, starts[filled])
    return hashes.view(np.int64)


def _column(offsets: Int64Array, data: bytes, start: int) -> TextColumn:
    if offsets.item(-1) != len(data) - start:
        raise CorruptData(f"a page of {len(offsets) - 1} strings holds {len(data)} bytes")
    return TextColumn(offsets, memoryview(data)[start:])


def _plain_column(plain: bytes, count: int) -> TextColumn:
    if len(plain) < 4 * count:
        raise CorruptData(f"a page of {count} strings holds {len(plain)} bytes")
    return _column(offsets_of(np.frombuffer(plain, "<u4", count).astype(np.int64)), plain, 4 * count)


_shared_dictionary = cached("page_dictionaries", SHARED_DICTIONARIES_MAX)(_plain_column)


def _decode_packed(data: bytes, count: int) -> TextColumn:
    codec, version, inner, offset = take_nested(data, 0)
    # Without its sign, a negative length exceeds the limit.
    offsets = offsets_of(decode_numbers(INT32, codec, version, inner, count).view(np.uint32).astype(np.int64))
    total = offsets.item(-1)
    codec, version, inner, end = take_nested(data, offset)
    if end != len(data) or total >= TEXT_BYTES_MAX:
        raise CorruptData(f"a page of {count} strings does not match its declared content")
    return _column(offsets, decode_bytes(codec, version, inner, total), 0)


def take_dictionary(data: bytes) -> tuple[TextColumn, int]:
    """Return the distinct strings of a DICTIONARY page, and the offset of its indexes. Raises CorruptData."""
    if len(data) < 4:
        raise CorruptData(f"a dictionary of {len(data)} bytes")
    codec, version, inner, offset = take_nested(data, 4)
    plain = decode_bytes(codec, version, inner, TEXT_BYTES_MAX)
    decode = _shared_dictionary if len(plain) <= SHARED_DICTIONARY_BYTES_MAX else _plain_column
    return decode(plain, int.from_bytes(data[:4], "little")), offset


def _decode_dictionary(data: bytes, count: int) -> TextColumn:
    dictionary, offset = take_dictionary(data)
    size = len(dictionary)
    codec, version, inner, end = take_nested(data, offset)
    numbers = _decode_codes(codec, version, inner, count)
    if end != len(data) or len(numbers) != count or not count or int(numbers.max()) >= size:
        raise CorruptData(f"a page of {count} strings has a dictionary of {size} that does not fit")
    if count * dictionary.nbytes > TEXT_BYTES_MAX and int(dictionary.lengths[numbers].sum()) > TEXT_BYTES_MAX:
        raise CorruptData(f"a page of {count} strings declares more than {TEXT_BYTES_MAX} bytes")
    return coded_text(dictionary, numbers)


def decode_strings(codec: int, version: int, data: bytes, count: int) -> TextColumn:
    """Decode a page of exactly `count` strings. Raises CorruptData if it is malformed."""
    if codec not in (Codec.TEXTS, Codec.DICTIONARY):
        return _plain_column(decode_bytes(codec, version, data, TEXT_BYTES_MAX), count)
    if version != CODEC_VERSION:
        raise CorruptData(f"a page has unsupported codec version {version} (supported: {CODEC_VERSION})")
    return _decode_packed(data, count) if codec == Codec.TEXTS else _decode_dictionary(data, count)
