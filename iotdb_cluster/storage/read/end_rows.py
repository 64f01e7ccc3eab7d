"""Reads the first or last rows of many devices, from only the pages at that end of their time range."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from iotdb_cluster.common.columns import Int64Array, offsets_of
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.chunk.counters import ReadPath
from iotdb_cluster.storage.read.device_scan import DeviceRows, MultiDeviceScan, bounded_ranges, scan_pieces
from iotdb_cluster.storage.read.request import ShardRead
from iotdb_cluster.storage.read.selection import LocatedDevices, ScanSelection
from iotdb_cluster.storage.read.skipping import PageSkipper
from iotdb_cluster.storage.read.sources import ScanPiece, shard_batches
from iotdb_cluster.storage.rows.device_set import group_starts, row_ranges, sort_rows

STEP_ROWS_MAX = tunable(1 << 15, tiny_pages=6)  # of one device in one step of a walk, before rounding up to pages
# This many devices with so few rows on average are read whole, because a second step would decode most pages again.
WHOLE_DEVICES_MIN = tunable(256, tiny_pages=3)
WHOLE_ROWS_MAX = 1_024


class EndWalk:
    """Reads a source's devices from their last rows backwards, or from their first, until each has enough live rows."""

    def __init__(self, scan: MultiDeviceScan, located: LocatedDevices, needed: Int64Array, *, newest: bool) -> None:
        self._scan = scan
        self._located = located
        self._missing = needed.copy()
        self._newest = newest
        begins, ends = located.source.row_bounds(located.indexes, scan.low, scan.high)
        self._origins, self._limits = (ends, begins) if newest else (begins, ends)
        self._reached = self._origins.copy()

    def pieces(self) -> Iterator[ScanPiece]:
        """Yield the live rows step by step. A device may get more than it needs, but all that have the same time."""
        scan = self._scan
        source, positions, indexes = self._located
        is_cut = scan.high < source.device_set.last_time if self._newest else scan.low > source.device_set.first_time
        takes_pages = is_cut or not source.distinct or source.spans is not None
        while len(pending := ((self._missing > 0) & (self._reached != self._limits)).nonzero()[0]):
            targets = self._next_rows(pending, takes_pages)
            step = self._between(pending, self._reached[pending], targets)
            self._reached[pending] = targets
            takes_pages = True
            for begin, end in bounded_ranges(offsets_of(next(scan.cells([step]))), scan.slice_cells):
                devices = pending[begin:end]
                piece = step.source.read(
                    devices, indexes[devices], scan.wanted, scan.low, scan.high, scan.presence_only
                )
                if piece is not None:
                    self._missing[piece.positions] -= (piece if source.distinct else _distinct_times(piece)).counts
                    yield replace(piece, positions=positions[piece.positions])

    def _next_rows(self, pending: Int64Array, takes_pages: bool) -> Int64Array:
        """Return where the next step of some devices ends. Steps grow, so long stretches without values take few."""
        reached, limits = self._reached[pending], self._limits[pending]
        remaining = np.abs(limits - reached)
        are_short = len(pending) >= WHOLE_DEVICES_MIN and remaining.mean() <= WHOLE_ROWS_MAX
        if takes_pages and are_short and remaining.max() <= STEP_ROWS_MAX:
            return limits
        walked = np.abs(reached - self._origins[pending])
        rows = np.minimum(np.maximum(self._missing[pending], walked // 4), STEP_ROWS_MAX)
        clip = np.maximum if self._newest else np.minimum
        targets: Int64Array = clip(reached - rows if self._newest else reached + rows, limits)
        if takes_pages:
            offsets = self._located.source.device_set.page_offsets()
            pages = offsets.searchsorted(targets, "right") - 1 if self._newest else offsets.searchsorted(targets)
            targets = clip(offsets[pages], limits)
        return targets

    def _between(self, devices: Int64Array, near: Int64Array, far: Int64Array) -> LocatedDevices:
        source, positions, indexes = self._located
        if np.array_equal(near, self._origins[devices]) and np.array_equal(far, self._limits[devices]):
            return LocatedDevices(source, positions[devices], indexes[devices])
        begins, ends = (far, near) if self._newest else (near, far)
        return LocatedDevices(source.within(np.sort(begins), np.sort(ends)), positions[devices], indexes[devices])

    def walked(self) -> list[LocatedDevices]:
        """Restrict the source to the rows that the walk has passed. The list is empty if there are none."""
        (devices,) = (self._reached != self._origins).nonzero()
        return [self._between(devices, self._origins[devices], self._reached[devices])] if len(devices) else []


def _distinct_times(piece: ScanPiece) -> ScanPiece:
    """Return each time of each device once, without columns."""
    is_last = np.append(piece.times[1:] != piece.times[:-1], True)
    is_last[piece.counts.cumsum() - 1] = True
    times = ScanPiece(piece.positions, piece.counts, piece.times, [], 0)
    return times.where(is_last) or times


class _EndSearch:
    """Finds the rows and the times that make up each device's `count` last or first rows, without reading values.

    A *distance* is a time, inverted (~t) for the last rows, so that the wanted rows always have the lowest.
    """

    def __init__(self, device_count: int, count: int, newest: bool) -> None:
        self.located: list[LocatedDevices] = []
        self._count = count
        self._newest = newest
        # Each device has at least `_known` rows up to the distance `_reach`.
        self._known = np.zeros(device_count, np.int64)
        self._reach = np.full(device_count, INT64_MIN)
        self._owners: list[Int64Array] = []
        self._distances: list[Int64Array] = []

    @property
    def has_enough(self) -> bool:
        return bool(self._known.min() >= self._count)

    def _nearest(self, located: LocatedDevices) -> int:
        rows = located.source.device_set
        return ~rows.last_time if self._newest else rows.first_time

    def add(self, scan: MultiDeviceScan) -> None:
        """Search the sources of a scan, each for as many rows as nearer ones have left open."""
        for item in interruptible(sorted(scan.located, key=self._nearest)):
            is_beyond = self._reach[item.positions] < self._nearest(item)
            needed = self._count - self._known[item.positions] * is_beyond
            for part in item.where(needed > 0):
                walk = EndWalk(_presence_scan(scan, part), part, needed[needed > 0], newest=self._newest)
                for piece in walk.pieces():
                    self._add_times(piece if part.source.distinct else _distinct_times(piece))
                self.located += walk.walked()

    def _add_times(self, piece: ScanPiece) -> None:
        positions = piece.positions
        counts = np.minimum(piece.counts, self._count)
        times = piece.times[row_ranges(piece.counts.cumsum() - (counts if self._newest else piece.counts), counts)]
        distances = ~times if self._newest else times.copy()
        owners = positions.repeat(counts)
        self._owners.append(owners)
        self._distances.append(distances)
        starts = offsets_of(counts)[:-1]
        further = np.add.reduceat(distances > self._reach[owners], starts, dtype=np.int64)
        (growing,) = ((further > 0) & (self._known[positions] < self._count)).nonzero()
        self._known[positions[growing]] += further[growing]
        self._reach[positions[growing]] = np.maximum.reduceat(distances, starts)[growing]

    def cutoffs(self) -> Int64Array:
        """Return the highest distance that a wanted row of each device can have."""
        cutoffs = np.full(len(self._known), INT64_MAX)
        if self._owners:
            owners, distances = np.concatenate(self._owners), np.concatenate(self._distances)
            order, _, distances, changes = sort_rows(owners, distances, owners.copy)
            owners = owners if order is None else owners[order]
            if changes is not None:
                is_first = np.append(True, changes)
                owners, distances = owners[is_first], distances[is_first]
            starts = group_starts(owners)
            lasts = starts[:-1] + np.minimum(np.diff(starts), self._count) - 1
            cutoffs[owners[lasts]] = distances[lasts]
        return cutoffs


def _presence_scan(scan: MultiDeviceScan, located: LocatedDevices) -> MultiDeviceScan:
    """Return the cheapest scan that finds the same rows in a source."""
    rows = located.source.device_set
    keys = [key for key in scan.wanted if key in rows.keys]
    if not located.source.deletions:
        keys = next(([key] for key in keys if rows.cell_count(key) == rows.row_count), keys)
    return scan._replace(wanted=keys, presence_only=set(keys), keeps_sparse=False)


def _rows_per_device_max(scan: MultiDeviceScan) -> int:
    """Return a bound on the rows that a scan finds for any device, without decoding pages."""
    rows = np.zeros(scan.device_count, np.int64)
    for source, positions, indexes in interruptible(scan.located):
        begins, ends = source.row_bounds(indexes, scan.low, scan.high)
        rows[positions] += ends - begins
    return int(rows.max())


def end_rows(read: ShardRead, count: int, *, newest: bool) -> Iterator[DeviceRows]:
    """Yield what `scan_devices` does, but only the `count` last or first rows of each device. Bounds are ignored.

    The times of that many rows are held in memory.
    """
    read.counters.paths.add(ReadPath.END_ROWS)
    skipper = PageSkipper.of(read)
    batches = shard_batches(read.readers)
    step = max(1, read.slice_cells // count)
    for first in range(0, len(read.devices), step) if batches else ():
        selection = ScanSelection(read.devices if step >= len(read.devices) else read.devices[first : first + step])
        search = _EndSearch(len(selection), count, newest)
        for batch in reversed(batches) if newest else batches:
            scan = MultiDeviceScan.of(batch, selection, skipper, read.slice_cells)
            if len(batches) == 1 and _rows_per_device_max(scan) <= count:  # a search would only read their times twice
                search.located += scan.located
            else:
                search.add(scan)
            if search.has_enough:
                break
        cutoffs = search.cutoffs()
        for piece in scan_pieces(scan._replace(located=search.located, keeps_sparse=read.keeps_sparse)):
            # Rows beyond the cutoff were not read from every source, so they may be outdated.
            distances = ~piece.times if newest else piece.times
            if (kept := piece.where(distances <= cutoffs[piece.positions].repeat(piece.counts))) is not None:
                kept = replace(kept, positions=kept.positions + first)
                yield DeviceRows.of(kept, read.wanted, keeps_sparse=read.keeps_sparse)
