"""Decompression with a limit on the output, whatever size the input claims."""

from __future__ import annotations

import zlib

import zstandard

from iotdb_cluster.common.limits import KIB

GZIP, ZLIB, RAW_DEFLATE = 16 + zlib.MAX_WBITS, zlib.MAX_WBITS, -zlib.MAX_WBITS
PIECE_BYTES = 256 * KIB  # maximum output of one read
MEMBERS_MAX = 100  # concatenated gzip members; each copies the rest of the input


def inflate(data: bytes | memoryview, limit: int, container: int = GZIP) -> bytes:
    """Return the decompressed data, cut off after `limit` + 1 bytes. Raises ValueError if the data is corrupt."""
    parts, remaining = [], limit + 1
    for _ in range(MEMBERS_MAX):
        stream = zlib.decompressobj(container)
        try:
            parts.append(stream.decompress(data, remaining))
        except zlib.error as error:
            raise ValueError(str(error)) from None
        data, remaining = stream.unused_data, remaining - len(parts[-1])
        if remaining and not stream.eof:
            raise ValueError("the compressed data is truncated")
        if not (remaining and data):
            return b"".join(parts)
    raise ValueError(f"the data has more than {MEMBERS_MAX} members")


def unzstd(data: bytes | memoryview, limit: int) -> bytes:
    """Decompress Zstandard data, cut off after `limit` + 1 bytes. Raises ValueError if the data is corrupt.

    It streams, because `decompress` allocates the size that a frame header claims.
    """
    parts, remaining = [], limit + 1
    try:
        with zstandard.ZstdDecompressor().stream_reader(data, read_across_frames=True) as stream:
            while remaining and (part := stream.read(min(remaining, PIECE_BYTES))):
                parts.append(part)
                remaining -= len(part)
    except zstandard.ZstdError as error:
        raise ValueError(str(error)) from None
    return b"".join(parts)
