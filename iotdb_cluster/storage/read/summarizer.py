"""Replaces the rows of an aggregation by what files store about them. See docs/design/aggregation.md."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage.chunk.counters import ReadPath, ScanCounters
from iotdb_cluster.storage.chunk.multi_device_reader import ENTRY_BYTES, MultiDeviceGroup
from iotdb_cluster.storage.chunk.summaries import Summaries
from iotdb_cluster.storage.read.computed_totals import ComputedTotals
from iotdb_cluster.storage.read.deletion_masks import with_deletion_mask
from iotdb_cluster.storage.read.segments import SelectedSegments, deleted_ranges
from iotdb_cluster.storage.read.selection import LocatedDevices
from iotdb_cluster.storage.read.sources import ScanSource, reporting_corruption
from iotdb_cluster.storage.rows.device_set import RowIndex
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.statistics.states import Needs, Partials, take, with_needs

WHOLE_FILE_SHARE = 0.9  # the sizes of the parts of a shared file are rounded down, so they add up to slightly less
# Summaries are decoded for a whole group. That must replace a row for each of its segments, and this many more.
REPLACED_ROWS_MIN = tunable(4_096, tiny_pages=-1_000_000, small_groups=-1_000_000, statistics=-1_000_000)
# If summaries replace less of the rows, reading all of them is faster than picking the others.
REPLACED_SHARE_MIN = tunable(0.4, tiny_pages=0, statistics=0)
SHORT_DEVICE_PAGES_MAX = tunable(3, tests=(0, 1_000))


class WindowRequest(NamedTuple):
    """What an aggregation computes, in the ascending, disjoint windows `starts[i] <= time <= ends[i]`."""

    starts: Int64Array
    ends: Int64Array
    needs: Sequence[Needs]  # of each column; at most its type's `stored_needs`
    with_times: bool = True  # the first and last time of each state are needed
    merges_devices: bool = False  # the states of all devices are merged, so any of them may stand for the others


class SummarizedRows(NamedTuple):
    """Aggregation states in place of rows. State i is of the device at position `devices[i]`, in `windows[i]`.

    `states` reads them for a column's number, or returns None if it has no values. If a count is 0, the rest of that
    state is arbitrary. Do not modify the arrays.
    """

    devices: Int64Array
    windows: Int64Array
    row_count: int
    states: Callable[[int, Needs], Partials | None]


_Split = tuple[SummarizedRows | None, list[LocatedDevices]]  # and the rows that remain to be read


class Summarizer:
    """Divides the rows of each source into those that need not be read for an aggregation, and the others."""

    def __init__(self, wanted: Sequence[SeriesKey], request: WindowRequest, counters: ScanCounters) -> None:
        self.wanted = wanted
        self.request = request
        self.counters = counters
        self._only_counts = not (request.with_times or any(request.needs))
        self._totals = ComputedTotals(wanted)

    def applies_to(self, located: LocatedDevices) -> bool:
        """Return whether any rows of a source may be replaced."""
        group = located.source.device_set
        if not isinstance(group, MultiDeviceGroup):
            return False
        with reporting_corruption(located.source.readers):
            return self._only_counts or self._is_group_count(located, group) or self._summaries(located) is not None

    def split(self, located: LocatedDevices, overlapping: Sequence[LocatedDevices] = ()) -> _Split:
        """Summarize a source's rows. Only the `overlapping` sources may have rows of the same device and time."""
        source, group = located.source, located.source.device_set
        window = int(self.request.ends.searchsorted(group.last_time))
        in_one_window = window < len(self.request.ends) and self.request.starts.item(window) <= group.first_time
        is_whole = in_one_window and not overlapping
        with reporting_corruption(source.readers):
            if is_whole and isinstance(group, MultiDeviceGroup):
                if self._is_group_count(located, group):
                    return self._count_group(located, group, window), []
                if self._only_counts and self._has_no_nulls(group) and (not source.deletions or _are_short(group)):
                    return self._count_devices(located, group)
            if is_whole and not self._only_counts and (totals := self._computed_totals(located, window)) is not None:
                return totals, []
            if not isinstance(group, MultiDeviceGroup):
                return None, [located]
            if (summaries := self._summaries(located)) is not None:
                return self._split_segments(located, group, summaries, overlapping)
            return self._count_devices(located, group) if self._only_counts and not overlapping else (None, [located])

    def _computed_totals(self, located: LocatedDevices, window: int) -> SummarizedRows | None:
        source, positions, indexes = located
        group = source.device_set if isinstance(source.device_set, MultiDeviceGroup) else None
        if group is not None and group.summaries is not None and not (source.deletions and _are_short(group)):
            return None
        pages_read = self.counters.pages_read
        if (totals := self._totals.of(located)) is None:
            return None

        def states(column: int, needs: Needs) -> Partials | None:
            key = self.wanted[column]
            return take(with_needs(totals[key], needs), indexes) if key in totals else None

        self.counters.paths.add(ReadPath.SUMMARIES)
        if group is not None and self.counters.pages_read == pages_read:
            self._count_pages(ReadPath.SUMMARIES, group, int(np.count_nonzero(group.pages_with(indexes))))
        rows = max(int(column.count[indexes].sum()) for column in totals.values())
        return SummarizedRows(positions, np.full(len(positions), window), rows, states)

    def _windows_of(self, firsts: Int64Array, lasts: Int64Array) -> tuple[Int64Array, BoolArray]:
        """Return a window for each time range, and whether the range is inside it."""
        starts, ends = self.request.starts, self.request.ends
        if len(ends) == 1:
            return np.zeros(len(lasts), np.int64), (firsts >= starts.item(0)) & (lasts <= ends.item(0))
        windows = ends.searchsorted(lasts)
        return windows, (windows < len(ends)) & (starts.take(windows, mode="clip") <= firsts)

    def _has_no_nulls(self, group: MultiDeviceGroup) -> bool:
        return all(group.cell_count(key) == group.row_count for key in self.wanted if key in group.keys)

    def _count_pages(self, path: ReadPath, group: MultiDeviceGroup, pages: int) -> None:
        self.counters.paths.add(path)
        self.counters.pages_summarized += pages * len(group.head.columns.keys() & self.wanted)

    # --- counts from the index ----------------------------------------------------------------------------------------

    def _is_group_count(self, located: LocatedDevices, group: MultiDeviceGroup) -> bool:
        """Return whether the number of a group's values and its time range are all that is needed of it."""
        request = self.request
        return (
            (request.merges_devices or group.device_count == 1)
            and not any(request.needs)
            and len(located.indexes) == group.device_count
            and not located.source.deletions
            and (not request.with_times or self._has_no_nulls(group))
            and _is_all_visible(located.source, group)
        )

    def _count_group(self, located: LocatedDevices, group: MultiDeviceGroup, window: int) -> SummarizedRows:
        def states(column: int, _: Needs) -> Partials | None:
            if (key := self.wanted[column]) not in group.keys:
                return None
            return Partials(DataType.INT64, *np.array([[group.cell_count(key)], [group.first_time], [group.last_time]]))

        self._count_pages(ReadPath.INDEX_COUNTS, group, len(group.head.times))
        return SummarizedRows(located.positions[:1], np.array([window]), group.row_count, states)

    def _count_devices(self, located: LocatedDevices, group: MultiDeviceGroup) -> _Split:
        """Count the values of the devices whose rows are in one window, from the directory and the bitmaps."""
        if not _is_all_visible(located.source, group):
            return None, [located]
        if self._has_no_nulls(group):  # then deleted rows can be subtracted
            located = with_deletion_mask(located, self.wanted)
        count = len(located.indexes)
        spans = np.full(count, group.first_time), np.full(count, group.last_time)
        if located.source.deletions or not self._windows_of(spans[0][:1], spans[1][:1])[1].item():
            spans = group.spans(located.indexes)
        windows, is_usable = self._windows_of(*spans)
        is_usable &= ~deleted_ranges(located, self.wanted, np.arange(count), *spans)
        if not is_usable.any():
            return None, [located]
        ((source, positions, indexes),) = located.where(is_usable)
        begins, ends = group.row_bounds(indexes)
        rows = ends - begins - (0 if source.live is None else source.live.deleted_counts[indexes])

        def states(column: int, _: Needs) -> Partials | None:
            if (key := self.wanted[column]) not in group.keys:
                return None
            with reporting_corruption(source.readers):
                counts = rows if group.cell_count(key) == group.row_count else group.cell_counts(key)[indexes]
            return Partials(DataType.INT64, counts.astype(np.int64, copy=False), *np.zeros((2, len(rows)), np.int64))

        pages = group.pages_with(located.indexes) & ~group.pages_with(located.indexes[~is_usable])
        self._count_pages(ReadPath.INDEX_COUNTS, group, int(np.count_nonzero(pages)))
        return SummarizedRows(positions, windows[is_usable], int(rows.sum()), states), located.where(~is_usable)

    # --- summaries ----------------------------------------------------------------------------------------------------

    def _summaries(self, located: LocatedDevices) -> Summaries | None:
        """Return the summaries of a source, if it has any that are worth decoding."""
        group = located.source.device_set
        if not isinstance(group, MultiDeviceGroup) or (summaries := group.summaries) is None:
            return None
        begins, ends = group.row_bounds(located.indexes)
        return summaries if (ends - begins).sum() >= len(summaries) + REPLACED_ROWS_MIN else None

    def _split_segments(
        self,
        located: LocatedDevices,
        group: MultiDeviceGroup,
        summaries: Summaries,
        overlapping: Sequence[LocatedDevices],
    ) -> _Split:
        selected = SelectedSegments.of(located, summaries, self.request.starts.item(0), self.request.ends.item(-1))
        if not len(selected.numbers):
            return None, []
        windows, is_usable = self._windows_of(selected.firsts, selected.lasts)
        if is_usable.any():
            is_usable &= self._are_valid(selected, group, overlapping)
        rows = selected.row_counts()
        replaced_rows = int(rows.sum(where=is_usable))
        if replaced_rows <= REPLACED_SHARE_MIN * rows.sum():
            is_cut = self.request.starts.item(0) > group.first_time or self.request.ends.item(-1) < group.last_time
            return None, selected.rows_of(np.ones_like(is_usable)) if is_cut else [located]
        usable = slice(None) if is_usable.all() else is_usable.nonzero()[0]
        numbers = _as_slice(selected.numbers[usable])

        def states(column: int, needs: Needs) -> Partials | None:
            if (key := self.wanted[column]) not in group.keys:
                return None
            with reporting_corruption(located.source.readers):
                return summaries.states(key, needs, numbers)

        self._count_pages(ReadPath.SUMMARIES, group, -(-replaced_rows * len(group.head.times) // group.row_count))
        summarized = SummarizedRows(located.positions[selected.owners[usable]], windows[usable], replaced_rows, states)
        return summarized, selected.rows_of(~is_usable)

    def _are_valid(
        self, selected: SelectedSegments, group: MultiDeviceGroup, overlapping: Sequence[LocatedDevices]
    ) -> BoolArray:
        """Mark the segments whose summaries describe exactly the values that a scan would return for them."""
        located, summaries, _, owners, firsts, lasts = selected
        summed = (key for key, needs in zip(self.wanted, self.request.needs, strict=True) if Needs.SUM in needs)
        if not all(summaries.has_exact_sums(key) for key in summed if key in group.keys):
            return np.zeros(len(owners), np.bool_)
        is_valid = ~deleted_ranges(located, self.wanted, owners, firsts, lasts)
        if (spans := located.source.spans) is not None:
            in_one_part = spans.contains_each(firsts, lasts)
            if not in_one_part.all() and not _is_all_visible(located.source, group):
                is_valid &= in_one_part
        return is_valid & ~selected.overlapped_by(overlapping)


def _are_short(group: MultiDeviceGroup) -> bool:
    """Return whether a group's devices have so few rows that reading a segment of each decodes most of its pages."""
    return len(group.head.times) <= SHORT_DEVICE_PAGES_MAX * group.device_count


def _as_slice(numbers: Int64Array) -> RowIndex:
    """Return a slice in place of consecutive numbers, so that indexing copies nothing."""
    is_consecutive = numbers.item(-1) - numbers.item(0) == len(numbers) - 1 and (numbers[1:] > numbers[:-1]).all()
    return slice(numbers.item(0), numbers.item(-1) + 1) if is_consecutive else numbers


def _is_all_visible(source: ScanSource, group: MultiDeviceGroup) -> bool:
    """Return whether all rows of a group belong to the shards being read, and none to others in a shared file."""
    spans = source.spans
    if spans is None or source.share < WHOLE_FILE_SHARE:
        return spans is None

    def load() -> tuple[bool, int]:
        return all(spans.mask(group.times(rows)).all() for rows in group.steps()), 2 * spans.lows.nbytes + ENTRY_BYTES

    key = group.pages.path, "visible", group.number, spans.lows.tobytes(), spans.highs.tobytes()
    return group.pages.cache.get(key, load)
