"""Reads the strings of a tablet or result block in bulk. Each is a 4 byte big-endian length followed by its bytes."""

from __future__ import annotations

import struct

import numpy as np

from iotdb_cluster.common.columns import Int64Array, TextColumn
from iotdb_cluster.rpc.codec.wire import Buffer
from iotdb_cluster.rpc.ingest.lists import unaligned

SAMPLE_STRINGS = 32
GUESSED_STRINGS_MIN = 256
_SHORT_BYTES_MAX = 255
_LENGTH = struct.Struct(">I").unpack_from


class StringsTruncated(ValueError):
    """The buffer ends within the string with this `number`, counted from 1."""

    def __init__(self, number: int) -> None:
        super().__init__(f"the buffer ends within string {number}")
        self.number = number


def read_strings(buffer: Buffer, offset: int, stop: int, count: int) -> tuple[TextColumn, int]:
    """Return `count` strings and the offset after them. Raise `StringsTruncated` if they extend beyond `stop`."""
    width = _LENGTH(buffer, offset)[0] if offset + 4 <= stop else 0
    if (end := offset + (4 + width) * count) <= stop:  # codes and identifiers often have equal lengths
        cells = np.frombuffer(buffer, [("length", ">u4"), ("text", f"V{width if count else 0}")], count, offset)
        if (cells["length"] == width).all():
            return TextColumn(np.arange(count + 1) * width, cells["text"].tobytes()), end
    bounds = _guess_bounds(buffer, offset, stop, count) if count >= GUESSED_STRINGS_MIN else None
    if bounds is None:
        bounds = follow_lengths(buffer, offset, stop, count)
    return TextColumn.gather(buffer, bounds[:-1] + 4, bounds[1:] - bounds[:-1] - 4), bounds.item(-1)


def follow_lengths(buffer: Buffer, offset: int, stop: int, count: int) -> Int64Array:
    """Return the offset of each string's length, and the offset after the last string."""
    bounds = [offset]
    try:
        for _ in range(count):
            offset += 4 + _LENGTH(buffer, offset)[0]
            bounds.append(offset)
    except struct.error:
        raise StringsTruncated(len(bounds)) from None
    if offset > stop:
        raise StringsTruncated(count)
    return np.array(bounds, np.int64)


def _guess_bounds(buffer: Buffer, offset: int, stop: int, count: int) -> Int64Array | None:
    """Do the same for short strings that are not empty, whose lengths are three zeros and another byte.

    Return None unless each string that is found this way ends where the next begins.
    """
    try:
        sizes = np.diff(follow_lengths(buffer, offset, stop, SAMPLE_STRINGS))
    except StringsTruncated:  # the caller finds out where
        return None
    if sizes.min() == 4 or sizes.max() > 4 + _SHORT_BYTES_MAX:
        return None
    is_zero = np.frombuffer(buffer, np.uint8, min(stop - offset, 2 * int(sizes.mean()) * count), offset) == 0
    heads = offset + np.flatnonzero(is_zero[:-3] & is_zero[1:-2] & is_zero[2:-1] & ~is_zero[3:])[:count]
    if len(heads) < count:
        return None
    bounds = np.append(offset, heads + 4 + unaligned(buffer, ">u4")[heads])
    return bounds if bounds[-1] <= stop and (bounds[:-1] == heads).all() else None
