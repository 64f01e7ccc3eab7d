"""Cuts the time of some devices into spans, and computes their columns. Nothing here sorts rows or reads any."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import Array, BoolArray, Column, Int64Array, offsets_of
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage.statistics.states import run_starts
from iotdb_cluster.table_sql.execute.hold.readings import NO_ROW, NearestReadings, Readings, is_reading
from iotdb_cluster.table_sql.plan.held_spans import HeldSpans, Method, SpanColumn, SpanPart, Track


class Grid(NamedTuple):
    """The ascending times at which the spans of all devices are cut, and the bounds of the window at each."""

    cuts: Int64Array
    window_starts: Int64Array
    window_ends: Int64Array


class Tile(NamedTuple):
    """Some devices, from their `starts` to a common `end`. A *cell* is one device from one cut to the next.

    The rows are ordered by device and time, and `row_counts` is by device. A row may lie at the exclusive end.
    `before` and `after` have the readings that precede and follow the rows.
    """

    grid: Grid
    starts: Int64Array
    end: int
    row_counts: Int64Array
    times: Int64Array
    fields: Mapping[str, Column]
    before: NearestReadings
    after: Mapping[Track, Readings]


@dataclass(slots=True)
class _Positions:
    """For each span, the position in `readings` of the one that lasts into it, and if needed of the next one."""

    readings: Readings
    earlier: Int64Array
    later: Int64Array | None


class TileSpans:
    """The spans of a tile, ordered by device and time. `last` has the readings with which each device continues."""

    def __init__(self, form: HeldSpans, tile: Tile) -> None:
        self._form = form
        self._tile = tile
        self._width = width = len(tile.grid.cuts)
        device_count = len(tile.starts)

        # Each cell has one span from its cut, and one from each of its rows, so counting them merges cuts and rows.
        row_cells = tile.grid.cuts[1:].searchsorted(tile.times, "right")
        row_cells += np.arange(0, device_count * width, width).repeat(tile.row_counts)
        self._cell_rows = np.bincount(row_cells, minlength=device_count * width)
        self._offsets = offsets_of(self._cell_rows + 1)  # the first span of each cell, and the number of spans
        row_spans = row_cells + np.arange(1, len(row_cells) + 1)
        last_spans = self._offsets[width::width] - 1

        self._starts: Int64Array = np.empty(self._offsets[-1], np.int64)
        cuts = np.minimum(np.maximum(tile.grid.cuts, tile.starts[:, None]), tile.end)
        self._starts[self._offsets[:-1]] = cuts.ravel()
        self._starts[row_spans] = tile.times
        self._ends: Int64Array = np.empty_like(self._starts)
        self._ends[:-1] = self._starts[1:]
        self._ends[last_spans] = tile.end

        self._positions = {track: self._locate(track, row_spans) for track in form.tracks}
        self._at_negative = {
            track: self._find_negative(track, row_spans) for track in form.tracks if track.only_positive
        }
        last_rows = self._last_row_times()
        last = {track: each.readings.take(each.earlier[last_spans]) for track, each in self._positions.items()}
        self.last = NearestReadings(last_rows[:, -1], last)

        self._empty_absent_spans(last_rows)
        if form.max_age is not None and form.tracks:
            self._cut_at_expiry(form.max_age)
        if not (has_length := self._starts < self._ends).all():
            self._take(np.flatnonzero(has_length))
        if form.is_sampled:
            self._ends = self._starts + 1

    def __len__(self) -> int:
        return len(self._starts)

    def _locate(self, track: Track, row_spans: Int64Array) -> _Positions:
        tile = self._tile
        rows = Readings(tile.times, tile.fields[track.field])
        before = tile.before.by_track[track]
        first_spans = self._offsets[: -1 : self._width]
        row_count = len(row_spans)
        device_count = len(first_spans)

        # The readings before the tile follow its rows. Each begins its device, even if it is missing.
        sources = np.empty(len(self), np.int64)
        sources[row_spans] = np.arange(row_count)
        sources[first_spans] = np.arange(row_count, row_count + device_count)
        is_new = np.zeros(len(self), np.bool_)
        is_new[row_spans] = is_reading(track, rows.values)
        is_new[first_spans] = True
        ordered = sources[is_new]
        ranks = is_new.cumsum()
        ranks -= 1
        if track.method is Method.PREVIOUS:
            return _Positions(Readings.joined(rows, before), ordered[ranks], None)

        following = np.roll(ordered, -1)
        following[following >= row_count] = row_count + device_count + np.arange(device_count)
        return _Positions(Readings.joined(rows, before, tile.after[track]), ordered[ranks], following[ranks])

    def _find_negative(self, track: Track, row_spans: Int64Array) -> BoolArray:
        """Mark the spans on both sides of each negative value. One of them can be empty, or in another tile."""
        values = self._tile.fields[track.field]
        spans = row_spans[values.mask() & (np.asarray(values.values) < 0)]
        are_marked = np.zeros(len(self), np.bool_)
        are_marked[spans] = are_marked[spans - 1] = True
        return are_marked

    def _last_row_times(self) -> Int64Array:
        """Return the time of the last row up to the end of each cell, by device and cut."""
        times = np.where(self._cell_rows > 0, self._starts[self._offsets[1:] - 1], NO_ROW).reshape(-1, self._width)
        return np.maximum(np.maximum.accumulate(times, axis=1), self._tile.before.row_times[:, None])

    def _empty_absent_spans(self, last_rows: Int64Array) -> None:
        """Give no length to the spans before a device's first window or row, and to those of skipped windows."""
        form, grid = self._form, self._tile.grid
        before = self._tile.before.row_times
        if not form.skips_silence and before.min() > NO_ROW:
            return
        if form.bins is None:
            is_early = np.column_stack([before, last_rows[:, :-1]]).ravel() == NO_ROW
            absent: Array = self._offsets[:-1][is_early]
        else:
            oldest = grid.window_starts - form.max_age if form.skips_silence and form.max_age else NO_ROW
            last_cells = grid.cuts.searchsorted(grid.window_ends) - 1
            absent = (last_rows[:, last_cells] <= oldest).ravel().repeat(self._cell_rows + 1)
        self._ends[absent] = self._starts[absent]

    def _cut_at_expiry(self, max_age: int) -> None:
        """Divide the spans in which a reading reaches its maximum age."""
        pairs = []
        for each in self._positions.values():
            expiry = each.readings.times[each.earlier] + max_age
            spans = np.flatnonzero(expiry < self._ends)
            spans = spans[(expiry[spans] > self._starts[spans]) & each.readings.values.mask()[each.earlier[spans]]]
            pairs.append((spans, expiry[spans]))
        spans, times = map(np.concatenate, zip(*pairs, strict=True))
        if not len(spans):
            return
        order = np.lexsort((times, spans))
        self._take(np.arange(len(self)).repeat(np.bincount(spans, minlength=len(self)) + 1))
        divided = spans[order] + np.arange(len(spans))
        self._ends[divided] = self._starts[divided + 1] = times[order]

    def _take(self, spans: Int64Array) -> None:
        """Keep or repeat the spans at these ascending positions."""
        self._offsets = spans.searchsorted(self._offsets)
        self._starts = self._starts[spans]
        self._ends = self._ends[spans]
        self._at_negative = {track: are_marked[spans] for track, are_marked in self._at_negative.items()}
        for each in self._positions.values():
            each.earlier = each.earlier[spans]
            each.later = None if each.later is None else each.later[spans]

    # --- columns: a row for each span, or for each cell with spans if the form has means ------------------------------

    @cached_property
    def _cell_sizes(self) -> Int64Array:
        """The number of result rows in each cell."""
        spans = self._offsets[1:] - self._offsets[:-1]
        return np.minimum(spans, 1) if self._form.means else spans

    @cached_property
    def _lengths(self) -> Int64Array:
        return self._ends - self._starts

    def device_sizes(self) -> Int64Array:
        """Return the number of result rows of each device."""
        sizes: Int64Array = self._cell_sizes.reshape(-1, self._width).sum(axis=1)
        return sizes

    def column(self, contents: SpanColumn) -> Column:
        part, track = contents
        if track is None:
            return self._time_column(part)
        if part in (SpanPart.INTEGRAL, SpanPart.KNOWN_SECONDS):
            return self._totals[track][part]
        if part is SpanPart.AT_NEGATIVE:
            return Column(DataType.BOOLEAN, self._at_negative[track])
        if track.method is Method.PREVIOUS:
            each = self._positions[track]
            values = each.readings.values
            return Column(values.type, values.values[each.earlier], self._is_known(track))
        with np.errstate(all="ignore"):  # the results for missing readings are not used
            return self._between_readings(part, track)

    def runs(self, track: Track) -> tuple[Column, Int64Array]:
        """Return the values of a track without repetition, and the number of spans for which each lasts."""
        each = self._positions[track]
        is_known = self._is_known(track)
        firsts = run_starts(np.where(is_known, each.earlier, -1))
        return each.readings.values[each.earlier[firsts]].masked(is_known[firsts]), np.diff(firsts, append=len(self))

    def _time_column(self, part: SpanPart) -> Column:
        if part is SpanPart.SECONDS:
            return Column(DataType.DOUBLE, self._lengths / self._form.per_second)
        if part in (SpanPart.START, SpanPart.END):
            return Column(DataType.INT64, self._starts if part is SpanPart.START else self._ends)
        grid = self._tile.grid
        bounds = grid.window_starts if part is SpanPart.WINDOW_START else grid.window_ends
        return Column(DataType.INT64, np.tile(bounds, len(self._tile.starts)).repeat(self._cell_sizes))

    def _is_known(self, track: Track) -> BoolArray:
        each = self._positions[track]
        times, values = each.readings
        is_valid = values.mask()
        if values.type in (DataType.FLOAT, DataType.DOUBLE):
            is_valid = is_valid & ~np.isnan(np.asarray(values.values))
        is_known: BoolArray = is_valid[each.earlier]
        if self._form.max_age is not None:
            is_known &= self._starts - times[each.earlier] < self._form.max_age
        return is_known

    def _between_readings(self, part: SpanPart, track: Track) -> Column:
        """Return a column that depends on the readings on both sides of a span."""
        each = self._positions[track]
        earlier = each.readings.take(each.earlier)
        later = each.readings.take(each.earlier if each.later is None else each.later)
        distance = later.times - earlier.times
        is_step = earlier.values.mask() & later.values.mask()
        if self._form.max_age is not None:
            is_step &= distance <= self._form.max_age
        if part is SpanPart.SHARE:
            return Column(DataType.DOUBLE, self._lengths / distance, is_step)
        if track.method is Method.COUNTER:
            return (earlier if part is SpanPart.EARLIER_READING else later).values.masked(is_step)

        first, second = (np.asarray(side.values.values, np.float64) for side in (earlier, later))
        within = {SpanPart.START_VALUE: 0.0, SpanPart.VALUE: 0.5, SpanPart.END_VALUE: 1.0}[part]
        fraction = (self._starts - earlier.times + (0 if self._form.is_sampled else within * self._lengths)) / distance
        rise = second - first
        line = np.where(fraction == 1, second, first + rise * fraction)  # rounding must not miss the next reading
        return Column(DataType.DOUBLE, np.where(is_step & np.isfinite(rise), line, first), self._is_known(track))

    @cached_property
    def _totals(self) -> dict[Track, dict[SpanPart, Column]]:
        """The integral and the known time of each averaged track, for each cell that has spans."""
        firsts = self._offsets[:-1][self._cell_sizes > 0]
        totals = {}
        for part, track in self._form.columns.values():
            if part is SpanPart.INTEGRAL and track is not None:
                values = self.column(SpanColumn(SpanPart.VALUE, track))
                seconds = self._lengths / self._form.per_second
                is_unknown = ~values.mask()
                with np.errstate(all="ignore"):  # infinite values give infinity or NaN, as in the engine
                    areas = seconds * np.asarray(values.values)
                    areas[is_unknown] = seconds[is_unknown] = 0
                    integrals, known = np.add.reduceat(areas, firsts), np.add.reduceat(seconds, firsts)
                totals[track] = {
                    SpanPart.INTEGRAL: Column(DataType.DOUBLE, integrals, known > 0),
                    SpanPart.KNOWN_SECONDS: Column(DataType.DOUBLE, known, known > 0),
                }
        return totals
