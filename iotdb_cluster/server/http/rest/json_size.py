"""An estimate of the memory that decoded JSON takes, made before decoding: 3 bytes of `[],` become 70."""

from __future__ import annotations

import numpy as np

from iotdb_cluster.common.limits import KIB

# The bytes of Python objects that each character outside strings accounts for; a string has two quotes.
_COSTS = np.zeros(256, np.int64)
_COSTS[list(b',[{:"')] = 40, 80, 200, 100, 10
BYTES_PER_CHARACTER_MAX = int(_COSTS.max())
CHUNK_BYTES = 256 * KIB


def decoded_size(data: bytes) -> int:
    """Return about how many bytes the values of a JSON text take as Python objects, without the text of strings."""
    if b"\\" in data:
        data = data.replace(b"\\\\", b"").replace(b'\\"', b"")
    characters = np.frombuffer(data, np.uint8)
    size, in_string = 0, False
    for first in range(0, len(characters), CHUNK_BYTES):
        chunk = characters[first : first + CHUNK_BYTES]
        quotes = chunk == ord('"')
        inside = np.logical_xor.accumulate(quotes) ^ in_string
        size += int(np.bincount(chunk[quotes | ~inside], minlength=256) @ _COSTS)
        in_string = bool(inside[-1])
    return size
