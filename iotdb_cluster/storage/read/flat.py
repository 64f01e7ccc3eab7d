"""The flat read: a few rows of one device, as slices of the pages and memtable runs that have them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from iotdb_cluster.common.columns import Column, Int64Array
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.runtime.cancellation import Abandoned, interruption_point
from iotdb_cluster.storage.chunk.extents import page_rows
from iotdb_cluster.storage.chunk.multi_device_reader import MultiDeviceHead
from iotdb_cluster.storage.memory.memtable import merged_rows
from iotdb_cluster.storage.memory.runs import SortedRun
from iotdb_cluster.storage.read.reader import ShardReader
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.rows.row_set import RowSet, live_rows, merge_rows
from iotdb_cluster.storage.shared.parts import ShardFile, whole_file

RETRY_GROWTH = 16  # of the rows that are read from one end, if too many of them are deleted or empty


class DeviceRead(NamedTuple):
    """Selects the rows of a device with low <= time <= high that have a value in a wanted series or in the `marker`.

    If `end_rows` is not 0, only that many of the first rows are needed, or of the last ones if it is negative.
    """

    device: str
    wanted: Sequence[SeriesKey]
    marker: SeriesKey | None
    low: int
    high: int
    end_rows: int


def read_flat(reader: ShardReader, read: DeviceRead, rows_max: int) -> list[RowSet]:
    """Return the rows in non-empty pieces that ascend in time. Call it on the event loop, with a new reader.

    Raises CorruptData, and Abandoned if that needs more than `rows_max` stored rows, before it decodes their values.
    """
    count = abs(read.end_rows)
    try:
        while True:
            located = _LocatedRows(reader, read, count, rows_max)
            pieces = located.load()
            if not located.is_cut or sum(map(len, pieces)) >= abs(read.end_rows):
                return pieces
            count *= RETRY_GROWTH
    except CorruptData as error:
        reader.report_corruption(error)
        raise


class _LocatedRows:
    """Where a device's stored rows are. With a `count`, the time range is cut as soon as a source has more."""

    def __init__(self, reader: ShardReader, read: DeviceRead, count: int, rows_max: int) -> None:
        self._reader, self._read, self._count, self._rows_left = reader, read, count, rows_max
        self._low, self._high = read.low, read.high
        self._keys = read.wanted if read.marker is None else (*read.wanted, read.marker)
        self.is_cut = False
        self._runs: list[list[tuple[SortedRun, slice]]] = []  # by memtable
        self._pages: list[tuple[ShardFile, MultiDeviceHead, int, int, Int64Array]] = []  # with page and first row
        snapshot = reader.snapshot
        for memtable in snapshot.memtables:
            runs = memtable.device_runs(read.device, self._keys, snapshot.sequence)
            self._runs.append(runs)
            for run, rows in reversed(runs):
                self._admit(run.all_times[run.within(rows, self._low, self._high)])
        for file in reversed(snapshot.files):
            if file.info.first_time <= self._high and file.info.last_time >= self._low:
                self._locate_in(file)
        self._pages.reverse()

    def _admit(self, times: Int64Array) -> None:
        count = self._count
        if 0 < count <= len(times):
            self.is_cut = True
            if self._read.end_rows < 0:
                self._low = times.item(-count)
            else:
                self._high = times.item(count - 1)
        self._rows_left -= min(len(times), count or len(times))
        if self._rows_left < 0:
            raise Abandoned

    def _locate_in(self, file: ShardFile) -> None:
        whole, info = whole_file(file), file.info
        extents = whole.extents(self._read.device)
        for extent in extents if self._read.end_rows > 0 else reversed(extents):
            if extent.first_time <= self._high and extent.last_time >= self._low:
                low, high = max(self._low, info.first_time), min(self._high, info.last_time)
                if extent.first_time <= high and extent.last_time >= low:  # other shards may share the file
                    head = whole.head(extent.group)
                    if head.columns.keys().isdisjoint(self._keys):
                        continue
                    begin, times = extent.times_within(whole.pages, head, low, high)
                    self._admit(times)
                    self._pages.append((file, head, extent.page, begin, times))

    def load(self) -> list[RowSet]:
        """Read and merge the live rows."""
        low, high, read = self._low, self._high, self._read
        pieces = [self._load_page(*page) for page in self._pages]  # in the order of writing
        for runs in self._runs:
            parts = [(run, rows) for run, stored in runs if (rows := run.within(stored, low, high)).start < rows.stop]
            if parts:
                tombstones = [tombstone for tombstone in self._reader.snapshot.tombstones if tombstone.sequence]
                pieces.append(self._live(merged_rows(read.device, self._keys, tombstones, parts)))
        pieces = [piece for piece in pieces if len(piece.times)]
        if len(pieces) > 1:
            ordered = sorted(pieces, key=lambda piece: piece.times.item(0))
            for index in range(1, len(ordered)):
                if ordered[index - 1].times.item(-1) >= ordered[index].times.item(0):
                    return [merge_rows(pieces, range(len(pieces)))[0]]
            return ordered
        return pieces

    def _load_page(self, file: ShardFile, head: MultiDeviceHead, page: int, begin: int, times: Int64Array) -> RowSet:
        if self.is_cut:
            skipped = int(times.searchsorted(self._low))
            begin, times = begin + skipped, times[skipped : times.searchsorted(self._high, "right")]
        if not len(times):
            return RowSet(times, [])
        interruption_point()
        read, pages, rows = self._read, whole_file(file).pages, slice(begin, begin + len(times))
        columns = [page_rows(pages, head, page, key, rows) for key in read.wanted]
        has_deletes = bool(self._reader.snapshot.tombstones)
        if not has_deletes and any(type(column) is Column and column.valid is None for column in columns):
            return RowSet(times, columns)
        if read.marker is not None:
            columns.append(page_rows(pages, head, page, read.marker, rows))
        for index, hidden in enumerate(self._reader.deleted_ranges(file, read.device, self._keys)):
            if hidden and (column := columns[index]) is not None:
                columns[index] = hidden.null_out(column, times)
        return self._live(RowSet(times, columns))

    def _live(self, rows: RowSet) -> RowSet:
        """Drop the rows without any value, and then the marker."""
        live = live_rows(rows)
        wanted = RowSet(rows.times, rows.columns[: len(self._read.wanted)])
        return wanted if live is None else wanted[live]
