"""Scans the rows of many devices in storage order, which decodes each page once and merges only what overlaps."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import nullcontext
from dataclasses import replace

from iotdb_cluster.common.cache import grown
from iotdb_cluster.common.columns import offsets_of
from iotdb_cluster.common.limits import PAGE_CACHE_BYTES
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.chunk.counters import ReadPath
from iotdb_cluster.storage.chunk.multi_device_reader import MultiDeviceGroup
from iotdb_cluster.storage.chunk.pages import page_record
from iotdb_cluster.storage.codecs.ids import Codec
from iotdb_cluster.storage.read.deletion_masks import with_deletion_mask
from iotdb_cluster.storage.read.device_scan import (
    DeviceRows,
    MultiDeviceScan,
    bounded_ranges,
    has_few_rows,
    in_device_order,
    merge_pieces,
    rows_of_device,
    scan_devices,
    scan_pieces,
)
from iotdb_cluster.storage.read.overlap import OverlapGroup, overlap_groups, possible_overlaps
from iotdb_cluster.storage.read.request import ShardRead
from iotdb_cluster.storage.read.selection import LocatedDevices, ScanSelection
from iotdb_cluster.storage.read.skipping import PageSkipper, statistics_enabled
from iotdb_cluster.storage.read.sources import (
    ScanPiece,
    file_uses,
    scan_sources,
    shard_batches,
)
from iotdb_cluster.storage.read.summarizer import SummarizedRows, Summarizer, WindowRequest
from iotdb_cluster.storage.rows import grouping

# Copying fewer cells into a common slice costs less than handling a slice of their own.
SMALL_PIECE_CELLS = tunable(1 << 15, tiny_pages=20)
COMBINED_PIECES_MAX = tunable(64, tests=(2,))
CHUNKED_DEVICES_MIN = tunable(16_384, tests=(2,))  # a scan of this many devices is usually one chunk of a query for all


def scan_shards(read: ShardRead) -> Iterator[DeviceRows]:
    """Yield the requested rows in storage order: each slice is sorted, but the slices are in any order."""
    return (rows for rows in _ShardScan(read, None).run() if isinstance(rows, DeviceRows))


def summarize_shards(read: ShardRead, windows: WindowRequest) -> Iterator[SummarizedRows | DeviceRows]:
    """Yield each live point from the first window to the last once: summarized if possible, otherwise in a row.

    The windows replace the time range and the hints of `read`. Rows lack the values of columns that are only counted,
    and times that are not needed. If there are many columns, those that are mostly null may be sparse.
    """
    read = replace(
        read,
        low=windows.starts.item(0),
        high=windows.ends.item(-1),
        presence_only={number for number, needs in enumerate(windows.needs) if not needs},
        bounds=(),
        with_times=windows.with_times or len(windows.starts) > 1,
    )
    if not read.presence_only and len(read.wanted) <= grouping.NARROW_SERIES_MAX and has_few_rows(read):
        return rows_of_device(read)
    return _ShardScan(read, Summarizer(read.wanted, windows, read.counters) if statistics_enabled() else None).run()


def scan_cost(read: ShardRead, limit: int) -> int:
    """Return the most rows that a scan of any columns can visit, without reading pages. Stop above `limit`."""
    selection = ScanSelection(read.devices)
    low, high = read.low, read.high
    cost = 0
    for batch in interruptible(shard_batches(read.readers)):
        if cost > limit:
            break
        uses = file_uses(batch, low, high)
        sources = scan_sources(batch, uses, selection.devices, None, low, high)
        for source, _, indexes in selection.locate(sources):
            begins, ends = source.row_bounds(indexes, low, high)
            cost += int((ends - begins).sum())
    return cost


def _total_cells(scan: MultiDeviceScan) -> int:
    return sum(int(cells.sum()) for cells in scan.cells(scan.located))


def _edge_cells(scan: MultiDeviceScan) -> int:
    """Estimate the cells of other devices in the first and last pages that a scan reads: one page per group."""
    rows = sum(
        source.device_set.head.page_starts[1]
        for source, _, indexes in scan.located
        if isinstance(source.device_set, MultiDeviceGroup) and len(indexes) < source.device_set.device_count
    )
    return rows * (1 + len(scan.wanted) - len(scan.presence_only))


def _has_regular_times(scan: MultiDeviceScan) -> bool:
    """Guess from one page whether the times of a scan are so cheap to decode that the page cache leaves them out."""
    group = scan.located[0].source.device_set if scan.located else None
    return isinstance(group, MultiDeviceGroup) and page_record(group.head.times, 0).codec == Codec.STRIDE


def _scans_per_query(scan: MultiDeviceScan) -> float:
    """Estimate how many scans like this one a query consists of."""
    selected = sum(len(item.indexes) for item in scan.located)
    if scan.device_count < CHUNKED_DEVICES_MIN or not selected:
        return 1
    return sum(item.source.device_set.device_count for item in scan.located) / selected


class _ShardScan:
    def __init__(self, read: ShardRead, summarizer: Summarizer | None) -> None:
        self._read = read
        self._skipper = skipper = PageSkipper.of(read)
        self._summarizer = summarizer
        self._slice_cells = read.slice_cells
        self._with_times = read.with_times
        self._keeps_sparse = summarizer is not None and skipper.is_wide
        self._reads_sparse = self._keeps_sparse or (skipper.is_wide and bool(skipper.filters))  # until rows pass them
        self._small: list[ScanPiece] = []
        self._small_cells = 0

    def run(self) -> Iterator[SummarizedRows | DeviceRows]:
        devices = self._read.devices
        # One device is stored in order, and planning each shard pays only if that saves reading many columns.
        if len(devices) == 1 and not self._reads_sparse and self._summarizer is None:
            yield from scan_devices(self._read)
            return
        selection = None if self._read.every_device else ScanSelection(devices)
        batches = shard_batches(self._read.readers)
        for batch in interruptible(batches):
            scan = MultiDeviceScan.of(batch, selection, self._skipper, self._slice_cells)
            scan = scan._replace(keeps_sparse=self._reads_sparse)
            if (cells := self._cells_if_small(scan)) is not None:
                yield from self._read_small(scan, self._fits_cache(scan, cells, len(batches)))
                continue
            unread = []
            for overlap_group in overlap_groups(scan.located):
                independent = yield from self._summarize(overlap_group.independent, are_independent=True)
                overlapping = yield from self._summarize(overlap_group.overlapping, are_independent=False)
                if independent or overlapping:
                    unread.append(self._skipper.narrow(OverlapGroup(independent, overlapping)))
            if not unread:
                continue
            scan = scan._replace(located=[item for group in unread for items in group for item in items])
            cached = self._fits_cache(scan, _total_cells(scan), len(batches))
            for overlap_group in unread:
                yield from self._read_overlap_group(scan, overlap_group, cached)
        yield from self._flush()

    def _fits_cache(self, scan: MultiDeviceScan, cells: int, batches: int) -> bool:
        """Return whether the page cache holds a query of such batches. A larger one would only evict other pages."""
        query_cells = (cells + _edge_cells(scan)) * batches * _scans_per_query(scan)
        if not self._with_times or _has_regular_times(scan):
            query_cells *= len(scan.wanted) / (1 + len(scan.wanted))
        return 8 * query_cells <= grown(PAGE_CACHE_BYTES)

    def _cells_if_small(self, scan: MultiDeviceScan) -> int | None:
        """Return the size of a scan if reading and merging all rows costs less than planning which need that."""
        cells_max = min(SMALL_PIECE_CELLS, self._slice_cells)
        if self._skipper.filters or sum(len(item.indexes) for item in scan.located) >= cells_max:
            return None
        if self._summarizer is not None and any(map(self._summarizer.applies_to, scan.located)):
            return None
        cells = _total_cells(scan)
        return cells if cells < cells_max else None

    def _read_small(self, scan: MultiDeviceScan, cached: bool) -> Iterator[DeviceRows]:
        distinct = all(item.source.distinct for item in scan.located)
        needs_merge = len(scan.located) > 1 or not distinct
        with_times = self._with_times or needs_merge
        pieces = []
        located = self._skipper.restrict_to_pages(scan.located, ())
        for source, positions, indexes in sorted(located, key=lambda item: item.source.device_set.first_time):
            with nullcontext() if cached else source.sequential(cached=False, single_read=True):
                piece = source.read(
                    positions, indexes, scan.wanted, scan.low, scan.high, scan.presence_only, with_times=with_times
                )
            if piece is not None:
                pieces.append(piece)
        if pieces:
            self._read.counters.paths.add(ReadPath.ROWS if distinct and len(pieces) == 1 else ReadPath.MERGED_ROWS)
            yield from self._emit(merge_pieces(pieces, distinct=distinct))

    def _summarize(
        self, located: list[LocatedDevices], *, are_independent: bool
    ) -> Generator[SummarizedRows, None, list[LocatedDevices]]:
        """Yield the usable summaries of sources, and return their other rows."""
        if self._summarizer is None:
            return located
        unread = []
        partners = possible_overlaps(located)
        for item in interruptible(located):
            overlapping = [] if are_independent else [located[number] for number in next(partners)]
            summarized, remaining = self._summarizer.split(item, overlapping)
            unread += remaining
            if summarized is not None:
                yield summarized
        return unread

    def _read_overlap_group(
        self, scan: MultiDeviceScan, overlap_group: OverlapGroup, cached: bool
    ) -> Iterator[DeviceRows]:
        independent, overlapping = overlap_group
        for item in independent:
            masked = with_deletion_mask(item, scan.wanted) if statistics_enabled() else item
            yield from self._read_independent(scan, masked, cached)
        for piece in scan_pieces(scan._replace(located=overlapping)) if overlapping else ():
            matches = self._skipper.merged_matches(piece.columns)
            if (kept := piece if matches is None else piece.where(matches)) is not None:
                yield from self._emit(kept)

    def _read_independent(self, scan: MultiDeviceScan, located: LocatedDevices, cached: bool) -> Iterator[DeviceRows]:
        """Yield the rows of one source that need no merge.

        A file is read in its own order of devices, which may differ from the scan's.
        """
        self._read.counters.paths.add(ReadPath.ROWS)
        source, positions, indexes = located
        if self._read.takes_codes and isinstance(group := source.device_set, MultiDeviceGroup):
            decoded = (key for key in scan.wanted if key not in scan.presence_only)
            scan = scan._replace(coded=list(filter(group.has_dictionaries, decoded)))

        # Neighboring devices share pages, which any order but the file's would decode repeatedly.
        is_shuffled = (
            len(indexes) > 1 and isinstance(source.device_set, MultiDeviceGroup) and (indexes[1:] < indexes[:-1]).any()
        )
        if is_shuffled:
            order = indexes.argsort()
            positions, indexes = positions[order], indexes[order]

        # Slices bound the memory of a scan, so a device that exceeds one by itself is read in several steps.
        cells = offsets_of(next(scan.cells([LocatedDevices(source, positions, indexes)])))
        with source.sequential(cached=cached, single_read=cells.item(-1) <= self._slice_cells):
            for begin, end in bounded_ranges(cells, self._slice_cells):
                selected = positions[begin:end], indexes[begin:end]
                is_long = cells.item(end) - cells.item(begin) > self._slice_cells
                for part in scan.steps(LocatedDevices(source, *selected), self._slice_cells) if is_long else (source,):
                    piece = part.read(
                        *selected, scan.wanted, scan.low, scan.high, scan.presence_only, with_times=self._with_times
                    )
                    # Slices may come in any order, but consumers rely on each one being sorted.
                    if piece is not None and is_shuffled:
                        piece = in_device_order([piece], with_times=self._with_times)
                    if piece is not None:
                        for fitted in scan.fitted(piece) if is_long else (piece,):
                            yield from self._emit(fitted)

    def _emit(self, piece: ScanPiece) -> Iterator[DeviceRows]:
        """Yield a batch of scanned rows or, if it is small, buffer it to be combined with other small batches."""
        cells = max(len(piece.times) * (1 if self._keeps_sparse else 1 + len(piece.columns)), piece.rows.nbytes // 8)
        if cells >= SMALL_PIECE_CELLS:
            is_expanded = self._reads_sparse and not self._keeps_sparse
            for part in piece.parts(max(1, self._slice_cells // len(piece.columns))) if is_expanded else (piece,):
                yield DeviceRows.of(part, self._skipper.wanted, keeps_sparse=self._keeps_sparse)
            return
        if self._small_cells + cells > self._slice_cells or len(self._small) == COMBINED_PIECES_MAX:
            yield from self._flush()
        self._small.append(piece)
        self._small_cells += cells

    def _flush(self) -> Iterator[DeviceRows]:
        pieces, self._small, self._small_cells = self._small, [], 0
        if pieces:
            merged = merge_pieces(pieces, with_times=self._with_times)
            yield DeviceRows.of(merged, self._skipper.wanted, keeps_sparse=self._keeps_sparse)
