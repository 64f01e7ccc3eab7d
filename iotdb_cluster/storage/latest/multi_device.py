"""Finds the latest points of many devices at once, in multi-device groups and memtable runs.

The *edge* of a source is the last (or first) value of each device, ignoring deletions. Other rows are read only for the
devices whose edge is deleted or out of bounds.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Column, Int64Array, Values, concat_values, offsets_of
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, MIB
from iotdb_cluster.common.sparse_columns import is_sparse
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage.chunk.counters import ReadPath
from iotdb_cluster.storage.chunk.multi_device_reader import MultiDeviceGroup
from iotdb_cluster.storage.chunk.summaries import Summaries, device_segments
from iotdb_cluster.storage.latest.bounds import SearchBounds
from iotdb_cluster.storage.read.device_scan import MultiDeviceScan
from iotdb_cluster.storage.read.end_rows import EndWalk
from iotdb_cluster.storage.read.request import SLICE_CELLS
from iotdb_cluster.storage.read.selection import LocatedDevices
from iotdb_cluster.storage.read.skipping import statistics_enabled
from iotdb_cluster.storage.read.sources import ScanPiece
from iotdb_cluster.storage.rows.device_set import DeviceSetRows, group_starts, row_ranges
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.shards.latest_cache import ENTRY_BYTES, LatestCache
from iotdb_cluster.storage.statistics.states import Needs, take

# the last strings of a multi-device group are cached if they are expected to be smaller
CACHED_TEXT_BYTES_MAX = 4 * MIB
# A query for fewer of a multi-device group's devices does not fill the cache.
CACHED_SHARE_MIN = tunable(1 / 64, tests=(0, 2))


class PointCandidates:
    """Tracks each device's latest (or earliest) point of one column, as sources are searched."""

    def __init__(self, key: SeriesKey, searched: BoolArray, bounds: SearchBounds) -> None:
        self.key, self.bounds, self._searched = key, bounds, searched
        self._scores = np.full(len(searched), bounds.score_min)
        self._ranks = np.full(len(searched), INT64_MIN)
        self._cells = np.full(len(searched), -1)  # indexes into the concatenation of `_values`; -1: none
        self._values: list[Values] = []
        self._cell_count = 0
        self._searched_count = int(np.count_nonzero(searched))

    def improvable(self, positions: Int64Array, scores: int | Int64Array) -> BoolArray:
        """Return a mask of the devices whose best point so far could be replaced by one with this score."""
        return (self._scores[positions] <= scores) & self._searched[positions]

    def is_final(self, score: int) -> bool:
        """Return True only if no point with at most this score can replace any device's best point."""
        return self._cell_count >= self._searched_count and not ((self._scores <= score) & self._searched).any()

    def offer(self, positions: Int64Array, times: Int64Array, ranks: int | Int64Array, column: Column) -> None:
        """Replace each device's best point if the offered one is not null and wins by time, then by write order."""
        scores, current = self.bounds.score(times), self._scores[positions]
        better = (scores > current) | ((scores == current) & (ranks > self._ranks[positions]))
        (rows,) = (better if column.valid is None else better & column.valid).nonzero()
        values = column.values
        if len(rows) < len(positions):
            positions, scores, values = positions[rows], scores[rows], values[rows]
            ranks = ranks if isinstance(ranks, int) else ranks[rows]
        self._scores[positions], self._ranks[positions] = scores, ranks
        self._cells[positions] = np.arange(self._cell_count, self._cell_count + len(rows))
        self._values.append(values)
        self._cell_count += len(rows)

    def result(self) -> tuple[Int64Array, Int64Array, Column] | None:
        """Return the positions, times and values of the devices that have a point; None if none has."""
        if not self._cell_count:
            return None
        positions, values = np.flatnonzero(self._cells >= 0), self._values[0]
        if len(self._values) > 1:
            values = concat_values(self._values)[self._cells[positions]]
        return positions, self.bounds.score(self._scores[positions]), Column(self.key[1], values)


def offer_source(candidates: PointCandidates, located: LocatedDevices, cache: LatestCache) -> None:
    """Add each device's latest (or earliest) live point in one source to the candidates."""
    source, positions, indexes = located
    device_set, bounds = source.device_set, candidates.bounds
    best_score = bounds.best_score(device_set.first_time, device_set.last_time)
    if candidates.key not in device_set.keys or not (needed := candidates.improvable(positions, best_score)).any():
        return
    if not needed.all():
        positions, indexes = positions[needed], indexes[needed]
    # If a run has a time twice, its first row may have been overwritten.
    if best_score <= bounds.score_max and (source.distinct or not bounds.earliest):
        hidden = _offer_edge(candidates, LocatedDevices(source, positions, indexes), cache)
        positions, indexes = positions[hidden], indexes[hidden]
    if len(indexes):
        scan = MultiDeviceScan((), 0, [candidates.key], bounds.low, bounds.high, (), SLICE_CELLS)
        unresolved = LocatedDevices(source, positions, indexes)
        for piece in EndWalk(scan, unresolved, np.ones_like(indexes), newest=not bounds.earliest).pieces():
            _offer_rows(candidates, piece)


def _offer_edge(candidates: PointCandidates, located: LocatedDevices, cache: LatestCache) -> Int64Array:
    """Add each device's last (or first) value in a source to the candidates, unless it is deleted or invisible.

    Returns the indexes in `located` of the devices whose other rows must be read.
    """
    source, positions, indexes = located
    key, bounds = candidates.key, candidates.bounds
    rows, times, column = _edge(source.device_set, key, indexes, bounds.earliest, cache)
    if not column.value_count:
        return positions[:0]
    sequences = None if rows is None else source.device_set.sequences(rows)
    ranks = source.ranks_of(times) if sequences is None else sequences
    visible = source.visible(times, sequences, INT64_MIN, INT64_MAX)
    if source.deletions:  # most are far from these few points, and applying one costs much more than testing that
        valued = times if column.valid is None else times[column.valid]
        source = replace(source, deletions=[deletion for deletion in source.deletions if deletion.may_hide(valued)])
    if visible is None and not source.deletions:
        candidates.offer(positions, times, ranks, column)
        return positions[:0]
    piece = ScanPiece(positions, np.ones(len(positions), np.int64), times, [column], ranks)
    source.apply_deletions(piece, indexes, [key])
    valid = (piece.columns[0] or column).mask() & (True if visible is None else visible)
    candidates.offer(positions, times, ranks, Column(column.type, column.values, valid))
    hidden = column.mask() & ~valid & candidates.improvable(positions, bounds.score(times))
    if source.spans is not None:
        hidden &= times <= source.spans.highs[-1] if bounds.earliest else times >= source.spans.lows[0]
    return np.flatnonzero(hidden)


def _offer_rows(candidates: PointCandidates, piece: ScanPiece) -> None:
    """Add each device's latest (or earliest) row to the candidates. The piece must have no nulls."""
    if (column := piece.columns[0]) is None:
        return
    starts = offsets_of(piece.counts)
    rows = starts[1:] - 1
    if candidates.bounds.earliest:  # the last write of the first time
        rows = _marked_row(piece.times == piece.times[starts[:-1]].repeat(piece.counts), piece.counts, first=False)
    ranks = piece.ranks if isinstance(piece.ranks, int) else piece.ranks[rows]
    candidates.offer(piece.positions, piece.times[rows], ranks, column[rows])


def _edge(
    device_set: DeviceSetRows, key: SeriesKey, indexes: Int64Array, first: bool, cache: LatestCache
) -> tuple[Int64Array | None, Int64Array, Column]:
    """Return the row (None if it is not read), time and cell of the last or first value of some devices."""
    if not isinstance(device_set, MultiDeviceGroup):
        return _read_edge(device_set, key, indexes, first)
    if device_set.summaries is not None and key[1] is not DataType.TEXT and statistics_enabled():
        if device_set.counters is not None:
            device_set.counters.paths.add(ReadPath.SUMMARIES)
        return None, *_summarized_edge(device_set.summaries, key, device_set.row_bounds(indexes), first)
    cache_key = device_set.pages.path, device_set.number, first
    is_full = device_set.cell_count(key) == device_set.row_count
    times_key = cache_key, "times", None if is_full else key  # columns without nulls have the same times
    times, column = cache.get_many([times_key, (cache_key, key)])
    if times is None or column is None:
        if not _is_worth_caching(device_set, key, len(indexes)):
            return _read_edge(device_set, key, indexes, first)
        _, times, column = _read_edge(device_set, key, np.arange(device_set.device_count), first)
        cache.put(times_key, times, ENTRY_BYTES + times.nbytes)
        cache.put((cache_key, key), column, ENTRY_BYTES + column.values.nbytes + len(column))
    return None, times[indexes], column[indexes]


def _summarized_edge(
    summaries: Summaries, key: SeriesKey, row_bounds: tuple[Int64Array, Int64Array], first: bool
) -> tuple[Int64Array, Column]:
    """Return the time and the cell of the last or first value of the devices with these rows."""
    begins, counts = device_segments(summaries.segments, *row_bounds)
    states = summaries.states(key, Needs.ENDS, begins if first else begins + counts - 1)
    if not states.count.all():
        states = summaries.states(key, Needs.ENDS, row_ranges(begins, counts))
        bounds = offsets_of(counts)
        states = take(states, _marked_row(states.count > 0, counts, first=first).clip(bounds[:-1], bounds[1:] - 1))
    times, values = (states.first_time, states.first) if first else (states.last_time, states.last)
    return times, Column(key[1], np.asarray(values), states.count > 0)


def _is_worth_caching(group: MultiDeviceGroup, key: SeriesKey, wanted_devices: int) -> bool:
    text_bytes = group.text_bytes([key], np.array([group.row_count]))
    expected = 0 if text_bytes is None else text_bytes.item(0) * group.device_count // max(1, group.cell_count(key))
    return wanted_devices >= CACHED_SHARE_MIN * group.device_count and expected <= CACHED_TEXT_BYTES_MAX


def _read_edge(
    device_set: DeviceSetRows, key: SeriesKey, indexes: Int64Array, first: bool
) -> tuple[Int64Array, Int64Array, Column]:
    if is_sparse(device_set.cell_count(key), device_set.row_count):
        rows = _edge_rows_by_page(device_set, key, indexes, first)
    else:
        rows = _edge_rows(device_set, key, indexes, first)
    return rows, device_set.times(rows), (device_set.column(key, rows) or Column.nulls(key[1], len(rows))).dense()


def _edge_rows_by_page(device_set: DeviceSetRows, key: SeriesKey, indexes: Int64Array, first: bool) -> Int64Array:
    """Compute `_edge_rows` page by page from each device's end, which suits sparse columns and long devices."""
    lows, highs = device_set.row_bounds(indexes)
    rows, pending = lows.copy(), np.arange(len(indexes))
    while len(pending):
        present, page_begins, page_ends = device_set.valued_rows_near(key, lows if first else highs - 1)
        begins, ends = np.maximum(lows, page_begins), np.minimum(highs, page_ends)
        firsts, stops = present.searchsorted(begins), present.searchsorted(ends)
        has_value = firsts < stops
        rows[pending[has_value]] = present[(firsts if first else stops - 1)[has_value]]
        lows, highs = (ends, highs) if first else (lows, begins)
        (unresolved,) = (~has_value & (lows < highs)).nonzero()
        pending, lows, highs = pending[unresolved], lows[unresolved], highs[unresolved]
    return rows


def _edge_rows(device_set: DeviceSetRows, key: SeriesKey, indexes: Int64Array, first: bool) -> Int64Array:
    """Return each device's last or first row with a value in a column, or any of its rows if it has none."""
    begins, ends = device_set.row_bounds(indexes)
    rows = begins if first else ends - 1
    valid = device_set.presence(key, rows)
    unresolved = np.flatnonzero(~valid) if valid is not None else rows[:0]
    if isinstance(device_set, MultiDeviceGroup) and 2 * device_set.device_count <= len(device_set.head.times):
        rows[unresolved] = _edge_rows_by_page(device_set, key, indexes[unresolved], first)
        return rows
    for step in _steps(device_set, indexes[unresolved]):
        devices = indexes[unresolved[step]]
        begins, ends = device_set.row_bounds(devices)
        counts = ends - begins
        present = device_set.presence(key, row_ranges(begins, counts))
        if present is not None:
            offsets = _marked_row(present, counts, first=first) - offsets_of(counts)[:-1]
            rows[unresolved[step]] = begins + np.clip(offsets, 0, counts - 1)
    return rows


def _marked_row(marks: BoolArray, counts: Int64Array, *, first: bool) -> Int64Array:
    """Return the last or first marked row in each consecutive range of `counts` rows, or a row outside the range."""
    rows = np.where(marks, np.arange(len(marks)), len(marks) if first else -1)
    return (np.minimum if first else np.maximum).reduceat(rows, offsets_of(counts)[:-1])


def _steps(device_set: DeviceSetRows, indexes: Int64Array) -> list[slice]:
    """Split devices into batches whose row numbers take about `SLICE_CELLS`."""
    if not len(indexes):
        return []
    begins, ends = device_set.rows_around(indexes, INT64_MIN, INT64_MAX)
    starts = group_starts(np.cumsum(2 * (ends - begins)) // SLICE_CELLS).tolist()
    return list(map(slice, starts[:-1], starts[1:]))
