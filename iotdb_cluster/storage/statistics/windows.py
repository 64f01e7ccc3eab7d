"""Aggregates one series by time window, from stored statistics blocks if possible and otherwise from points.

The blocks of all sources, 1,024 rows each, are ordered by time. A block that overlaps no other block and no tombstone
is used directly if it lies inside one window; otherwise its points are read. The points of overlapping blocks are
merged first.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol

import numpy as np

from iotdb_cluster.common.columns import Array, BoolArray, Column, Int64Array, TextColumn, Values, concat_values, native
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.storage.rows.merge import PagedSource, merge_sources
from iotdb_cluster.storage.rows.row_set import RowSet
from iotdb_cluster.storage.statistics.blocks import BLOCK, block_statistics, inexact_blocks
from iotdb_cluster.storage.statistics.window_plan import SeriesWindowPlan, WindowStateCollector

REDUCED_ROWS = tunable(65_536, tests=(4,))  # buffered points are aggregated once there are this many
# Partial blocks cached per series and query; a query with more reads their points.
CACHED_RANGES_MAX = tunable(512, tests=(1,))
GATHER_ROWS = tunable(131_072, tests=(8,))  # points of window-edge blocks that are processed together


class StatisticsBlockReader(PagedSource, Protocol):
    """A source that can read the rows of individual statistics blocks, and cache the statistics of time ranges."""

    def blocks(self, numbers: Int64Array, rows_max: int) -> Iterator[tuple[int, Int64Array, Column]]: ...
    def cached_statistics(self, ranges: Sequence[tuple[int, int]]) -> list[bytes | None]: ...
    def cache_statistics(self, statistics: Iterable[tuple[tuple[int, int], bytes]]) -> None: ...


@dataclass(slots=True)
class StoredBlocks:
    """The non-empty statistics blocks of a source.

    `touched` marks the blocks that overlap a tombstone.
    """

    reader: StatisticsBlockReader
    numbers: Int64Array  # the number of each block within the source
    blocks: Array  # BLOCK[b]
    touched: BoolArray | None = None


@dataclass(slots=True)
class BlockSource:
    """A source of rows with its statistics blocks. `stored` is None if it has none."""

    source: PagedSource
    stored: StoredBlocks | None


class _PointBuffer:
    """Buffers the points of ascending time ranges and aggregates them in bulk, since most ranges are short."""

    def __init__(self, plan: SeriesWindowPlan, collector: WindowStateCollector) -> None:
        self._plan, self._collector = plan, collector
        self._ranges: list[tuple[int, int]] = []
        self._times: list[Int64Array] = []
        self._values: list[Values] = []
        self._count = 0

    def begin_range(self, low: int, high: int) -> None:
        self._ranges.append((low, high))

    def add_rows(self, rows: RowSet) -> None:
        """Buffer the non-null points of single-column rows, and aggregate the buffer whenever it is full."""
        column = rows.columns[0]
        if column is None:
            return
        times, values = rows.times, column.values
        if column.valid is not None:
            times, values = times[column.valid], values[column.valid]
        for offset in range(0, len(times), REDUCED_ROWS):
            step = slice(offset, offset + REDUCED_ROWS)
            self._times.append(times[step])
            self._values.append(native(values[step]))
            self._count += len(self._times[-1])
            if self._count >= REDUCED_ROWS:
                self.flush()

    def flush(self) -> None:
        if self._count:
            plan = self._plan
            if self._ranges:
                bounds = np.array(self._ranges, np.int64)
                ranges = _window_ranges(plan, bounds[:, 0], bounds[:, 1])
            else:  # all points are added
                first = plan.ends.searchsorted(self._times[0].item(0))
                stop = plan.starts.searchsorted(self._times[-1].item(-1), "right")
                ranges = plan.starts[first:stop], plan.ends[first:stop], np.arange(first, stop)
            interruption_point()
            self._collector.add_points(self._plan, np.concatenate(self._times), concat_values(self._values), ranges)
        self._ranges = self._ranges[-1:]
        self._times, self._values, self._count = [], [], 0


def _window_ranges(
    plan: SeriesWindowPlan, lows: Int64Array, highs: Int64Array
) -> tuple[Int64Array, Int64Array, Int64Array]:
    """Intersect ascending, disjoint, inclusive time ranges with the windows. Return (starts, ends, windows).

    Ranges in the same window are not joined, because blocks that are used directly may lie between them.
    """
    first = plan.ends.searchsorted(lows, "left")
    counts = np.maximum(plan.starts.searchsorted(highs, "right") - first, 0)
    owner = np.repeat(np.arange(len(lows)), counts)
    window = np.arange(len(owner)) - np.repeat(np.cumsum(counts) - counts, counts) + first[owner]
    return np.maximum(plan.starts[window], lows[owner]), np.minimum(plan.ends[window], highs[owner]), window


@dataclass(frozen=True, slots=True)
class _OrderedBlocks:
    """The statistics blocks of all sources of a series, ordered by their first time.

    A source without statistics contributes its pages, as blocks that have only time bounds.
    """

    blocks: Array  # BLOCK[n] of all sources, one source after another
    order: Int64Array  # indexes of the blocks in the windows' time range, in time order
    is_isolated: BoolArray  # whether each of those overlaps no other block and no tombstone


def _order_blocks(sources: Sequence[BlockSource], low: int, high: int) -> _OrderedBlocks:
    stored = sources[0].stored
    if len(sources) == 1 and stored is not None:
        first, last = stored.blocks["first_time"], stored.blocks["last_time"]
        order = np.arange(last.searchsorted(low, "left"), first.searchsorted(high, "right"))
        untouched = np.ones(len(order), np.bool_) if stored.touched is None else ~stored.touched[order]
        return _OrderedBlocks(stored.blocks, order, untouched)
    all_blocks, usable = [], []
    for source in sources:
        stored = source.stored
        if stored is None:
            source_blocks = np.zeros(len(source.source.firsts), BLOCK)
            source_blocks["first_time"], source_blocks["last_time"] = source.source.firsts, source.source.lasts
            usable.append(np.zeros(len(source_blocks), np.bool_))
        else:
            source_blocks = stored.blocks
            usable.append(np.ones(len(source_blocks), np.bool_) if stored.touched is None else ~stored.touched)
        all_blocks.append(source_blocks)
    # concatenate is slow on records
    blocks = np.frombuffer(b"".join([source_blocks.tobytes() for source_blocks in all_blocks]), BLOCK)
    first, last = blocks["first_time"], blocks["last_time"]
    inside = np.flatnonzero((last >= low) & (first <= high))
    order = inside[np.argsort(first[inside], kind="stable")]
    is_isolated = np.concatenate(usable)[order]
    if len(order):
        first = first[order]
        reach = np.maximum.accumulate(last[order])
        is_isolated[1:] &= reach[:-1] < first[1:]
        is_isolated[:-1] &= first[1:] > last[order[:-1]]
    return _OrderedBlocks(blocks, order, is_isolated)


def add_series(plan: SeriesWindowPlan, collector: WindowStateCollector, sources: Sequence[BlockSource]) -> None:
    """Aggregate one series by window into `collector`. The sources of each shard must be in write order."""
    buffer = _PointBuffer(plan, collector)
    low, high = int(plan.starts[0]), int(plan.ends[-1])
    if all(source.stored is None for source in sources):
        for rows in merge_sources([source.source for source in sources], low, high):
            buffer.add_rows(rows)
        buffer.flush()
        return
    ordered = _order_blocks(sources, low, high)
    if not len(ordered.order):
        return
    ranges = list(_ranges_to_read(ordered, sources, plan, collector))
    if ranges:
        firsts = np.array([source.source.firsts[0] for source in sources])
        lasts = np.array([source.source.lasts[-1] for source in sources])
    for begin, end in ranges:
        buffer.begin_range(begin, end)
        overlapping = np.flatnonzero((firsts <= end) & (lasts >= begin)).tolist()
        for rows in merge_sources([sources[index].source for index in overlapping], begin, end):
            buffer.add_rows(rows)
    buffer.flush()


def _ranges_to_read(
    ordered: _OrderedBlocks, sources: Sequence[BlockSource], plan: SeriesWindowPlan, collector: WindowStateCollector
) -> Iterator[tuple[int, int]]:
    """Aggregate the blocks that overlap nothing, and yield the time ranges whose points must be merged."""
    low, high = int(plan.starts[0]), int(plan.ends[-1])
    order, is_isolated = ordered.order, ordered.is_isolated
    blocks = ordered.blocks.take(order)
    first, last = blocks["first_time"], blocks["last_time"]
    window, needed, usable = plan.windows_of(blocks)
    if plan.uses_blocks:
        usable &= is_isolated
        collector.add_blocks(plan, blocks.compress(usable), window[usable])
        needed &= ~usable
    _add_edges(plan, collector, sources, np.sort(order[needed & is_isolated]))
    rest = needed & ~is_isolated
    if not rest.any():
        return
    begins = np.flatnonzero(rest & ~np.concatenate(([False], rest[:-1])))
    stops = np.flatnonzero(rest & ~np.concatenate((rest[1:], [False])))
    # Blocks between two ranges are outside the windows or already aggregated. Ranges can overlap only if a block
    # outside all windows was left out, so each one starts after the times that have been read.
    done = low - 1
    for begin, stop in zip(begins.tolist(), stops.tolist(), strict=True):
        start = max(int(first[begin]), done + 1, low)
        end = min(int(last[begin : stop + 1].max()), high)
        if start <= end:
            yield start, end
            done = end


def _add_edges(
    plan: SeriesWindowPlan, collector: WindowStateCollector, sources: Sequence[BlockSource], chosen: Int64Array
) -> None:
    """Aggregate the blocks that overlap no other source, but cross the edge of a window.

    `chosen` are their ascending indexes among the blocks of all sources.
    """
    offset = 0
    for source in sources:
        size = len(source.source.firsts) if source.stored is None else len(source.stored.blocks)
        begin, end = chosen.searchsorted((offset, offset + size)) if len(sources) > 1 else (0, len(chosen))
        if source.stored is not None and begin < end:
            _add_edges_of(plan, collector, source.stored, chosen[begin:end] - offset)
        offset += size


def _add_edges_of(
    plan: SeriesWindowPlan, collector: WindowStateCollector, stored: StoredBlocks, indexes: Int64Array
) -> None:
    """Aggregate one source's blocks that cross window edges.

    The statistics of the partial blocks are cached, because dashboards repeat the same windows.
    """
    blocks = stored.blocks[indexes]
    firsts, lasts = blocks["first_time"], blocks["last_time"]
    starts, ends, window = _window_ranges(plan, firsts, lasts)
    if (
        not plan.uses_blocks
        or len(starts) > CACHED_RANGES_MAX
        or inexact_blocks(plan.kind, plan.needs, blocks) is not None
    ):
        _add_points_of(plan, collector, stored, indexes)
        return
    ranges = list(zip(starts.tolist(), ends.tolist(), strict=True))
    statistics = stored.reader.cached_statistics(ranges)
    missing = [index for index, record in enumerate(statistics) if record is None]
    if missing:
        owners = np.unique(lasts.searchsorted(starts[missing], "left"))
        computed = _range_statistics(plan, stored, indexes[owners], starts[missing], ends[missing])
        for index, record in zip(missing, computed, strict=True):
            statistics[index] = record
        stored.reader.cache_statistics(
            [(ranges[index], record) for index, record in zip(missing, computed, strict=True)]
        )
    filled = [index for index, record in enumerate(statistics) if record]
    collector.add_blocks(
        plan, np.frombuffer(b"".join([record for record in statistics if record]), BLOCK), window[filled]
    )


def _range_statistics(
    plan: SeriesWindowPlan, stored: StoredBlocks, indexes: Int64Array, starts: Int64Array, ends: Int64Array
) -> list[bytes]:
    """Read blocks and compute a BLOCK record for each ascending, disjoint time range; b"" if it has no points."""
    all_times, all_values = [], []
    for _, times, column in stored.reader.blocks(stored.numbers[indexes], GATHER_ROWS):
        interruption_point()
        valid = column.valid
        all_times.append(times if valid is None else times[valid])
        all_values.append(native(column.values if valid is None else column.values[valid]))
    times, values = np.concatenate(all_times), concat_values(all_values)
    lows = times.searchsorted(starts, "left")
    lengths = times.searchsorted(ends, "right") - lows
    begins = np.cumsum(lengths) - lengths
    rows = np.repeat(lows - begins, lengths) + np.arange(int(lengths.sum()))
    filled = np.flatnonzero(lengths).tolist()
    records = [b""] * len(starts)
    if filled:
        matrix = None if isinstance(values, TextColumn) else values[rows][None, :]
        data, size = block_statistics(plan.kind, matrix, times[rows], begins[filled])[0].tobytes(), BLOCK.itemsize
        for number, index in enumerate(filled):
            records[index] = data[number * size : (number + 1) * size]
    return records


def _add_points_of(
    plan: SeriesWindowPlan, collector: WindowStateCollector, stored: StoredBlocks, indexes: Int64Array
) -> None:
    begin = 0
    for count, times, column in stored.reader.blocks(stored.numbers[indexes], GATHER_ROWS):
        blocks = stored.blocks[indexes[begin : begin + count]]
        begin += count
        values = column.values
        if column.valid is not None:
            times, values = times[column.valid], values[column.valid]
        interruption_point()
        collector.add_points(
            plan, times, native(values), _window_ranges(plan, blocks["first_time"], blocks["last_time"])
        )
