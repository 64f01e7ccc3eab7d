"""Bloom filters of the strings in a page, with which a search for whole strings skips the pages that lack them.

A filter follows its page's bytes, and ends with its own checksum. docs/design/chunk-file.md specifies it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import numpy as np
from crc32c import crc32c

from iotdb_cluster.common.columns import Array, TextColumn
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.storage.codecs.ids import CODEC_VERSION, Codec, Encoded
from iotdb_cluster.storage.codecs.string_hashes import string_hashes
from iotdb_cluster.storage.codecs.strings import take_dictionary

WORD_BYTES = 4  # the unit of a filter's size in a PAGE record, and the size of its checksum
WORDS_MAX = 0xFFFF
WORDS_MIN = 3
PROBES = 4  # bits that a string sets
PAGE_VALUES_MIN = tunable(256, tiny_pages=2)  # a smaller page is searched about as fast as its filter is read
# Size of the filters of some rows, relative to their pages in all columns.
FILTERS_SHARE_MAX = tunable(1 / 10, tiny_pages=0.5)
BITS_MAX = 8  # for each distinct string; one in 40 pages without a string is then read
SHARED_BITS_MIN = 5  # a further column gets no filter if all would then have fewer
BITS_MIN = 3


def probes_of(strings: TextColumn) -> Array:
    """Return the numbers below 2^32 that locate each string's bits in a filter of any size, a row for each string."""
    return _probes(string_hashes(strings))


def _probes(hashes: Array) -> Array:
    steps: Array = (hashes >> np.uint64(32))[:, None] * np.arange(PROBES, dtype=np.uint64)
    probes: Array = (hashes[:, None] + steps) & np.uint64(0xFFFFFFFF)
    return probes


def _bit_numbers(probes: Array, filter_bytes: int) -> Array:
    return ((probes * np.uint64(8 * filter_bytes)) >> np.uint64(32)).view(np.int64)


def filter_admits(bits: bytes, probes: Array) -> Array:
    """Return which of the strings with these probes may be in a filter."""
    numbers = _bit_numbers(probes, len(bits))
    admitted: Array = (np.frombuffer(bits, np.uint8)[numbers >> 3] >> (numbers & 7) & 1).all(axis=1)
    return admitted


def _encode_filter(hashes: Array, bits_each: float) -> bytes:
    size = WORD_BYTES * (min(WORDS_MIN + int(bits_each * len(hashes)) // (8 * WORD_BYTES), WORDS_MAX) - 1)
    flags = np.zeros(8 * size, np.bool_)
    flags[_bit_numbers(_probes(hashes), size)] = True
    bits = np.packbits(flags, bitorder="little").tobytes()
    return bits + crc32c(bits).to_bytes(WORD_BYTES, "little")


def _filters(pages: Mapping[int, TextColumn], bytes_max: float) -> dict[int, bytes]:
    """Return filters for as many pages as fit into a size. A page may be given by its distinct strings."""

    def bits_each(filters: int, strings: int) -> float:
        return min(BITS_MAX, 8 * (bytes_max - WORDS_MIN * WORD_BYTES * filters) / strings)

    distinct: dict[int, Array] = {}
    count = 0
    # Identifiers, which are what queries look up, are shorter than messages.
    for index, strings in sorted(pages.items(), key=lambda page: page[1].nbytes):
        if distinct and bits_each(len(distinct) + 1, count + len(strings)) < SHARED_BITS_MIN:
            break
        hashes = np.sort(string_hashes(strings))
        distinct[index] = hashes[np.append(True, hashes[1:] != hashes[:-1])]
        count += len(distinct[index])
    if not distinct or (bits := bits_each(len(distinct), count)) < BITS_MIN:
        return {}
    return {index: _encode_filter(hashes, bits) for index, hashes in distinct.items()}


class TextPages:
    """Holds the encoded pages of strings of some rows until the size of all columns, and so of filters, is known."""

    def __init__(self, write: Callable[[bytes], int], *, with_filters: bool) -> None:
        self._write = write
        self._with_filters = with_filters
        self._pending: list[tuple[TextColumn, Encoded, list[tuple[int, ...]]]] = []

    def add(self, strings: TextColumn, encoded: Encoded, records: list[tuple[int, ...]]) -> None:
        """Hold a page. Its PAGE record is appended to `records` when it is written."""
        self._pending.append((strings, encoded, records))

    def write(self, other_bytes: int) -> int:
        """Write the pages, given the size of the same rows' other pages. Return their size without filters."""
        if not self._pending:
            return 0
        pending, self._pending = self._pending, []
        size = sum(len(data) for _, (_, data), _ in pending)
        pages = {
            index: take_dictionary(data)[0] if codec == Codec.DICTIONARY else strings
            for index, (strings, (codec, data), _) in enumerate(pending)
            if self._with_filters and len(strings) >= PAGE_VALUES_MIN
        }
        filters = _filters(pages, FILTERS_SHARE_MAX * (size + other_bytes))
        for index, (strings, (codec, data), records) in enumerate(pending):
            bits = filters.get(index, b"")
            offset, words = self._write(data + bits), len(bits) // WORD_BYTES
            records.append((offset, len(data), crc32c(data), len(strings), int(codec), CODEC_VERSION, words))
        return size
