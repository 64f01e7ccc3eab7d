"""Rules out pages and rows by their times, their value bounds and their text."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Column, Int64Array
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.storage.chunk.counters import ReadPath, ScanCounters
from iotdb_cluster.storage.chunk.multi_device_reader import MultiDeviceGroup
from iotdb_cluster.storage.read.overlap import OverlapGroup, possible_overlaps
from iotdb_cluster.storage.read.rare_values import rare_rows
from iotdb_cluster.storage.read.request import ShardRead
from iotdb_cluster.storage.read.segments import SelectedSegments
from iotdb_cluster.storage.read.selection import LocatedDevices
from iotdb_cluster.storage.read.sources import SELECTIVE_TEXT_SHARE, reporting_corruption
from iotdb_cluster.storage.read.value_bounds import (
    ColumnFilter,
    RangeFilter,
    TextFilter,
    admitted_pages,
    column_filters,
)
from iotdb_cluster.storage.rows import grouping
from iotdb_cluster.storage.rows.device_set import row_ranges
from iotdb_cluster.storage.rows.grouping import SeriesKey

# Devices with this many rows in a source, on average, are merged only in the segments that other sources overlap, ...
SEPARATED_ROWS_MIN = tunable(8_192, tiny_pages=3, statistics=3)
SEPARATED_SHARE_MIN = tunable(0.8, tiny_pages=0, statistics=0)  # ... if this share of their segments needs no merge

_disabled: list[None] = []  # an entry for each active `statistics_disabled`


def statistics_enabled() -> bool:
    """Return whether reads may use statistics instead of rows."""
    return not _disabled


@contextmanager
def statistics_disabled() -> Iterator[None]:
    """Make all reads of this process decode their rows, so that tests can compare the results."""
    _disabled.append(None)
    try:
        yield
    finally:
        _disabled.pop()


@dataclass(frozen=True, slots=True)
class PageSkipper:
    """Uses stored statistics to skip the pages that cannot match a scan's time range and value filters."""

    wanted: Sequence[SeriesKey]
    low: int
    high: int
    filters: Sequence[ColumnFilter]
    counters: ScanCounters
    presence_only: Collection[SeriesKey]
    keeps_codes: bool = False  # see `ScanSource`

    @classmethod
    def of(cls, read: ShardRead) -> PageSkipper:
        """Create a skipper for a request, resolving its column numbers to series keys."""
        wanted = read.wanted
        undecoded = set(wanted) - {key for number, key in enumerate(wanted) if number not in read.presence_only}
        filters = column_filters(read.bounds, wanted, undecoded) if statistics_enabled() else []
        keeps_codes = read.takes_codes and not read.with_times and len(wanted) - len(undecoded) == 1
        return cls(wanted, read.low, read.high, filters, read.counters, undecoded, keeps_codes)

    @property
    def is_wide(self) -> bool:
        """Whether so many columns are wanted that each row costs much more to pass on than to test."""
        return len(self.wanted) > grouping.NARROW_SERIES_MAX

    def narrow(self, overlap_group: OverlapGroup) -> OverlapGroup:
        """Restrict overlapping sources to the devices and pages that may have matching rows."""
        overlapping = overlap_group.overlapping
        for condition in self.filters if overlapping else ():
            overlapping = self._drop_unmatched(overlapping, condition)
        separated = self._separate(overlapping)
        return OverlapGroup(
            self.restrict_to_pages(overlap_group.independent + separated.independent, self.filters),
            self.restrict_to_pages(separated.overlapping, ()),
        )

    def _separate(self, located: list[LocatedDevices]) -> OverlapGroup:
        """Divide the rows of long devices into segments that need a merge, as around a late row, and the others."""
        if len(located) < 2 or not statistics_enabled():
            return OverlapGroup([], located)
        result = OverlapGroup([], [])
        for item, neighbors in zip(located, possible_overlaps(located), strict=True):
            if (segments := self._segments_of_long_devices(item)) is None:
                result.overlapping.append(item)
                continue
            is_free = ~segments.overlapped_by([located[number] for number in neighbors])
            if is_free.mean() <= SEPARATED_SHARE_MIN:
                result.overlapping.append(item)
            else:
                result.independent.extend(segments.rows_of(is_free))
                result.overlapping.extend(segments.rows_of(~is_free))
        return result

    def _segments_of_long_devices(self, item: LocatedDevices) -> SelectedSegments | None:
        source, group = item.source, item.source.device_set
        if source.kept_rows is not None or not isinstance(group, MultiDeviceGroup) or group.summaries is None:
            return None
        with reporting_corruption(source.readers):
            begins, ends = source.row_bounds(item.indexes, self.low, self.high)
            if (ends - begins).mean() < SEPARATED_ROWS_MIN:
                return None
            segments = SelectedSegments.of(item, group.summaries, self.low, self.high)
        return segments if len(segments.numbers) else None

    def restrict_to_pages(
        self, located: Sequence[LocatedDevices], filters: Sequence[ColumnFilter]
    ) -> list[LocatedDevices]:
        """Restrict sources to the pages that overlap the time range and may pass `filters`.

        Pass filters only for rows that no other source overlaps.
        """
        result = []
        for item in located:
            if filters and (indexed := self._restrict_to_rare_rows(item, filters)) is not None:
                result += indexed
                continue
            source, device_set = (
                replace(item.source, filters=filters, keeps_codes=self.keeps_codes) if filters else item.source,
                item.source.device_set,
            )
            if (
                not isinstance(device_set, MultiDeviceGroup)
                or (pages := self._candidate_pages(item, device_set, filters)) is None
                or pages.all()
            ):
                result.append(LocatedDevices(source, item.positions, item.indexes))
                continue
            self._count_skipped(device_set, _kept_pages(item, device_set) & ~pages)
            if pages.any():
                kept_rows = _page_rows(device_set, pages)
                result += item._replace(source=source.within(*kept_rows)).where(_has_rows(item, *kept_rows))
        return result

    def _restrict_to_rare_rows(
        self, item: LocatedDevices, filters: Sequence[ColumnFilter]
    ) -> list[LocatedDevices] | None:
        """Restrict a source to the indexed rows that pass one of the filters. Return None if there is no index."""
        source, device_set = item.source, item.source.device_set
        reads_most = 2 * source.share * len(item.indexes) > device_set.device_count
        span = device_set.last_time - device_set.first_time
        reads_most_times = 2 * (min(self.high, device_set.last_time) - max(self.low, device_set.first_time)) >= span
        pages_read = self.counters.pages_read
        for condition in filters:
            # An index of strings serves only its own patterns, so it must not cost much more than this scan.
            may_build = reads_most and (reads_most_times or isinstance(condition, RangeFilter))
            with reporting_corruption(source.readers):
                rare = rare_rows(device_set, condition, may_build=may_build)
            if rare is None:
                continue
            self.counters.paths.add(ReadPath.RARE_VALUES)
            if len(rare.rows) and (self.low > device_set.first_time or self.high < device_set.last_time):
                rare = rare.where((rare.times >= self.low) & (rare.times <= self.high))
            if isinstance(device_set, MultiDeviceGroup):
                matched = len(set(device_set.head.page_offsets.searchsorted(rare.rows, "right").tolist()))
                pages = int(np.count_nonzero(device_set.pages_with(item.indexes)))
                other_columns = len(device_set.head.columns.keys() & self.wanted) - 1
                unread = pages - (self.counters.pages_read - pages_read) + (pages - matched) * other_columns
                self.counters.pages_skipped += max(0, unread)
            if not len(rare.rows):
                return []
            has_match = np.zeros(device_set.device_count, np.bool_)
            has_match[device_set.starts[1:].searchsorted(rare.rows, "right")] = True
            source = replace(source, rare=rare, filters=[other for other in filters if other is not condition])
            return LocatedDevices(source, item.positions, item.indexes).where(has_match[item.indexes])
        return None

    def _candidate_pages(
        self, item: LocatedDevices, group: MultiDeviceGroup, filters: Sequence[ColumnFilter]
    ) -> BoolArray | None:
        """Return which pages of a source's group may have a matching row of its located devices; None if all may."""
        head, is_inside = group.head, self.low <= group.first_time and group.last_time <= self.high
        if head.statistics is None or (is_inside and not filters) or not statistics_enabled():
            return None
        pages: BoolArray = (head.statistics.time_bounds[0] <= self.high) & (head.statistics.time_bounds[1] >= self.low)
        for condition in filters:
            # Testing a page of strings reads from the file.
            tested = pages if isinstance(condition, RangeFilter) else group.pages_with(item.indexes)
            with reporting_corruption(item.source.readers):
                pages = admitted_pages(group, condition, pages & tested) | (pages & ~tested)
        return pages

    def _count_skipped(self, group: MultiDeviceGroup, skipped: BoolArray) -> None:
        self.counters.pages_skipped += int(np.count_nonzero(skipped)) * len(group.head.columns.keys() & self.wanted)

    def _drop_unmatched(self, located: list[LocatedDevices], condition: ColumnFilter) -> list[LocatedDevices]:
        """Drop the devices that have no possible match in any source.

        Overlapping sources cannot be skipped page by page, because that could uncover overwritten values.
        """
        matches = np.zeros(max((item.positions.item(-1) + 1 for item in located), default=0), np.bool_)
        for item in located:
            device_set = item.source.device_set
            if (
                isinstance(device_set, MultiDeviceGroup)
                and (pages := self._candidate_pages(item, device_set, [condition])) is not None
            ):
                matches[item.positions] |= _has_rows(item, *_page_rows(device_set, pages))
            elif isinstance(device_set, MultiDeviceGroup):
                matches[item.positions] = True
            else:
                matches[item.positions] |= _has_match(item, condition)
        for source, positions, indexes in located:
            if isinstance(device_set := source.device_set, MultiDeviceGroup):
                self._count_skipped(
                    device_set, device_set.pages_with(indexes) & ~device_set.pages_with(indexes[matches[positions]])
                )
        return [part for item in located for part in item.where(matches[item.positions])]

    def merged_matches(self, columns: Sequence[Column | None]) -> BoolArray | None:
        """Return which merged rows pass the filters, or None if dropping the others is not worthwhile.

        Numbers are tested only in a wide scan.
        """
        masks = [
            condition.matches(column)
            for condition in self.filters
            if (self.is_wide or isinstance(condition, TextFilter))
            and (column := columns[self.wanted.index(condition.key)]) is not None
        ]
        if not masks:
            return None
        matches: BoolArray = np.logical_and.reduce(masks)
        return matches if np.count_nonzero(matches) <= SELECTIVE_TEXT_SHARE * len(matches) else None


def _marked_runs(marks: BoolArray) -> tuple[Int64Array, Int64Array]:
    """Return the start and the exclusive end of each run of true values."""
    padded = np.zeros(len(marks) + 2, np.bool_)
    padded[1:-1] = marks
    (edges,) = (padded[1:] != padded[:-1]).nonzero()
    return edges[::2], edges[1::2]


def _kept_pages(located: LocatedDevices, group: MultiDeviceGroup) -> BoolArray:
    """Return which pages have rows of the located devices that nothing has ruled out yet."""
    pages = group.pages_with(located.indexes)
    if located.source.kept_rows is not None:
        begins, ends = located.source.kept_rows
        offsets = group.head.page_offsets
        pages &= begins.searchsorted(offsets[1:]) > ends.searchsorted(offsets[:-1], "right")
    return pages


def _page_rows(group: MultiDeviceGroup, pages: BoolArray) -> tuple[Int64Array, Int64Array]:
    begins, ends = _marked_runs(pages)
    return group.head.page_offsets[begins], group.head.page_offsets[ends]


def _has_rows(located: LocatedDevices, begins: Int64Array, ends: Int64Array) -> BoolArray:
    """Return which devices have a row in any of these ascending ranges."""
    device_begins, device_ends = located.source.device_set.row_bounds(located.indexes)
    return begins.searchsorted(device_ends) > ends.searchsorted(device_begins, "right")


def _has_match(located: LocatedDevices, condition: ColumnFilter) -> BoolArray:
    """Return which devices have a matching value in a source in memory, which has no statistics."""
    device_set = located.source.device_set
    begins, ends = device_set.row_bounds(located.indexes)
    counts = ends - begins
    column = device_set.column(condition.key, row_ranges(begins, counts))
    if column is None:
        return np.zeros(len(counts), np.bool_)
    return np.logical_or.reduceat(condition.matches(column), counts.cumsum() - counts)
