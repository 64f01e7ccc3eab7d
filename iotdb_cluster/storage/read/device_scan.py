"""Scans the rows of many devices in the order of device and time.

Devices are read in slices: each source contributes its rows of the slice's devices, which are sorted only if they
overlap. A device that has row groups, or more rows than a slice holds, is merged page by page instead.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Column, Int32Array, Int64Array, TextColumn, offsets_of
from iotdb_cluster.common.sparse_columns import SparseColumn, concat_optional, take_rows_of
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.cancellation import interruptible, interruption_point
from iotdb_cluster.storage.chunk.counters import ScanCounters
from iotdb_cluster.storage.chunk.multi_device_reader import MultiDeviceGroup
from iotdb_cluster.storage.read.overlap import overlap_groups
from iotdb_cluster.storage.read.selection import LocatedDevices, ScanSelection
from iotdb_cluster.storage.read.skipping import PageSkipper
from iotdb_cluster.storage.read.sources import (
    FileUse,
    ScanPiece,
    file_uses,
    reporting_corruption,
    scan_sources,
    zero_times,
)
from iotdb_cluster.storage.read.sparse_shards import JoinedShards, SparseShards
from iotdb_cluster.storage.read.value_bounds import ValueBounds
from iotdb_cluster.storage.rows.device_set import DeviceSetRows, group_starts, row_ranges
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.rows.row_set import RowSet, concat_row_sets, merge_rows, output_column
from iotdb_cluster.storage.shards.snapshot import SnapshotReader

# Times and values that a scan holds at a time; 8 bytes of strings count as a value.
SLICE_CELLS = tunable(1 << 19, tests=(64, 512))
DIRECT_SHARDS_MAX = tunable(2, tests=(0, 1_000_000))  # one device is read from this many shards without planning a scan
COMBINED_CELLS_MAX = tunable(1 << 16, tests=(8,))  # of its pages that are combined into a slice
UNCACHED_ROWS_MIN = tunable(1 << 16, tests=(1,))  # that a slice reads from one group
PLACEHOLDER_CELLS_DIVISOR = 4  # a column without its values takes an eighth of its memory, or half if it is sparse
_ONE_STREAMED = np.ones(1, np.bool_)
_NO_ROWS = np.empty(0, np.int64)
_NO_CELLS = {kind: Column.nulls(kind, 0).values for kind in DataType}
LONG_HISTORY_ROWS = tunable(8_192, tests=(2, 8))  # unflushed rows from which a device's cached statistics beat a scan
# With fewer rows per window, the window edges touch every page anyway.
SCANNED_WINDOW_ROWS_MAX = tunable(8_192, tests=(1,))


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

    readers: Sequence[SnapshotReader]
    device_name: Callable[[int], str]  # maps a position in the scan's device list to the name
    located: Sequence[LocatedDevices]
    has_row_groups: BoolArray
    wanted: Sequence[SeriesKey]
    low: int
    high: int
    presence_only: Collection[SeriesKey]
    slice_cells: int
    skipper: PageSkipper | None = None
    keeps_sparse: bool = False

    @classmethod
    def of(
        cls, readers: Sequence[SnapshotReader], selection: ScanSelection, skipper: PageSkipper, slice_cells: int
    ) -> MultiDeviceScan:
        """Prepare a scan by locating the selected devices in the files and memtables of some shards."""
        devices, wanted, low, high = selection.devices, skipper.wanted, skipper.low, skipper.high
        uses = file_uses(readers, low, high)
        located = selection.locate(scan_sources(readers, uses, devices, wanted, low, high))
        for source, _, _ in located:
            if isinstance(source.device_set, MultiDeviceGroup):
                source.device_set.counters = skipper.counters
        streamed, undecoded = selection.with_row_groups(uses), skipper.presence_only
        return cls(readers, devices.__getitem__, located, streamed, wanted, low, high, undecoded, slice_cells, skipper)

    def cells(self, located: Sequence[LocatedDevices]) -> Iterator[Int64Array]:
        """Yield, for each source, the estimated size of each device's rows in 8-byte cells."""
        decoded = [key for key in self.wanted if key not in self.presence_only]
        strings = [key for key in decoded if key[1] is DataType.TEXT]
        undecoded = [key for key in self.wanted if key in self.presence_only]
        row_cells = 1 if self.keeps_sparse else 1 + len(decoded) + len(undecoded) // 8
        for source, _, indexes in located:
            begins, ends = source.device_set.starts[indexes], source.device_set.starts[1:][indexes]
            cells = (ends - begins) * row_cells
            if self.keeps_sparse:
                for keys, divisor in (decoded, 1), (undecoded, PLACEHOLDER_CELLS_DIVISOR):
                    held = source.device_set.held_cells(keys, np.stack((begins, ends)))
                    cells += (held[1] - held[0]) // divisor
            if strings:
                before, after = (
                    source.device_set.text_bytes(strings, begins),
                    source.device_set.text_bytes(strings, ends),
                )
                if before is not None and after is not None:
                    cells += (after - before) // 8
            yield cells

    def device_cells(self) -> Int64Array:
        """Return the estimated size of each device's rows across all sources, in 8-byte cells."""
        cells = np.zeros(len(self.has_row_groups), np.int64)
        for item, sizes in zip(self.located, self.cells(self.located), strict=True):
            cells[item.positions] += sizes
        return cells


def scan_devices(
    readers: Sequence[SnapshotReader],
    devices: Sequence[str],
    wanted: Sequence[SeriesKey],
    low: int,
    high: int,
    *,
    presence_only: Collection[int] = (),
    slice_cells: int | None = None,
    bounds: Sequence[ValueBounds] = (),
    counters: ScanCounters | None = None,
    keeps_sparse: bool = False,
) -> Iterator[DeviceRows]:
    """Yield the live rows with low <= time <= high in non-empty slices, in the order of `devices`.

    `readers` are shards with disjoint times, in ascending order. `devices` are distinct; sorted ones are read fastest.
    A device with more rows than a slice holds continues in the next slice. Of the columns numbered in `presence_only`,
    only `valid` is meaningful, which saves decoding their values. Rows outside any of the `bounds` may be left out.
    For `keeps_sparse`, see `MultiDeviceScan`.
    """
    skipper = PageSkipper.of(wanted, low, high, presence_only, bounds, counters)
    return ordered_rows(readers, devices, skipper, slice_cells or SLICE_CELLS, keeps_sparse)


def ordered_rows(
    readers: Sequence[SnapshotReader],
    devices: Sequence[str],
    skipper: PageSkipper,
    slice_cells: int,
    keeps_sparse: bool = False,
) -> Iterator[DeviceRows]:
    """Yield the live rows of devices, ordered by device and time, for the columns and range in `skipper`."""
    is_plain = not (skipper.filters or skipper.presence_only or keeps_sparse)
    if len(devices) == 1 and len(readers) <= DIRECT_SHARDS_MAX and is_plain:
        yield from _rows_of_device(readers, devices[0], skipper, slice_cells)
        return
    scan = MultiDeviceScan.of(readers, ScanSelection(devices), skipper, slice_cells)
    if skipper.filters:
        located = [
            item for cluster in overlap_groups(scan.located) for part in skipper.narrow(cluster) for item in part
        ]
    else:
        located = skipper.restrict_to_pages(scan.located, ())
    for piece in scan_pieces(scan._replace(located=located, keeps_sparse=keeps_sparse)):
        yield DeviceRows.of(piece, scan.wanted, keeps_sparse=keeps_sparse)


def _rows_of_device(
    readers: Sequence[SnapshotReader], device: str, skipper: PageSkipper, slice_cells: int
) -> Iterator[DeviceRows]:
    """Yield the rows of one device page by page, which needs no plan. Small pages are combined."""
    wanted = skipper.wanted
    scan = MultiDeviceScan(
        readers, lambda _: device, (), _ONE_STREAMED, wanted, skipper.low, skipper.high, (), slice_cells, skipper
    )
    for rows in _combine_small(_device_pages(scan, readers, device), min(slice_cells, COMBINED_CELLS_MAX)):
        count = len(rows)
        columns = [output_column(kind, column, count) for (_, kind), column in zip(wanted, rows.columns, strict=True)]
        yield DeviceRows(np.zeros(1, np.int32), np.array((0, count)), np.ascontiguousarray(rows.times), columns)


def _combine_small(pages: Iterator[tuple[RowSet, int]], cells_max: int) -> Iterator[RowSet]:
    pending: list[RowSet] = []
    total = 0
    for rows, cells in pages:
        if pending and total + cells > cells_max:
            yield concat_row_sets(pending)
            pending = []
            total = 0
        pending.append(rows)
        total += cells
    if pending:
        yield concat_row_sets(pending)


def has_long_history(
    readers: Sequence[SnapshotReader], devices: Sequence[str], windows: tuple[Int64Array, Int64Array] | None = None
) -> BoolArray:
    """Return for each device whether it has so many rows that `series_states` aggregates it faster than a scan.

    With the starts and ends of `windows`, a row group counts only if it has many rows per window.
    """
    unflushed_max = sum([memtable.device_rows_max() for reader in readers for memtable in reader.snapshot.memtables])
    runs = [
        source
        for source in scan_sources(readers if unflushed_max >= LONG_HISTORY_ROWS else (), (), devices, None)
        if source.device_set.starts.item(-1) * 8 >= LONG_HISTORY_ROWS * len(source.device_set.devices)
    ]
    selection, rows = ScanSelection(devices), np.zeros(len(devices), np.int64)
    for source, positions, indexes in selection.locate(runs):
        rows[positions] += np.diff(source.device_set.starts)[indexes]
    is_long = rows >= LONG_HISTORY_ROWS
    if windows is None:
        return is_long | selection.with_row_groups(file_uses(readers))
    starts, ends = windows
    low, high = starts.item(0), ends.item(-1)
    uses, width = file_uses(readers, low, high), (high - low + 1) / len(starts)
    for position in interruptible(np.flatnonzero(selection.with_row_groups(uses) & ~is_long).tolist()):
        is_long[position] = any(_has_full_windows(use, devices[position], low, high, width) for use in uses)
    return is_long


def has_many_cells(readers: Sequence[SnapshotReader], devices: Sequence[str], columns: int, rows_min: int) -> BoolArray:
    """Return for each device whether it has at least `rows_min` rows, and more than a slice of that many columns."""
    rows = np.zeros(len(devices), np.int64)
    for source, positions, indexes in ScanSelection(devices).locate(
        scan_sources(readers, file_uses(readers), devices, None)
    ):
        starts = source.device_set.starts
        rows[positions] += starts[indexes + 1] - starts[indexes]
    return rows >= max(rows_min, SLICE_CELLS // columns)


def _has_full_windows(use: FileUse, device: str, low: int, high: int, width: float) -> bool:
    """Return whether a device has a row group within [low, high] that puts many rows into a window of this width."""
    with reporting_corruption(use.readers):
        for number in use.file.row_groups().get(device, ()):
            first, last = use.file.group_times(number)
            if first > high or last < low:
                continue
            if use.file.group(number).rows * width > SCANNED_WINDOW_ROWS_MAX * (last - first + 1):
                return True
    return False


def scan_pieces(scan: MultiDeviceScan) -> Iterator[ScanPiece]:
    """Yield the merged live rows of a scan, slice by slice."""
    complete = _complete_columns(scan)
    read = [key for key in scan.wanted if key not in complete]
    located = sorted(scan.located, key=lambda item: item.source.device_set.first_time)
    shards = None
    for begin, end, is_streamed in _slices(scan):
        interruption_point()
        if is_streamed:
            shards = shards or JoinedShards(scan.readers)
            yield from device_pieces(scan, shards, begin)
            continue
        pieces, distinct = [], True
        for source, positions, indexes in located:
            first, last = positions.searchsorted((begin, end)).tolist()
            if first < last:
                selected = positions[first:last], indexes[first:last]
                with _bypassing_cache_if_large(scan, source.device_set, selected[1]):
                    piece = source.read(
                        *selected, read, scan.low, scan.high, scan.presence_only, empty_rows=bool(complete)
                    )
                if piece is not None:
                    pieces.append(piece)
                    distinct = distinct and source.distinct
        if not pieces:
            continue
        merged = merge_pieces(pieces, distinct=distinct)
        if complete:
            columns, full = iter(merged.columns), Column(DataType.BOOLEAN, np.zeros(len(merged.times), np.bool_))
            merged.columns = [full if key in complete else next(columns) for key in scan.wanted]
        yield merged


def _bypassing_cache_if_large(
    scan: MultiDeviceScan, device_set: DeviceSetRows, indexes: Int64Array
) -> AbstractContextManager[None]:
    """Let a read of many pages decode them directly into its slice, without evicting the pages of small queries."""
    has_all_times = scan.low <= device_set.first_time and device_set.last_time <= scan.high
    if has_all_times and len(indexes) > 1 and isinstance(device_set, MultiDeviceGroup):
        starts = device_set.starts
        if (starts[1:][indexes] - starts[indexes]).sum() >= UNCACHED_ROWS_MIN:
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
            key in device_set.keys and device_set.cell_count(key) == device_set.starts.item(-1)
            for device_set in device_sets
        )
    }


def _slices(scan: MultiDeviceScan) -> Iterator[tuple[int, int, bool]]:
    """Yield ranges of device positions, and whether the range is a single device that must be streamed."""
    cells = scan.device_cells()
    streamed = np.flatnonzero(scan.has_row_groups | (cells > scan.slice_cells)).tolist()
    totals, begin = offsets_of(cells), 0
    for stop in [*streamed, len(cells)]:
        while begin < stop:
            end = min(stop, int(totals.searchsorted(totals.item(begin) + scan.slice_cells, "right")) - 1)
            if totals.item(end) > totals.item(begin):
                yield begin, end, False
            begin = end
        if stop < len(cells):
            yield stop, stop + 1, True
        begin = stop + 1


def device_pieces(scan: MultiDeviceScan, shards: JoinedShards, position: int) -> Iterator[ScanPiece]:
    """Yield the rows of one device from all of its sources, merged page by page."""
    device = scan.device_name(position)
    for rows, _ in _device_pages(scan, shards.of_device(device), device):
        yield ScanPiece(np.array([position]), np.array([len(rows)]), rows.times, rows.columns, 0)


def _device_pages(
    scan: MultiDeviceScan, shards: Sequence[SnapshotReader | SparseShards], device: str
) -> Iterator[tuple[RowSet, int]]:
    """Yield the merged rows of one device in parts that fit a slice, each with its size in cells."""
    skipper = scan.skipper
    for reader in shards:
        with reporting_corruption(reader.readers if isinstance(reader, SparseShards) else (reader,)):
            ranges = [(scan.low, scan.high)]
            if skipper is not None and not isinstance(reader, SparseShards):
                ranges = skipper.time_ranges(reader.snapshot, device)
            pages = (rows for span in ranges for rows in reader.rows(device, scan.wanted, *span))
            for rows in pages if skipper is None else skipper.count_and_filter(pages):
                row_set = _without_values(rows, scan) if scan.presence_only else rows
                width = 0 if scan.keeps_sparse else len(scan.wanted)
                cells = max(len(row_set) * (width + 1), row_set.nbytes // 8)
                step = max(1, len(row_set) * scan.slice_cells // cells)
                for begin in range(0, len(row_set), step):
                    yield (
                        row_set if step >= len(row_set) else row_set[begin : begin + step],
                        min(cells, scan.slice_cells),
                    )


def _without_values(rows: RowSet, scan: MultiDeviceScan) -> RowSet:
    """Replace the presence-only columns by placeholders, so the rows can be combined with `ScanSource.read`'s."""
    zeros = np.zeros(len(rows), np.bool_)

    def placeholder(column: Column) -> Column:
        if isinstance(column, SparseColumn):
            return SparseColumn(DataType.BOOLEAN, column.count, column.rows, zeros[: len(column.rows)])
        return Column(DataType.BOOLEAN, zeros, column.valid)

    columns = [
        placeholder(column) if column is not None and key in scan.presence_only else column
        for key, column in zip(scan.wanted, rows.columns, strict=True)
    ]
    return RowSet(rows.times, columns)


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
