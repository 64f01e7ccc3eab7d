"""Reads the long Thrift lists of insert calls in bulk, without Python code per element.

Each reader guesses the element boundaries in a cheap way and verifies the guess. If that fails, the element-wise reader
of `wire` decides, so results and errors are always the same as its own.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate, islice, repeat
from operator import add, itemgetter
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import Int64Array, offsets_of
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.rpc.codec.wire import (
    BINARY,
    I32,
    I64,
    LIST,
    STRING,
    Buffer,
    Extent,
    MalformedMessage,
    Wire,
    read_checked,
)
from iotdb_cluster.rpc.ingest.caches import ComputedCache, Reader, decoded_bytes

_SHARED_BYTES_MAX = MIB
_BULK_MIN = 24  # for fewer elements the numpy calls cost more than they save
# A compact string of up to 127 bytes, except for the lengths that look like the head of a list of strings.
_COMPACT_STRING = b"|".join(rb"\x%02x.{%d}" % (size, size) for size in range(1, 128) if size < 16 or size % 16 != 8)
# What an inner list usually looks like, by (binary protocol, element type).
_INNER_LISTS = {
    (True, STRING): rb"\x0b\0\0..[^\x0b]*+(?>\x0b(?!\0\0)[^\x0b]*+)*+",
    (True, I32): rb"\x08\0\0..(?>\0\0\0.)*+",
    (False, STRING): rb"(?:\xf8[\x80-\xff]*.|.)(?>%b)*+" % _COMPACT_STRING,
    (False, I32): rb"(?:\xf5[\x80-\xff]*.|.)[\0\x02\x04\x06\x08\x0a\x10\x12\x14\x16]*+",
}


@dataclass(frozen=True, slots=True)
class Extents:
    """The elements of a list of binaries: element i is `frame[starts[i]:stops[i]]`."""

    starts: Int64Array
    stops: Int64Array

    def __len__(self) -> int:
        return len(self.starts)

    def __getitem__(self, rows: slice | Int64Array) -> Extents:
        return Extents(self.starts[rows], self.stops[rows])

    def of(self, index: int) -> Extent:
        """Return the extent of one element."""
        return int(self.starts[index]), int(self.stops[index])


class ListReader:
    """The bulk readers of one protocol. Like those of `wire`, they take (frame, offset) and return (value, offset)."""

    def __init__(self, wire: Wire) -> None:
        self._wire = wire
        self._is_binary = wire is BINARY
        self._prefix = 4 if self._is_binary else 1  # bytes of a short element's length
        self._short_max = 255 if self._is_binary else 127

    def extents(self, frame: Buffer, offset: int) -> tuple[Extents, int]:
        """Read a list of binaries."""
        count, first = self._wire.sequence(frame, offset, STRING)
        if count:
            (start, stop), _ = self._wire.blob(frame, first)
            stride, end = stop - first, first + (stop - first) * count
            if end <= len(frame) and all(
                frame[byte:end:stride] == frame[byte : byte + 1] * count for byte in range(first, start)
            ):
                starts = np.arange(start, start + stride * count, stride)
                return Extents(starts, starts + (stop - start)), end
            if count >= _BULK_MIN and stop - start <= self._short_max:
                extents = self._short_extents(frame, first, count)
                if extents is not None:
                    return extents, int(extents.stops[-1])
        pairs, end = self._wire.blobs(frame, offset)
        return Extents(*np.array(pairs, np.int64).reshape(-1, 2).T), end

    def _short_extents(self, frame: Buffer, first: int, count: int) -> Extents | None:
        """Follow the lengths of the elements, assuming that each fits in one byte. Return None if one does not."""
        prefix = self._prefix
        offsets: list[int] = []  # offsets of the length bytes; the iterator below reads this list while it grows
        steps = map(add, map(frame.__getitem__, offsets), repeat(prefix))
        try:
            offsets.extend(islice(accumulate(steps, initial=first + prefix - 1), count + 1))
        except IndexError:
            return None
        starts = np.array(offsets, np.int64) + 1
        extents = Extents(starts[:-1], starts[1:] - prefix)
        if len(extents) != count or extents.stops[-1] > len(frame):
            return None
        lengths = unaligned(frame, f">u{prefix}")[extents.starts - prefix]
        return extents if lengths.max() <= self._short_max else None

    def strings(self, frame: Buffer, offset: int) -> tuple[Sequence[str], int]:
        """Read a list of strings."""
        if self._wire.sequence(frame, offset, STRING)[0] < _BULK_MIN:
            return self._wire.strings(frame, offset)
        extents, end = self.extents(frame, offset)
        first, prefix = int(extents.starts[0]), self._prefix
        if (extents.starts[1:] - extents.stops[:-1] == prefix).all():
            section = np.frombuffer(frame, np.uint8, end - first, first).copy()
            section[extents.starts[1:] - (first + 1)] = 0
            if len(section) - np.count_nonzero(section) == prefix * (len(extents) - 1):  # no zeros but the lengths
                try:
                    return section.tobytes().decode().split("\0" * prefix), end
                except UnicodeDecodeError:
                    pass  # the element-wise reader reports the position within the string
        return self._wire.strings(frame, offset)

    def i64s(self, frame: Buffer, offset: int) -> tuple[Int64Array, int]:
        """Read a list of 64-bit integers."""
        return self._integers(frame, offset, I64, 8, self._wire.i64s)

    def i32s(self, frame: Buffer, offset: int) -> tuple[Int64Array, int]:
        """Read a list of 32-bit integers."""
        return self._integers(frame, offset, I32, 4, self._wire.i32s)

    def _integers(self, frame: Buffer, offset: int, kind: int, width: int, read: Reader) -> tuple[Int64Array, int]:
        count, first = self._wire.sequence(frame, offset, kind)
        if self._is_binary:
            return np.frombuffer(frame, f">i{width}", count, first).astype(np.int64), first + width * count
        if count >= _BULK_MIN:
            bytes_max = 8 * width // 7  # varints of this length cannot overflow
            window = np.frombuffer(frame, np.uint8, min(bytes_max * count, len(frame) - first), first)
            sizes = np.diff(np.flatnonzero(window < 0x80)[:count], prepend=-1)
            if len(sizes) == count and sizes.max() <= bytes_max:
                starts = offsets_of(sizes)
                shifts = 7 * (np.arange(starts[-1]) - starts[:-1].repeat(sizes))
                zigzag = np.add.reduceat((window[: starts[-1]] & 0x7F).astype(np.int64) << shifts, starts[:-1])
                return zigzag >> 1 ^ -(zigzag & 1), first + int(starts[-1])
        numbers, end = read(frame, offset)
        return np.array(numbers, np.int64), end

    def nested(self, kind: int, read: Reader, cache_bytes_max: int) -> Reader:
        """Return a reader of lists of lists, whose inner lists have elements of this type and are read by `read`."""
        wire, pattern = self._wire, re.compile(_INNER_LISTS[self._is_binary, kind], re.DOTALL)
        uncached: Reader = wire.strings if kind == STRING else wire.i32s

        # Lists that differ in a few names share the others, which saves memory and makes them faster to hash.
        shared = ComputedCache[Any, Any](lambda element: element, sys.getsizeof, _SHARED_BYTES_MAX)

        def decode(section: bytes) -> Any:
            value, end = read_checked(lambda: uncached(section, 0))
            if end != len(section):
                raise MalformedMessage("not exactly one list")
            return tuple(map(shared.__getitem__, value))

        cache = ComputedCache(decode, decoded_bytes, cache_bytes_max)

        def read_all(frame: Buffer, offset: int) -> tuple[list[Any], int]:
            count, offset = wire.sequence(frame, offset, LIST)
            if not count:
                return [], offset
            first, stop = read(frame, offset)
            end = offset + (stop - offset) * count
            if end <= len(frame) and frame.startswith(frame[offset:stop] * count, offset):
                return [first] * count, end
            # The pattern cannot tell where the last list ends.
            sections = list(map(itemgetter(0), islice(pattern.finditer(frame, offset), count - 1)))
            joined = b"".join(sections)
            lists: list[Any] = []
            if frame.startswith(joined, offset):
                try:
                    lists = list(map(cache.__getitem__, sections))
                    offset += len(joined)
                except MalformedMessage:
                    pass  # a wrong guess, or an invalid list that the loop below reports
            while len(lists) < count:
                value, offset = read(frame, offset)
                lists.append(value)
            return lists, offset

        return read_all


def unaligned(buffer: Buffer | memoryview, dtype: str) -> np.ndarray[Any, Any]:
    """Return a view whose element i is the value that begins at byte i. Index it with `[]`: `take` would copy it."""
    return np.ndarray(max(0, len(buffer) - np.dtype(dtype).itemsize + 1), dtype, buffer, strides=1)
