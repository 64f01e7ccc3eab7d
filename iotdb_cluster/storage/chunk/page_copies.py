"""Copies encoded pages from one chunk file to another, with one read and one write for adjacent pages."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise

import numpy as np
from crc32c import crc32c

from iotdb_cluster.common.columns import Array, Int64Array
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.storage.chunk.page_filters import WORD_BYTES
from iotdb_cluster.storage.chunk.pages import SEALED_CRC, PageReader
from iotdb_cluster.storage.disk.durable import open_listed_file


def stored_sizes(records: Array) -> Int64Array:
    """Return the bytes of each page, with its filter."""
    return records["length"].astype(np.int64) + WORD_BYTES * records["filter_words"].astype(np.int64)


def copy_pages(source: PageReader, records: Array, write: Callable[[bytes], int]) -> Array:
    """Verify pages and their filters, and write them and no other bytes. Return the new records, or raise CorruptData.

    `records` is an array of PAGE records of any shape, of which at least one is not empty. Several may name one page.
    """
    is_stored = records["length"] > 0
    _, firsts, page_numbers = np.unique(records["offset"][is_stored], return_index=True, return_inverse=True)
    pages = records[is_stored][firsts]
    offsets = pages["offset"].astype(np.int64)
    ends = offsets + stored_sizes(pages)
    cuts = np.flatnonzero(offsets[1:] != ends[:-1]) + 1
    for first, stop in pairwise([0, *cuts.tolist(), len(pages)]):
        begin = offsets.item(first)
        with open_listed_file(source.files, source.path) as file:
            data = file.read(begin, ends.item(stop - 1) - begin)
        _verify(source.path, memoryview(data), begin, pages[first:stop])
        offsets[first:stop] += write(data) - begin
    copies = records.copy()
    copies["offset"][is_stored] = offsets[page_numbers]
    return copies


def _verify(path: str, data: memoryview, data_offset: int, pages: Array) -> None:
    for offset, length, crc, _, _, _, filter_words in pages.tolist():
        end = offset - data_offset + length
        filter_end = end + WORD_BYTES * filter_words
        is_intact = filter_end <= len(data) and crc32c(data[end - length : end]) == crc
        if not is_intact or (filter_words and crc32c(data[end:filter_end]) != SEALED_CRC):
            raise CorruptData(f"{path}: a page at {offset} ({length} bytes) or its filter does not match its checksum")
