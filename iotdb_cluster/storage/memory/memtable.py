"""The memtable, which holds a shard's points until they are flushed to a file.

Blocks of similar shape are appended to one buffer, whichever devices they are from. A reader of many devices, or the
flush, sorts what has arrived into a run, and runs of similar size are merged. A reader of one device only picks its own
rows. Each row keeps the sequence number of its write, so a snapshot is a number: it ignores rows with higher ones.

Only the event loop writes. Readers run on any thread: `_append_lock` guards the unsorted blocks, and `_sorting` lets
one thread sort. A reader on the event loop is abandoned if it would sort many rows or wait long.
"""

from __future__ import annotations

import threading
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import partial
from typing import Any

import numpy as np

from iotdb_cluster.common.blocks import Block, Devices, RowBlock, Shape, span_of, times_of
from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.errors import check
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, PAGE_ROWS, SHARED_MEMTABLE_BYTES
from iotdb_cluster.common.sparse_columns import SparseColumn
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import InlineAwareLock, interruption_point
from iotdb_cluster.storage.lineage import ChangePositions
from iotdb_cluster.storage.memory.buffers import READ_COST_ROWS, SMALL_RUN_ROWS, WriteBuffer
from iotdb_cluster.storage.memory.newest_times import NewestTimes
from iotdb_cluster.storage.memory.runs import SortedRun, WrittenRows
from iotdb_cluster.storage.rows import grouping
from iotdb_cluster.storage.rows.device_names import GrowingNames
from iotdb_cluster.storage.rows.device_set import RowIndex, row_count
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.rows.merge import DeferredSource, MemorySource, PagedSource
from iotdb_cluster.storage.rows.row_set import RowSet, merge_rows, without_empty_columns
from iotdb_cluster.storage.tombstones import Tombstone
from iotdb_cluster.storage.types import Point, Position

# Estimates of the memory that is used besides times and values.
TABLET_OVERHEAD_BYTES = 400
DEVICE_OVERHEAD_BYTES = 160
SHAPE_OVERHEAD_BYTES = 600
COLUMN_OVERHEAD_BYTES = 250
SPARSE_COLUMN_OVERHEAD_BYTES = 300
ROW_OVERHEAD_BYTES = 16  # its sequence number, and its device or its position in a run

# A device that sends columns of this length gets its own buffer, which rarely needs sorting.
OWN_BUFFER_ROWS_MIN = tunable(64, tiny_pages=10)
OWN_BUFFER_SPAN_MAX = 1 / 4  # of the time partition; few tablets can follow a longer one, so a small one is shared
OWN_BUFFERS_MAX = tunable(256, tiny_pages=3)  # per-device buffers in one memtable
BUFFERS_TRIED_MAX = 32  # existing buffers that are tried for a new shape
# A shape whose every column is already in this many unsuitable buffers gets no further one.
MIXED_BUFFERS_MIN = tunable(2, sparse=1)

type _RunRows = tuple[SortedRun, RowIndex]


class Memtable:
    """The unflushed writes and deletions of one shard, which belongs to the time partition with this number."""

    def __init__(self, partition: int = 0) -> None:
        self._partition = partition
        self.low: Position | None = None
        self.high: Position = (0, 0)
        self.changes = ChangePositions()
        self.bytes = 0
        self.time_floor = INT64_MAX  # no row is older; only tracked while the memtable could share a file
        self.newest: NewestTimes | None = None  # see `track_newest`
        self.pins = 0  # number of readers; only `Store` changes it
        self.tombstones: list[Tombstone] = []
        self.names = GrowingNames()
        self.read_buffers: dict[WriteBuffer, None] = {}  # an ordered set of those that were read; see `tidy`
        # For writes:
        self._by_shape: dict[Shape, WriteBuffer] = {}
        self._by_key: dict[SeriesKey, list[WriteBuffer]] = {}
        self._mixed: WriteBuffer | None = None  # takes the rows of shapes that do not recur, such as changes of value
        self._device_buffers: dict[tuple[int, Shape], WriteBuffer] = {}
        # For reads; each buffer is in one of them:
        self._of_device: dict[int, list[WriteBuffer]] = {}
        self._of_many: dict[SeriesKey, list[WriteBuffer]] = {}
        self._append_lock = threading.Lock()
        self._sorting = InlineAwareLock()

    @classmethod
    def combine(cls, others: Sequence[Memtable]) -> tuple[Memtable, list[list[Int64Array]]]:
        """Combine frozen memtables of disjoint times, without their tombstones, to write them into one file.

        Also returns the timestamps of each input memtable, as a list of unsorted arrays.
        """
        combined, times = cls(), []
        for other in others:
            if other.low is not None:
                combined.low = other.low if combined.low is None else min(combined.low, other.low)
            combined.high = max(combined.high, other.high)
            with other._sorting:
                buffers = dict.fromkeys([*other._by_shape.values(), *other._device_buffers.values()])
                by_buffer = [buffer.written() for buffer in buffers]
            written = [item for items in by_buffer for item in items]
            names = other.names.names
            numbers = None if all(isinstance(item.devices, int) for item in written) else combined.names.add_all(names)
            for tablet, devices, sequences in written:
                if isinstance(devices, int):
                    devices = combined.names.add(names[devices])
                elif numbers is not None:
                    devices = numbers[devices]
                buffer = combined._shared_buffer(tablet.shape, None, 0)
                buffer.tablets.append(WrittenRows(tablet, devices, sequences))
                buffer.unsorted += len(tablet.times)
            times.append([item.tablet.times for item in written])
        return combined, times

    @property
    def is_empty(self) -> bool:
        return self.low is None

    @property
    def has_rows(self) -> bool:
        return bool(self.names.names)

    # --- writing ------------------------------------------------------------------------------------------------------

    def touch(self, position: Position) -> None:
        """Extend the memtable's range of log positions to include a new write."""
        if self.low is None:
            self.low = position
        if position != self.high:
            self.changes.add(position)
        self.high = position

    def track_newest(self) -> NewestTimes:
        """Return the newest time of each device, which writes maintain from the first call on. For any thread."""
        with self._append_lock:
            self.newest = self.newest or NewestTimes()
            return self.newest

    def add_tombstone(self, tombstone: Tombstone) -> None:
        self.touch(tombstone.position)
        self.tombstones.append(tombstone)
        self.bytes += TABLET_OVERHEAD_BYTES + (0 if tombstone.rows is None else tombstone.rows.nbytes)

    def write(self, position: Position, blocks: Sequence[Block], sequence: int) -> int:
        """Append blocks, giving block i the sequence number `sequence` + i. Return the memory added, in bytes."""
        self.touch(position)
        before, known_devices = self.bytes, len(self.names.names)
        with self._append_lock:
            for number, block in enumerate(blocks, sequence):
                count = len(block)
                if count:
                    self._append_block(block, count, number)
        self.bytes += DEVICE_OVERHEAD_BYTES * (len(self.names.names) - known_devices)
        return self.bytes - before

    def _append_block(self, block: Block, count: int, sequence: int) -> None:
        shape, devices = block.shape, self._device_numbers(block.devices, count)
        device = devices if isinstance(devices, int) else None
        # A long tablet of one device is kept apart, so that its rows need not be sorted among those of other devices.
        buffer = (
            self._device_buffer(block, device, sequence)
            if device is not None and count >= OWN_BUFFER_ROWS_MIN and not isinstance(block, RowBlock)
            else None
        )
        if buffer is None:
            buffer = self._shared_buffer(shape, device, sequence)
        buffer.newest = sequence

        bytes_before = self.bytes
        if isinstance(block, RowBlock):
            # Packed rows are stored end to end, so a wrong size would shift the cells of all later rows.
            check(
                len(block.packed) == count * shape.row_bytes,
                "packed rows have an invalid size of %d bytes",
                len(block.packed),
            )
            buffer.packed_rows(shape).append(block, count, devices, sequence)
            self.bytes += len(block.packed) + len(block.strings) + ROW_OVERHEAD_BYTES * count
        else:
            buffer.tablets.append(WrittenRows(block, devices, sequence))
            self.bytes += TABLET_OVERHEAD_BYTES + (ROW_OVERHEAD_BYTES + (0 if device is not None else 8)) * count
            for column in block.columns:
                if isinstance(column, SparseColumn):
                    self.bytes += column.nbytes + SPARSE_COLUMN_OVERHEAD_BYTES
                else:
                    self.bytes += column.values.nbytes + (0 if column.valid is None else count)
        buffer.unsorted += count
        buffer.unsorted_bytes += self.bytes - bytes_before

        if self.newest is not None:
            self.newest.add(devices, times_of(block), len(self.names))

        # Expiry relies on no row being older than the floor. A large memtable skips the search for its oldest row, so
        # it must report the lowest possible time.
        self.time_floor = min(self.time_floor, span_of(block)[0]) if self.bytes <= SHARED_MEMTABLE_BYTES else INT64_MIN

    def _device_numbers(self, devices: Devices, count: int) -> int | Int64Array:
        if len(devices.names) == 1:
            return self.names.add(devices.names[0])
        numbers = devices.per_row(self.names.add_all(devices.names), count)
        check(len(numbers) == count, "a block of %d rows names devices for %d", count, len(numbers))
        return numbers

    def _is_thin_history(self, block: Block) -> bool:
        """Return whether a block has few rows, and covers much of the time partition, as in a backfill of meters."""
        if not self._partition or len(block) >= SMALL_RUN_ROWS:
            return False
        first, last = span_of(block)
        return last - first > OWN_BUFFER_SPAN_MAX * first / self._partition  # about the length of a partition

    def _device_buffer(self, block: Block, device: int, sequence: int) -> WriteBuffer | None:
        shape = block.shape
        buffer = self._device_buffers.get((device, shape))
        if buffer is None and len(self._device_buffers) < OWN_BUFFERS_MAX and not self._is_thin_history(block):
            buffer = self._device_buffers[device, shape] = WriteBuffer(shape, device, sequence)
            self._of_device.setdefault(device, []).append(buffer)
            self.bytes += SHAPE_OVERHEAD_BYTES + COLUMN_OVERHEAD_BYTES * len(shape)
        return buffer

    def _shared_buffer(self, shape: Shape, device: int | None, sequence: int) -> WriteBuffer:
        buffer = self._by_shape.get(shape)
        if buffer is None:
            buffer = self._by_shape[shape] = self._buffer_for(shape, device, sequence)
            self.bytes += SHAPE_OVERHEAD_BYTES + COLUMN_OVERHEAD_BYTES * len(shape)
        if buffer.device is not None and buffer.device != device:
            self._of_device[buffer.device].remove(buffer)
            buffer.device = None
            self._index(self._of_many, buffer, buffer.keys)
        return buffer

    def _buffer_for(self, shape: Shape, device: int | None, sequence: int) -> WriteBuffer:
        """Return a buffer for a new shape, by widening a similar one or creating one."""
        related = next(filter(None, map(self._by_key.get, shape.column_indexes)), [])
        buffer = next((buffer for buffer in related[-BUFFERS_TRIED_MAX:] if buffer.accepts(shape)), None)
        is_mixed = buffer is None and all(
            len(self._by_key.get(key, ())) >= MIXED_BUFFERS_MIN for key in shape.column_indexes
        )
        if is_mixed:
            buffer = self._mixed
        if buffer is None:
            buffer, added = WriteBuffer(shape, device, sequence), list(shape.column_indexes)
            if is_mixed:
                self._mixed = buffer
            if device is not None:
                self._of_device.setdefault(device, []).append(buffer)
        else:
            added = [key for key in shape.column_indexes if key not in buffer.keys]
            if added:
                buffer.keys = buffer.keys | dict.fromkeys(added)
            buffer.narrowest = min(buffer.narrowest, len(shape))
        self._index(self._by_key, buffer, added)
        if buffer.device is None:
            self._index(self._of_many, buffer, added)
        return buffer

    @staticmethod
    def _index(index: dict[SeriesKey, list[WriteBuffer]], buffer: WriteBuffer, keys: Iterable[SeriesKey]) -> None:
        for key in keys:
            index.setdefault(key, []).append(buffer)

    # --- reading ------------------------------------------------------------------------------------------------------

    def runs(
        self, wanted: Collection[SeriesKey] | None = None, devices: Sequence[str] | None = None, limit: int = INT64_MAX
    ) -> list[SortedRun]:
        """Return the runs that may hold any of these columns of these devices (None: all) up to sequence `limit`."""
        numbers: Iterable[int] | None = None
        if devices is not None and len(devices) < len(self._of_device):
            numbers = map(self.names.find, devices)
        return [run for buffer in self._buffers(wanted, numbers, -1, limit) for run in self._sort_buffer(buffer)]

    @property
    def is_untidy(self) -> bool:
        return any(buffer.is_sort_due or buffer.merge_due() for buffer in list(self.read_buffers))

    def tidy(self) -> None:
        """Sort and merge the buffers that queries read, on a worker. Readers do not wait for the merges."""
        for buffer in list(self.read_buffers):
            if buffer.is_sort_due:
                with self._sorting:
                    buffer.sort(self.names, self._append_lock, briefly=True)
            for _ in buffer.runs:
                if not (inputs := buffer.merge_due()):
                    break
                merged = SortedRun.merge(inputs, move_cells=True)
                buffer.read_cost = max(0, buffer.read_cost - len(merged))
                with self._sorting:
                    buffer.replace_runs(inputs, merged)

    def _sort_buffer(self, buffer: WriteBuffer) -> list[SortedRun]:
        with self._sorting:
            runs = buffer.sort(self.names, self._append_lock)
        for run in runs:
            run.limit_parts()
        return runs

    def _buffers(
        self, wanted: Collection[SeriesKey] | None, devices: Iterable[int] | None, after: int, limit: int
    ) -> Iterator[WriteBuffer]:
        with self._append_lock:
            buffers = {
                buffer: None
                for key in (self._of_many if wanted is None else wanted)
                for buffer in self._of_many.get(key, ())
            }
            for device in self._of_device if devices is None else devices:
                for buffer in self._of_device.get(device, ()):
                    if wanted is None or not buffer.keys.keys().isdisjoint(wanted):
                        buffers[buffer] = None
        for buffer in buffers:
            if buffer.oldest <= limit and buffer.newest > after:
                self.read_buffers[buffer] = None
                buffer.read_cost += READ_COST_ROWS
                if buffer.unsorted:
                    interruption_point()
                yield buffer

    def device_runs(
        self, device: str, wanted: Collection[SeriesKey] | None, limit: int, after: int = -1
    ) -> list[tuple[SortedRun, slice]]:
        """Return the runs that have rows of a device, each with the range of those rows.

        The columns and sequence bounds only exclude whole runs; they do not filter rows.
        """
        number = self.names.find(device)
        if number < 0:
            return []
        runs: list[SortedRun] = []
        for buffer in self._buffers(wanted, (number,), after, limit):
            extracted = buffer.runs_of(number, self.names, self._append_lock)
            runs += self._sort_buffer(buffer) if extracted is None else extracted
        return [(run, rows) for run in runs if run.newest > after and (rows := run.rows_of(number)) is not None]

    def latest(
        self, device: str, wanted: Collection[SeriesKey], after: int, limit: int, high: int = INT64_MAX
    ) -> dict[SeriesKey, Point]:
        """Return each series' latest point up to `high` in the writes after < sequence <= limit, ignoring deletions."""
        best: dict[SeriesKey, tuple[int, int, Any]] = {}
        for run, all_rows in reversed(self.device_runs(device, wanted, limit, after)):
            rows = run.within(all_rows, INT64_MIN, high)
            if rows.start >= rows.stop:
                continue
            last_time = run.all_times.item(rows.stop - 1)
            interruption_point()
            for key in filter(run.keys.__contains__, wanted):
                if key in best and last_time < best[key][0]:
                    continue
                if (cell := run.last_cell(key, rows, after, limit)) is not None:
                    point = run.all_times.item(cell[0]), run.all_sequences.item(cell[0]), cell[1]
                    if key not in best or point[:2] > best[key][:2]:
                        best[key] = point
        return {key: (time, value) for key, (time, _, value) in best.items()}

    def device_sources(
        self,
        device: str,
        wanted: Sequence[SeriesKey],
        limit: int,
        tombstones: Sequence[Tombstone],
        low: int = INT64_MIN,
        high: int = INT64_MAX,
    ) -> list[PagedSource]:
        """Return a device's merged rows for the wanted series, as of sequence number `limit`, in disjoint sources.

        `tombstones` must be those up to `limit`. The result may include rows that are entirely null. Many columns are
        gathered only when a scan reaches their rows, which one with a LIMIT may never do.
        """
        runs = self.device_runs(device, wanted, limit)
        parts = [(run, index) for run, rows in runs if (index := _visible(run, rows, limit, low, high)) is not None]
        merge = partial(merged_rows, device, wanted, tombstones)
        if len(wanted) <= grouping.NARROW_SERIES_MAX:
            return [MemorySource(merge(parts))] if parts else []
        return [
            DeferredSource(first, last, partial(merge, members))
            if sum([row_count(index) for _, index in members]) <= PAGE_ROWS
            else MemorySource(merge(members))
            for first, last, members in _by_time(parts)
        ]


def _by_time(parts: Sequence[_RunRows]) -> list[tuple[int, int, list[_RunRows]]]:
    """Group the rows of one device whose times overlap. Return the first time, last time and rows of each group."""
    groups: list[tuple[int, int, list[_RunRows]]] = []
    for times, part in sorted([(part[0].times(part[1]), part) for part in parts], key=lambda item: item[0].item(0)):
        first, last, members = times.item(0), times.item(-1), [part]
        if groups and first <= groups[-1][1]:
            first, earlier_last, members = groups.pop()
            last = max(last, earlier_last)
            members.append(part)
        groups.append((first, last, members))
    return groups


def merged_rows(
    device: str, wanted: Sequence[SeriesKey], tombstones: Sequence[Tombstone], parts: Sequence[_RunRows]
) -> RowSet:
    """Merge some rows of a device in the runs of one memtable. Deleted cells become null."""
    row_sets = [RowSet(run.times(index), without_empty_columns(run.columns(wanted, index))) for run, index in parts]
    sequences = [run.sequences(index) for run, index in parts]
    for tombstone in tombstones:
        covered = [number for number, (name, _) in enumerate(wanted) if tombstone.covers(f"{device}.{name}")]
        for rows, written in zip(row_sets, sequences, strict=True) if covered else ():
            _delete(device, rows, covered, written, tombstone)
    return row_sets[0] if len(parts) == 1 and parts[0][0].distinct else merge_rows(row_sets, sequences)[0]


def _visible(run: SortedRun, rows: slice, limit: int, low: int, high: int) -> RowIndex | None:
    """Return those of a device's rows that are in the time range and the snapshot; None if there are none."""
    rows = run.within(rows, low, high)
    if rows.start >= rows.stop:
        return None
    if run.newest <= limit:
        return rows
    index = np.flatnonzero(run.sequences(rows) <= limit) + rows.start
    return index if len(index) else None


def _delete(device: str, rows: RowSet, columns: Sequence[int], sequences: Int64Array, tombstone: Tombstone) -> None:
    """Make the cells of these columns null in the rows that a tombstone hides."""
    within = slice(rows.times.searchsorted(tombstone.low), rows.times.searchsorted(tombstone.high, "right"))
    survives = sequences[within] >= tombstone.sequence
    if tombstone.rows is not None:
        survives |= ~np.isin(rows.times[within], tombstone.rows.times_of(device))
    if survives.all():
        return
    keep = np.ones(len(rows), np.bool_)
    keep[within] = survives
    for number in columns:
        if (column := rows.columns[number]) is not None:
            rows.columns[number] = column.masked(keep)
