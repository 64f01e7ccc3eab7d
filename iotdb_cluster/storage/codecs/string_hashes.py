"""The hash of strings that the filters of pages use. docs/design/chunk-file.md specifies it."""

from __future__ import annotations

import numpy as np

from iotdb_cluster.common.columns import Array, TextColumn

HASHED_BYTES_MAX = 128  # of each string
_FACTOR = 0x9E3779B97F4A7C15
_WORD_MASKS = np.array([(1 << 8 * size) - 1 for size in range(9)], np.uint64)


def string_hashes(strings: TextColumn) -> Array:
    """Return a uint64 for each string, computed from its length and its first bytes."""
    lengths, starts = strings.lengths, strings.offsets[:-1] - strings.offsets[0]
    data = strings.packed() + bytes(HASHED_BYTES_MAX + 8)
    words = np.ndarray(len(data) - 7, "<u8", data, strides=1)
    hashes = lengths.astype(np.uint64)
    for begin in range(0, min(int(lengths.max(initial=0)), HASHED_BYTES_MAX), 8):
        word = words[begin:][starts] & _WORD_MASKS.take(lengths - begin, mode="clip")
        hashes += _mixed(word * np.uint64(begin + 1))  # zero for a string that has ended
    return _mixed(hashes)


def _mixed(numbers: Array) -> Array:
    """Scramble uint64 numbers in place. Zero stays zero."""
    for _ in range(2):
        numbers *= np.uint64(_FACTOR)
        numbers ^= numbers >> np.uint64(32)
    return numbers
