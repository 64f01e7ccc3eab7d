"""Writes chunk files and their row groups."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import compress
from typing import Any

import lz4.block
import numpy as np
from crc32c import crc32c

from iotdb_cluster.common.columns import Array, Column, Int64Array, TextColumn, native
from iotdb_cluster.common.errors import SystemFault, check
from iotdb_cluster.common.limits import PAGE_ROWS, STATISTICS_ROWS
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.storage.chunk import layout
from iotdb_cluster.storage.chunk.index import encode_directory
from iotdb_cluster.storage.chunk.multi_device_statistics import StatisticsWriter
from iotdb_cluster.storage.chunk.multi_device_writer import MultiDeviceWriter
from iotdb_cluster.storage.chunk.page_filters import TextPages
from iotdb_cluster.storage.codecs.ids import CODEC_VERSION, Codec, pack_nested
from iotdb_cluster.storage.codecs.numbers import EncodingHints
from iotdb_cluster.storage.codecs.pages import PageEncoder, encode_bits, encode_values
from iotdb_cluster.storage.disk.durable import SyncedWriter
from iotdb_cluster.storage.rows.merge import pages_of
from iotdb_cluster.storage.rows.row_set import RowSet
from iotdb_cluster.storage.statistics.blocks import BLOCK, block_statistics, pack_blocks
from iotdb_cluster.storage.types import Position

STACK_CELLS_MAX = 1 << 16  # cells whose statistics are computed together; more do not fit in the CPU cache
BLOCKS_LEVEL = 4  # pcodec level for statistics, which are too few to justify more codec trials
GROUP_ROWS_MAX = 1 << 20  # rows of one row group; its description is read as a whole
# a multi-device group ends with the device that reaches this; its head is read as a whole
MULTI_DEVICE_ROWS_MAX = tunable(1 << 22, tiny_pages=20)
PAGE_BYTES_MAX = 32 << 20  # a page of rows that takes more memory ends early, and its row group with it
WIDE_COLUMNS = 64  # row groups of more columns have pages of PAGE_ROWS at most


class _ChunkOutput:
    """Appends to a new file and computes its checksum.

    The parts of a `ChunkWriter` refer to this and not to the writer, because a reference cycle would keep the device
    names of every written file in memory until the next full garbage collection.
    """

    def __init__(self, files: FileSystem, path: str) -> None:
        self.file = SyncedWriter(files, path)
        self.crc = 0

    def append(self, data: bytes) -> int:
        """Append bytes to the file and return their offset."""
        offset = self.file.position
        self.crc = crc32c(data, self.crc)
        self.file.append(data)
        return offset


class ChunkWriter:
    """Writes one chunk file. Add row groups and multi-device groups, then call `finish`.

    Without `page_statistics` the file has version 3, as in release 0.2.0. Tests of the reader use this. With
    `page_filters`, pages of strings get filters.
    """

    def __init__(
        self,
        files: FileSystem,
        path: str,
        level: int,
        page_rows: int,
        *,
        version: int = layout.SUMMARIES_VERSION,
        ticks_per_second: int = 1_000,
        page_statistics: bool = True,
        page_filters: bool = False,
    ) -> None:
        self.page_statistics = page_statistics
        self.version = version if page_statistics else layout.MULTI_DEVICE_VERSION
        self.ticks_per_second = ticks_per_second  # the unit of the timestamps
        self._page_rows = page_rows
        self._out = _ChunkOutput(files, path)
        self._level = level
        self.hints: EncodingHints = {}
        self.text_pages = TextPages(self._out.append, with_filters=page_filters)
        self._devices: dict[str, int] = {}
        self._groups: list[tuple[int, int, int, int, int, int, int]] = []
        self._multi_device_groups: list[tuple[layout.MultiDeviceRecord, Int64Array, Int64Array]] = []
        self.directory: tuple[bytes, list[int]] = b"", []  # set by `finish`: its bytes, and the device count per group
        self._directory_names: Sequence[str] = ()
        self._out.append(layout.HEADER.pack(layout.MAGIC, self.version))

    @property
    def is_empty(self) -> bool:
        return not self._groups and not self._multi_device_groups

    @property
    def size(self) -> int:
        return self._out.file.position

    @property
    def times(self) -> tuple[int, int]:
        """The first and last timestamp of all written rows. The file must not be empty."""
        spans = [group[5:] for group in self._groups]
        spans += [(record.first_time, record.last_time) for record, _, _ in self._multi_device_groups]
        return min(first for first, _ in spans), max(last for _, last in spans)

    def write_page(self, count: int, codec: Codec, data: bytes) -> tuple[int, int, int, int, int, int, int]:
        """Write an encoded page and return its PAGE record."""
        return (self._out.append(data), len(data), crc32c(data), count, int(codec), CODEC_VERSION, 0)

    def write_row_groups(
        self,
        device: str,
        series: Sequence[tuple[str, DataType]],
        row_sets: Iterable[RowSet],
        low: Position,
        high: Position,
    ) -> Iterator[None]:
        """Write the rows of one device, in the order of time, as row groups. Yields after each page."""
        page_rows = self._page_rows if len(series) <= WIDE_COLUMNS else min(self._page_rows, PAGE_ROWS)
        group: RowGroupWriter | None = None
        for rows in pages_of(row_sets, page_rows, PAGE_BYTES_MAX):
            if group is not None and (group.rows >= GROUP_ROWS_MAX or group.rows % page_rows):
                self._finish_group(group)
                group = None
            if group is None:
                group = RowGroupWriter(self, device, series, (*low, *high), self._level, page_rows)
            group.append(rows)
            yield
        if group is not None:
            self._finish_group(group)

    def _finish_group(self, group: RowGroupWriter) -> None:
        head = group.finish(self._out.append)
        number = self._devices.setdefault(group.device, len(self._devices))
        offset = self._out.append(head)
        self._groups.append((number, len(head), crc32c(head), group.rows, offset, group.first_time, group.last_time))

    def write_multi_device_groups(
        self,
        names: Sequence[str],
        series: Sequence[tuple[str, DataType]],
        slices: Iterable[tuple[Int64Array, Int64Array, RowSet]],
        *,
        with_totals: bool,
        density: float = 1.0,
    ) -> Iterator[None]:
        """Write rows of many devices as multi-device groups. Yields after each slice.

        `names` are sorted, and the same in every call. A slice is (devices as ascending indexes into `names`, their
        row counts, the rows). `density` is the share of the cells that have a value, if pages should grow with it.
        """
        self._directory_names = names
        group: MultiDeviceWriter | None = None
        for devices, counts, rows in slices:
            if group is not None and group.rows >= MULTI_DEVICE_ROWS_MAX and not group.continues(int(devices[0])):
                self._multi_device_groups.append(group.finish())
                group = None
            if group is None:
                statistics = StatisticsWriter(series, with_totals=with_totals) if self.page_statistics else None
                group = MultiDeviceWriter(
                    self._out.append, series, self._level, self.hints, statistics, density, self.text_pages
                )
            group.append(devices, counts, rows)
            yield
        if group is not None:
            self._multi_device_groups.append(group.finish())

    def _write_directory(self) -> bytes:
        """Write the device directory; return the part of the index that describes the multi-device groups."""
        if not self._multi_device_groups:
            return layout.DIRECTORY.pack(0, 0, 0, 0)
        records, devices, counts = zip(*self._multi_device_groups, strict=True)
        numbers = np.concatenate(devices)
        used = np.bincount(numbers, minlength=len(self._directory_names)) > 0
        names = self._directory_names if used.all() else list(compress(self._directory_names, used.tolist()))
        data = encode_directory(names, (np.cumsum(used) - 1)[numbers], np.concatenate(counts), self._level)
        self.directory = data, list(map(len, devices))
        head = layout.DIRECTORY.pack(len(records), self._out.append(data), len(data), crc32c(data))
        return head + b"".join([layout.MULTI_DEVICE_RECORD.pack(*record) for record in records])

    def finish(self) -> tuple[int, int]:
        """Write the index and sync the file. Return its size and CRC32C."""
        names = [device.encode() for device in self._devices]
        lengths = np.array([len(name) for name in names], "<u4").tobytes()
        plain = b"".join(
            (
                layout.INDEX.pack(len(names), len(self._groups), sum(map(len, names))),
                lengths,
                *names,
                np.array(self._groups, layout.GROUP).tobytes(),
                self._write_directory(),
            )
        )
        packed: bytes = lz4.block.compress(plain, store_size=False)
        offset = self._out.append(packed)
        trailer = layout.TRAILER.pack(offset, len(packed), len(plain), crc32c(packed), self.version, layout.END_MAGIC)
        self._out.append(trailer + crc32c(trailer).to_bytes(4, "little"))
        self._out.file.close_synced()
        return self.size, self._out.crc

    def abandon(self) -> None:
        """Close the unfinished file. It is removed at the next start, if not earlier."""
        self._out.file.abandon()


class RowGroupWriter:
    """Writes one row group of a chunk file, page by page."""

    def __init__(
        self,
        writer: ChunkWriter,
        device: str,
        series: Sequence[tuple[str, DataType]],
        bounds: tuple[int, int, int, int],
        level: int,
        page_rows: int,
    ) -> None:
        self.device = device
        self.rows = 0
        self.first_time = self.last_time = 0
        self._writer = writer
        self._series = series
        self._bounds = bounds  # positions of the first and last write
        self._level = level
        self._page_rows = page_rows
        self._time_encoder = PageEncoder(DataType.INT64, level)
        self._encoders = [PageEncoder(kind, level, writer.hints, name) for name, kind in series]
        self._time_pages: list[tuple[int, ...]] = []
        self._time_blocks: list[tuple[Int64Array, Int64Array]] = []
        self._pages: list[list[tuple[int, ...]]] = [[] for _ in series]
        self._bitmaps: list[list[tuple[int, ...]]] = [[] for _ in series]
        self._blocks: list[list[Array]] = [[] for _ in series]

    def append(self, rows: RowSet) -> None:
        """Write the next page of rows, and compute its statistics."""
        count = len(rows)
        check(0 < count <= self._page_rows, "invalid page of %d rows", count)
        check(self.rows % self._page_rows == 0, "invalid page of %d rows after %d", count, self.rows)
        times = np.ascontiguousarray(rows.times)
        if not self.rows:
            self.first_time = int(times[0])
        self.rows += count
        self.last_time = int(times[-1])
        starts = np.arange(0, count, STATISTICS_ROWS)
        size_before = self._writer.size
        codec, data = self._time_encoder.encode(times)
        self._time_pages.append(self._writer.write_page(count, codec, data))
        self._time_blocks.append((times[starts], times[np.append(starts[1:], count) - 1]))
        without_nulls: dict[DataType, list[tuple[int, Array]]] = {}
        for index, column in enumerate(rows.columns):
            kind = self._series[index][1]
            if column is None or column.value_count < count:
                self._append_sparse(index, kind, column, times, starts)
                continue
            values = native(column.values)
            self._append_page(index, values)
            self._bitmaps[index].append((0, 0, 0, count, 0, CODEC_VERSION, 0))
            if isinstance(values, TextColumn):
                self._blocks[index].append(block_statistics(kind, None, times, starts)[0])
            else:
                without_nulls.setdefault(kind, []).append((index, values))
        self._writer.text_pages.write(self._writer.size - size_before)
        self._append_statistics(without_nulls, times, starts)

    def _append_statistics(
        self, without_nulls: dict[DataType, list[tuple[int, Array]]], times: Int64Array, starts: Int64Array
    ) -> None:
        width = max(1, STACK_CELLS_MAX // len(times))
        for kind, columns in without_nulls.items():
            for begin in range(0, len(columns), width):
                part = columns[begin : begin + width]
                matrix = part[0][1][None, :] if len(part) == 1 else np.stack([values for _, values in part])
                blocks = block_statistics(kind, matrix, times, starts)
                for (index, _), row in zip(part, blocks, strict=True):
                    self._blocks[index].append(row)

    def _append_page(self, index: int, values: Array | TextColumn) -> None:
        if not len(values):
            self._pages[index].append((0, 0, 0, 0, 0, CODEC_VERSION, 0))
            return
        codec, data = self._encoders[index].encode(values)
        if isinstance(values, TextColumn):
            self._writer.text_pages.add(values, (codec, data), self._pages[index])
        else:
            self._pages[index].append(self._writer.write_page(len(values), codec, data))

    def _append_sparse(
        self, index: int, kind: DataType, column: Column | None, times: Int64Array, starts: Int64Array
    ) -> None:
        """Write a page of a column with nulls, as its non-null values and a bitmap."""
        blocks = np.zeros(len(starts), BLOCK)
        self._blocks[index].append(blocks)
        present, cells = (None, times) if column is None else column.present()
        if column is None or present is None or not len(present):
            self._bitmaps[index].append((0, 0, 0, 0, 0, CODEC_VERSION, 0))
            self._pages[index].append((0, 0, 0, 0, 0, CODEC_VERSION, 0))
            return
        values = native(cells)
        self._append_page(index, values)
        codec, data = encode_bits(column.mask(), self._level)
        self._bitmaps[index].append(self._writer.write_page(len(present), codec, data))
        begins = np.searchsorted(present, starts)
        used = np.flatnonzero(np.diff(begins, append=len(present)))
        matrix = None if isinstance(values, TextColumn) else values[None, :]
        blocks[used] = block_statistics(kind, matrix, times[present], begins[used])[0]

    def finish(self, append: Any) -> bytes:
        """Write the column descriptions through `append`, and return the serialized head of the row group."""
        if self.rows <= 0:
            raise SystemFault("a row group without rows")
        first_times = np.concatenate([first for first, _ in self._time_blocks])
        last_times = np.concatenate([last for _, last in self._time_blocks])
        columns = np.zeros(len(self._series), layout.COLUMN)
        for index, (_, kind) in enumerate(self._series):
            blocks = np.frombuffer(b"".join([part.tobytes() for part in self._blocks[index]]), BLOCK)
            plain = b"".join(
                (
                    np.array(self._pages[index], layout.PAGE).tobytes(),
                    np.array(self._bitmaps[index], layout.PAGE).tobytes(),
                    pack_blocks(kind, blocks, first_times, last_times, min(self._level, BLOCKS_LEVEL)),
                )
            )
            packed: bytes = lz4.block.compress(plain, store_size=False)
            used = blocks[blocks["count"] > 0]
            count = int(used["count"].sum())
            first, last = (used["first_time"][0], used["last_time"][-1]) if count else (0, 0)
            columns[index] = (append(packed), len(packed), len(plain), crc32c(packed), kind, 0, count, first, last)
        names = [measurement.encode() for measurement, _ in self._series]
        return b"".join(
            (
                layout.HEAD.pack(self.rows, len(names), self._page_rows, STATISTICS_ROWS, *self._bounds),
                np.array([len(name) for name in names], "<u4").tobytes(),
                *names,
                columns.tobytes(),
                np.array(self._time_pages, layout.PAGE).tobytes(),
                *(
                    pack_nested(encode_values(DataType.INT64, times, self._level))
                    for times in (first_times, last_times)
                ),
            )
        )
