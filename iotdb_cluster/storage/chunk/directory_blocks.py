"""The compressed blocks that a device directory consists of, and ascending integers that are stored in such blocks."""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
from crc32c import crc32c

from iotdb_cluster.common.columns import Array, Int64Array, offsets_of
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.storage.chunk import layout
from iotdb_cluster.storage.chunk.pages import FieldReader, PageReader
from iotdb_cluster.storage.codecs.compression import decode_bytes, encode_bytes
from iotdb_cluster.storage.codecs.ids import CODEC_VERSION

BLOCK_INTEGERS = tunable(4_096, tiny_pages=3, tests=(1,))
SEPARATE_READS_MAX = tunable(2, tests=(0, 1_000))  # per block; more values are taken from their whole range
COMPRESSION_LEVEL = 0  # higher levels gain little on blocks this small
ENTRY_BYTES = 400  # memory of a cache entry besides its content

CorruptionHandler = Callable[[CorruptData], None]


class BlockRecord(NamedTuple):
    """The place and encoding of a block, stored as `layout.DIRECTORY_BLOCK`."""

    offset: int  # from the start of the directory
    length: int  # of the stored bytes, which `crc` covers
    crc: int
    plain_length: int
    codec: int

    @classmethod
    def at(cls, records: bytes, number: int) -> BlockRecord:
        """Parse one of several consecutive records."""
        return cls._make(layout.DIRECTORY_BLOCK.unpack_from(records, number * layout.DIRECTORY_BLOCK.size))


def append_block(section: bytearray, plain: bytes) -> bytes:
    """Compress a block and append it to a directory. Return its serialized record."""
    codec, data = encode_bytes(plain, COMPRESSION_LEVEL)
    record = layout.DIRECTORY_BLOCK.pack(len(section), len(data), crc32c(data), len(plain), codec)
    section += data
    return record


class BlockReader(NamedTuple):
    """Reads the blocks of one file's directory.

    `section` is the directory's offset in the file, or its bytes if it was converted from an older version. Blocks are
    read on demand in many places, so corruption is passed to `on_corruption` here before it is raised.
    """

    pages: PageReader
    section: int | bytes
    on_corruption: CorruptionHandler | None

    def read(self, record: BlockRecord) -> bytes:
        offset, length, crc, plain_length, codec = record
        try:
            if isinstance(self.section, bytes):
                data = self.section[offset : offset + length]
            else:
                data = self.pages.read(self.section + offset, length, crc, "the device directory")
            return decode_bytes(codec, CODEC_VERSION, data, plain_length)
        except CorruptData as error:
            self._report(error)
            raise

    def corruption(self, problem: str) -> CorruptData:
        """Report a directory whose content is invalid, and return the error to raise."""
        error = CorruptData(f"{self.pages.path}: the device directory {problem}")
        self._report(error)
        return error

    def _report(self, error: CorruptData) -> None:
        if self.on_corruption is not None:
            self.on_corruption(error)


def append_integers(section: bytearray, values: Int64Array) -> bytes:
    """Append strictly ascending integers to a directory. Return what `AscendingIntegers.parse` reads."""
    records = []
    for begin in range(0, len(values), BLOCK_INTEGERS):
        steps = np.diff(values[begin : begin + BLOCK_INTEGERS])
        width = np.min_scalar_type(int(steps.max(initial=0))).itemsize
        records.append(append_block(section, steps.astype(f"<u{width}").tobytes()))
    head = layout.DIRECTORY_INTEGERS.pack(len(values), BLOCK_INTEGERS)
    return b"".join([head, values[::BLOCK_INTEGERS].astype("<i8").tobytes(), *records])


class AscendingIntegers(NamedTuple):
    """A stored array of strictly ascending integers, of which only the requested blocks are decoded."""

    name: str  # distinguishes the arrays of a file in the cache
    length: int
    block_length: int
    firsts: tuple[int, ...]  # the first value of each block
    records: bytes

    @classmethod
    def parse(cls, name: str, fields: FieldReader) -> AscendingIntegers:
        length, block_length = layout.DIRECTORY_INTEGERS.unpack(fields.take(layout.DIRECTORY_INTEGERS.size))
        count = -(-length // max(1, block_length))
        firsts = struct.unpack(f"<{count}q", fields.take(8 * count))
        return cls(name, length, block_length, firsts, fields.take(count * layout.DIRECTORY_BLOCK.size))

    def part(self, reader: BlockReader, begin: int, end: int) -> Int64Array:
        """Return the values at the positions from `begin` up to `end`."""
        values = np.empty(end - begin, np.int64)
        done = 0
        while done < len(values):
            number, skipped = divmod(begin + done, self.block_length)
            offsets = self._offsets(reader, number)[skipped : skipped + len(values) - done]
            np.add(offsets, self.firsts[number], out=values[done : done + len(offsets)], dtype=np.int64)
            done += len(offsets)
        return values

    def take(self, reader: BlockReader, positions: Int64Array) -> Int64Array:
        """Return the values at some positions, of which there is at least one."""
        begin, end = int(positions.min()), int(positions.max()) + 1
        if len(positions) * self.block_length > SEPARATE_READS_MAX * (end - begin):
            return self.part(reader, begin, end)[positions - begin]
        return np.concatenate([self.part(reader, position, position + 1) for position in positions.tolist()])

    def count_below(self, reader: BlockReader, value: int) -> int:
        """Return the number of values that are less than this one."""
        number = bisect_right(self.firsts, value) - 1
        if number < 0:
            return 0
        return number * self.block_length + bisect_left(self._offsets(reader, number).data, value - self.firsts[number])

    def _offsets(self, reader: BlockReader, number: int) -> Array:
        """Return the values of a block less its first one, in the smallest type that holds them."""

        def load() -> tuple[Array, int]:
            interruption_point()
            count = min(self.block_length, self.length - number * self.block_length) - 1
            data = reader.read(BlockRecord.at(self.records, number))
            width = next((width for width in (1, 2, 4, 8) if width * count == len(data)), None)
            if width is None or np.count_nonzero(steps := np.frombuffer(data, f"<u{width}")) < count:
                raise reader.corruption(f"has an invalid block of {self.name}")
            wide = offsets_of(steps.astype(np.int64))
            offsets = wide.astype(np.min_scalar_type(-wide.item(-1) - 1))
            return offsets, offsets.nbytes + ENTRY_BYTES

        return reader.pages.cache.get((reader.pages.path, self.name, number), load)
