"""Lists of device names as lines of UTF-8, and an index that matches such lists without a string for each name."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from hashlib import shake_128
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import Array, Int64Array
from iotdb_cluster.runtime.cancellation import interruptible, interruption_point

SLOTS_PER_NAME = 8  # at least; about 6 % of the names then lose their slot and move on to the next table
SMALL_TABLE_SLOTS_MAX = 1 << 15  # up to this size, a table has so many slots that usually no further one is needed
_LINE_END = b"\n"
_INNER_LINE_END = b"\xff"  # stands for a newline within a name; UTF-8 does not use this byte
_LAST_WORD_MASKS = np.array([(1 << 8 * (size or 8)) - 1 for size in range(8)], np.uint64)  # by line length modulo 8


def to_lines(names: Sequence[str]) -> bytes:
    """Encode each name as a line. Equal lists, and only they, have equal bytes."""
    if names and "\n" not in "".join(names):
        return "\n".join(names).encode() + _LINE_END
    return b"".join([name.encode().replace(_LINE_END, _INNER_LINE_END) + _LINE_END for name in names])


def from_lines(text: bytes) -> list[str]:
    """Reverse `to_lines`. Raises UnicodeDecodeError."""
    if _INNER_LINE_END not in text:
        return text.decode().split("\n")[:-1]
    return [line.replace(_INNER_LINE_END, _LINE_END).decode() for line in text.split(_LINE_END)[:-1]]


def _keys_by_width(text: bytes) -> Iterator[tuple[Int64Array, Array]]:
    """Yield (line numbers, keys) for the lines of each length in 64-bit words.

    Column i of the keys represents line `numbers[i]` without loss, so equal keys mean equal names.
    """
    is_end = np.frombuffer(text, np.uint8) == _LINE_END[0]
    if not (count := int(np.count_nonzero(is_end))):
        return
    padded = text + bytes(8)
    length = len(text) // count
    if length * count == len(text) and is_end[length - 1 :: length].all():  # as with most serial numbers
        words: Array = np.ndarray(((length + 7) >> 3, count), "<u8", padded, strides=(8, length))
        yield np.arange(count), _keys(words, length)
        return
    ends = is_end.nonzero()[0] + 1
    starts = np.concatenate(([0], ends[:-1]))
    lengths = ends - starts
    widths = (lengths + 7) >> 3
    for width in np.bincount(widths).nonzero()[0].tolist():
        (numbers,) = (widths == width).nonzero()
        at_each_byte: Array = np.ndarray(len(padded) - 8 * width + 1, f"V{8 * width}", padded, strides=(1,))
        yield numbers, _keys(at_each_byte[starts[numbers]].view("<u8").reshape(-1, width).T, lengths[numbers])


def _keys(words: Array, lengths: int | Int64Array) -> Array:
    """Convert the words of lines with these lengths, of which the last reach into the next lines, to keys."""
    keys = words.copy()
    keys[-1] &= _LAST_WORD_MASKS[lengths & 7]
    keys ^= keys >> np.uint64(32)  # a multiplicative hash makes little use of the high bits
    return keys


def hash_slots(keys: Array, factors: Array, slot_count: int) -> Int64Array:
    """Hash each column of the keys to a slot. The number of slots is a power of two."""
    hashes: Array = np.einsum("i,ij->j", factors, keys)
    hashes ^= hashes >> np.uint64(32)
    hashes *= factors[0]
    hashes >>= np.uint64(65 - slot_count.bit_length())
    return hashes.view(np.int64)


class _KeyTables(NamedTuple):
    """Hash tables of keys with one width. A key whose slot is taken is in a later table, which has another hash."""

    positions: Int64Array
    keys: Array
    tables: list[tuple[Array, Array]]  # the factors of the hash, and for each slot a column of `keys` or -1

    @classmethod
    def of(cls, positions: Int64Array, keys: Array) -> _KeyTables:
        tables: list[tuple[Array, Array]] = []
        columns = np.arange(len(positions), dtype=np.int32)
        while len(columns):
            interruption_point()
            factors = np.frombuffer(shake_128(b"%d" % len(tables)).digest(8 * len(keys)), "<u8") | np.uint64(1)
            size = max(SLOTS_PER_NAME * len(columns), min(4 * len(columns) ** 2, SMALL_TABLE_SLOTS_MAX))
            table = np.full(1 << (size - 1).bit_length(), -1, np.int32)
            slots = hash_slots(keys.take(columns, axis=1), factors, len(table))
            table[slots] = columns
            tables.append((factors, table))
            columns = columns[table.take(slots) != columns]
        return cls(positions, keys, tables)

    def find(self, keys: Array) -> Int64Array:
        """Return the position of each key, or -1."""
        found, pending = self._probe(keys, *self.tables[0])
        for factors, table in self.tables[1:]:
            if not len(pending):
                break
            found[pending], displaced = self._probe(keys.take(pending, axis=1), factors, table)
            pending = pending[displaced]
        return found

    def _probe(self, keys: Array, factors: Array, table: Array) -> tuple[Int64Array, Int64Array]:
        """Look keys up in one table. Return their positions or -1, and the keys whose slot has another one."""
        columns = table[hash_slots(keys, factors, len(table))].astype(np.int64)
        (missed,) = (self.keys.take(columns, axis=1, mode="clip") != keys).any(axis=0).nonzero()
        positions = self.positions.take(columns, mode="clip")
        positions[missed] = -1
        return positions, missed[columns[missed] >= 0]


class NameIndex:
    """Finds names in a list of distinct ones. Hashes only propose a match; all bytes are then compared."""

    def __init__(self, text: bytes) -> None:
        """Index the lines of a text from `to_lines`."""
        self._by_width = {len(keys): _KeyTables.of(numbers, keys) for numbers, keys in _keys_by_width(text)}

    def positions_of(self, text: bytes) -> Int64Array:
        """Return for each line of a text its position in the indexed list, or -1."""
        parts = list(_keys_by_width(text))
        if len(parts) == 1 and (tables := self._by_width.get(len(parts[0][1]))) is not None:
            return tables.find(parts[0][1])
        positions = np.full(sum(len(numbers) for numbers, _ in parts), -1)
        for numbers, keys in interruptible(parts):
            if (tables := self._by_width.get(len(keys))) is not None:
                positions[numbers] = tables.find(keys)
        return positions
