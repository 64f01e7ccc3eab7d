"""Reads multi-device groups: the rows of many devices in pages that run across devices."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, groupby, pairwise, starmap
from operator import itemgetter
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import Array, BoolArray, Column, Int64Array, concat_values, offsets_of, spread
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.sparse_columns import SPARSE_VALUE_CELLS, SparseColumn, concat_optional, is_sparse
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.cancellation import interruptible, interruption_point
from iotdb_cluster.storage.chunk import layout
from iotdb_cluster.storage.chunk.counters import ScanCounters
from iotdb_cluster.storage.chunk.directory import DeviceDirectory, GroupDevices
from iotdb_cluster.storage.chunk.multi_device_statistics import MultiDeviceStatistics
from iotdb_cluster.storage.chunk.pages import NO_BITMAP, FieldReader, PageReader, PageRecord, page_record
from iotdb_cluster.storage.chunk.summaries import ArraySummaries, Summaries, device_totals
from iotdb_cluster.storage.codecs.ids import Codec
from iotdb_cluster.storage.rows.device_set import (
    RowIndex,
    RowRanges,
    RowSelection,
    ValuedRows,
    row_count,
)
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.rows.row_set import RowSet, without_empty_columns
from iotdb_cluster.storage.rows.time_index import TimeIndex
from iotdb_cluster.storage.tombstones import TimeRangeSet

ENTRY_BYTES = 300  # memory of a cache entry besides its arrays
# Rows whose times or bitmaps are held at once while a whole group is examined.
ROWS_PER_STEP = tunable(1 << 20, tiny_pages=7)
# A read of this share of the pages may decode all times, to index them.
INDEXED_PAGES_SHARE_MIN = tunable(1 / 4, tests=(0, 2))
JOINED_PAGES_MIN = tunable(2, tests=(1, 1_000_000))  # so many dictionary pages are decoded faster together
PLAIN_TEXT_SHARE_MAX = 1 / 64  # of a column with dictionaries, whose short pages have none
_TIMES = -1  # the column number of the timestamps

_PagePart = tuple[int, int, RowIndex]  # a page, its number of rows, and those that are wanted


@dataclass(frozen=True, slots=True)
class MultiDeviceHead:
    """The parsed head of a multi-device group: its columns and the locations of their pages.

    Page p of every column has the rows `page_starts[p]:page_starts[p + 1]`.
    """

    columns: dict[SeriesKey, int]
    page_starts: list[int]
    times: Array  # PAGE[pages]
    values: Array | Mapping[int, Array]  # the same for each column, by its number
    bitmaps: Array | Mapping[int, Array]
    text_bytes: dict[SeriesKey, Int64Array]  # of TEXT columns: the bytes before each page, and in total
    cell_counts: list[int]
    page_offsets: Int64Array  # `page_starts` as an array
    statistics: MultiDeviceStatistics | None  # None before version 4
    level: int | None = None  # the pages were encoded at this compression level or above; None before version 5


def load_head(record: layout.MultiDeviceRecord, pages: PageReader, version: int) -> tuple[MultiDeviceHead, int]:
    """Return the head of a multi-device group and its size in memory. Raises CorruptData."""
    packed = pages.read(record.offset, record.length, record.crc, "a table group")
    fields = FieldReader.of_lz4(packed, record.raw, pages.path)
    column_count, page_count = layout.MULTI_DEVICE_HEAD.unpack(fields.take(layout.MULTI_DEVICE_HEAD.size))
    names, kinds = fields.names(column_count), fields.array("u1", column_count).tolist()
    if max(kinds, default=0) > DataType.TEXT:
        raise CorruptData(f"{pages.path}: a table group has a column of the unknown type {max(kinds)}")
    keys = list(zip(names, map(DataType, kinds), strict=True))
    times = fields.array(layout.PAGE, page_count)
    values, bitmaps = fields.array(layout.PAGE, 2 * column_count * page_count).reshape(2, column_count, page_count)
    text_bytes = {key: offsets_of(fields.array("<i8", page_count)) for key in keys if key[1] is DataType.TEXT}
    page_starts = offsets_of(times["count"]).tolist()
    if page_starts[-1] != record.rows:
        raise CorruptData(f"{pages.path}: a table group of {record.rows} rows has pages of {page_starts[-1]}")
    columns = {key: number for number, key in enumerate(keys)}
    statistics = MultiDeviceStatistics.read(fields, keys, page_count) if version >= layout.STATISTICS_VERSION else None
    level = next(iter(fields.rest()), None)
    cells = values["count"].sum(axis=1).tolist()
    head = MultiDeviceHead(
        columns, page_starts, times, values, bitmaps, text_bytes, cells, np.array(page_starts), statistics, level
    )
    return head, record.raw + 500 * column_count + 48 * page_count + 1000


def cached_head(pages: PageReader, number: int, record: layout.MultiDeviceRecord, version: int) -> MultiDeviceHead:
    return pages.cache.get((pages.path, "table", number), lambda: load_head(record, pages, version))


class MultiDeviceGroup(GroupDevices):
    """The rows of many devices in a chunk file, sorted by device and time.

    Implements `DeviceSetRows`. Each read has its own instances.
    """

    counters: ScanCounters | None = None
    _cached = True
    _last_pages: dict[int, tuple[int, Column | None]] | None = None  # by column

    def __init__(
        self, pages: PageReader, number: int, record: layout.MultiDeviceRecord, directory: DeviceDirectory, version: int
    ) -> None:
        super().__init__(directory.names, directory.index.groups[number], directory)
        self.pages = pages
        self.number = number
        self.first_time, self.last_time = record.first_time, record.last_time
        self.head = cached_head(pages, number, record, version)

    @contextmanager
    def sequential(self, *, cached: bool, single_read: bool = False) -> Iterator[None]:
        """Keep each column's last page within the `with` block, so a scan in row order decodes every page once.

        `cached` enables the page cache. A `single_read` keeps no pages, so it may decode just a part of them.
        """
        before = self._last_pages, self._cached
        self._last_pages, self._cached = None if single_read else {}, cached
        try:
            yield
        finally:
            self._last_pages, self._cached = before

    @property
    def keys(self) -> Collection[SeriesKey]:
        return self.head.columns.keys()

    def cell_count(self, key: SeriesKey) -> int:
        return self.head.cell_counts[self.head.columns[key]]

    def text_bytes(self, wanted: Sequence[SeriesKey], rows: Int64Array) -> Int64Array | None:
        totals = [self.head.text_bytes[key] for key in wanted if key[1] is DataType.TEXT and key in self.keys]
        return np.interp(rows, self.head.page_starts, np.sum(totals, axis=0)).astype(np.int64) if totals else None

    def has_dictionaries(self, key: SeriesKey) -> bool:
        """Return whether a column has strings, nearly all of which are in DICTIONARY pages."""
        if (totals := self.head.text_bytes.get(key)) is None:
            return False
        is_plain = self.head.values[self.head.columns[key]]["codec"] != Codec.DICTIONARY
        return bool(np.diff(totals)[is_plain].sum() <= PLAIN_TEXT_SHARE_MAX * totals[-1])

    def held_cells(self, wanted: Sequence[SeriesKey], rows: Int64Array) -> Int64Array:
        head = self.head
        numbers = [head.columns[key] for key in wanted if key in head.columns]
        values = np.asarray(head.values)["count"][numbers]
        by_page = np.minimum(SPARSE_VALUE_CELLS * values.astype(np.int64), np.diff(head.page_offsets)).sum(axis=0)
        return np.interp(rows, head.page_offsets, offsets_of(by_page)).astype(np.int64)

    def times(self, rows: RowSelection) -> Int64Array:
        column = self._read(DataType.INT64, _TIMES, *self._plan(rows))
        if column is None:
            raise CorruptData(f"{self.pages.path}: table group {self.number} has rows without timestamps")
        return np.asarray(column.values)

    def column(self, key: SeriesKey, rows: RowSelection) -> Column | None:
        return self.columns([key], rows)[0]

    def columns(self, keys: Sequence[SeriesKey], rows: RowSelection) -> list[Column | None]:
        numbers, plan = self.head.columns, self._plan(rows)
        return [self._read(key[1], numbers[key], *plan) if key in numbers else None for key in keys]

    def _read(self, kind: DataType, number: int, plan: list[_PagePart], restore: Int64Array | None) -> Column | None:
        if len(plan) == 1:
            interruption_point()
            ((page, size, part),) = plan
            if isinstance(part, slice) and restore is None and self._cached and self._last_pages is None:
                record = page_record(self.head.times if number == _TIMES else self.head.values[number], page)
                if 2 * (part.stop - part.start) < record.cells == size and kind.is_numeric:
                    self._count_pages(number)
                    return Column(kind, self.pages.numbers(kind, record, part))
            cells = self.page_cells(kind, number, page, size)
            is_small = isinstance(part, slice) and 4 * row_count(part) < size
            if isinstance(part, slice) and is_small and not isinstance(cells, SparseColumn):
                # A view would keep the whole page in memory.
                part = np.arange(part.start, part.stop)
            column = None if cells is None else cells[part]
        elif kind.is_numeric and not self._is_sparse(number):
            column = self._read_numbers(kind, number, plan)
        else:
            column = concat_optional(self._read_pieces(kind, number, plan))
        return column if column is None or restore is None else column[restore]

    def _read_pieces(self, kind: DataType, number: int, plan: list[_PagePart]) -> list[tuple[int, Column | None]]:
        """Read parts of several pages, and return the row count and the cells of consecutive pieces."""

        def read_part(page: int, size: int, part: RowIndex) -> tuple[int, Column | None]:
            interruption_point()
            cells = self.page_cells(kind, number, page, size)
            return row_count(part), None if cells is None else cells[part]

        # The first and the last page may be shared with the neighboring reads.
        if kind is DataType.TEXT and (inner := self._read_dictionary_pages(number, plan[1:-1])) is not None:
            return [read_part(*plan[0]), (len(inner), inner), read_part(*plan[-1])]
        return list(starmap(read_part, plan))

    def _read_dictionary_pages(self, number: int, plan: list[_PagePart]) -> Column | None:
        """Decode whole DICTIONARY pages together, unless the plan has others or they should be cached."""
        if len(plan) < JOINED_PAGES_MIN or self._cached or self._is_sparse(number):
            return None
        records = self.head.values[number][[page for page, _, _ in plan]]
        rows = sum([size for _, size, _ in plan])
        wanted_rows = sum([part.stop - part.start for _, _, part in plan if isinstance(part, slice)])
        if wanted_rows < rows or (records["codec"] != Codec.DICTIONARY).any():
            return None
        interruption_point()
        self._count_pages(number, len(plan))
        strings = self.pages.strings(records)
        if len(strings) == rows:
            return Column(DataType.TEXT, strings)
        valid = self._read_presence(number, plan)
        return Column(DataType.TEXT, spread(strings, valid, rows), valid)

    def _is_sparse(self, number: int) -> bool:
        return number != _TIMES and is_sparse(self.head.cell_counts[number], self.head.page_starts[-1])

    def _read_numbers(self, kind: DataType, number: int, plan: list[_PagePart]) -> Column:
        """Read parts of several pages into one array."""
        if self._cached and (column := self._read_cached(kind, number, plan)) is not None:
            return column
        counts = [row_count(part) for _, _, part in plan]
        values, valid, end = np.empty(sum(counts), kind.dtype), None, 0
        for (page, size, part), count in zip(plan, counts, strict=True):
            interruption_point()
            begin, end = end, end + count
            is_kept = self._cached or (count < size and self._last_pages is not None)
            if not is_kept and isinstance(part, slice) and (record := self._records(number, page)[0]).cells == size:
                self._count_pages(number)
                self.pages.numbers_into(record, part, values[begin:end])
                continue
            cells = (self.page_cells(kind, number, page, size) or Column.nulls(kind, size)).dense()
            if isinstance(part, slice):
                values[begin:end] = cells.values[part]
            else:
                np.asarray(cells.values).take(part, out=values[begin:end], mode="clip")  # "raise" would copy twice
            if cells.valid is not None:
                valid = np.ones(len(values), np.bool_) if valid is None else valid
                valid[begin:end] = cells.valid[part]
        return Column(kind, values, valid)

    def _read_cached(self, kind: DataType, number: int, plan: list[_PagePart]) -> Column | None:
        """Gather parts of several numeric pages from the page cache, or return None unless all are cached."""
        offsets = (self.head.times if number == _TIMES else self.head.values[number])["offset"].tolist()
        path = self.pages.path
        pages = self.pages.cache.pages.get_all([(path, offsets[page]) for page, _, _ in plan])
        if pages is None:
            return None
        interruption_point()
        recent = self._last_pages
        is_continued = recent is not None and number in recent and recent[number][0] == plan[0][0]
        self._count_pages(number, len(plan) - is_continued)
        if recent is not None:
            recent[number] = plan[-1][0], pages[-1]
        if SparseColumn in map(type, pages):
            pages = [cells.dense() for cells in pages]
        values = concat_values([cells.values[part] for cells, (_, _, part) in zip(pages, plan, strict=True)])
        if number == _TIMES or self.head.cell_counts[number] == self.head.page_starts[-1]:
            return Column(kind, values)
        masks = [cells.mask()[part] for cells, (_, _, part) in zip(pages, plan, strict=True)]
        return Column(kind, values, np.concatenate(masks))

    def _records(self, number: int, page: int) -> tuple[PageRecord, PageRecord]:
        if number == _TIMES:
            return page_record(self.head.times, page), NO_BITMAP
        return page_record(self.head.values[number], page), page_record(self.head.bitmaps[number], page)

    def _count_pages(self, number: int, count: int = 1) -> None:
        if self.counters is None:
            return
        if number == _TIMES:
            self.counters.time_pages_read += count
        else:
            self.counters.pages_read += count

    def page_cells(self, kind: DataType, number: int, page: int, size: int) -> Column | None:
        """Return one page, which has `size` rows, of the column with this number."""
        recent = self._last_pages
        if recent is not None and number in recent and recent[number][0] == page:
            return recent[number][1]
        self._count_pages(number)
        cells = self.pages.cells(kind, *self._records(number, page), size, cached=self._cached)
        if recent is not None:
            recent[number] = page, cells
        return cells

    def presence(self, key: SeriesKey, rows: RowSelection) -> BoolArray | None:
        number = self.head.columns[key]
        if self.head.cell_counts[number] == self.head.page_starts[-1]:
            return None
        plan, restore = self._plan(rows)
        valid = self._read_presence(number, plan)
        return valid if restore is None else valid[restore]

    def _read_presence(self, number: int, plan: list[_PagePart]) -> BoolArray:
        pieces = []
        for page, size, part in plan:
            interruption_point()
            valid = self.pages.presence(*self._records(number, page), size)
            pieces.append((np.ones(size, np.bool_) if valid is None else valid)[part])
        return np.concatenate(pieces)

    def valued_rows_near(self, key: SeriesKey, rows: Int64Array) -> ValuedRows:
        offsets = self.head.page_offsets
        pages = offsets.searchsorted(rows, "right") - 1
        valued = self._valued_rows(key, np.bincount(pages).nonzero()[0].tolist())
        return ValuedRows(valued, offsets[pages], offsets[pages + 1])

    def valued_rows_in(self, key: SeriesKey, rows: slice) -> Array:
        starts = self.head.page_starts
        valued = self._valued_rows(
            key, range(bisect_right(starts, rows.start) - 1, bisect_right(starts, rows.stop - 1))
        )
        return valued[slice(*valued.searchsorted((rows.start, rows.stop)).tolist())]

    def _valued_rows(self, key: SeriesKey, pages: Sequence[int]) -> Array:
        number, starts = self.head.columns[key], self.head.page_starts
        valued = [
            self.pages.valued_rows(*self._records(number, page), starts[page + 1] - starts[page]) + starts[page]
            for page in interruptible(pages)
        ]
        return valued[0] if len(valued) == 1 else np.concatenate(valued)

    def sequences(self, rows: RowSelection) -> None:
        del rows

    def cached_index(self, key: Hashable) -> Any:
        return self.pages.cache.find((self.pages.path, "index", self.number, key))

    def cache_index(self, key: Hashable, index: object, size: int) -> None:
        self.pages.cache.put([((self.pages.path, "index", self.number, key), index)], size)

    def _is_worth_indexing(self, indexes: Int64Array) -> bool:
        pages = self.pages_with(indexes)
        return bool(np.count_nonzero(pages) >= INDEXED_PAGES_SHARE_MIN * len(pages))

    def page_offsets(self) -> Int64Array:
        return self.head.page_offsets

    def rows_around(self, indexes: Int64Array, low: int, high: int) -> tuple[Int64Array, Int64Array]:
        begins, ends = self.row_bounds(indexes)
        if (statistics := self.head.statistics) is None:
            return begins, ends
        # A device's times ascend, so a page outside the range also rules out the device's rows beyond that page.
        offsets = self.head.page_offsets
        if low > self.first_time and len(early := (statistics.time_bounds[1] < low).nonzero()[0]):
            limits = np.concatenate(([0], offsets[early + 1]))[offsets[early].searchsorted(ends)]
            begins = np.minimum(np.maximum(begins, limits), ends)
        if high < self.last_time and len(late := (statistics.time_bounds[0] > high).nonzero()[0]):
            limits = np.concatenate((offsets[late], offsets[-1:]))[offsets[late + 1].searchsorted(begins, "right")]
            ends = np.maximum(np.minimum(ends, limits), begins)
        return begins, ends

    def count_rows_around(self, device: str, low: int, high: int) -> int:
        """Return a bound on the rows that one of the group's devices has in a time range, without decoding any."""
        rows = self.rows_of(device)
        starts = self.head.page_starts
        first, stop = bisect_right(starts, rows.start) - 1, bisect_right(starts, rows.stop - 1)
        if self.head.statistics is None or stop - first <= 2:
            return row_count(rows)
        earliest, latest = self.head.statistics.time_bounds[:, first + 1 : stop - 1]  # of the pages that it fills
        begin = starts[first + 1 + early] if (early := int(latest.searchsorted(low))) else rows.start
        reached = int(earliest.searchsorted(high, "right"))
        return max(0, int((starts[first + 1 + reached] if reached < len(earliest) else rows.stop) - begin))

    def time_index(self, indexes: Int64Array) -> TimeIndex | None:
        if self.head.statistics is not None and self.device_count <= len(self.head.times):
            return None  # the time bounds of the pages serve as well
        index: TimeIndex | None = self.cached_index("times")
        if index is None and self._is_worth_indexing(indexes):
            pages = (self.times(slice(*rows)) for rows in pairwise(self.head.page_starts))
            index = TimeIndex(self.starts, self.first_time, self.last_time, pages)
            self.cache_index("times", index, index.nbytes + self.starts.nbytes + ENTRY_BYTES)
        return index

    @cached_property
    def summaries(self) -> Summaries | None:
        """The aggregation states of the group's segments, if the file has them."""
        head = self.head
        if head.statistics is not None and len(head.statistics.summaries):
            return ArraySummaries(self.pages, head.statistics.summaries, head.columns, head.page_starts[-1])
        if head.statistics is not None and len(head.statistics.totals):
            return device_totals(self.pages, head.statistics.totals, head.columns, self.starts)
        return None

    def spans(self, indexes: Int64Array) -> tuple[Int64Array, Int64Array]:
        if self.device_count == 1 or not len(indexes):
            return np.full(len(indexes), self.first_time), np.full(len(indexes), self.last_time)
        key = self.pages.path, "spans", self.number
        if not (self.summaries is not None or self.pages.cache.find(key) or self._is_worth_indexing(indexes)):
            # The ranges of successive files overlap, so the group's own would make these devices seem to need a merge.
            return self._end_times(*self.row_bounds(indexes))

        def load() -> tuple[tuple[Int64Array, Int64Array], int]:
            size = 16 * self.device_count + ENTRY_BYTES
            if self.summaries is None:
                return self._end_times(self.starts[:-1], self.starts[1:]), size
            segments = self.summaries.segments
            bounds = segments.offsets.searchsorted(self.starts)
            return (segments.firsts[bounds[:-1]], segments.lasts[bounds[1:] - 1]), size

        firsts, lasts = self.pages.cache.get(key, load)
        return firsts[indexes], lasts[indexes]

    def _end_times(self, begins: Int64Array, ends: Int64Array) -> tuple[Int64Array, Int64Array]:
        """Return the first and the last time of disjoint, non-empty ranges of rows, decoding each page once."""
        counts = np.minimum(ends - begins, 2)  # a row must not be requested twice
        offsets = offsets_of(counts)
        rows = begins.repeat(counts)
        rows[offsets[1:] - 1] = ends - 1
        times = self.times(rows)
        return times[offsets[:-1]], times[offsets[1:] - 1]

    def steps(self) -> list[slice]:
        """Divide all rows into ranges of bounded size."""
        rows = self.head.page_starts[-1]
        return [slice(begin, min(rows, begin + ROWS_PER_STEP)) for begin in range(0, rows, ROWS_PER_STEP)]

    def cell_counts(self, key: SeriesKey) -> Array:
        """Return each device's number of non-null values in a column, reading only the null bitmaps."""
        if self.device_count == 1:
            return np.array([self.cell_count(key)])

        def load() -> tuple[Array, int]:
            before = np.zeros(len(self.starts), np.int64)  # the values before each device's rows, and in total
            for rows in self.steps():
                if self._is_sparse(self.head.columns[key]):
                    before += self.valued_rows_in(key, rows).searchsorted(self.starts)
                    continue
                valid = self.presence(key, rows)
                filled = np.arange(row_count(rows)) if valid is None else np.flatnonzero(valid)
                before += filled.searchsorted(self.starts - rows.start)
            counts = np.diff(before)
            counts = counts.astype(np.min_scalar_type(-int(counts.max()) - 1))
            return counts, counts.nbytes + ENTRY_BYTES

        return self.pages.cache.get((self.pages.path, "counts", self.number, key), load)

    def pages_with(self, indexes: Int64Array) -> BoolArray:
        """Return which pages have rows of the devices `devices[indexes]`."""
        offsets = self.head.page_offsets
        if len(indexes) == self.device_count:
            return np.ones(len(offsets) - 1, np.bool_)
        begins, ends = self.row_bounds(np.sort(indexes))
        return begins.searchsorted(offsets[1:]) > ends.searchsorted(offsets[:-1], "right")

    def _plan(self, rows: RowSelection) -> tuple[list[_PagePart], Int64Array | None]:
        """Map row numbers to the pages that store them.

        Returns (page, its size, its selected rows) in file order, and the permutation that restores the order of
        `rows`, or None if they are sorted.
        """
        if isinstance(rows, RowRanges):
            return self._pages_of_ranges(rows), None
        if isinstance(rows, slice) or bool((rows[1:] >= rows[:-1]).all()):
            return self._pages_of(rows), None
        order = np.argsort(rows, kind="stable")
        restore = np.empty_like(order)
        restore[order] = np.arange(len(order))
        return self._pages_of(rows[order]), restore

    def _pages_of_ranges(self, rows: RowRanges) -> list[_PagePart]:
        ranges = map(slice, rows.begins.tolist(), (rows.begins + rows.counts).tolist())
        plan: list[_PagePart] = []
        for (page, size), members in groupby(chain.from_iterable(map(self._pages_of, ranges)), itemgetter(0, 1)):
            parts = [part for _, _, part in members]
            if len(parts) > 1:  # each item of a plan decodes its page
                parts = [np.concatenate(list(map(np.arange(size).__getitem__, parts)))]
            plan.append((page, size, parts[0]))
        return plan

    def _pages_of(self, rows: RowIndex) -> list[_PagePart]:
        starts = self.head.page_starts
        if isinstance(rows, slice):
            first, last = bisect_right(starts, rows.start) - 1, bisect_right(starts, rows.stop - 1)
            return [
                (page, end - begin, slice(max(rows.start - begin, 0), min(rows.stop, end) - begin))
                for page, (begin, end) in enumerate(pairwise(starts[first : last + 1]), first)
            ]
        cuts = rows.searchsorted(self.head.page_offsets)
        (pages,) = (cuts[1:] > cuts[:-1]).nonzero()
        begins, ends, offsets = cuts[pages], cuts[1:][pages], self.head.page_offsets[pages]
        bounds = pages, begins, ends, rows[begins] - offsets, rows[ends - 1] - offsets + 1
        return [
            (
                page,
                starts[page + 1] - starts[page],
                slice(low, high) if high - low == end - begin else rows[begin:end] - starts[page],
            )
            for page, begin, end, low, high in zip(*(numbers.tolist() for numbers in bounds), strict=True)
        ]


class DeviceSource:
    """Reads one device's rows from a multi-device group page by page. `hidden[i]` are column i's deleted times."""

    def __init__(
        self,
        group: MultiDeviceGroup,
        rows: slice,
        wanted: Sequence[SeriesKey],
        hidden: Sequence[TimeRangeSet],
        span: tuple[int, int],
    ) -> None:
        self._low, self._high = span
        self._group = group
        self._wanted = wanted
        self._hidden = hidden
        starts = group.head.page_starts
        first_page = bisect_right(starts, rows.start) - 1
        inner = starts[first_page + 1 : bisect_right(starts, rows.stop - 1)]
        self._bounds = [rows.start, *inner, rows.stop]
        statistics = group.head.statistics
        self._times: dict[int, Int64Array] = {}
        if statistics is not None and len(inner) >= 2:
            self.firsts, self.lasts = statistics.time_bounds[:, first_page : first_page + len(inner) + 1].copy()
            # The bounds of the first and the last page may be those of other devices.
            self.lasts[0] = min(self.lasts.item(0), self.firsts.item(1) - 1)
            self.firsts[-1] = max(self.firsts.item(-1), self.lasts.item(-2) + 1)
            return
        self._times = {page: group.times(self._rows_of(page)) for page in range(len(inner) + 1)}
        if inner:
            self.firsts, self.lasts = np.array([(times[0], times[-1]) for times in self._times.values()]).T
        else:
            self.firsts, self.lasts = self._times[0][:1], self._times[0][-1:]

    @classmethod
    def of(
        cls,
        group: MultiDeviceGroup,
        device: str,
        wanted: Sequence[SeriesKey],
        hidden: Sequence[TimeRangeSet],
        low: int,
        high: int,
    ) -> DeviceSource | None:
        """Create a source for a device's rows in a time range. Return None if it cannot have any."""
        if group.head.columns.keys().isdisjoint(wanted):
            return None
        source = cls(group, group.rows_of(device), wanted, hidden, (low, high))
        return source if source.firsts.item(0) <= high and source.lasts.item(-1) >= low else None

    def _rows_of(self, page: int) -> slice:
        return slice(*self._bounds[page : page + 2])

    def load(self, page: int) -> RowSet:
        span = self.firsts.item(page), self.lasts.item(page)
        if all(hidden and hidden.contains(*span) for hidden in self._hidden):
            return RowSet(self.firsts[:0], [None] * len(self._wanted))
        rows = self._rows_of(page)
        times = self._times[page] if page in self._times else self._group.times(rows)
        begin = int(times.searchsorted(self._low, "left"))
        end = int(times.searchsorted(self._high, "right"))
        if begin >= end:
            return RowSet(times[:0], [None] * len(self._wanted))
        times = times[begin:end]
        rows = slice(rows.start + begin, rows.start + end)
        columns = [
            hidden.null_out(column, times) if hidden and column is not None else column
            for column, hidden in zip(self._group.columns(self._wanted, rows), self._hidden, strict=True)
        ]
        return RowSet(times, without_empty_columns(columns))
