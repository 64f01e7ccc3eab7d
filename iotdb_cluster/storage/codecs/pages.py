"""Encodes and decodes pages of any value type.

A page holds the non-null values of one column. Its PAGE record has the codec id and version, the number of values and
the CRC32C of the encoded bytes. `numbers` and `strings` implement those types. Booleans and bitmaps are either packed
bits with the first cell in the highest bit (PLAIN, LZ4, ZSTD), or RUNS. A page that does not shrink stays PLAIN.
"""

from __future__ import annotations

import struct

import numpy as np

from iotdb_cluster.common.columns import Array, BoolArray, TextColumn, Values
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage.codecs.compression import THOROUGH_LEVEL, decode_bytes, encode_bytes
from iotdb_cluster.storage.codecs.ids import CODEC_VERSION, Codec, Encoded
from iotdb_cluster.storage.codecs.numbers import (
    EncodingHints,
    FastNumberEncoder,
    NumberEncoder,
    decode_numbers,
    encode_marked_rows,
    encode_runs,
    runs_of_page,
)
from iotdb_cluster.storage.codecs.strings import decode_strings, encode_strings

BIT_RUNS_CELLS_MIN = 512
BIT_RUNS_FACTOR, BIT_RUNS_FACTOR_THOROUGH = 32, 4  # average run length from which RUNS is tried
SCATTERED_ROWS_MIN = 16  # fewer marked rows are taken to be irregular


def encode_bits(bits: BoolArray, level: int, small_bytes: int = 0) -> Encoded:
    """Encode a null bitmap or booleans. The slower RUNS codec is tried only if the result exceeds `small_bytes`."""
    encoded = encode_bytes(np.packbits(bits).tobytes(), level)
    if len(bits) >= BIT_RUNS_CELLS_MIN and len(encoded[1]) > small_bytes:
        factor = BIT_RUNS_FACTOR_THOROUGH if level >= THOROUGH_LEVEL else BIT_RUNS_FACTOR
        if factor * (1 + np.count_nonzero(bits[1:] != bits[:-1])) <= len(bits):
            runs = encode_runs(bits, level)
            if len(runs[1]) < len(encoded[1]):
                return runs
    return encoded


def encode_marks(rows: Array, count: int, level: int, small_bytes: int) -> Encoded:
    """Encode `count` bits that are set at the ascending `rows`, like `encode_bits`.

    Only RUNS compresses rare and irregular bits well, and it needs no work for the others.
    """
    if count >= max(BIT_RUNS_CELLS_MIN, 2 * BIT_RUNS_FACTOR * len(rows)):
        gaps = rows[1:] - rows[:-1]
        if len(rows) < SCATTERED_ROWS_MIN or 2 * np.count_nonzero(gaps[1:] == gaps[:-1]) < len(gaps):
            return encode_marked_rows(rows, count, level)
    bits = np.zeros(count, np.bool_)
    bits[rows] = True
    return encode_bits(bits, level, small_bytes)


def decode_marks(codec: int, version: int, data: bytes, count: int) -> Array:
    """Return the rows at which a page of `count` bits is set."""
    if codec != Codec.RUNS or version != CODEC_VERSION:
        return decode_bits(codec, version, data, count).nonzero()[0]
    bits, lengths = _bit_runs(data, count)
    marked = slice(0 if bits[0] else 1, None, 2)
    ends, counts = lengths.cumsum(dtype=np.int64)[marked], lengths[marked]
    rows: Array = (ends - counts.cumsum(dtype=np.int64)).repeat(counts)
    rows += np.arange(len(rows))
    return rows


def _bit_runs(data: bytes, count: int) -> tuple[Array, Array]:
    try:
        return runs_of_page(np.dtype(np.bool_), data, count)
    except struct.error as error:
        raise CorruptData(f"a bitmap of {count} bits cannot be decoded: {error}") from error


def decode_bits(codec: int, version: int, data: bytes, count: int) -> BoolArray:
    if codec == Codec.RUNS and version == CODEC_VERSION:
        return np.repeat(*_bit_runs(data, count))
    plain = decode_bytes(codec, version, data, (count + 7) // 8)
    if len(plain) != (count + 7) // 8:
        raise CorruptData(f"a bitmap of {count} bits holds {len(plain)} bytes")
    return np.unpackbits(np.frombuffer(plain, np.uint8), count=count).view(np.bool_)


class PageEncoder:
    """Encodes the pages of one column at a pcodec level, reusing the choice of codec between pages."""

    def __init__(
        self,
        kind: DataType,
        level: int,
        hints: EncodingHints | None = None,
        name: str = "",
        *,
        fast: bool = False,
        byte_codes: bool = False,
    ) -> None:
        self._kind = kind
        self._byte_codes = byte_codes
        self._level = level
        self._numbers = (FastNumberEncoder if fast else NumberEncoder)(level, hints, name)

    def encode(self, values: Values) -> Encoded:
        """Encode one page. `values` must be non-empty, contiguous and in native byte order."""
        if isinstance(values, TextColumn):
            return encode_strings(values, self._level, byte_codes=self._byte_codes)
        if self._kind is DataType.BOOLEAN:
            return encode_bits(values, self._level)
        return self._numbers.encode(values)


def encode_values(kind: DataType, values: Values, level: int) -> Encoded:
    """Encode a single page, without sharing the choice of codec with other pages."""
    return PageEncoder(kind, level).encode(values)


def decode_values(kind: DataType, codec: int, version: int, data: bytes, count: int) -> Values:
    """Decode a page of exactly `count` values. Raises CorruptData if it is malformed."""
    if kind is DataType.TEXT:
        return decode_strings(codec, version, data, count)
    if kind is DataType.BOOLEAN:
        return decode_bits(codec, version, data, count)
    return decode_numbers(kind.dtype, codec, version, data, count)
