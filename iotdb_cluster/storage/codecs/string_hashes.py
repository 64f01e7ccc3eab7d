"""The hash of strings that the filters of pages use. docs/design/chunk-file.md specifies it."""

from __future__ import annotations

import numpy as np

from iotdb_cluster.common.columns import Array, TextColumn, text_words

HASHED_BYTES_MAX = 128  # of each string
_FACTOR = 0x9E3779B97F4A7C15


def string_hashes(strings: TextColumn) -> Array:
    """Return a uint64 for each string, computed from its length and its first bytes."""
    lengths = strings.lengths
    hashes = lengths.astype(np.uint64)
    for number, word in enumerate(text_words(strings, min(int(lengths.max(initial=0)), HASHED_BYTES_MAX))):
        hashes += _mixed(word * np.uint64(8 * number + 1))  # zero for a string that has ended
    return _mixed(hashes)


def _mixed(numbers: Array) -> Array:
    """Scramble uint64 numbers in place. Zero stays zero."""
    for _ in range(2):
        numbers *= np.uint64(_FACTOR)
        numbers ^= numbers >> np.uint64(32)
    return numbers
