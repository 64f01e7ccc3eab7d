"""Reads checksummed sections and pages of a chunk file."""

from __future__ import annotations

import threading
from contextlib import closing
from typing import Any, NamedTuple

import lz4.block
import numpy as np
from crc32c import crc32c

from iotdb_cluster.common.columns import Array, BoolArray, Column, Int64Array, TextColumn, spread
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.sparse_columns import SparseColumn, is_sparse
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.world import File, FileSystem
from iotdb_cluster.storage.chunk.caches import FileCache
from iotdb_cluster.storage.chunk.page_filters import WORD_BYTES
from iotdb_cluster.storage.codecs.ids import Codec, take_nested
from iotdb_cluster.storage.codecs.numbers import decode_slice
from iotdb_cluster.storage.codecs.pages import decode_bits, decode_marks, decode_values
from iotdb_cluster.storage.codecs.strings import decode_string_pages
from iotdb_cluster.storage.disk.durable import read_fault

LZ4_FACTOR_MAX = 260  # LZ4 never shrinks data by more, which bounds what a corrupt length can allocate
CHEAP_FACTOR = 64  # STRIDE and RUNS pages that compress this much are cheaper to decode than to cache
OPEN_FILES_MAX = tunable(1_024, tiny_shard_caches=1)  # per store; further chunk files are opened for each read
SEALED_CRC = crc32c(bytes(4))  # the CRC32C of any bytes that end with their own


class PageRecord(NamedTuple):
    """The location and encoding of a page, with the fields of `layout.PAGE`."""

    offset: int
    length: int  # 0 for a page without values, and for a bitmap that is not needed
    crc: int
    cells: int  # that have a value
    codec: int
    version: int  # of the codec
    filter_words: int  # the size of the filter that follows a page of strings


NO_BITMAP = PageRecord(0, 0, 0, 0, 0, 0, 0)


def page_record(records: Array, page: int) -> PageRecord:
    """Return an item of an array of PAGE records."""
    return tuple.__new__(PageRecord, records.item(page))


def _is_cheap(record: PageRecord, decoded_bytes: int) -> bool:
    return record.codec in (Codec.STRIDE, Codec.RUNS) and decoded_bytes > CHEAP_FACTOR * record.length


class FieldReader:
    """Reads consecutive fields from a byte string. Raises CorruptData if it is too short."""

    def __init__(self, data: bytes, name: str) -> None:
        self._data = data
        self._offset = 0
        self._name = name

    @classmethod
    def of_lz4(cls, packed: bytes, size: int, name: str) -> FieldReader:
        if size > LZ4_FACTOR_MAX * len(packed) + 64:
            raise CorruptData(f"{name}: {len(packed)} bytes of index cannot hold {size}")
        try:
            return cls(bytes(lz4.block.decompress(packed, uncompressed_size=size)), name)
        except lz4.block.LZ4BlockError as error:
            raise CorruptData(f"{name}: an index cannot be decompressed: {error}") from error

    def take(self, length: int) -> bytes:
        part = self._data[self._offset : self._offset + length]
        if len(part) != length:
            raise CorruptData(f"{self._name} is {len(self._data)} bytes long, too short for its declared content")
        self._offset += length
        return part

    def rest(self) -> bytes:
        return self._data[self._offset :]

    def nested(self) -> tuple[int, int, bytes]:
        """Return the codec, version and bytes of a nested page."""
        codec, version, inner, self._offset = take_nested(self._data, self._offset)
        return codec, version, inner

    def integers(self, count: int) -> Int64Array:
        """Decode a nested page of INT64."""
        return np.asarray(decode_values(DataType.INT64, *self.nested(), count))

    def array(self, dtype: Any, count: int) -> Array:
        kind = np.dtype(dtype)
        return np.frombuffer(self.take(kind.itemsize * count), kind)

    def names(self, count: int) -> list[str]:
        lengths = self.array("<u4", count).tolist()
        try:
            return [self.take(length).decode() for length in lengths]
        except UnicodeDecodeError as error:
            raise CorruptData(f"{self._name} has a name that is not UTF-8") from error


class PageReader:
    """Reads, verifies and decodes the pages of a chunk file, which it opens on first use. Thread-safe."""

    def __init__(self, files: FileSystem, path: str, cache: FileCache, *, keeps_descriptor: bool = True) -> None:
        self.path = path
        self._keeps_descriptor = keeps_descriptor
        self.cache = cache
        self.files = files
        self._lock = threading.Lock()
        self._file: File | None = None

    def close(self) -> None:
        with self._lock:
            if self._file is not None:
                self._file.close()
                self._file = None
                self.cache.open_files.discard(id(self))

    def _open_and_read(self, offset: int, length: int) -> bytes:
        with self._lock:
            if self._file is None and self._keeps_descriptor and len(self.cache.open_files) < OPEN_FILES_MAX:
                self._file = self.files.open(self.path)
                self.cache.open_files.add(id(self))
            kept = self._file
        if kept is not None:
            return kept.read(offset, length)
        with closing(self.files.open(self.path)) as file:
            return file.read(offset, length)

    def read(self, offset: int, length: int, crc: int, description: str) -> bytes:
        try:
            file = self._file
            data = self._open_and_read(offset, length) if file is None else file.read(offset, length)
        except OSError as error:  # a context manager would cost as much as the read
            raise read_fault(self.path, error) from error
        if len(data) != length or crc32c(data) != crc:
            raise CorruptData(f"{self.path}: {description} at {offset} ({length} bytes) does not match its checksum")
        return data

    def cells(
        self, kind: DataType, record: PageRecord, bitmap: PageRecord, rows: int, *, cached: bool = True
    ) -> Column | None:
        """Return the cells of a page, which must not be modified; None if the page has no value."""
        if not record.length:
            return None
        if not cached:
            return self._decode(kind, record, bitmap, rows)
        key, pages = (self.path, record.offset), self.cache.pages
        column = pages.get(key)
        if column is None:
            column = self._decode(kind, record, bitmap, rows)
            if record.cells < rows or not _is_cheap(record, column.nbytes):
                pages.offer(key, column)
        return column

    def numbers(self, kind: DataType, record: PageRecord, rows: slice) -> Array:
        """Return a copy of some rows of a numeric page without nulls. Only a page that gets cached is decoded fully."""
        key, pages = (self.path, record.offset), self.cache.pages
        if (page := pages.get(key)) is None:
            if _is_cheap(record, record.cells * kind.width) or not pages.record_use(key):
                self.numbers_into(record, rows, values := np.empty(rows.stop - rows.start, kind.dtype))
                return values
            pages.offer(key, page := self._decode(kind, record, NO_BITMAP, record.cells))
        return np.array(page.values[rows])

    def _decode(self, kind: DataType, record: PageRecord, bitmap: PageRecord, rows: int) -> Column:
        offset, length, crc, count, codec, version, _ = record
        data = self.read(offset, length, crc, "a page")
        try:
            values = decode_values(kind, codec, version, data, count)
        except CorruptData as error:
            raise CorruptData(f"{self.path}: the page at {offset}: {error}") from error
        if is_sparse(count, rows):
            return SparseColumn(kind, rows, self.valued_rows(record, bitmap, rows), values)
        if (valid := self.presence(record, bitmap, rows)) is None:
            return Column(kind, values)
        valid.flags.writeable = False
        return Column(kind, spread(values, valid, rows), valid)

    def strings(self, records: Array) -> TextColumn:
        """Decode the values of the pages with these PAGE records into one column, bypassing the cache."""
        pages = [
            (codec, version, self.read(offset, length, crc, "a page"), count)
            for offset, length, crc, count, codec, version, _ in records.tolist()
        ]
        try:
            return decode_string_pages(pages)
        except CorruptData as error:
            raise CorruptData(f"{self.path}: the pages from {page_record(records, 0).offset} on: {error}") from error

    def valued_rows(self, record: PageRecord, bitmap: PageRecord, rows: int) -> Array:
        """Return the rows of a page that have a value. They are cached, because sparse columns can share a bitmap."""
        if not bitmap.length:
            return np.arange(rows if self.presence(record, bitmap, rows) is None else 0)
        key = self.path, bitmap.offset, record.cells
        if (numbers := self.cache.pages.get(key)) is None:
            offset, length, crc, _, codec, version, _ = bitmap
            numbers = Column(
                DataType.INT64, decode_marks(codec, version, self.read(offset, length, crc, "a bitmap"), rows)
            )
            if len(numbers) != record.cells:
                raise CorruptData(f"{self.path}: a page of {record.cells} cells has a bitmap of {len(numbers)}")
            self.cache.pages.offer(key, numbers)
        return np.asarray(numbers.values)

    def page_filter(self, record: PageRecord) -> bytes:
        """Return the bits of the filter that follows a page of strings; none if it has no filter."""
        if not record.filter_words:
            return b""
        offset, length = record.offset + record.length, WORD_BYTES * record.filter_words
        return self.read(offset, length, SEALED_CRC, "a page's filter")[:-WORD_BYTES]

    def numbers_into(self, record: PageRecord, rows: slice, out: Array) -> None:
        """Decode consecutive rows of a numeric page without nulls into `out`, bypassing the cache."""
        offset, length, crc, count, codec, version, _ = record
        data = self.read(offset, length, crc, "a page")
        try:
            decode_slice(codec, version, data, count, rows, out)
        except CorruptData as error:
            raise CorruptData(f"{self.path}: the page at {offset}: {error}") from error

    def presence(self, record: PageRecord, bitmap: PageRecord, rows: int) -> BoolArray | None:
        """Return which rows of a page have a value; None if all do."""
        offset, length, crc, _, codec, version, _ = bitmap
        cells = record.cells
        if not length:
            if cells not in (0, rows):
                raise CorruptData(f"{self.path}: a page of {rows} rows has {cells} cells and no bitmap")
            return None if cells else np.zeros(rows, np.bool_)
        valid = decode_bits(codec, version, self.read(offset, length, crc, "a bitmap"), rows)
        if np.count_nonzero(valid) != cells:
            raise CorruptData(f"{self.path}: a page of {cells} cells has a bitmap of {np.count_nonzero(valid)}")
        return valid
