"""Writes multi-device groups: the rows of many devices in pages that run across devices."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import lz4.block
import numpy as np
from crc32c import crc32c

from iotdb_cluster.common.columns import Array, Column, Int64Array, TextColumn, native
from iotdb_cluster.common.errors import InvariantViolation
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.sparse_columns import SparseColumn
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage.chunk import layout
from iotdb_cluster.storage.chunk.multi_device_reader import MultiDeviceHead
from iotdb_cluster.storage.chunk.multi_device_statistics import StatisticsWriter
from iotdb_cluster.storage.chunk.page_copies import copy_pages
from iotdb_cluster.storage.chunk.page_filters import TextPages
from iotdb_cluster.storage.chunk.pages import PageRecord
from iotdb_cluster.storage.chunk.stored_devices import StoredDevices
from iotdb_cluster.storage.codecs.ids import CODEC_VERSION, Codec
from iotdb_cluster.storage.codecs.numbers import EncodingHints, encode_lines
from iotdb_cluster.storage.codecs.pages import PageEncoder, encode_bits, encode_marks
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.rows.row_set import RowSet, concat_row_sets

# A head is read as a whole, so a group ends with the device that reaches one of these limits, or at twice the limit.
GROUP_ROWS_MAX = tunable(1 << 22, tiny_pages=20)
GROUP_PAGES_MAX = 1 << 15  # of all columns
COPIED_FULLNESS_MAX = 1.5  # copied devices may exceed these limits by this factor, so that groups stay as they were
KEPT_FULLNESS_MIN = 0.5  # an untouched group of this size stays a group, so that its summaries need no decoding
LONG_PAGE_SECONDS_MAX = 12 * 3_600
LONG_PAGE_COLUMN_BYTES = tunable(64 << 10, tiny_pages=50)  # a long page of many columns may have this much for each
LONG_PAGE_BYTES_MAX = 32 << 20
PAGE_BYTES_MAX = tunable(4 << 20, tiny_pages=200)  # a page of all columns ends early at this size in memory
# The pages of a wide and sparse group have more rows, so that each column has enough values to compress.
SPARSE_PAGE_VALUES = tunable(1_024, sparse=3)
SPARSE_PAGE_ROWS_MAX = 1 << 17
SPARSE_PAGE_BYTES_MAX = tunable(32 << 20, sparse=600)
SMALL_BITMAP_SHARE = 0.1  # a bitmap below this share of its values' size is not worth a slower codec
NO_PAGE = PageRecord(0, 0, 0, 0, 0, CODEC_VERSION, 0)

DeviceSlice = tuple[Int64Array, Int64Array, RowSet] | StoredDevices  # devices, their row counts, and the rows


class LongPages(NamedTuple):
    """The limits up to which a page grows beyond the usual size, as long as its times ascend.

    Long pages are smaller and faster to scan. They cover a short time, so few of their rows are decoded in vain.
    """

    rows_max: int
    duration_max: int


class MultiDeviceWriter:
    """Writes one multi-device group. `write` appends bytes to the file and returns their offset."""

    def __init__(
        self,
        write: Callable[[bytes], int],
        keys: Sequence[SeriesKey],
        level: int,
        hints: EncodingHints,
        statistics: StatisticsWriter,
        density: float,
        text_pages: TextPages,
        long_pages: LongPages,
    ) -> None:
        self._statistics = statistics
        self._text_pages = text_pages
        self._long_pages = long_pages
        self._page_rows_max = layout.MULTI_DEVICE_PAGE_ROWS
        self._page_bytes_max = PAGE_BYTES_MAX
        if density < 1:
            self._page_rows_max = max(self._page_rows_max, min(int(SPARSE_PAGE_VALUES / density), SPARSE_PAGE_ROWS_MAX))
            self._page_bytes_max = SPARSE_PAGE_BYTES_MAX
        self._page_bytes = 0
        self._page_bitmaps: dict[bytes, PageRecord] = {}  # of the current page's sparse columns, by their row numbers
        self.rows = 0
        self._is_closed = False  # it is the copy of a whole group, and takes no more rows
        self._write = write
        self._keys = keys
        self._level = level
        self._head_end = bytes([level])
        self._time_encoder = PageEncoder(DataType.INT64, level)
        self._encoders = [PageEncoder(kind, level, hints, name, fast=True, byte_codes=True) for name, kind in keys]
        self._devices: list[Int64Array] = []
        self._counts: list[Int64Array] = []
        self._bounds: list[int] = []
        self._pending: list[RowSet] = []
        self._pending_rows = self._pending_bytes = 0
        self._times: list[tuple[int, ...]] = []
        self._values: list[list[tuple[int, ...]]] = [[] for _ in keys]
        self._bitmaps: list[list[tuple[int, ...]]] = [[] for _ in keys]
        self._text_bytes: list[list[int]] = [[] for _ in keys]

    def append(self, devices: Int64Array, counts: Int64Array, rows: RowSet) -> None:
        """Append `counts[i]` rows for each `devices[i]`. The first device may be the last of the previous call."""
        continues = self.rows > 0 and self.continues(int(devices[0]))
        if self._statistics.summaries is not None:
            self._statistics.summaries.add(counts, rows)
        if continues:
            self._counts[-1][-1] += counts[0]
            devices, counts = devices[1:], counts[1:]
        if len(devices):
            self._devices.append(devices)
            self._counts.append(counts.copy())
        self._add_rows(rows)

    def _add_rows(self, rows: RowSet) -> None:
        self.rows += len(rows)
        self._bounds += [int(rows.times.min()), int(rows.times.max())]
        self._pending.append(rows)
        self._pending_rows += len(rows)
        self._pending_bytes += rows.nbytes
        if self._pending_rows >= self._page_rows_max or self._pending_bytes >= self._page_bytes_max:
            self._write_pages(final=False)

    def copy(self, stored: StoredDevices) -> Iterator[None]:
        """Append devices of a stored group by copying their encoded pages, and yield after each step.

        Only the pages that also have rows of other devices are decoded.
        """
        head = stored.group.head
        if head.statistics is None:
            raise InvariantViolation("pages without statistics are copied")

        # Encoded summaries describe a whole group. They can be kept as they are only if no other rows
        # precede or follow.
        is_whole_group = not self.rows and stored.rows == slice(0, stored.group.row_count)
        self._is_closed = is_whole_group and self._fullness(stored) >= KEPT_FULLNESS_MIN
        if self._statistics.summaries is not None:
            if stored.group.summaries is None:
                raise InvariantViolation("pages without summaries are copied into a group that has them")
            if self._is_closed:
                self._statistics.keep_summaries(stored.group.pages, head.statistics, head.columns)
            else:
                self._statistics.summaries.copy(stored.group.summaries, head.columns, stored.rows)
        self._devices.append(stored.devices)
        self._counts.append(stored.counts)

        # The pages at both ends may include rows of other devices, which must not be copied with them.
        pages = stored.whole_pages
        begin, end = head.page_starts[pages.start], head.page_starts[pages.stop]
        if stored.rows.start < begin:
            self._add_rows(stored.decode(self._keys, slice(stored.rows.start, begin)))

        # A row's position determines its device, so all buffered rows must be written before the copied pages.
        if self._pending:
            self._write_pages(final=True)
        for step, records in stored.page_steps():
            self._add_copies(head, step, copy_pages(stored.group.pages, records, self._write))
            self._statistics.copy_bounds(head.statistics, step)
            self._bounds += head.statistics.time_bounds[:, step].ravel().tolist()
            yield
        self.rows += end - begin

        if end < stored.rows.stop:
            self._add_rows(stored.decode(self._keys, slice(end, stored.rows.stop)))

    def _add_copies(self, head: MultiDeviceHead, pages: slice, records: Array) -> None:
        """List copied pages. `records` has a row for the times, then for each column's values, then for its bitmaps."""
        count = pages.stop - pages.start

        def listed(row: int | None) -> list[tuple[int, ...]]:
            return [NO_PAGE] * count if row is None or is_empty[row] else records[row].tolist()

        is_empty = np.asarray(~records["length"].any(axis=1))
        self._times += listed(0)
        for number, key in enumerate(self._keys):
            column = head.columns.get(key)
            sizes = head.text_bytes.get(key)
            self._values[number] += listed(None if column is None else 1 + column)
            self._bitmaps[number] += listed(None if column is None else 1 + len(head.columns) + column)
            self._text_bytes[number] += [0] * count if sizes is None else np.diff(sizes)[pages].tolist()

    def continues(self, device: int) -> bool:
        """Return whether the last appended row belongs to this device."""
        return bool(self._devices[-1][-1] == device)

    def ends_before(self, following: DeviceSlice) -> bool:
        """Return whether the group is so large that the following rows belong into a new one."""
        if self._is_closed:
            return True
        if isinstance(following, StoredDevices):
            return self._fullness(following) > COPIED_FULLNESS_MAX
        return self._fullness() >= (2 if self.continues(int(following[0][0])) else 1)

    def _fullness(self, added: StoredDevices | None = None) -> float:
        """Return the size of the group, with any added devices, as a share of its limits."""
        rows = self.rows + (0 if added is None else added.rows.stop - added.rows.start)
        pages = len(self._times) + (0 if added is None else len(added.whole_pages))
        return max(rows / GROUP_ROWS_MAX, pages * len(self._keys) / GROUP_PAGES_MAX)

    def _page_end(self, times: Int64Array, row_ends: Int64Array, begin: int) -> int:
        """Return the row before which a page ends. It is beyond the given rows if the page has room for more."""
        before = row_ends.item(begin - 1) if begin else 0

        def end_at(rows_max: int, bytes_max: int) -> int:
            return min(begin + rows_max, int(row_ends.searchsorted(before + bytes_max)) + 1)

        end = end_at(self._page_rows_max, self._page_bytes_max)
        latest = times.item(begin) + self._long_pages.duration_max
        if end > len(times) or times.item(end - 1) > latest:
            return end
        bytes_max = max(self._page_bytes_max, min(LONG_PAGE_COLUMN_BYTES * len(self._keys), LONG_PAGE_BYTES_MAX))
        long_end = end_at(self._long_pages.rows_max, bytes_max)
        page = times[begin:long_end]
        is_beyond = (page[1:] <= page[:-1]) | (page[1:] > min(latest, INT64_MAX))
        return max(end, begin + 1 + int(is_beyond.argmax()) if is_beyond.any() else long_end)

    def _write_pages(self, *, final: bool) -> None:
        rows, begin = concat_row_sets(self._pending), 0
        ends = _row_ends(rows)
        while begin < len(rows):
            end = self._page_end(rows.times, ends, begin)
            if end > len(rows) and not final:
                break
            self._write_page(rows[begin:end])
            begin = end
        self._pending = [rows[begin:]] if begin < len(rows) else []
        self._pending_rows, self._pending_bytes = sum(map(len, self._pending)), sum(t.nbytes for t in self._pending)

    def _write_page(self, rows: RowSet) -> None:
        times = np.ascontiguousarray(rows.times)
        bytes_before = self._page_bytes
        self._statistics.add_time_page(times)
        lines = encode_lines(times, self._level)
        self._times.append(self._write_encoded(len(rows), *(lines or self._time_encoder.encode(times))))
        self._page_bitmaps.clear()
        for number, column in enumerate(rows.columns):
            values, bitmap, size = self._write_column_page(number, column)
            if values is not None:
                self._values[number].append(values)
            self._bitmaps[number].append(bitmap)
            self._text_bytes[number].append(size)
        self._page_bytes += self._text_pages.write(self._page_bytes - bytes_before)

    def _write_column_page(self, number: int, column: Column | None) -> tuple[PageRecord | None, PageRecord, int]:
        """Write a page of one column; return the records of its values and its bitmap, and its size in memory.

        Strings are left to `TextPages`, which adds their record.
        """
        if column is None:
            return NO_PAGE, NO_PAGE, 0
        _, values = column.present()
        if not len(values):
            return NO_PAGE, NO_PAGE, 0
        codec, data = self._encoders[number].encode(native(values))
        bitmap = NO_PAGE if len(values) == len(column) else self._write_bitmap(column, len(values), len(data))
        if column.type.is_numeric:
            self._statistics.add_value_page(number, np.asarray(values))
        if isinstance(values, TextColumn):
            self._text_pages.add(values, (codec, data), self._values[number])
            return None, bitmap, values.nbytes
        return self._write_encoded(len(values), codec, data), bitmap, values.nbytes

    def _write_bitmap(self, column: Column, count: int, values_bytes: int) -> PageRecord:
        """Write which rows of a page have a value. Sparse columns with the same rows, as in a message, share it."""
        rows = column.rows.astype(np.int32).tobytes() if isinstance(column, SparseColumn) else b""
        if (record := self._page_bitmaps.get(rows)) is None:
            small_bytes = int(SMALL_BITMAP_SHARE * values_bytes)
            if isinstance(column, SparseColumn):
                encoded = encode_marks(column.rows, len(column), self._level, small_bytes)
            else:
                encoded = encode_bits(column.mask(), self._level, small_bytes)
            record = self._write_encoded(count, *encoded)
            if rows:
                self._page_bitmaps[rows] = record
        return record

    def _write_encoded(self, count: int, codec: Codec, data: bytes) -> PageRecord:
        self._page_bytes += len(data)
        return PageRecord(self._write(data), len(data), crc32c(data), count, int(codec), CODEC_VERSION, 0)

    def finish(self) -> tuple[layout.MultiDeviceRecord, Int64Array, Int64Array]:
        """Write the remaining pages and the head; return the group's record, its devices and their row counts."""
        if self._pending:
            self._write_pages(final=True)

        # Columns without any value are left out. Readers match the parts of the head by position, so each part must
        # omit the same columns. See docs/design/chunk-file.md for the layout.
        used = [number for number, pages in enumerate(self._values) if any(page != NO_PAGE for page in pages)]
        names = [self._keys[number][0].encode() for number in used]
        pages = [self._times, *(self._values[number] for number in used), *(self._bitmaps[number] for number in used)]
        sizes = [self._text_bytes[number] for number in used if self._keys[number][1] is DataType.TEXT]
        plain = b"".join(
            (
                layout.MULTI_DEVICE_HEAD.pack(len(used), len(self._times)),
                np.array([len(name) for name in names], "<u4").tobytes(),
                *names,
                bytes([self._keys[number][1] for number in used]),
                np.array(pages, layout.PAGE).tobytes(),
                np.array(sizes, "<i8").tobytes(),
                self._statistics.finish(self._write, used),
                self._head_end,
            )
        )

        packed: bytes = lz4.block.compress(plain, store_size=False)
        devices, counts = np.concatenate(self._devices), np.concatenate(self._counts)
        head = self._write(packed), len(packed), len(plain), crc32c(packed)
        return (
            layout.MultiDeviceRecord(*head, len(devices), self.rows, min(self._bounds), max(self._bounds)),
            devices,
            counts,
        )


def _row_ends(rows: RowSet) -> Int64Array:
    """Return the cumulative memory size of the rows, in bytes, at the end of each row."""
    sizes = np.full(len(rows), 8)
    row_bytes = 0
    for column in rows.columns:
        if isinstance(column, SparseColumn):
            lengths = column.cells.lengths if isinstance(column.cells, TextColumn) else 0
            sizes[column.rows] += 8 + (column.type.width or 8) + lengths
        elif column is not None:
            row_bytes += column.type.width or 8
            if isinstance(column.values, TextColumn):
                sizes += column.values.lengths
    return np.cumsum(sizes + row_bytes)
