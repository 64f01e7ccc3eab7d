"""The backslash escapes of COPY's text format, for the PostgreSQL port and for imported files."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from iotdb_cluster.common.columns import Int64Array, offsets_of

# The characters that PostgreSQL escapes, each with the letter that follows its backslash.
ESCAPE_LETTERS = {"\\": "\\", "\b": "b", "\f": "f", "\n": "n", "\r": "r", "\t": "t", "\v": "v"}
BACKSLASH, _HEX_MARK = b"\\x"
_UNESCAPED = np.frombuffer(
    bytes.maketrans("".join(ESCAPE_LETTERS.values()).encode(), "".join(ESCAPE_LETTERS).encode()), np.uint8
)
_DIGITS = np.array([int(chr(byte), 16) if byte in b"0123456789abcdefABCDEF" else 16 for byte in range(256)], np.uint8)
_LATIN_1 = {0xDC00 + byte: byte for byte in range(0x80, 0x100)}

Bytes = NDArray[np.uint8]


def active_escapes(positions: Int64Array) -> Int64Array:
    """Return those positions of an escape character at which it is not itself escaped."""
    numbers = np.arange(len(positions))
    run_starts = np.maximum.accumulate(np.where(np.diff(positions, prepend=-2) > 1, numbers, 0))
    active: Int64Array = positions[(numbers - run_starts) % 2 == 0]
    return active


def unescape(octets: Bytes, escapes: Int64Array, cell_ends: Int64Array) -> tuple[Bytes, Int64Array]:
    """Replace each backslash by the byte that its escape means. Return the bytes, and the positions to remove."""
    if not len(escapes):
        return octets, escapes
    first, second, third = (
        np.where(escapes + ahead < cell_ends, _DIGITS[octets.take(escapes + ahead, mode="clip")], 16)
        for ahead in (1, 2, 3)
    )
    is_octal = first < 8
    is_hex = (octets[escapes + 1] == _HEX_MARK) & (second < 16)
    base = np.where(is_octal, np.uint16(8), np.uint16(16))
    has_second = is_hex | (is_octal & (second < 8))
    has_third = has_second & (third < base)
    values = np.where(is_octal, first, np.where(is_hex, 0, _UNESCAPED[octets[escapes + 1]]))
    values = np.where(has_second, values * base + second, values)
    values = np.where(has_third, values * base + third, values)
    unescaped = octets.copy()
    unescaped[escapes] = values % 256
    return unescaped, np.sort(np.concatenate([escapes + 1, escapes[has_second] + 2, escapes[has_third] + 3]))


def unescape_texts(texts: Sequence[str]) -> list[str]:
    """Return the values of cells. Escaped bytes that are not UTF-8 are read as Latin-1, and a final backslash stays."""
    lines = [text.encode() + b"\n" for text in texts]
    offsets = offsets_of(np.array(list(map(len, lines)), np.int64))
    octets = np.frombuffer(b"".join(lines), np.uint8)
    escapes = active_escapes(np.flatnonzero(octets == BACKSLASH))
    ends = offsets[offsets.searchsorted(escapes, "right")] - 1
    is_complete = escapes + 1 < ends
    octets, removed = unescape(octets, escapes[is_complete], ends[is_complete])
    data = np.delete(octets, removed).tobytes()
    bounds = pairwise((offsets - removed.searchsorted(offsets)).tolist())
    return [data[start : end - 1].decode(errors="surrogateescape").translate(_LATIN_1) for start, end in bounds]
