"""Compressed tablets are refused before they expand beyond their limit."""

from __future__ import annotations

import struct
import tracemalloc

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.rpc.ingest.packed_tablets import unpack_tablet
from tests.rpc.packed_encoders import DOUBLE, GZIP, LZ4, PLAIN, ZSTD, pack


def refusal(block: bytes, method: int, rows: int = 1, columns: int = 1) -> str:
    """Return the error for a tablet with this block as its times and values; it must take little memory."""
    extent = (0, len(block))
    tracemalloc.start()
    try:
        with pytest.raises(CallerError) as error:
            unpack_tablet(block, (DOUBLE,) * columns, extent, extent, rows, bytes([PLAIN] * (columns + 1)), method)
        assert tracemalloc.get_traced_memory()[1] < 2 * MIB
    finally:
        tracemalloc.stop()
    return error.value.message


@pytest.mark.parametrize("method", [LZ4, GZIP, ZSTD])
def test_decompression_stops_at_declared_size(method: int) -> None:
    compressed = pack(bytes(40 * MIB), method)[:-4]
    message = refusal(compressed + struct.pack(">I", 8), method)
    assert "more than the 8 bytes" in message or "cannot decompress the tablet" in message
    assert "send fewer rows" in refusal(compressed + struct.pack(">I", 500 * MIB), method)


@pytest.mark.parametrize("method", [LZ4, GZIP, ZSTD])
def test_tiny_tablet_declaring_huge_dimensions_is_rejected(method: int) -> None:
    assert "send fewer rows" in refusal(pack(bytes(8), method), method, rows=1_000_000, columns=50)
