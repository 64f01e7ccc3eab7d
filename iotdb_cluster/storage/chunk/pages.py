"""Reads checksummed sections and pages of a chunk file."""

from __future__ import annotations

import threading
from typing import Any

import lz4.block
import numpy as np
from crc32c import crc32c

from iotdb_cluster.columns import Array, BoolArray, Column, DataType, Int64Array, TextColumn, Values, spread
from iotdb_cluster.errors import CorruptData
from iotdb_cluster.storage.caches import Cache, is_cheap
from iotdb_cluster.storage.codec_ids import take_nested
from iotdb_cluster.storage.codecs import decode_bits, decode_values
from iotdb_cluster.storage.durable import disk_faults
from iotdb_cluster.storage.number_codecs import Parts, decode_some
from iotdb_cluster.world import File, FileSystem

LZ4_FACTOR_MAX = 260  # LZ4 never shrinks data by more, which bounds what a corrupt length can allocate

PageRecord = tuple[int, ...]  # offset, length, CRC32C, cells, codec, version, spare


class Fields:
    """Takes fields off the front of bytes; raises CorruptData if they are too short."""

    def __init__(self, data: bytes, name: str) -> None:
        self._data = data
        self._offset = 0
        self._name = name

    @classmethod
    def of_lz4(cls, packed: bytes, size: int, name: str) -> Fields:
        if size > LZ4_FACTOR_MAX * len(packed) + 64:
            raise CorruptData(f"{name}: {len(packed)} bytes of index cannot hold {size}")
        try:
            return cls(bytes(lz4.block.decompress(packed, uncompressed_size=size)), name)
        except lz4.block.LZ4BlockError as error:
            raise CorruptData(f"{name}: an index cannot be unpacked: {error}") from error

    def take(self, length: int) -> bytes:
        part = self._data[self._offset : self._offset + length]
        if len(part) != length:
            raise CorruptData(f"{self._name} is {len(self._data)} bytes long, too short for what it says it holds")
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
    """Opens the file at its first use. For any thread."""

    def __init__(self, files: FileSystem, path: str, cache: Cache) -> None:
        self.path = path
        self.cache = cache
        self._files = files
        self._lock = threading.Lock()
        self._file: File | None = None

    def close(self) -> None:
        with self._lock:
            if self._file is not None:
                self._file.close()
                self._file = None

    def read(self, offset: int, length: int, crc: int, what: str) -> bytes:
        with self._lock:
            if self._file is None:
                with disk_faults(self.path):
                    self._file = self._files.open(self.path)
            file = self._file
        with disk_faults(self.path):
            data = file.read(offset, length)
        if len(data) != length or crc32c(data) != crc:
            raise CorruptData(f"{self.path}: {what} at {offset} ({length} bytes) does not match its checksum")
        return data

    def values(self, kind: DataType, record: PageRecord, rows: int) -> Values:
        """Decode a page that has at most `rows` cells."""
        offset, length, crc, count, codec, version, _ = record
        if count > rows:
            raise CorruptData(f"{self.path}: the page at {offset} has {count} cells of {rows} rows")
        key, pages = (self.path, offset), self.cache.pages
        known = pages.get(key)
        if known is not None:
            return known
        data = self.read(offset, length, crc, "a page")
        try:
            values = decode_values(kind, codec, version, data, count)
        except CorruptData as error:
            raise CorruptData(f"{self.path}: the page at {offset}: {error}") from error
        pages.offer(key, values, length)
        return values

    def times(self, record: PageRecord, rows: int) -> Int64Array:
        values = self.values(DataType.INT64, record, rows)
        if isinstance(values, TextColumn) or len(values) != rows:
            raise CorruptData(f"{self.path}: a page of times has {len(values)} rows")
        return values

    def some_numbers(self, kind: DataType, record: PageRecord, parts: Parts, out: Array) -> None:
        """Decode parts of a page without nulls into `out`."""
        offset, length, crc, count, codec, version, _ = record
        if count != parts.rows:
            raise CorruptData(f"{self.path}: the page at {offset} has {count} cells of {parts.rows} rows")
        key, pages = (self.path, offset), self.cache.pages
        whole = None
        if not is_cheap(out.itemsize * count, length):
            whole = pages.get(key)
            if whole is None and pages.is_due(key):
                whole = self.values(kind, record, parts.rows)
        if whole is not None and not isinstance(whole, TextColumn):
            parts.pick(whole, out)
            return
        data = self.read(offset, length, crc, "a page")
        try:
            decode_some(kind.dtype, codec, version, data, count, parts, out)
        except CorruptData as error:
            raise CorruptData(f"{self.path}: the page at {offset}: {error}") from error

    def presence(self, record: PageRecord, bitmap: PageRecord, rows: int) -> BoolArray | None:
        """Return which rows of a page have a value; None if all do."""
        offset, length, crc, _, codec, version, _ = bitmap
        cells = record[3]
        if not length:
            if cells not in (0, rows):
                raise CorruptData(f"{self.path}: a page of {rows} rows has {cells} cells and no bitmap")
            return None if cells else np.zeros(rows, np.bool_)
        valid = decode_bits(codec, version, self.read(offset, length, crc, "a bitmap"), rows)
        if np.count_nonzero(valid) != cells:
            raise CorruptData(f"{self.path}: a page of {cells} cells has a bitmap of {np.count_nonzero(valid)}")
        return valid

    def cells(
        self, kind: DataType, record: PageRecord, bitmap: PageRecord, rows: int, part: slice | None = None
    ) -> Column | None:
        """Return the cells of a page, or of a range of its rows; None if the page has no value."""
        if not record[1]:
            return None
        valid, values = self.presence(record, bitmap, rows), self.values(kind, record, rows)
        if valid is None:
            return Column(kind, values if part is None else values[part])
        skipped = 0
        if part is not None:
            skipped, valid = int(np.count_nonzero(valid[: part.start])), valid[part]
        filled = np.flatnonzero(valid)
        return Column(kind, spread(values[skipped : skipped + len(filled)], filled, len(valid)), valid)
