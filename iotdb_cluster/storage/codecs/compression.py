"""Compresses pages of bytes with LZ4 or zstd."""

from __future__ import annotations

from collections import deque

import lz4.block
import zstandard

from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.storage.codecs.ids import CODEC_VERSION, Codec, Encoded

THOROUGH_LEVEL = 6  # from this pcodec level on, size matters more than speed
LZ4_BYTES_MIN = 64
ZSTD_BYTES_MIN = 4096  # a flush uses LZ4 for smaller pages
ZSTD_LEVEL = 1
ZSTD_LEVELS_THOROUGH = (1, 9)  # strings of random digits compress better at the lower level
SPARE_DECOMPRESSORS_MAX = 8  # of about 100 KB each; creating one costs as much as decoding a small page

_spare_decompressors: deque[zstandard.ZstdDecompressor] = deque(maxlen=SPARE_DECOMPRESSORS_MAX)


def encode_bytes(plain: bytes, level: int) -> Encoded:
    """Compress bytes with LZ4 or zstd, depending on their size and the level. Keep them plain if that is smaller."""
    if len(plain) < LZ4_BYTES_MIN:
        return Codec.PLAIN, plain
    thorough = level >= THOROUGH_LEVEL
    if thorough or len(plain) >= ZSTD_BYTES_MIN:
        levels = ZSTD_LEVELS_THOROUGH if thorough else (ZSTD_LEVEL,)
        packed = min((zstandard.ZstdCompressor(level=zstd_level).compress(plain) for zstd_level in levels), key=len)
        return (Codec.ZSTD, packed) if len(packed) < len(plain) else (Codec.PLAIN, plain)
    packed = lz4.block.compress(plain)
    return (Codec.LZ4, packed) if len(packed) < len(plain) else (Codec.PLAIN, plain)


def decode_bytes(codec: int, version: int, data: bytes, size: int) -> bytes:
    """Decompress a page of bytes, or raise CorruptData. `size` limits the output of a corrupt page."""
    if version != CODEC_VERSION:
        raise CorruptData(f"a page has unsupported codec version {version} (supported: {CODEC_VERSION})")
    try:
        if codec == Codec.LZ4:
            if len(data) < 4 or int.from_bytes(data[:4], "little") > size:
                raise CorruptData(f"an lz4 page declares more than {size} bytes")
            return bytes(lz4.block.decompress(data))
        if codec == Codec.ZSTD:
            return _decode_zstd(data, size)
    except (lz4.block.LZ4BlockError, zstandard.ZstdError) as error:
        raise CorruptData(f"a page of {len(data)} bytes cannot be decoded: {error}") from error
    if codec != Codec.PLAIN:
        raise CorruptData(f"a page has unsupported codec {codec}")
    return data


def _decode_zstd(data: bytes, size: int) -> bytes:
    if zstandard.frame_content_size(data) > size:  # a declared size overrides `max_output_size`
        raise CorruptData(f"a zstd page declares more than {size} bytes")
    try:
        decompressor = _spare_decompressors.pop()  # only one thread may use it at a time
    except IndexError:
        decompressor = zstandard.ZstdDecompressor()
    plain = decompressor.decompress(data, size)
    _spare_decompressors.append(decompressor)
    return plain
