"""Rules out pages by their time and value bounds."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.storage.bounds import ColumnFilter, ValueBounds, column_filters
from iotdb_cluster.storage.chunk.grouping import SeriesKey
from iotdb_cluster.storage.chunk.reader import ChunkFile, Group
from iotdb_cluster.storage.chunk.table_reader import TableGroup
from iotdb_cluster.storage.counters import ScanCounters
from iotdb_cluster.storage.device_table import row_ranges
from iotdb_cluster.storage.overlap import Cluster
from iotdb_cluster.storage.shared.parts import whole_file
from iotdb_cluster.storage.snapshot import Snapshot
from iotdb_cluster.storage.statistics.segments import from_bits
from iotdb_cluster.storage.table_sources import Located
from iotdb_cluster.storage.tombstones import Ranges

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
class Skipper:
    """Uses stored statistics to skip the pages that cannot match a scan's time range and value filters."""

    wanted: Sequence[SeriesKey]
    low: int
    high: int
    filters: Sequence[ColumnFilter]
    counters: ScanCounters
    presence_only: Collection[SeriesKey]

    @classmethod
    def of(
        cls,
        wanted: Sequence[SeriesKey],
        low: int,
        high: int,
        presence_only: Collection[int],
        bounds: Sequence[ValueBounds],
        counters: ScanCounters | None,
    ) -> Skipper:
        """Create a skipper from a scan's arguments, resolving column indexes to series keys."""
        undecoded = set(wanted) - {key for number, key in enumerate(wanted) if number not in presence_only}
        filters = column_filters(bounds, wanted, undecoded) if statistics_enabled() else []
        return cls(wanted, low, high, filters, counters or ScanCounters(), undecoded)

    def narrowed(self, cluster: Cluster) -> Cluster:
        """Restrict overlapping sources to the devices and pages that may have matching rows."""
        overlapping = cluster.overlapping
        for condition in self.filters:
            overlapping = self._with_match(overlapping, condition)
        return Cluster(self.in_pages(cluster.independent, self.filters), self.in_pages(overlapping, ()))

    def in_pages(self, located: Sequence[Located], filters: Sequence[ColumnFilter]) -> list[Located]:
        """Restrict sources to the pages that overlap the time range and may pass `filters`.

        Pass filters only for rows that no other source overlaps.
        """
        result = []
        for item in located:
            source, table = replace(item.source, filters=filters) if filters else item.source, item.source.table
            if not isinstance(table, TableGroup) or (pages := self._pages(table, filters)) is None or pages.all():
                result.append(Located(source, item.positions, item.indexes))
                continue
            self._count(table, table.pages_with(item.indexes) & ~pages)
            if pages.any():
                kept_rows = _page_rows(table, pages)
                result += item._replace(source=replace(source, kept_rows=kept_rows)).where(_has_rows(item, *kept_rows))
        return result

    def _pages(self, table: TableGroup, filters: Sequence[ColumnFilter]) -> BoolArray | None:
        """Return which pages may have a matching row; None if all may."""
        head, is_inside = table.head, self.low <= table.first_time and table.last_time <= self.high
        if head.statistics is None or (is_inside and not filters) or not statistics_enabled():
            return None
        pages: BoolArray = (head.statistics.time_bounds[0] <= self.high) & (head.statistics.time_bounds[1] >= self.low)
        for condition in filters:
            if condition.key not in head.columns:
                return np.zeros_like(pages)
            pages &= head.values["count"][head.columns[condition.key]] > 0
            pages &= condition.admits(*head.statistics.value_bounds[condition.key])
        return pages

    def _count(self, table: TableGroup, skipped: BoolArray) -> None:
        self.counters.pages_skipped += int(np.count_nonzero(skipped)) * len(table.head.columns.keys() & self.wanted)

    def _with_match(self, located: list[Located], condition: ColumnFilter) -> list[Located]:
        """Drop the devices that have no possible match in any source.

        Overlapping sources cannot be skipped page by page, because that could uncover overwritten values.
        """
        matches = np.zeros(max((item.positions.item(-1) + 1 for item in located), default=0), np.bool_)
        for item in located:
            table = item.source.table
            if isinstance(table, TableGroup) and (pages := self._pages(table, [condition])) is not None:
                matches[item.positions] |= _has_rows(item, *_page_rows(table, pages))
            elif isinstance(table, TableGroup):
                matches[item.positions] = True
            else:
                matches[item.positions] |= _has_match(item, condition)
        for source, positions, indexes in located:
            if isinstance(table := source.table, TableGroup):
                self._count(table, table.pages_with(indexes) & ~table.pages_with(indexes[matches[positions]]))
        return [part for item in located for part in item.where(matches[item.positions])]

    def time_ranges(self, snapshot: Snapshot, device: str) -> list[tuple[int, int]]:
        """Return the ascending, disjoint time ranges in which a device with row groups may have matching rows.

        The caller merges all sources within these ranges, so overwrites need no special care.
        """
        ranges = [(self.low, self.high)]
        if not self.filters:
            return ranges
        groups, elsewhere = self._sources(snapshot, device)
        for condition in self.filters:
            matching = Ranges([*elsewhere, *(span for group in groups for span in _matching_spans(*group, condition))])
            ranges = [part for low, high in ranges for part in matching.within(low, high)]
        kept = Ranges(ranges)
        for _, group in groups:
            skipped = int(np.count_nonzero(~kept.touch_each(*group.page_spans())))
            self.counters.pages_skipped += skipped * len(group.places.keys() & self.wanted)
        return ranges

    def _sources(self, snapshot: Snapshot, device: str) -> tuple[list[tuple[ChunkFile, Group]], list[tuple[int, int]]]:
        """Return the row groups of a device, and the time ranges of its other rows."""
        groups, elsewhere = [], []
        for part in snapshot.files:
            file = whole_file(part)
            if part.info.first_time > self.high or part.info.last_time < self.low:
                continue
            if part is file and device in file.row_groups():
                groups += [(file, file.group(number)) for number in file.row_groups()[device]]
            elif file.has_device(device):
                elsewhere.append((part.info.first_time, part.info.last_time))
        for memtable in snapshot.memtables:
            for run, rows in memtable.device_runs(device, self.wanted, snapshot.sequence):
                elsewhere.append((run.all_times.item(rows.start), run.all_times.item(rows.stop - 1)))
        return groups, elsewhere


def _marked_runs(marks: BoolArray) -> tuple[Int64Array, Int64Array]:
    """Return the start and the exclusive end of each run of true values."""
    padded = np.zeros(len(marks) + 2, np.bool_)
    padded[1:-1] = marks
    (edges,) = (padded[1:] != padded[:-1]).nonzero()
    return edges[::2], edges[1::2]


def _page_rows(table: TableGroup, pages: BoolArray) -> tuple[Int64Array, Int64Array]:
    begins, ends = _marked_runs(pages)
    return table.head.page_offsets[begins], table.head.page_offsets[ends]


def _has_rows(located: Located, begins: Int64Array, ends: Int64Array) -> BoolArray:
    """Return which devices have a row in any of these ascending ranges."""
    starts = located.source.table.starts
    return begins.searchsorted(starts[located.indexes + 1]) > ends.searchsorted(starts[located.indexes], "right")


def _has_match(located: Located, condition: ColumnFilter) -> BoolArray:
    """Return which devices have a matching value in a source in memory, which has no statistics."""
    table = located.source.table
    begins = table.starts[located.indexes]
    counts = table.starts[located.indexes + 1] - begins
    column = table.column(condition.key, row_ranges(begins, counts))
    if column is None:
        return np.zeros(len(counts), np.bool_)
    return np.logical_or.reduceat(condition.matches(column), counts.cumsum() - counts)


def _matching_spans(file: ChunkFile, group: Group, condition: ColumnFilter) -> list[tuple[int, int]]:
    """Return the time range of each run of pages of a row group that may have a match."""
    if condition.key not in group.places:
        return []
    blocks, kind = file.blocks(group, group.places[condition.key], passing=True), condition.key[1]
    admitted = (blocks["count"] > 0) & condition.admits(from_bits(kind, blocks["min"]), from_bits(kind, blocks["max"]))
    begins, ends = _marked_runs(np.logical_or.reduceat(admitted, np.arange(0, len(blocks), group.blocks_of_page)))
    firsts, lasts = group.page_spans()
    return list(zip(firsts[begins].tolist(), lasts[ends - 1].tolist(), strict=True))
