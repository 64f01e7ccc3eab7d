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
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.storage.merge import MemorySource, Source, merged
from iotdb_cluster.storage.statistics.segments import BLOCK, block_statistics, inexact_blocks
from iotdb_cluster.storage.statistics.window_plan import Pieces, Plan
from iotdb_cluster.storage.tables import Table

REDUCED_ROWS = 65_536  # buffered points are aggregated once there are this many
CUTS_MAX = 512  # partial blocks cached per series and query; a query with more reads their points
GATHER_ROWS = 131_072  # points of window-edge blocks that are processed together


class BlockReader(Source, Protocol):
    """A source that can read the rows of individual statistics blocks, and cache the statistics of time ranges."""

    def blocks(self, numbers: Int64Array, rows_max: int) -> Iterator[tuple[int, Int64Array, Column]]: ...
    def known_cuts(self, ranges: Sequence[tuple[int, int]]) -> list[bytes | None]: ...
    def keep_cuts(self, cuts: Iterable[tuple[tuple[int, int], bytes]]) -> None: ...


@dataclass(slots=True)
class StoredBlocks:
    """The non-empty statistics blocks of a source.

    `touched` marks the blocks that overlap a tombstone.
    """

    reader: BlockReader
    numbers: Int64Array  # the number of each block within the source
    blocks: Array  # BLOCK[b]
    touched: BoolArray | None = None


@dataclass(slots=True)
class BlockSource:
    """A source of rows with its statistics blocks. `stored` is None if it has none."""

    source: Source
    stored: StoredBlocks | None


class _Read:
    """Buffers the points of ascending time ranges and aggregates them in bulk, since most ranges are short."""

    def __init__(self, plan: Plan, pieces: Pieces) -> None:
        self._plan, self._pieces = plan, pieces
        self._ranges: list[tuple[int, int]] = []
        self._times: list[Int64Array] = []
        self._values: list[Values] = []
        self._count = 0

    def begin(self, low: int, high: int) -> None:
        self._ranges.append((low, high))

    def add_table(self, table: Table) -> None:
        """Buffer the non-null points of single-column rows, and aggregate the buffer whenever it is full."""
        column = table.columns[0]
        if column is None:
            return
        times, values = table.times, column.values
        if column.valid is not None:
            times, values = times[column.valid], values[column.valid]
        for at in range(0, len(times), REDUCED_ROWS):
            some = slice(at, at + REDUCED_ROWS)
            self._times.append(times[some])
            self._values.append(native(values[some]))
            self._count += len(self._times[-1])
            if self._count >= REDUCED_ROWS:
                self.end()

    def end(self) -> None:
        if self._count:
            bounds = np.array(self._ranges, np.int64)
            ranges = _window_ranges(self._plan, bounds[:, 0], bounds[:, 1])
            interruption_point()
            self._pieces.add_points(self._plan, np.concatenate(self._times), concat_values(self._values), ranges)
        self._ranges = self._ranges[-1:]
        self._times, self._values, self._count = [], [], 0


def _window_ranges(plan: Plan, lows: Int64Array, highs: Int64Array) -> tuple[Int64Array, Int64Array, Int64Array]:
    """Intersect ascending, disjoint, inclusive time ranges with the windows. Return (starts, ends, windows).

    Ranges in the same window are not joined, because blocks that are used directly may lie between them.
    """
    first = plan.ends.searchsorted(lows, "left")
    counts = np.maximum(plan.starts.searchsorted(highs, "right") - first, 0)
    owner = np.repeat(np.arange(len(lows)), counts)
    window = np.arange(len(owner)) - np.repeat(np.cumsum(counts) - counts, counts) + first[owner]
    return np.maximum(plan.starts[window], lows[owner]), np.minimum(plan.ends[window], highs[owner]), window


@dataclass(frozen=True, slots=True)
class _Layout:
    """The statistics blocks of all sources of a series, ordered by their first time.

    A source without statistics contributes its pages, as blocks that have only time bounds.
    """

    blocks: Array  # BLOCK[n] of all sources, one source after another
    order: Int64Array  # indexes of the blocks in the windows' time range, in time order
    alone: BoolArray  # whether each of those overlaps no other block and no tombstone


def _lay_out(sources: Sequence[BlockSource], low: int, high: int) -> _Layout:
    stored = sources[0].stored
    if len(sources) == 1 and stored is not None:
        first, last = stored.blocks["first_time"], stored.blocks["last_time"]
        order = np.arange(last.searchsorted(low, "left"), first.searchsorted(high, "right"))
        untouched = np.ones(len(order), np.bool_) if stored.touched is None else ~stored.touched[order]
        return _Layout(stored.blocks, order, untouched)
    tables, whole = [], []
    for source in sources:
        stored = source.stored
        if stored is None:
            table = np.zeros(len(source.source.firsts), BLOCK)
            table["first_time"], table["last_time"] = source.source.firsts, source.source.lasts
            whole.append(np.zeros(len(table), np.bool_))
        else:
            table = stored.blocks
            whole.append(np.ones(len(table), np.bool_) if stored.touched is None else ~stored.touched)
        tables.append(table)
    blocks = np.frombuffer(b"".join([table.tobytes() for table in tables]), BLOCK)  # concatenate is slow on records
    first, last = blocks["first_time"], blocks["last_time"]
    inside = np.flatnonzero((last >= low) & (first <= high))
    order = inside[np.argsort(first[inside], kind="stable")]
    alone = np.concatenate(whole)[order]
    if len(order):
        first = first[order]
        reach = np.maximum.accumulate(last[order])
        alone[1:] &= reach[:-1] < first[1:]
        alone[:-1] &= first[1:] > last[order[:-1]]
    return _Layout(blocks, order, alone)


def add_series(plan: Plan, pieces: Pieces, sources: Sequence[BlockSource]) -> None:
    """Aggregate one series by window into `collector`. The sources of each shard must be in write order."""
    read = _Read(plan, pieces)
    only = sources[0].source
    low, high = int(plan.starts[0]), int(plan.ends[-1])
    if len(sources) == 1 and isinstance(only, MemorySource):  # already sorted, and without statistics
        read.begin(low, high)
        read.add_table(only.table)
        read.end()
        return
    layout = _lay_out(sources, low, high)
    if not len(layout.order):
        return
    ranges = list(_ranges_to_read(layout, sources, plan, pieces))
    if ranges:
        firsts = np.array([source.source.firsts[0] for source in sources])
        lasts = np.array([source.source.lasts[-1] for source in sources])
    for begin, end in ranges:
        read.begin(begin, end)
        meeting = np.flatnonzero((firsts <= end) & (lasts >= begin)).tolist()
        for table in merged([sources[at].source for at in meeting], begin, end):
            read.add_table(table)
    read.end()


def _ranges_to_read(
    layout: _Layout, sources: Sequence[BlockSource], plan: Plan, pieces: Pieces
) -> Iterator[tuple[int, int]]:
    """Aggregate the blocks that overlap nothing, and yield the time ranges whose points must be merged."""
    low, high = int(plan.starts[0]), int(plan.ends[-1])
    order, alone = layout.order, layout.alone
    blocks = layout.blocks.take(order)
    first, last = blocks["first_time"], blocks["last_time"]
    window, needed, answered = plan.windows_of(blocks)
    if plan.uses_blocks:
        answered &= alone
        pieces.add_blocks(plan, blocks.compress(answered), window[answered])
        needed &= ~answered
    _add_edges(plan, pieces, sources, np.sort(order[needed & alone]))
    rest = needed & ~alone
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


def _add_edges(plan: Plan, pieces: Pieces, sources: Sequence[BlockSource], chosen: Int64Array) -> None:
    """Aggregate the blocks that overlap no other source, but cross the edge of a window.

    `chosen` are their ascending indexes among the blocks of all sources.
    """
    at = 0
    for source in sources:
        size = len(source.source.firsts) if source.stored is None else len(source.stored.blocks)
        begin, end = chosen.searchsorted((at, at + size)) if len(sources) > 1 else (0, len(chosen))
        if source.stored is not None and begin < end:
            _add_edges_of(plan, pieces, source.stored, chosen[begin:end] - at)
        at += size


def _add_edges_of(plan: Plan, pieces: Pieces, stored: StoredBlocks, places: Int64Array) -> None:
    """Aggregate one source's blocks that cross window edges.

    The statistics of the partial blocks are cached, because dashboards repeat the same windows.
    """
    blocks = stored.blocks[places]
    firsts, lasts = blocks["first_time"], blocks["last_time"]
    starts, ends, window = _window_ranges(plan, firsts, lasts)
    if not plan.uses_blocks or len(starts) > CUTS_MAX or inexact_blocks(plan.kind, plan.needs, blocks) is not None:
        _add_points_of(plan, pieces, stored, places)
        return
    ranges = list(zip(starts.tolist(), ends.tolist(), strict=True))
    cuts = stored.reader.known_cuts(ranges)
    missing = [at for at, cut in enumerate(cuts) if cut is None]
    if missing:
        owners = np.unique(lasts.searchsorted(starts[missing], "left"))
        made = _cut_out(plan, stored, places[owners], starts[missing], ends[missing])
        for at, cut in zip(missing, made, strict=True):
            cuts[at] = cut
        stored.reader.keep_cuts([(ranges[at], cut) for at, cut in zip(missing, made, strict=True)])
    filled = [at for at, cut in enumerate(cuts) if cut]
    pieces.add_blocks(plan, np.frombuffer(b"".join([cut for cut in cuts if cut]), BLOCK), window[filled])


def _cut_out(plan: Plan, stored: StoredBlocks, places: Int64Array, starts: Int64Array, ends: Int64Array) -> list[bytes]:
    """Read blocks and compute a BLOCK record for each ascending, disjoint time range; b"" if it has no points."""
    all_times, all_values = [], []
    for _, times, column in stored.reader.blocks(stored.numbers[places], GATHER_ROWS):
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
    found = [b""] * len(starts)
    if filled:
        matrix = None if isinstance(values, TextColumn) else values[rows][None, :]
        data, size = block_statistics(plan.kind, matrix, times[rows], begins[filled])[0].tobytes(), BLOCK.itemsize
        for number, at in enumerate(filled):
            found[at] = data[number * size : (number + 1) * size]
    return found


def _add_points_of(plan: Plan, pieces: Pieces, stored: StoredBlocks, places: Int64Array) -> None:
    begin = 0
    for count, times, column in stored.reader.blocks(stored.numbers[places], GATHER_ROWS):
        blocks = stored.blocks[places[begin : begin + count]]
        begin += count
        values = column.values
        if column.valid is not None:
            times, values = times[column.valid], values[column.valid]
        interruption_point()
        pieces.add_points(plan, times, native(values), _window_ranges(plan, blocks["first_time"], blocks["last_time"]))
