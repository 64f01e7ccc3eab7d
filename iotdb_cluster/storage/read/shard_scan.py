"""Scans the rows of many devices in storage order, which decodes each page once and merges only what overlaps."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import nullcontext

from iotdb_cluster.common.cache import grown
from iotdb_cluster.common.columns import Int64Array, offsets_of
from iotdb_cluster.common.limits import PAGE_CACHE_BYTES
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.chunk.counters import ScanCounters
from iotdb_cluster.storage.chunk.multi_device_reader import MultiDeviceGroup
from iotdb_cluster.storage.read.deletion_masks import with_deletion_mask
from iotdb_cluster.storage.read.device_scan import (
    SLICE_CELLS,
    DeviceRows,
    MultiDeviceScan,
    bounded_ranges,
    in_device_order,
    merge_pieces,
    ordered_rows,
    scan_pieces,
)
from iotdb_cluster.storage.read.device_totals import DeviceTotals, Summarizer
from iotdb_cluster.storage.read.overlap import OverlapGroup, overlap_groups
from iotdb_cluster.storage.read.selection import LocatedDevices, ScanSelection
from iotdb_cluster.storage.read.skipping import PageSkipper, statistics_enabled
from iotdb_cluster.storage.read.sources import (
    ScanPiece,
    file_uses,
    scan_sources,
    shard_batches,
)
from iotdb_cluster.storage.read.value_bounds import ValueBounds
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.shards.snapshot import SnapshotReader

# Copying fewer cells into a common slice costs less than handling a slice of their own.
SMALL_PIECE_CELLS = tunable(1 << 15, tiny_pages=20)
COMBINED_PIECES_MAX = tunable(64, tests=(2,))
CHUNKED_DEVICES_MIN = tunable(16_384, tests=(2,))  # a scan of this many devices is usually one chunk of a query for all


def scan_shards(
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
    with_times: bool = True,
) -> Iterator[DeviceRows]:
    """Yield the live rows of devices in storage order: each slice is sorted, but the slices are in any order.

    The arguments are those of `scan_devices`. Unless `with_times` is set, the times may be meaningless.
    """
    skipper = PageSkipper.of(wanted, low, high, presence_only, bounds, counters)
    results = _ShardScan(skipper, None, slice_cells, with_times).run(readers, devices)
    return (rows for rows in results if isinstance(rows, DeviceRows))


def summarize_shards(
    readers: Sequence[SnapshotReader],
    devices: Sequence[str],
    wanted: Sequence[SeriesKey],
    starts: Int64Array,
    ends: Int64Array,
    *,
    counts_only: bool = False,
    presence_only: Collection[int] = (),
    slice_cells: int | None = None,
    counters: ScanCounters | None = None,
    with_times: bool = True,
) -> Iterator[DeviceTotals | DeviceRows]:
    """Yield each live point from `starts[0]` to `ends[-1]` once: in totals if possible, otherwise as a row.

    The windows `starts[i] <= time <= ends[i]` are disjoint and ascending. Totals have unrounded sums and no strings.
    With `counts_only` they have neither values nor times, and are available for every multi-device group. If there are
    many columns, those that are mostly null may be sparse.
    """
    skipper = PageSkipper.of(wanted, int(starts[0]), int(ends[-1]), presence_only, (), counters)
    summarizer = Summarizer(wanted, starts, ends, counts_only, skipper.counters)
    return _ShardScan(skipper, summarizer if statistics_enabled() else None, slice_cells, with_times).run(
        readers, devices
    )


def scan_cost(readers: Sequence[SnapshotReader], devices: Sequence[str], low: int, high: int, limit: int) -> int:
    """Return the most rows that a scan can visit, without reading pages. Counting stops above `limit`."""
    cost = 0
    for batch in interruptible(shard_batches(readers)):
        if cost > limit:
            break
        uses = file_uses(batch, low, high)
        sources = scan_sources(batch, uses, devices, None, low, high)
        for source, _, indexes in ScanSelection(devices).locate(sources):
            begins, ends = source.row_bounds(indexes, low, high)
            cost += int((ends - begins).sum())
    return cost


def _edge_cells(scan: MultiDeviceScan) -> int:
    """Estimate the cells of other devices in the first and last pages that a scan reads: one page per group."""
    rows = sum(
        source.device_set.head.page_starts[1]
        for source, _, indexes in scan.located
        if isinstance(source.device_set, MultiDeviceGroup) and len(indexes) < len(source.device_set.devices)
    )
    return rows * (1 + len(scan.wanted) - len(scan.presence_only))


def _scans_per_query(scan: MultiDeviceScan) -> float:
    """Estimate how many scans like this one a query consists of."""
    selected = sum(len(item.indexes) for item in scan.located)
    if scan.device_count < CHUNKED_DEVICES_MIN or not selected:
        return 1
    return sum(len(item.source.device_set.devices) for item in scan.located) / selected


class _ShardScan:
    def __init__(
        self, skipper: PageSkipper, summarizer: Summarizer | None, slice_cells: int | None, with_times: bool
    ) -> None:
        self._skipper, self._summarizer = skipper, summarizer
        self._slice_cells = slice_cells or SLICE_CELLS
        self._with_times = with_times
        self._keeps_sparse = summarizer is not None and skipper.is_wide
        self._reads_sparse = self._keeps_sparse or (skipper.is_wide and bool(skipper.filters))  # until rows pass them
        self._small: list[ScanPiece] = []
        self._small_cells = 0

    def run(self, readers: Sequence[SnapshotReader], devices: Sequence[str]) -> Iterator[DeviceTotals | DeviceRows]:
        # One device is stored in order, and planning each shard pays only if that saves reading many columns.
        if len(devices) == 1 and not self._reads_sparse:
            yield from ordered_rows(readers, devices, self._skipper, self._slice_cells)
            return
        selection, batches = ScanSelection(devices), shard_batches(readers)
        for batch in interruptible(batches):
            scan = MultiDeviceScan.of(batch, selection, self._skipper, self._slice_cells)
            scan = scan._replace(keeps_sparse=self._reads_sparse)
            total = int(scan.device_cells().sum())
            located = list(scan.located)
            groups = [OverlapGroup([], located)] if self._merges_all(located, total) else list(overlap_groups(located))
            # A scan that exceeds the page cache would only evict the pages of other queries.
            query_cells = (total + _edge_cells(scan)) * len(batches) * _scans_per_query(scan)
            cached = 8 * query_cells <= grown(PAGE_CACHE_BYTES)
            for overlap_group in groups:
                yield from self._read_overlap_group(scan, overlap_group, cached)
        yield from self._flush()

    def _merges_all(self, located: Sequence[LocatedDevices], cells: int) -> bool:
        """Return whether merging these rows costs less than finding out which of them overlap."""
        if len(located) < 2 or cells >= SMALL_PIECE_CELLS or self._skipper.filters:
            return False
        return self._summarizer is None or not any(
            self._summarizer.applies_to(item.source.device_set) for item in located
        )

    def _read_overlap_group(
        self, scan: MultiDeviceScan, overlap_group: OverlapGroup, cached: bool
    ) -> Iterator[DeviceTotals | DeviceRows]:
        independent, overlapping = self._skipper.narrow(overlap_group)
        if statistics_enabled():
            independent = [with_deletion_mask(item, scan.wanted) for item in independent]
        for item in independent:
            totals, remaining = (None, [item]) if self._summarizer is None else self._summarizer.split(item)
            if totals is not None:
                yield totals
            for part in remaining:
                if self._summarizer is not None and (totals := self._summarizer.compute(part)) is not None:
                    yield totals
                else:
                    yield from self._read_independent(scan, part, cached)
        for piece in scan_pieces(scan._replace(located=overlapping)) if overlapping else ():
            matches = self._skipper.merged_matches(piece.columns)
            if (kept := piece if matches is None else piece.where(matches)) is not None:
                yield from self._emit(kept)

    def _read_independent(self, scan: MultiDeviceScan, located: LocatedDevices, cached: bool) -> Iterator[DeviceRows]:
        """Yield the rows of one source that need no merge.

        A file is read in its own order of devices, which may differ from the scan's.
        """
        source, positions, indexes = located
        is_shuffled = (
            len(indexes) > 1 and isinstance(source.device_set, MultiDeviceGroup) and (indexes[1:] < indexes[:-1]).any()
        )
        if is_shuffled:
            order = indexes.argsort()
            positions, indexes = positions[order], indexes[order]
        cells = offsets_of(next(scan.cells([LocatedDevices(source, positions, indexes)])))
        with (
            source.device_set.sequential(cached=cached, single_read=cells.item(-1) <= self._slice_cells)
            if isinstance(source.device_set, MultiDeviceGroup)
            else nullcontext()
        ):
            for begin, end in bounded_ranges(cells, self._slice_cells):
                selected = positions[begin:end], indexes[begin:end]
                is_long = cells.item(end) - cells.item(begin) > self._slice_cells
                for part in scan.steps(LocatedDevices(source, *selected), self._slice_cells) if is_long else (source,):
                    piece = part.read(
                        *selected, scan.wanted, scan.low, scan.high, scan.presence_only, with_times=self._with_times
                    )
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
