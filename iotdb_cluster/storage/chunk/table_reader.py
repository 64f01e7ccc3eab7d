"""Reads table groups: the rows of many devices in pages that run across devices."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from iotdb_cluster.common.columns import Array, BoolArray, Column, DataType, Int64Array, offsets_of
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.storage.chunk import layout
from iotdb_cluster.storage.chunk.grouping import SeriesKey
from iotdb_cluster.storage.chunk.index import Directory
from iotdb_cluster.storage.chunk.pages import Fields, PageReader
from iotdb_cluster.storage.device_table import RowIndex
from iotdb_cluster.storage.tables import Table, concat_optional
from iotdb_cluster.storage.tombstones import Ranges


@dataclass(frozen=True, slots=True)
class TableHead:
    """Page p of every column has the rows `page_starts[p]:page_starts[p + 1]`."""

    columns: dict[SeriesKey, int]
    page_starts: list[int]
    times: Array  # PAGE[pages]
    values: Array  # PAGE[columns, pages]
    bitmaps: Array  # PAGE[columns, pages]
    text_bytes: dict[SeriesKey, Int64Array]  # of TEXT columns: the bytes before each page, and in total
    cell_counts: list[int]


def load_head(record: layout.TableRecord, pages: PageReader) -> tuple[TableHead, int]:
    """Return the head of a table group and its size in memory. Raises CorruptData."""
    packed = pages.read(record.offset, record.length, record.crc, "a table group")
    fields = Fields.of_lz4(packed, record.raw, pages.path)
    column_count, page_count = layout.TABLE_HEAD.unpack(fields.take(layout.TABLE_HEAD.size))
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
    head = TableHead(columns, page_starts, times, values, bitmaps, text_bytes, values["count"].sum(axis=1).tolist())
    return head, record.raw + 200 * column_count + 40 * page_count + 1000


class TableGroup:
    """A `DeviceTable` in a file."""

    def __init__(self, pages: PageReader, number: int, record: layout.TableRecord, directory: Directory) -> None:
        self.pages = pages
        self.number = number
        self.names = directory.names
        self.devices, self.starts = directory.devices[number], directory.starts[number]
        self.first_time, self.last_time = record.first_time, record.last_time
        self.head: TableHead = pages.cache.get((pages.path, "table", number), lambda: load_head(record, pages))
        if self.starts.item(-1) != record.rows:
            raise CorruptData(f"{pages.path}: the devices of table group {number} do not have {record.rows} rows")

    def rows_of(self, device: str) -> slice:
        """Return the rows of one of the group's devices."""
        index = int(self.devices.searchsorted(self.names.find(device)))
        return slice(self.starts.item(index), self.starts.item(index + 1))

    @property
    def keys(self) -> Collection[SeriesKey]:
        return self.head.columns.keys()

    def cell_count(self, key: SeriesKey) -> int:
        return self.head.cell_counts[self.head.columns[key]]

    def text_bytes(self, wanted: Sequence[SeriesKey], rows: Int64Array) -> Int64Array | None:
        totals = [self.head.text_bytes[key] for key in wanted if key in self.head.text_bytes]
        return np.interp(rows, self.head.page_starts, np.sum(totals, axis=0)).astype(np.int64) if totals else None

    def times(self, rows: RowIndex) -> Int64Array:
        plan, restore = self._plan(rows)
        pieces = [self.pages.times(self.head.times.item(page), size)[part] for page, size, part in plan]
        times = pieces[0] if len(pieces) == 1 else np.concatenate(pieces)
        return times if restore is None else times[restore]

    def column(self, key: SeriesKey, rows: RowIndex) -> Column | None:
        number = self.head.columns.get(key)
        if number is None:
            return None
        plan, restore = self._plan(rows)
        pieces = []
        for page, size, part in plan:
            cells = self.page_cells(key[1], number, page, size)
            count = part.stop - part.start if isinstance(part, slice) else len(part)
            pieces.append((count, None if cells is None else cells[part]))
        column = pieces[0][1] if len(pieces) == 1 else concat_optional(pieces)
        return column if column is None or restore is None else column[restore]

    def page_cells(self, kind: DataType, number: int, page: int, size: int) -> Column | None:
        """Return one page, which has `size` rows, of the column with this number."""
        return self.pages.cells(kind, self.head.values.item(number, page), self.head.bitmaps.item(number, page), size)

    def presence(self, key: SeriesKey, rows: RowIndex) -> BoolArray | None:
        number = self.head.columns[key]
        if self.head.cell_counts[number] == self.head.page_starts[-1]:
            return None
        plan, restore = self._plan(rows)
        pieces = []
        for page, size, part in plan:
            valid = self.pages.presence(self.head.values.item(number, page), self.head.bitmaps.item(number, page), size)
            pieces.append((np.ones(size, np.bool_) if valid is None else valid)[part])
        valid = np.concatenate(pieces)
        return valid if restore is None else valid[restore]

    def sequences(self, rows: RowIndex) -> None:
        del rows

    def _plan(self, rows: RowIndex) -> tuple[Iterator[tuple[int, int, RowIndex]], Int64Array | None]:
        """Return (page, its size, its wanted rows) in file order, and the index that restores the order of `rows`."""
        if isinstance(rows, slice) or bool((rows[1:] >= rows[:-1]).all()):
            return self._pages_of(rows), None
        order = np.argsort(rows, kind="stable")
        restore = np.empty_like(order)
        restore[order] = np.arange(len(order))
        return self._pages_of(rows[order]), restore

    def _pages_of(self, rows: RowIndex) -> Iterator[tuple[int, int, RowIndex]]:
        starts, done = self.head.page_starts, 0
        row: int = rows.start if isinstance(rows, slice) else rows.item(0)
        while True:
            interruption_point()
            page = bisect_right(starts, row) - 1
            begin, end = starts[page], starts[page + 1]
            if isinstance(rows, slice):
                yield page, end - begin, slice(row - begin, min(rows.stop, end) - begin)
                if rows.stop <= end:
                    return
                row = end
            else:
                stop = int(rows.searchsorted(end))
                yield page, end - begin, rows[done:stop] - begin
                if stop == len(rows):
                    return
                done, row = stop, rows.item(stop)


class DeviceSource:
    """One device's rows in a table group as a `merge.Source`; `hidden[i]` are the deleted times of column i."""

    def __init__(
        self, table: TableGroup, rows: slice, times: Int64Array, wanted: Sequence[SeriesKey], hidden: Sequence[Ranges]
    ) -> None:
        self._table, self._first_row, self._times = table, rows.start, times
        self._wanted, self._hidden = wanted, hidden
        starts = table.head.page_starts
        inner = starts[bisect_right(starts, rows.start) : bisect_right(starts, rows.stop - 1)]
        self._bounds = [0, *(start - rows.start for start in inner), len(times)]
        self.firsts = times[self._bounds[:-1]] if inner else times[:1]
        self.lasts = times[np.array(self._bounds[1:]) - 1] if inner else times[-1:]

    @classmethod
    def of(
        cls, table: TableGroup, device: str, wanted: Sequence[SeriesKey], hidden: Sequence[Ranges], low: int, high: int
    ) -> DeviceSource | None:
        """Return None if the group has none of the columns, or the device has no row in the time range."""
        if table.head.columns.keys().isdisjoint(wanted):
            return None
        rows = table.rows_of(device)
        times = table.times(rows)
        begin, end = int(times.searchsorted(low, "left")), int(times.searchsorted(high, "right"))
        if begin >= end:
            return None
        return cls(table, slice(rows.start + begin, rows.start + end), times[begin:end].copy(), wanted, hidden)

    def load(self, page: int) -> Table:
        begin, end = self._bounds[page : page + 2]
        times, head, first = self._times[begin:end], self._table.head, self._first_row + begin
        page = bisect_right(head.page_starts, first) - 1
        size, first = head.page_starts[page + 1] - head.page_starts[page], first - head.page_starts[page]
        # A few rows are copied, because a view would keep the whole page in memory for each device of a scan.
        rows = np.arange(first, first + len(times)) if 4 * len(times) < size else slice(first, first + len(times))
        columns: list[Column | None] = []
        for key, hidden in zip(self._wanted, self._hidden, strict=True):
            number = head.columns.get(key)
            cells = None if number is None else self._table.page_cells(key[1], number, page, size)
            columns.append(None if cells is None else hidden.without(cells[rows], times) if hidden else cells[rows])
        return Table(times, columns)
