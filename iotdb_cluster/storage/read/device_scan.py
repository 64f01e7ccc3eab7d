"""Scans the rows of many devices in the order of device and time.

Devices are read in slices: each source contributes its rows of the slice's devices, which are sorted only if they
overlap. A device with more rows than a slice holds is divided by time.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass, replace
from itertools import repeat
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Column, Int32Array, Int64Array, TextColumn, offsets_of
from iotdb_cluster.common.sparse_columns import SparseColumn, concat_optional, take_rows_of
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.cancellation import interruptible, interruption_point
from iotdb_cluster.storage.chunk.counters import ReadPath, ScanCounters
from iotdb_cluster.storage.chunk.multi_device_reader import MultiDeviceGroup
from iotdb_cluster.storage.read.every_device import locate_every_device
from iotdb_cluster.storage.read.long_devices import PieceStream, aligned_pieces, overlap_depth
from iotdb_cluster.storage.read.overlap import overlap_groups
from iotdb_cluster.storage.read.request import ShardRead
from iotdb_cluster.storage.read.selection import LocatedDevices, ScanSelection
from iotdb_cluster.storage.read.skipping import PageSkipper
from iotdb_cluster.storage.read.sources import (
    ScanPiece,
    ScanSource,
    file_uses,
    reporting_corruption,
    scan_sources,
    zero_times,
)
from iotdb_cluster.storage.rows.device_set import group_starts, row_count, row_ranges
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.rows.row_set import concat_row_sets, merge_rows, output_column
from iotdb_cluster.storage.shards.snapshot import SnapshotReader
from iotdb_cluster.storage.shared.parts import whole_file

DIRECT_SHARDS_MAX = tunable(2, tests=(0, 1_000_000))  # one device is read from this many shards without planning a scan
UNPLANNED_CELLS_MAX = tunable(20_000, tests=(1_000_000,), tiny_pages=6, small_groups=0, statistics=0)
COMBINED_CELLS_MAX = tunable(1 << 16, tests=(8,))  # of its pages that are combined into a slice
UNCACHED_ROWS_MIN = tunable(1 << 16, tests=(1,))  # that a slice reads from one group
KEPT_PAGE_CELLS_MAX = 8 << 20  # of the pages that a single pass keeps from one slice to the next
PLACEHOLDER_CELLS_DIVISOR = 4  # a column without its values takes an eighth of its memory, or half if it is sparse
CODED_TEXT_DIVISOR = tunable(4, tests=(1,))  # codes are far smaller still, but a large dictionary is expanded
_FIRST_POSITION = np.zeros(1, np.int64)
_NO_ROWS = np.empty(0, np.int64)
_NO_CELLS = {kind: Column.nulls(kind, 0).values for kind in DataType}
LONG_HISTORY_ROWS = tunable(8_192, tests=(2, 8))  # of a device in one source


@dataclass(slots=True)
class DeviceRows:
    """A slice of a scan's result: rows sorted by device, then strictly by time. Do not modify the native arrays.

    Rows `starts[i]:starts[i + 1]` belong to the device at position `devices[i]` of the scan's list; none of these
    ranges is empty. Every row has a value in at least one column.
    """

    devices: Int32Array  # [k], ascending
    starts: Int64Array  # [k + 1]
    times: Int64Array
    columns: list[Column]

    def __len__(self) -> int:
        return len(self.times)

    @classmethod
    def of(cls, piece: ScanPiece, wanted: Sequence[SeriesKey], *, keeps_sparse: bool = False) -> DeviceRows:
        count = len(piece.times)
        convert = _sparse_output_column if keeps_sparse else _output_column
        columns = [convert(kind, column, count) for (_, kind), column in zip(wanted, piece.columns, strict=True)]
        return cls(
            piece.positions.astype(np.int32), offsets_of(piece.counts), np.ascontiguousarray(piece.times), columns
        )


class MultiDeviceScan(NamedTuple):
    """The sources, columns and time range of a multi-device scan.

    For the `presence_only` columns, only the null masks are read. With `keeps_sparse`, the caller takes sparse
    columns as they are, so the nulls in them do not count towards the size of a slice.
    """

    located: Sequence[LocatedDevices]
    device_count: int  # the positions in `located` are below this
    wanted: Sequence[SeriesKey]
    low: int
    high: int
    presence_only: Collection[SeriesKey]
    slice_cells: int
    keeps_sparse: bool = False
    counters: ScanCounters | None = None
    is_single_pass: bool = False  # nobody will read these pages again soon, so they should not be cached
    coded: Sequence[SeriesKey] = ()  # the strings that will probably stay codes

    @classmethod
    def of(
        cls, readers: Sequence[SnapshotReader], selection: ScanSelection | None, skipper: PageSkipper, slice_cells: int
    ) -> MultiDeviceScan:
        """Prepare a scan by locating the selected devices (None: all) in the files and memtables of some shards."""
        wanted, low, high = skipper.wanted, skipper.low, skipper.high
        uses = file_uses(readers, low, high, skipper.counters)
        if selection is None:
            located = locate_every_device(scan_sources(readers, uses, None, wanted, low, high))
            count = 1 + max([item.positions.item(-1) for item in located], default=0)
        else:
            located = selection.locate(scan_sources(readers, uses, selection.devices, wanted, low, high))
            count = len(selection)
        return cls(located, count, wanted, low, high, skipper.presence_only, slice_cells, counters=skipper.counters)

    def cells_before(self, source: ScanSource, rows: Int64Array) -> Int64Array:
        """Estimate the size of the kept rows of a source that precede each of these rows, in 8-byte cells."""
        decoded = [key for key in self.wanted if key not in self.presence_only and key not in self.coded]
        undecoded = [key for key in self.wanted if key in self.presence_only]
        device_set = source.device_set

        def all_before(rows: Int64Array) -> Int64Array:
            if self.keeps_sparse:
                cells = rows + device_set.held_cells(decoded, rows)
                cells += device_set.held_cells(undecoded, rows) // PLACEHOLDER_CELLS_DIVISOR
            else:
                cells = rows * (1 + len(decoded) + len(undecoded) // 8)
            with reporting_corruption(source.readers):
                text_bytes = device_set.text_bytes(decoded, rows)
            if self.coded and (coded_bytes := device_set.text_bytes(self.coded, rows)) is not None:
                cells += coded_bytes // (8 * CODED_TEXT_DIVISOR)
            return cells if text_bytes is None else cells + text_bytes // 8

        kept_rows = source.kept_rows
        # Rare rows may have far longer strings than the average of their pages.
        if source.rare is not None and not self.coded and all(kind is not DataType.TEXT for _, kind in decoded):
            kept_rows = source.rare.rows, source.rare.rows + 1
        if kept_rows is None:
            return all_before(rows)
        if not len(kept_rows[0]):
            return np.zeros_like(rows)
        lows, highs = all_before(np.array(kept_rows))
        nearest = kept_rows[1][:-1].searchsorted(rows)
        partial = np.maximum(np.minimum(all_before(rows), highs[nearest]) - lows[nearest], 0)
        cells: Int64Array = offsets_of(highs - lows)[nearest] + partial
        return cells

    def cells(self, located: Sequence[LocatedDevices]) -> Iterator[Int64Array]:
        """Yield, for each source, the estimated size of each device's kept rows in the time range, in 8-byte cells."""
        for source, _, indexes in interruptible(located):
            before, after = self.cells_before(source, np.array(source.row_bounds(indexes, self.low, self.high)))
            yield after - before

    def steps(self, located: LocatedDevices, cells_max: int) -> Iterator[ScanSource]:
        """Divide a source's rows of one device between pages, into parts of at most `cells_max` or of one page."""
        source = located.source
        begins, ends = source.row_bounds(located.indexes, self.low, self.high)
        offsets = source.device_set.page_offsets()
        cuts = np.concatenate((begins, offsets[(offsets > begins) & (offsets < ends)], ends))
        for first, end in bounded_ranges(self.cells_before(source, cuts), cells_max):
            yield source.within(cuts[first : first + 1], cuts[end : end + 1])

    def piece_cells(self, piece: ScanPiece) -> int:
        """Return the size of rows that were read, in 8-byte cells."""
        return max(len(piece.times) * (1 if self.keeps_sparse else 1 + len(piece.columns)), piece.rows.nbytes // 8)

    def fitted(self, piece: ScanPiece) -> Iterator[ScanPiece]:
        """Divide rows that were read into parts that fit a slice."""
        return piece.parts(max(1, len(piece.times) * self.slice_cells // self.piece_cells(piece)))

    def device_cells(self) -> Int64Array:
        """Return the estimated size of each device's rows across all sources, in 8-byte cells."""
        cells = np.zeros(self.device_count, np.int64)
        for item, sizes in zip(self.located, self.cells(self.located), strict=True):
            cells[item.positions] += sizes
        return cells


def bounded_ranges(totals: Int64Array, size_max: int) -> Iterator[tuple[int, int]]:
    """Divide items into ranges of at most `size_max`, or of one item. Ranges of size 0 are left out.

    Item i has the size `totals[i + 1] - totals[i]`.
    """
    end = 0
    while (begin := end) < len(totals) - 1:
        interruption_point()
        end = max(begin + 1, int(totals.searchsorted(totals.item(begin) + size_max, "right")) - 1)
        if totals.item(end) > totals.item(begin):
            yield begin, end


def scan_devices(read: ShardRead) -> Iterator[DeviceRows]:
    """Yield the requested rows in non-empty slices, in the order of the devices and then of time.

    A device with more rows than a slice holds continues in the next slice.
    """
    skipper = PageSkipper.of(read)
    keeps_sparse = read.keeps_sparse
    is_plain = not (skipper.filters or skipper.presence_only or keeps_sparse)
    if len(read.devices) == 1 and len(read.readers) <= DIRECT_SHARDS_MAX and is_plain:
        yield from rows_of_device(read)
        return
    scan = MultiDeviceScan.of(read.readers, ScanSelection(read.devices), skipper, read.slice_cells)
    if skipper.filters:
        located = [
            item for cluster in overlap_groups(scan.located) for part in skipper.narrow(cluster) for item in part
        ]
    else:
        located = skipper.restrict_to_pages(scan.located, ())
    for piece in scan_pieces(scan._replace(located=located, keeps_sparse=keeps_sparse)):
        yield DeviceRows.of(piece, scan.wanted, keeps_sparse=keeps_sparse)


def has_few_rows(read: ShardRead) -> bool:
    """Return whether reading all requested rows of one device costs less than planning which are needed."""
    if len(read.devices) != 1 or len(read.readers) > DIRECT_SHARDS_MAX:
        return False
    (device,) = read.devices
    rows = 0
    for reader in read.readers:
        with reporting_corruption((reader,)):
            for file in reader.snapshot.files:
                if file.info.first_time <= read.high and file.info.last_time >= read.low:
                    rows += whole_file(file).rows_around(device, read.low, read.high)
        for memtable in reader.snapshot.memtables:
            if (number := memtable.names.find(device)) >= 0:
                for run in memtable.runs(read.wanted, read.devices, reader.snapshot.sequence):
                    if (own := run.rows_of(number)) is not None:
                        rows += row_count(run.within(own, read.low, read.high))
    return rows * len(read.wanted) < UNPLANNED_CELLS_MAX


def rows_of_device(read: ShardRead) -> Iterator[DeviceRows]:
    """Yield the rows of one device page by page, which needs no plan. Small pages are combined."""
    scan = MultiDeviceScan((), 1, read.wanted, read.low, read.high, (), read.slice_cells)
    read.counters.paths.add(ReadPath.CURSOR)

    def pages() -> Iterator[ScanPiece]:
        for reader in read.readers:
            with reporting_corruption((reader,)):
                for rows in reader.rows(read.devices[0], read.wanted, read.low, read.high, counters=read.counters):
                    yield ScanPiece(_FIRST_POSITION, np.array([len(rows)]), rows.times, rows.columns, 0)

    for piece in _resized(scan, pages()):
        yield DeviceRows.of(piece, scan.wanted)


def _resized(scan: MultiDeviceScan, pieces: Iterator[ScanPiece]) -> Iterator[ScanPiece]:
    """Combine the small ones among consecutive pieces of one device, and divide those that exceed a slice."""
    cells_max = min(scan.slice_cells, COMBINED_CELLS_MAX)
    pending: list[ScanPiece] = []
    total = 0
    for piece in pieces:
        cells = scan.piece_cells(piece)
        if pending and total + cells > cells_max:
            yield _concatenated(pending)
            pending = []
            total = 0
        if cells >= cells_max:
            yield from scan.fitted(piece)
        else:
            pending.append(piece)
            total += cells
    if pending:
        yield _concatenated(pending)


def _concatenated(pieces: Sequence[ScanPiece]) -> ScanPiece:
    if len(pieces) == 1:
        return pieces[0]
    rows = concat_row_sets([piece.rows for piece in pieces])
    return ScanPiece(pieces[0].positions, np.array([len(rows)]), rows.times, rows.columns, 0)


def has_long_history(read: ShardRead) -> BoolArray:
    """Return for each device whether one source has many of its requested rows. This reads no pages."""
    scan = MultiDeviceScan.of(read.readers, ScanSelection(read.devices), PageSkipper.of(read), read.slice_cells)
    is_long = np.zeros(len(read.devices), np.bool_)
    for source, positions, indexes in interruptible(scan.located):
        begins, ends = source.row_bounds(indexes, read.low, read.high)
        is_long[positions] |= ends - begins >= LONG_HISTORY_ROWS
    return is_long


def scan_pieces(scan: MultiDeviceScan) -> Iterator[ScanPiece]:
    """Yield the merged live rows of a scan, slice by slice. Only the kept rows of each source take part."""
    complete = _complete_columns(scan)
    columns_read = [key for key in scan.wanted if key not in complete]

    def read(source: ScanSource, positions: Int64Array, indexes: Int64Array) -> ScanPiece | None:
        with _bypassing_cache_if_large(scan, source, indexes):
            return source.read(
                positions, indexes, columns_read, scan.low, scan.high, scan.presence_only, empty_rows=bool(complete)
            )

    def read_in_steps(item: LocatedDevices, cells_max: int) -> Iterator[ScanPiece]:
        for step in scan.steps(item, cells_max):
            if (piece := read(step, item.positions, item.indexes)) is not None:
                yield piece

    def merge(pieces: Sequence[ScanPiece], distinct: bool) -> ScanPiece:
        if scan.counters is not None:
            scan.counters.paths.add(ReadPath.ROWS if distinct and len(pieces) == 1 else ReadPath.MERGED_ROWS)
        merged = merge_pieces(pieces, distinct=distinct)
        if not complete:
            return merged
        columns = iter(merged.columns)
        full = Column(DataType.BOOLEAN, np.zeros(len(merged.times), np.bool_))
        return replace(merged, columns=[full if key in complete else next(columns) for key in scan.wanted])

    for located, cells in _keeping_pages(scan) if scan.is_single_pass else _slices(scan):
        distinct = all(item.source.distinct for item in located)
        if cells > scan.slice_cells:
            share = scan.slice_cells // overlap_depth([item.source.device_set for item in located])
            streams = [PieceStream(item.source.device_set.first_time, read_in_steps(item, share)) for item in located]
            yield from _resized(scan, map(merge, aligned_pieces(streams), repeat(distinct)))
        elif pieces := [piece for item in located if (piece := read(*item)) is not None]:
            yield merge(pieces, distinct)


def _slices(scan: MultiDeviceScan) -> Iterator[tuple[list[LocatedDevices], int]]:
    """Yield the sources of consecutive devices by their first time, and their size. Only one device exceeds a slice."""
    located = sorted(scan.located, key=lambda item: item.source.device_set.first_time)
    lowest = np.array([item.positions.item(0) for item in located])
    highest = np.array([item.positions.item(-1) for item in located])
    totals = offsets_of(scan.device_cells())
    for begin, end in bounded_ranges(totals, scan.slice_cells):
        selected = []
        for number in ((lowest < end) & (highest >= begin)).nonzero()[0].tolist():
            source, positions, indexes = located[number]
            first, last = positions.searchsorted((begin, end)).tolist()
            if first < last:
                selected.append(LocatedDevices(source, positions[first:last], indexes[first:last]))
        yield selected, totals.item(end) - totals.item(begin)


def _keeping_pages(scan: MultiDeviceScan) -> Iterator[tuple[list[LocatedDevices], int]]:
    """Yield the slices of a scan while their groups keep their current pages, which would otherwise be cached."""
    kept: dict[MultiDeviceGroup, tuple[ExitStack, int]] = {}
    held_cells = 0
    with ExitStack() as all_kept:
        for located, cells in _slices(scan):
            for group in kept.keys() - {item.source.device_set for item in located}:
                keeping, page_cells = kept.pop(group)
                keeping.close()
                held_cells -= page_cells
            for source, _, _ in located:
                stored = source.device_set
                if isinstance(stored, MultiDeviceGroup) and stored not in kept and held_cells < KEPT_PAGE_CELLS_MAX:
                    page_cells = int(np.diff(scan.cells_before(source, stored.head.page_offsets)).max())
                    keeping = all_kept.enter_context(ExitStack())
                    keeping.enter_context(stored.sequential(cached=False))
                    kept[stored] = keeping, page_cells
                    held_cells += page_cells
            yield located, cells


def _bypassing_cache_if_large(
    scan: MultiDeviceScan, source: ScanSource, indexes: Int64Array
) -> AbstractContextManager[None]:
    """Let a read of many pages decode them directly into its slice, without evicting the pages of small queries."""
    device_set = source.device_set
    has_all_times = scan.low <= device_set.first_time and device_set.last_time <= scan.high
    if has_all_times and source.kept_rows is None and len(indexes) > 1 and isinstance(device_set, MultiDeviceGroup):
        begins, ends = device_set.row_bounds(indexes)
        if (ends - begins).sum() >= UNCACHED_ROWS_MIN:
            return device_set.sequential(cached=False, single_read=True)
    return nullcontext()


def _complete_columns(scan: MultiDeviceScan) -> set[SeriesKey]:
    """Return the presence-only columns that have a value in every row, and so need not be read."""
    if not scan.presence_only or any(source.deletions for source, _, _ in scan.located):
        return set()
    device_sets = [source.device_set for source, _, _ in scan.located]
    return {
        key
        for key in scan.presence_only
        if all(
            key in device_set.keys and device_set.cell_count(key) == device_set.row_count for device_set in device_sets
        )
    }


def merge_pieces(pieces: Sequence[ScanPiece], *, distinct: bool = True, with_times: bool = True) -> ScanPiece:
    """Merge pieces of rows by device and time. `distinct` promises that no piece has duplicates within itself.

    Unless `with_times` is set, no row may occur twice in all pieces, and the rows are only ordered by device.
    """
    if distinct and len(pieces) == 1:
        return pieces[0]
    if distinct and (ordered := in_device_order(pieces, with_times=with_times)) is not None:
        return ordered
    unsorted = np.concatenate([piece.positions.repeat(piece.counts) for piece in pieces])
    rows, owners = merge_rows([piece.rows for piece in pieces], [piece.ranks for piece in pieces], unsorted)
    owners = unsorted if owners is None else owners
    starts = group_starts(owners)
    return ScanPiece(owners[starts[:-1]], np.diff(starts), rows.times, rows.columns, 0)


def in_device_order(pieces: Sequence[ScanPiece], *, with_times: bool = True) -> ScanPiece | None:
    """Concatenate pieces of rows by device without sorting by time. Return None if a device's times do not ascend.

    Unless `with_times` is set, the times are ignored and become zeros.
    """
    positions = np.concatenate([piece.positions for piece in pieces])
    counts = np.concatenate([piece.counts for piece in pieces])
    order = positions.argsort(kind="stable")
    positions, begins, counts = positions[order], offsets_of(counts)[order], counts[order]
    if with_times:
        times = np.concatenate([piece.times for piece in pieces])
        (continued,) = (positions[1:] == positions[:-1]).nonzero()
        if (times[begins[continued] + counts[continued] - 1] >= times[begins[continued + 1]]).any():
            return None
    rows, firsts = row_ranges(begins, counts), group_starts(positions)[:-1]
    times = times[rows] if with_times else zero_times(int(counts.sum()))
    lengths, by_column = [len(piece.times) for piece in pieces], zip(*(piece.columns for piece in pieces), strict=True)
    columns = take_rows_of([concat_optional(list(zip(lengths, parts, strict=True))) for parts in by_column], rows)
    return ScanPiece(positions[firsts], np.add.reduceat(counts, firsts), times, columns, 0)


def _output_column(kind: DataType, column: Column | None, count: int) -> Column:
    """Convert a column to the form that a scan returns, giving a presence-only placeholder its real type."""
    if column is not None and column.type is not kind:
        values = TextColumn.full(count, b"") if kind is DataType.TEXT else np.broadcast_to(kind.dtype.type(0), count)
        valid = None if column.valid is None or column.valid.all() else column.valid
        return Column(kind, values, valid)
    return output_column(kind, column, count)


def _sparse_output_column(kind: DataType, column: Column | None, count: int) -> Column:
    if column is None:
        return SparseColumn(kind, count, _NO_ROWS, _NO_CELLS[kind])
    if not isinstance(column, SparseColumn):
        return _output_column(kind, column, count)
    if column.type is kind:
        return column
    return SparseColumn(kind, count, column.rows, Column.nulls(kind, len(column.rows)).values)
