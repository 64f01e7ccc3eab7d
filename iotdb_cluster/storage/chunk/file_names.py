"""The sorted device names of a chunk file, which are stored in blocks and read on demand.

What is decoded or looked up is cached under the digest of the names, so the files of a stable fleet share it.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from hashlib import sha256
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import Abandoned, interruptible, is_inline
from iotdb_cluster.storage.chunk import layout
from iotdb_cluster.storage.chunk.directory_blocks import ENTRY_BYTES, BlockReader, BlockRecord, append_block
from iotdb_cluster.storage.chunk.pages import FieldReader
from iotdb_cluster.storage.rows.device_names import DeviceNames
from iotdb_cluster.storage.rows.name_lists import NameList
from iotdb_cluster.storage.rows.name_text import from_lines, to_lines
from iotdb_cluster.storage.rows.packed_names import BlockedNames

NAMES_PER_BLOCK = tunable(1_024, tiny_pages=2, tests=(5,))
BLOCKS_PER_STEP = tunable(16, tests=(1, 2))  # that are matched together; more do not fit in the CPU cache
SEARCHES_PER_BLOCK_MAX = tunable(16, tests=(0, 1_000))  # with more wanted names, whole blocks are matched
INLINE_DEVICES_MAX = tunable(20_000, tiny_pages=3)  # more names are not indexed or converted on the event loop
STRING_BYTES = 64  # memory of a string in a list, besides its characters


def encode_names(names: Sequence[str]) -> tuple[bytes, bytes]:
    """Return the blocks of sorted names, with which a directory begins, and what `NamesRecord.parse` reads."""
    section = bytearray()
    begins = range(0, len(names), NAMES_PER_BLOCK)
    records = [
        append_block(section, to_lines(names[begin : begin + NAMES_PER_BLOCK])) for begin in interruptible(begins)
    ]
    table = append_block(section, b"".join(records) + to_lines([names[begin] for begin in begins[1:]]))
    return bytes(section), layout.DIRECTORY_NAMES.pack(sha256(section).digest(), len(names), NAMES_PER_BLOCK) + table


class NamesRecord(NamedTuple):
    """What a file's index says about its names. `table` is the block that lists the blocks of names."""

    digest: bytes
    length: int
    block_length: int
    table: BlockRecord

    @classmethod
    def parse(cls, fields: FieldReader) -> NamesRecord:
        digest, length, block_length = layout.DIRECTORY_NAMES.unpack(fields.take(layout.DIRECTORY_NAMES.size))
        return cls(digest, length, block_length, BlockRecord.at(fields.take(layout.DIRECTORY_BLOCK.size), 0))


class _BlockTable(NamedTuple):
    records: bytes
    starts: list[int]  # the number of each block's first name, and the number of all names
    separators: list[str]  # the first name of each block except the first


def _strings(reader: BlockReader, text: bytes, count: int) -> list[str]:
    try:
        names = from_lines(text)
    except UnicodeDecodeError as error:
        raise reader.corruption("has a name that is not UTF-8") from error
    if len(names) != count:
        raise reader.corruption(f"has a block of {len(names)} names instead of {count}")
    return names


class StoredNames(BlockedNames):
    """A file's names as a sequence. The constructor reads the table of their blocks."""

    def __init__(self, reader: BlockReader, record: NamesRecord) -> None:
        self._reader = reader
        self._record = record
        self._table = reader.pages.cache.get(record.digest, self._load_table)
        super().__init__(self._table.starts)

    def _load_table(self) -> tuple[_BlockTable, int]:
        data = self._reader.read(self._record.table)
        begins = range(0, self._record.length, self._record.block_length)
        end = len(begins) * layout.DIRECTORY_BLOCK.size
        if len(data) < end:
            raise self._reader.corruption("lacks blocks of names")
        separators = _strings(self._reader, data[end:], len(begins) - 1)
        table = _BlockTable(data[:end], [*begins, self._record.length], separators)
        return table, len(data) + 2 * STRING_BYTES * len(begins) + ENTRY_BYTES

    def block_of(self, name: str) -> int:
        """Return the number of the only block that can have a name."""
        return bisect_right(self._table.separators, name)

    def search(self, name: str) -> tuple[int, bool]:
        """Return the number of names that are less than this one, and whether it is listed."""
        number = self.block_of(name)
        block = self._unpack(number)
        offset = bisect_left(block, name)
        return self._starts[number] + offset, offset < len(block) and block[offset] == name

    def lines(self, number: int) -> bytes:
        """Return the names of a block in the encoding of `to_lines`."""
        return self._reader.read(BlockRecord.at(self._table.records, number))

    def lines_of_range(self, begin: int, end: int) -> Iterator[bytes]:
        """Yield the lines of the names `begin:end` in pieces."""
        length = self._record.block_length
        for number in interruptible(range(begin // length, (end - 1) // length + 1)):
            first, stop = self._starts[number : number + 2]
            if begin <= first and stop <= end:
                yield self.lines(number)
            else:
                yield to_lines(self._unpack(number)[max(0, begin - first) : end - first])

    def _decode(self, number: int) -> list[str]:
        cache = self._reader.pages.cache.names
        names = cache.get((self._record.digest, number))
        if names is None:
            text = self.lines(number)
            names = _strings(self._reader, text, self._starts[number + 1] - self._starts[number])
            cache.put((self._record.digest, number), names, len(text) + STRING_BYTES * len(names) + ENTRY_BYTES)
        return names


class FileNames(DeviceNames):
    """The device names of a chunk file, which must stay pinned while they are used. Methods raise CorruptData."""

    def __init__(self, reader: BlockReader, record: NamesRecord) -> None:
        super().__init__(())
        self.cache_key = reader.pages.cache.identity, record.digest
        self._last_found: tuple[str, int] | None = None  # a read of one device looks it up for each group
        self._reader = reader
        self._record = record

    @property
    def names(self) -> StoredNames:
        if type(self._names) is not StoredNames:
            self._names = StoredNames(self._reader, self._record)
        return self._names

    def __len__(self) -> int:
        return self._record.length

    def find(self, name: str) -> int:
        found = self._last_found
        if found is None or found[0] != name:
            number, is_listed = self.names.search(name)
            found = self._last_found = name, number if is_listed else -1
        return found[1]

    def count_below(self, name: str) -> int:
        return self.names.search(name)[0]

    def _find_many(self, devices: NameList) -> Int64Array:
        if len(devices) > INLINE_DEVICES_MAX and is_inline():
            raise Abandoned
        # A run saves indexing the request. Once that was necessary, runs are unlikely in other files too.
        if not devices.is_indexed and (first := self._find_run(devices)) >= 0:
            return np.arange(first, first + len(devices))
        first_block, last_block = map(self.names.block_of, devices.bounds())
        blocks = range(first_block, last_block + 1)
        if len(devices) <= SEARCHES_PER_BLOCK_MAX * len(blocks):
            found = {name: self.find(name) for name in interruptible(sorted(devices))}  # decodes each block once
            return np.fromiter(map(found.__getitem__, devices), np.int64, len(devices))
        numbers = np.full(len(devices) + 1, -1)  # the last one receives the names that are not wanted
        for step in interruptible(range(0, len(blocks), BLOCKS_PER_STEP)):
            batch = blocks[step : step + BLOCKS_PER_STEP]
            positions = devices.name_index().positions_of(b"".join(map(self.names.lines, batch)))
            begin, end = (min(len(self), number * self._record.block_length) for number in (batch.start, batch.stop))
            if len(positions) != end - begin:
                raise self._reader.corruption(f"has blocks of {len(positions)} names instead of {end - begin}")
            numbers[positions] = np.arange(begin, end)
        return numbers[:-1]

    def _find_run(self, devices: NameList) -> int:
        """Return the number of the first device if the file lists all of them in a row, and otherwise -1."""
        if len(devices) > len(self) or (first := self.find(devices[0])) < 0:
            return -1
        if self.find(devices[-1]) != first + len(devices) - 1:
            return -1
        offset = 0
        for text in self.names.lines_of_range(first, first + len(devices)):
            if not devices.lines().startswith(text, offset):
                return -1
            offset += len(text)
        return first
