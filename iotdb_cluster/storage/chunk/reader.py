"""Reads the index, statistics and pages of chunk files."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from operator import itemgetter

import numpy as np

from iotdb_cluster.common.columns import Array, Column, Int64Array, TextColumn
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.runtime.world import FileSystem, file_checksum
from iotdb_cluster.storage.chunk import layout
from iotdb_cluster.storage.chunk.caches import FileCache
from iotdb_cluster.storage.chunk.index import DeviceDirectory, FileIndex, load_directory, load_index
from iotdb_cluster.storage.chunk.multi_device_reader import DeviceSource, MultiDeviceGroup
from iotdb_cluster.storage.chunk.pages import FieldReader, PageReader, PageRecord
from iotdb_cluster.storage.disk.durable import open_listed_file
from iotdb_cluster.storage.rows.device_set import device_shape
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.rows.packed_names import names_at
from iotdb_cluster.storage.rows.row_set import RowSet
from iotdb_cluster.storage.statistics.blocks import unpack_blocks
from iotdb_cluster.storage.tombstones import TimeRangeSet
from iotdb_cluster.storage.types import FileInfo, Position

INDEX_BYTES = 600  # approximate memory of a column's index, and of each page in it
TOTALS_BYTES, TOTAL_BYTES = 300, 250  # approximate memory of a series' list of totals, and of each total


@dataclass(slots=True)
class ColumnIndex:
    """The locations of a column's value pages and null bitmaps."""

    pages: list[PageRecord]
    bitmaps: list[PageRecord]


@dataclass(slots=True)
class RowGroup:
    """The parsed head of a row group, which stores rows of one device."""

    number: int
    rows: int
    low: Position
    high: Position
    column_indexes: dict[tuple[str, DataType], int]
    columns: Array  # a COLUMN record per column
    rows_per_page: int
    blocks_per_page: int
    time_pages: list[PageRecord]
    first_times: Int64Array  # of each statistics block
    last_times: Int64Array  # of each statistics block

    def page_rows(self, page: int) -> int:
        return min(self.rows_per_page, self.rows - page * self.rows_per_page)

    def page_spans(self) -> tuple[Int64Array, Int64Array]:
        """Return the first and the last time of each page."""
        ends = np.minimum(np.arange(1, len(self.time_pages) + 1) * self.blocks_per_page, len(self.last_times))
        return self.first_times[:: self.blocks_per_page], self.last_times[ends - 1]


class ChunkFile:
    """A reader of one immutable chunk file, which is opened on first use. Thread-safe.

    `pins` counts the readers that may still use the file, plus one for its shard. Only `Store` changes it.
    """

    def __init__(self, files: FileSystem, info: FileInfo, cache: FileCache) -> None:
        self.info = info
        self.pins = 1
        self._files = files
        self.cache = cache
        self._pages = PageReader(files, info.path, cache)
        self._index: FileIndex | None = None

    def __repr__(self) -> str:
        return f"ChunkFile({self.info.path})"

    def close(self) -> None:
        self._pages.close()
        self.cache.evict((self.info.path, "directory"))  # it keeps the device names, which the cache does not count

    def verify(self) -> None:
        """Read the whole file and verify its checksum. Raises CorruptData on a mismatch."""
        with open_listed_file(self._files, self.info.path) as file:
            crc = file_checksum(file)
        if crc != self.info.crc32c:
            raise CorruptData(f"{self.info.path}: does not match its checksum")

    # --- index --------------------------------------------------------------------------------------------------------

    @property
    def index(self) -> FileIndex:
        if self._index is None:
            self._index = load_index(self._files, self.info, self._pages)
        return self._index

    def is_outdated(self) -> bool:
        """Return whether the file has an earlier version than the latest. This reads at most its header."""
        if self._index is not None:
            return self._index.version < layout.VERSIONS[-1]
        with open_listed_file(self._files, self.info.path) as file:
            return file.read(0, layout.HEADER.size) != layout.HEADER.pack(layout.MAGIC, layout.VERSIONS[-1])

    def row_groups(self) -> dict[str, list[int]]:
        """Return the numbers of each device's row groups, in time order."""
        return self.index.row_groups

    def has_device(self, device: str) -> bool:
        index = self.index
        return device in index.row_groups or (
            bool(index.multi_device_groups) and self._directory().names.find(device) >= 0
        )

    def group_times(self, number: int) -> tuple[int, int]:
        """Return the first and last timestamp of a row group."""
        first, last = self.index.groups.item(number)[-2:]
        return first, last

    def last_span(self, device: str) -> tuple[int, int] | None:
        """Return the time range of the latest-ending group that has rows of a device, or None if there is none."""
        index = self.index
        spans = list(map(self.group_times, index.row_groups.get(device, ())))
        numbers = self._directory().groups_of(device) if index.multi_device_groups else []
        spans += [
            (index.multi_device_groups[number].first_time, index.multi_device_groups[number].last_time)
            for number in numbers
        ]
        return max(spans, key=itemgetter(1), default=None)

    def _directory(self) -> DeviceDirectory:
        return self.cache.get((self.info.path, "directory"), lambda: load_directory(self.index, self._pages))

    def multi_device_groups(
        self, devices: Sequence[str] | None = None, low: int = INT64_MIN, high: int = INT64_MAX
    ) -> list[MultiDeviceGroup]:
        """Return the multi-device groups that may hold rows of these devices (None for all) in a time range."""
        records = self.index.multi_device_groups
        if not records:
            return []
        directory = self._directory()
        numbers = range(len(records)) if devices is None else directory.candidate_groups(devices)
        return [
            MultiDeviceGroup(self._pages, number, records[number], directory, self.index.version)
            for number in interruptible(numbers)
            if records[number].first_time <= high and records[number].last_time >= low
        ]

    def group(self, number: int) -> RowGroup:
        return self.cache.get((self.info.path, number), lambda: self._load_group(number))

    def _load_group(self, number: int) -> tuple[RowGroup, int]:
        row = self.index.groups[number]
        data = self._pages.read(int(row["offset"]), int(row["length"]), int(row["crc"]), "a row group")
        fields = FieldReader(data, self.info.path)
        rows, column_count, page_rows, block_rows, *bounds = layout.HEAD.unpack(fields.take(layout.HEAD.size))
        if not page_rows or not block_rows or page_rows % block_rows:
            raise CorruptData(f"{self.info.path}: a row group has pages of {page_rows} and blocks of {block_rows} rows")
        names = fields.names(column_count)
        columns = fields.array(layout.COLUMN, column_count)
        kinds = [DataType(kind) for kind in columns["kind"].tolist()]
        pages, blocks = -(-rows // page_rows), -(-rows // block_rows)
        group = RowGroup(
            number,
            rows,
            (bounds[0], bounds[1]),
            (bounds[2], bounds[3]),
            {key: column_index for column_index, key in enumerate(zip(names, kinds, strict=True))},
            columns,
            page_rows,
            page_rows // block_rows,
            fields.array(layout.PAGE, pages).tolist(),
            fields.integers(blocks),
            fields.integers(blocks),
        )
        return group, len(data) + 16 * blocks + 120 * column_count + 1000

    def column(self, group: RowGroup, column_index: int) -> ColumnIndex:
        return self.cache.get(
            (self.info.path, group.number, column_index),
            lambda: (self._read_description(group, column_index)[0], INDEX_BYTES * (1 + len(group.time_pages))),
        )

    def blocks(self, group: RowGroup, column_index: int, *, evict_first: bool = False) -> Array:
        """Return the statistics blocks of a row group's column, as BLOCK records.

        They are the largest cached metadata of a long column, so set `evict_first` if only a summary will be reused.
        """
        key = (self.info.path, group.number, column_index, "blocks")
        return self.cache.get(key, lambda: self._load_blocks(group, column_index), evict_first=evict_first)

    def _load_blocks(self, group: RowGroup, column_index: int) -> tuple[Array, int]:
        index, decode_blocks = self._read_description(group, column_index)
        self.cache.put(
            [((self.info.path, group.number, column_index), index)], INDEX_BYTES * (1 + len(group.time_pages))
        )
        blocks = decode_blocks()
        return blocks, blocks.nbytes + TOTALS_BYTES

    def _read_description(self, group: RowGroup, column_index: int) -> tuple[ColumnIndex, Callable[[], Array]]:
        """Read a column's description. Return its page index, and a function that decodes its statistics."""
        row, pages = group.columns[column_index], len(group.time_pages)
        packed = self._pages.read(int(row["offset"]), int(row["length"]), int(row["crc"]), "a column's description")
        fields = FieldReader.of_lz4(packed, int(row["raw"]), self.info.path)
        index = ColumnIndex(fields.array(layout.PAGE, pages).tolist(), fields.array(layout.PAGE, pages).tolist())

        def blocks() -> Array:
            try:
                return unpack_blocks(DataType(int(row["kind"])), fields.rest(), group.first_times, group.last_times)
            except CorruptData as error:
                raise CorruptData(f"{self.info.path}: {error}") from error

        return index, blocks

    def shapes(self, device: str) -> Iterator[tuple[Collection[SeriesKey], int, int]]:
        """Yield (series, row count, value count) of a device for each group that has rows of it."""
        for multi_device_group in self.multi_device_groups((device,)):
            yield device_shape(multi_device_group, multi_device_group.rows_of(device))
        for number in self.row_groups().get(device, ()):
            group = self.group(number)
            yield group.column_indexes, group.rows, int(group.columns["count"].sum())

    def extents(self) -> Iterator[tuple[str, int, int, int]]:
        """Yield (series path, first time, last time, points) for each column of each row group, bypassing the cache."""
        for device, numbers in self.row_groups().items():
            for number in numbers:
                group, _ = self._load_group(number)
                columns = group.columns[["first_time", "last_time", "count"]].tolist()
                for (name, _), (first, last, count) in zip(group.column_indexes, columns, strict=True):
                    if count:
                        yield f"{device}.{name}", first, last, count

    def device_spans(self) -> list[tuple[str, int, int, int]]:
        """Return (device, first time, last time, rows) for each device of each group."""
        spans = self.index.groups[["first_time", "last_time", "rows"]].tolist()
        result = [(device, *spans[number]) for device, numbers in self.row_groups().items() for number in numbers]
        for group in self.multi_device_groups():
            names = names_at(group.names.names, group.devices)
            firsts, lasts = group.times(group.starts[:-1]), group.times(group.starts[1:] - 1)
            result += zip(names, firsts.tolist(), lasts.tolist(), np.diff(group.starts).tolist(), strict=True)
        return result

    def row_sources(
        self, device: str, wanted: Sequence[SeriesKey], hidden: Sequence[TimeRangeSet], low: int, high: int
    ) -> Iterator[RowGroupSource | DeviceSource]:
        """Yield a row source for each group that has wanted series of a device with low <= time <= high.

        `hidden[i]` are the deleted time ranges of `wanted[i]`.
        """
        numbers = self.row_groups().get(device, ())
        for number in numbers:
            first, last = self.group_times(number)
            if first <= high and last >= low:
                source = row_group_source(self, number, wanted, hidden)
                if source is not None:
                    yield source
        for group in () if numbers else self.multi_device_groups((device,), low, high):
            rows = DeviceSource.of(group, device, wanted, hidden, low, high)
            if rows is not None:
                yield rows

    # --- pages --------------------------------------------------------------------------------------------------------

    def times(self, group: RowGroup, page: int) -> Int64Array:
        """Return the timestamps of one page of a row group."""
        return self._pages.times(group.time_pages[page], group.page_rows(page))

    def page_filter(self, group: RowGroup, column_index: int, page: int) -> bytes:
        """Return the bits of the filter of a page of strings; none if it has no filter."""
        return self._pages.page_filter(self.column(group, column_index).pages[page])

    def cells(self, group: RowGroup, column_index: int, kind: DataType, page: int) -> Column | None:
        """Return one page of a row group's column, or None if the page has no values."""
        index = self.column(group, column_index)
        return self._pages.cells(kind, index.pages[page], index.bitmaps[page], group.page_rows(page))


def text_presence(group: MultiDeviceGroup, key: SeriesKey, rows: slice) -> Column | None:
    """Return a column of empty strings that has the nulls of a TEXT column."""
    if key not in group.keys:
        return None
    return Column(DataType.TEXT, TextColumn.full(rows.stop - rows.start, b""), group.presence(key, rows))


class RowGroupSource:
    """Reads selected columns of a row group page by page. `hidden[i]` are the deleted times of column i."""

    def __init__(
        self, file: ChunkFile, group: RowGroup, wanted: Sequence[tuple[str, DataType]], hidden: Sequence[TimeRangeSet]
    ) -> None:
        self._file = file
        self._group = group
        self._wanted = wanted
        self._hidden = hidden
        self._loaded: tuple[int, RowSet] | None = None
        self.firsts, self.lasts = group.page_spans()

    def load(self, page: int) -> RowSet:
        """Return the rows of a page. The most recently loaded page is cached."""
        if self._loaded is not None and self._loaded[0] == page:
            return self._loaded[1]
        rows = self._load(page)
        self._loaded = (page, rows)
        return rows

    def _load(self, page: int) -> RowSet:
        first, last = int(self.firsts[page]), int(self.lasts[page])
        columns: list[Column | None] = []
        touched = False
        for key, hidden in zip(self._wanted, self._hidden, strict=True):
            column_index = self._group.column_indexes.get(key)
            if column_index is None or (hidden and hidden.contains(first, last)):
                columns.append(None)
                continue
            columns.append(self._file.cells(self._group, column_index, key[1], page))
            touched = touched or bool(hidden)
        if all(column is None for column in columns):
            return RowSet(np.empty(0, np.int64), [None] * len(columns))
        times = self._file.times(self._group, page)
        if touched:
            columns = [
                column if column is None or not hidden else hidden.null_out(column, times)
                for column, hidden in zip(columns, self._hidden, strict=True)
            ]
        return RowSet(times, columns)


def row_group_source(
    file: ChunkFile, number: int, wanted: Sequence[tuple[str, DataType]], hidden: Sequence[TimeRangeSet]
) -> RowGroupSource | None:
    """Return a row source for a row group, or None if its wanted columns are all absent or deleted."""
    group = file.group(number)
    for key, ranges in zip(wanted, hidden, strict=True):
        column_index = group.column_indexes.get(key)
        if column_index is None:
            continue
        row = group.columns[column_index]
        if row["count"] and not (ranges and ranges.contains(int(row["first_time"]), int(row["last_time"]))):
            return RowGroupSource(file, group, wanted, hidden)
    return None
