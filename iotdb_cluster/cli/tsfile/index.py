"""Opens a TsFile and walks the index at its end, one device at a time."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from iotdb_cluster.cli.tsfile.binary import ByteCursor, TsFileError, corruption_error, decode_name
from iotdb_cluster.cli.tsfile.statistics import TsFileStatistics, read_statistics
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.value_types import ClientType

MAGIC = b"TsFile"
BLOCK_BYTES_MAX = 512 * MIB  # for a chunk, a page or a part of the index
INDEX_DEPTH_MAX = 32
TIME_COLUMN, VALUE_COLUMN = 0x80, 0x40  # flags of the series and chunks of an aligned device
TAG, FIELD, ATTRIBUTE = 0, 1, 2  # categories of table columns
_HEADER_BYTES, _TRAILER_BYTES = len(MAGIC) + 1, 4 + len(MAGIC)
_INTERNAL_DEVICE, _LEAF_DEVICE, _INTERNAL_MEASUREMENT, _LEAF_MEASUREMENT = range(4)
_VECTOR = 6
_TYPES = {int(kind): kind for kind in ClientType}


class TsFileChunk(NamedTuple):
    """The index entry of one chunk of a series in a TsFile.

    `type` is None for a time column. `role` is TIME_COLUMN, VALUE_COLUMN, or 0 if the device is not aligned.
    """

    name: str
    type: ClientType | None
    role: int
    offset: int
    statistics: TsFileStatistics


class TsFileDevice(NamedTuple):
    """A device in a TsFile's index, with the chunks of each of its series.

    `segments` are the parts of a path, or a table name and tags.
    """

    segments: tuple[str | None, ...]
    series: list[list[TsFileChunk]]


class TsFileColumn(NamedTuple):
    """A column of a table schema in a TsFile's footer."""

    name: str
    type: ClientType
    category: int


class _Entry(NamedTuple):
    key: bytes  # as serialized
    start: int
    stop: int


def type_of(code: int) -> ClientType:
    if code not in _TYPES:
        raise TsFileError(f"data type {code} is not supported")
    return _TYPES[code]


class TsFile:
    """An open TsFile whose header and footer are valid. `tables` has the columns of each table."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("rb", buffering=0)
        self.size = os.fstat(self._file.fileno()).st_size
        self.tables: dict[str, list[TsFileColumn]] = {}
        try:
            self.format = self._read_format()
            self._read_footer()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self._file.close()

    def read(self, offset: int, size: int) -> bytes:
        if not (0 <= offset <= self.size - size and 0 <= size <= BLOCK_BYTES_MAX):
            raise corruption_error(f"a record of {size} bytes at offset {offset} is outside the file or too large")
        data = os.pread(self._file.fileno(), size, offset)
        if len(data) < size:
            raise TsFileError("the file was truncated while it was read")
        return data

    def _read_format(self) -> int:
        header = self.read(0, min(self.size, _HEADER_BYTES))
        if not MAGIC.startswith(header[: len(MAGIC)]):
            raise TsFileError("not a TsFile")
        if len(header) == _HEADER_BYTES and header[-1] not in (3, 4):
            if header[-1] == ord("0"):
                raise TsFileError("formats before 3 (IoTDB 0.11 and older) are not supported; upgrade with IoTDB 0.12")
            raise TsFileError(f"TsFile format {header[-1]} is not supported, only 3 and 4")
        if self.size < _HEADER_BYTES + _TRAILER_BYTES or self.read(self.size - len(MAGIC), len(MAGIC)) != MAGIC:
            raise TsFileError("truncated, or still open in IoTDB; run FLUSH there and copy the file again")
        return header[-1]

    def _read_footer(self) -> None:
        size = ByteCursor(self.read(self.size - _TRAILER_BYTES, 4)).int32()
        start = self.size - _TRAILER_BYTES - size
        cursor = ByteCursor(self.read(start, size))
        self._roots = []
        for _ in range(1 if self.format == 3 else cursor.unsigned()):
            if self.format == 4:
                cursor.string()
            self._roots.append(self._read_node(cursor, start, (_INTERNAL_DEVICE, _LEAF_DEVICE)))
        for _ in range(0 if self.format == 3 else cursor.unsigned()):
            name = cursor.string()
            self.tables[name] = [_read_table_column(cursor) for _ in range(cursor.unsigned())]
        self.data_end = cursor.int64()
        if self.read(self.data_end, 1) != b"\2":
            raise corruption_error("the footer does not point to the index")
        if self.format == 4:
            _refuse_encryption(cursor)

    def _read_node(self, cursor: ByteCursor, offset: int, kinds: tuple[int, int]) -> tuple[bool, list[_Entry]]:
        """Return whether the node at this file offset is a leaf, and its entries. `kinds` is (internal, leaf)."""
        keys, bounds = [], []
        for _ in range(cursor.unsigned()):
            start = cursor.offset
            if self.format == 4 and kinds[1] == _LEAF_DEVICE:
                cursor.segments()
            else:
                cursor.string()
            keys.append(cursor.data[start : cursor.offset])
            bounds.append(cursor.int64())
        bounds.append(cursor.int64())
        entries = list(map(_Entry, keys, bounds, bounds[1:]))
        kind = cursor.byte()
        if kind not in kinds or not all(0 < entry.start < entry.stop <= offset for entry in entries):
            raise corruption_error(f"the index node at offset {offset} is invalid")
        return kind == kinds[1], entries

    def _child(self, entry: _Entry, kinds: tuple[int, int]) -> tuple[bool, list[_Entry]]:
        return self._read_node(ByteCursor(self.read(entry.start, entry.stop - entry.start)), entry.start, kinds)

    def _leaves(self, node: tuple[bool, list[_Entry]], kinds: tuple[int, int], depth: int = 0) -> Iterator[_Entry]:
        is_leaf, entries = node
        if is_leaf:
            yield from entries
            return
        if depth == INDEX_DEPTH_MAX:
            raise corruption_error("the index is too deep")
        for entry in entries:
            yield from self._leaves(self._child(entry, kinds), kinds, depth + 1)

    def devices(self, skip: int = 0) -> Iterator[tuple[int, TsFileDevice]]:
        """Yield the devices with their numbers, starting at number `skip`."""
        kinds = _INTERNAL_MEASUREMENT, _LEAF_MEASUREMENT
        entries = (entry for root in self._roots for entry in self._leaves(root, (_INTERNAL_DEVICE, _LEAF_DEVICE)))
        for number, entry in enumerate(entries):
            if number < skip:
                continue
            series = [
                series_chunks
                for leaf in self._leaves(self._child(entry, kinds), kinds)
                for series_chunks in self._series(leaf)
            ]
            segments = ByteCursor(entry.key).segments() if self.format == 4 else (ByteCursor(entry.key).string(),)
            if not series or not segments or not segments[0]:
                raise corruption_error("the index has a device without a name or without series")
            if not self._occurs_before(b"\0" + entry.key, min(chunks[0].offset for chunks in series)):
                raise corruption_error(f"the device {segments} is in the index but not in the data")
            yield number, TsFileDevice(segments, _with_roles(series))

    def _occurs_before(self, header: bytes, offset: int) -> bool:
        """Return whether a device's header occurs in the file before `offset`, searching backwards.

        It directly precedes the device's first chunk, unless a merge has removed that chunk from the index.
        """
        size = len(header)
        while offset >= _HEADER_BYTES + len(header):
            start = max(offset - size, _HEADER_BYTES)
            if header in self.read(start, offset - start):
                return True
            offset, size = start + len(header) - 1, MIB + len(header)
        return False

    def _series(self, entry: _Entry) -> Iterator[list[TsFileChunk]]:
        cursor = ByteCursor(self.read(entry.start, entry.stop - entry.start))
        if not cursor.data.startswith(entry.key, 1):
            raise corruption_error(f"the index does not point to a series at offset {entry.start}")
        while not cursor.at_end:
            flags, name, code = cursor.byte(), cursor.string(), cursor.byte()
            role = flags & (TIME_COLUMN | VALUE_COLUMN)
            kind = None if code == _VECTOR and role in (0, TIME_COLUMN) else type_of(code)
            size = cursor.unsigned()
            series_statistics = read_statistics(cursor, kind)
            chunk_list, chunks = ByteCursor(cursor.take(size)), []
            while not chunk_list.at_end:
                offset = chunk_list.int64()
                chunks.append(
                    TsFileChunk(
                        name,
                        kind,
                        role,
                        offset,
                        read_statistics(chunk_list, kind) if flags & 0x3F else series_statistics,
                    )
                )
            if (
                not chunks
                or sum(chunk.statistics.points for chunk in chunks) != series_statistics.points
                or not all(0 < chunk.offset < self.data_end for chunk in chunks)
            ):
                raise corruption_error(f"the index has an invalid list of chunks for {name!r}")
            yield chunks


def _with_roles(series: list[list[TsFileChunk]]) -> list[list[TsFileChunk]]:
    """Add the flags of an aligned device, which the C++ and Python libraries write only in the chunk headers."""
    if not any(chunks[0].type is None and not chunks[0].role for chunks in series):
        return series
    return [
        [chunk._replace(role=TIME_COLUMN if chunk.type is None else VALUE_COLUMN) for chunk in chunks]
        for chunks in series
    ]


def _read_table_column(cursor: ByteCursor) -> TsFileColumn:
    name, kind = decode_name(cursor.sized()), type_of(cursor.byte())
    cursor.take(2)  # encoding and compressor
    for _ in range(2 * cursor.int32()):  # properties
        cursor.sized()
    return TsFileColumn(name, kind, cursor.int32())


def _refuse_encryption(cursor: ByteCursor) -> None:
    """Raise `TsFileError` if the footer's properties, which follow an optional Bloom filter, declare encryption."""
    if not cursor.at_end and cursor.take(cursor.unsigned()):
        cursor.unsigned()
        cursor.unsigned()
    if not cursor.at_end:
        cursor.unsigned()  # the count, which releases encode differently
    properties = {}
    while not cursor.at_end:
        key = cursor.string()
        properties[key] = cursor.optional_string() or ""
    if properties.get("encryptLevel", "0") != "0" and not properties.get("encryptType", "").endswith("UNENCRYPTED"):
        raise TsFileError("encrypted files are not supported; use `iotdb migrate` with the running server")
