"""Presents the row groups that releases up to 0.6 wrote as multi-device groups of one device each."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.cache import Memo
from iotdb_cluster.common.columns import Array, Int64Array
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.sparse_columns import SPARSE_VALUE_CELLS
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.old_formats import statistics_blocks
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.chunk import layout
from iotdb_cluster.storage.chunk.directory import GroupDevices, GroupEntries
from iotdb_cluster.storage.chunk.index import FileIndex
from iotdb_cluster.storage.chunk.multi_device_reader import ENTRY_BYTES, MultiDeviceGroup, MultiDeviceHead
from iotdb_cluster.storage.chunk.multi_device_statistics import MultiDeviceStatistics
from iotdb_cluster.storage.chunk.pages import FieldReader, PageReader, page_record
from iotdb_cluster.storage.chunk.summaries import BlockSummaries, Segments, Summaries
from iotdb_cluster.storage.rows.device_names import DeviceNames
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.statistics.bit_patterns import from_bits
from iotdb_cluster.storage.types import Position

SKIPPED_LOOKUPS_MIN = 1_000  # opening a row group costs about as much as looking up this many names


class RowGroupHead(NamedTuple):
    """The parsed head of a row group."""

    first_write: Position
    last_write: Position
    numbers: dict[SeriesKey, int]  # of all columns, including those without values
    columns: Array  # a COLUMN record for each
    page_rows: int
    block_rows: int
    times: Array  # PAGE records
    page_offsets: Int64Array
    page_times: Int64Array  # [2, pages]: the first and the last time
    block_times: Int64Array  # the same for the statistics blocks


def _load_head(pages: PageReader, offset: int, length: int, crc: int) -> tuple[RowGroupHead, int]:
    """Return the head of a row group and its size in memory. Raises CorruptData."""
    fields = FieldReader(pages.read(offset, length, crc, "a row group"), pages.path)
    rows, column_count, page_rows, block_rows, *writes = layout.HEAD.unpack(fields.take(layout.HEAD.size))
    if not page_rows or not block_rows or page_rows % block_rows:
        raise CorruptData(f"{pages.path}: a row group has pages of {page_rows} and blocks of {block_rows} rows")
    names = fields.names(column_count)
    columns = fields.array(layout.COLUMN, column_count)
    keys = zip(names, map(DataType, columns["kind"].tolist()), strict=True)
    times = fields.array(layout.PAGE, -(-rows // page_rows))
    block_times = np.array([fields.integers(-(-rows // block_rows)) for _ in range(2)])
    offsets = np.array([*range(0, rows, page_rows), rows])
    head = RowGroupHead(
        (writes[0], writes[1]),
        (writes[2], writes[3]),
        {key: number for number, key in enumerate(keys)},
        columns,
        page_rows,
        block_rows,
        times,
        offsets,
        np.array([block_times[0, offsets[:-1] // block_rows], block_times[1, (offsets[1:] - 1) // block_rows]]),
        block_times,
    )
    return head, 2 * length + block_times.nbytes + 150 * column_count + 1000


class ColumnDescriptions(NamedTuple):
    """Reads the page records and statistics of a row group, which are stored column by column."""

    pages: PageReader
    head: RowGroupHead

    def _read(self, number: int) -> tuple[Array, bytes]:
        offset, length, raw, crc, *_ = self.head.columns.item(number)
        packed = self.pages.read(offset, length, crc, "a column's description")
        fields = FieldReader.of_lz4(packed, raw, self.pages.path)
        return fields.array(layout.PAGE, 2 * len(self.head.times)).reshape(2, -1), fields.rest()

    def _cache_key(self, number: int, content: str) -> tuple[str, str, int]:
        return self.pages.path, content, self.head.columns["offset"].item(number)

    def records(self, number: int) -> Array:
        """Return the PAGE records of a column's values and of its bitmaps, in two rows."""
        size = 2 * self.head.times.nbytes + 2 * ENTRY_BYTES
        return self.pages.cache.get(self._cache_key(number, "records"), lambda: (self._read(number)[0], size))

    def blocks(self, key: SeriesKey) -> Array:
        """Return the statistics blocks of a column, as BLOCK records."""
        _, data = self._read(self.head.numbers[key])
        try:
            return statistics_blocks.unpack_blocks(key[1], data, *self.head.block_times)
        except CorruptData as error:
            raise CorruptData(f"{self.pages.path}: {error}") from error

    def value_bounds(self, key: SeriesKey) -> Array:
        """Return the minimum and the maximum of each page of a numeric column, in two rows."""

        def load() -> tuple[Array, int]:
            blocks = self.blocks(key)
            (used,) = blocks["count"].nonzero()
            pages, starts = np.unique(used * self.head.block_rows // self.head.page_rows, return_index=True)
            bounds = np.zeros((2, len(self.head.times)), key[1].dtype)
            with np.errstate(invalid="ignore"):
                bounds[1, pages] = np.maximum.reduceat(from_bits(key[1], blocks["max"][used]), starts)
                lowest = np.minimum.reduceat(from_bits(key[1], blocks["min"][used]), starts)
                bounds[0, pages] = np.minimum(lowest, bounds[1, pages])  # a block has a NaN only as its maximum
            return bounds, bounds.nbytes + ENTRY_BYTES

        return self.pages.cache.get(self._cache_key(self.head.numbers[key], "bounds"), load)

    def text_bytes(self, key: SeriesKey) -> Int64Array:
        """Estimate the bytes of strings before each page from the largest page, because the file does not have them."""
        number = self.head.numbers[key]

        def load() -> tuple[Int64Array, int]:
            values, bitmaps = self.records(number)
            offsets = self.head.page_offsets
            page = int(values["length"].argmax())
            rows = offsets.item(page + 1) - offsets.item(page)
            cells = self.pages.cells(
                DataType.TEXT, page_record(values, page), page_record(bitmaps, page), rows, cached=False
            )
            return np.arange(len(offsets)) * (0 if cells is None else cells.nbytes), offsets.nbytes + ENTRY_BYTES

        return self.pages.cache.get(self._cache_key(number, "text bytes"), load)


class RowGroup(MultiDeviceGroup):
    """A row group as a multi-device group. Its head loads each column on first use, and may raise CorruptData then."""

    def __init__(self, pages: PageReader, index: FileIndex, number: int, names: DeviceNames, device: str) -> None:
        _, length, crc, _, offset, self.first_time, self.last_time = index.groups.item(number)
        stored = pages.cache.get((pages.path, number), lambda: _load_head(pages, offset, length, crc))
        self.descriptions = descriptions = ColumnDescriptions(pages, stored)
        self.pages = pages
        self.number = len(index.multi_device_groups) + number
        listed = names.find(device)
        GroupDevices.__init__(
            self, names, GroupEntries(1, stored.page_offsets.item(-1), listed, listed, is_regular=True)
        )
        cell_counts = stored.columns["count"].tolist()
        columns = stored.numbers
        if not all(cell_counts):
            columns = {key: column for key, column in columns.items() if cell_counts[column]}
        self.head = MultiDeviceHead(
            columns,
            stored.page_offsets.tolist(),
            stored.times,
            Memo(lambda column: descriptions.records(column)[0]),
            Memo(lambda column: descriptions.records(column)[1]),
            Memo(descriptions.text_bytes),
            cell_counts,
            stored.page_offsets,
            MultiDeviceStatistics(stored.page_times, Memo(descriptions.value_bounds)),
        )

    @cached_property
    def summaries(self) -> Summaries:
        stored = self.descriptions.head
        rows = stored.page_offsets.item(-1)
        segments = Segments(np.append(np.arange(0, rows, stored.block_rows), rows), *stored.block_times)
        return BlockSummaries(len(segments.firsts), lambda: segments, self.descriptions.blocks)

    def held_cells(self, wanted: Sequence[SeriesKey], rows: Int64Array) -> Int64Array:
        total: int = self.starts.item(-1)
        cells = sum(min(SPARSE_VALUE_CELLS * self.cell_count(key), total) for key in wanted if key in self.keys)
        return rows * cells // total


class RowGroups:
    """Finds the row groups of a chunk file by device and time."""

    def __init__(self, pages: PageReader, index: FileIndex) -> None:
        self._pages = pages
        self._index = index
        self._names = DeviceNames(sorted(index.row_groups))

    def spans(self, device: str) -> list[tuple[int, int]]:
        """Return the first and the last time of each row group of a device."""
        return [self._index.groups.item(number)[-2:] for number in self._index.row_groups.get(device, ())]

    def select(self, devices: Sequence[str] | None, low: int, high: int) -> list[RowGroup]:
        """Return the row groups that overlap a time range, at least those of these devices (None for all)."""
        numbers = self._index.row_groups
        takes_all = devices is None or len(devices) > SKIPPED_LOOKUPS_MIN * len(numbers)
        return [
            RowGroup(self._pages, self._index, number, self._names, device)
            for device in interruptible(numbers if takes_all else filter(numbers.__contains__, devices or ()))
            for number, (first, last) in zip(numbers[device], self.spans(device), strict=True)
            if first <= high and last >= low
        ]
