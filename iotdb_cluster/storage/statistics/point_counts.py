"""Counts the points of many devices without reading rows, in files that nothing else overlaps."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import Array, Int64Array
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.chunk.grouping import SeriesKey
from iotdb_cluster.storage.chunk.table_reader import TableGroup
from iotdb_cluster.storage.snapshot import SnapshotReader
from iotdb_cluster.storage.table_sources import FileUse, Selection, TableSource, file_uses, reporting, table_sources

ENTRY_BYTES = 300  # of the cache, besides its array
ROWS_PER_STEP = 1 << 20  # whose bitmaps are held at a time


class _Span(NamedTuple):
    """A time range that has rows. `use` is set if they are all in one file, which no other unit shares."""

    first: int
    last: int
    use: FileUse | None


class PointCounts:
    """The counts in the part of a time range that needs no scan. `remaining` has the other parts that hold rows."""

    def __init__(
        self,
        readers: Sequence[SnapshotReader],
        devices: Sequence[str],
        wanted: Sequence[SeriesKey],
        low: int,
        high: int,
    ) -> None:
        """The arguments are those of `scan_devices`."""
        uses = file_uses(readers, low, high)
        runs = table_sources(readers, (), devices, wanted, low, high)
        spans = [_Span(run.table.first_time, run.table.last_time, None) for run in runs]
        spans += [
            _Span(part.info.first_time, part.info.last_time, use if part is use.file else None)
            for use in uses
            for part, _ in use.parts
        ]
        self._selection = Selection(devices)
        self.remaining: list[tuple[int, int]] = []
        sources: list[TableSource] = []
        follows_remaining = False
        for first, last, use in _disjoint(spans):
            tables = self._tables(use, low, high) if use is not None and low <= first and last <= high else None
            if tables is not None:
                sources += [source for source in tables if any(key in source.table.keys for key in wanted)]
            else:
                self.remaining.append(
                    (self.remaining.pop()[0] if follows_remaining else max(first, low), min(last, high))
                )
            follows_remaining = tables is None
        self._located = self._selection.locate(sources)

    def _tables(self, use: FileUse, low: int, high: int) -> list[TableSource] | None:
        """Return the table groups of a file; None if they lack rows of the devices or some rows may be deleted."""
        if self._selection.with_row_groups([use]).any():
            return None
        sources = use.sources(self._selection.devices, low, high)
        return None if any(source.deletions for source in sources) else sources

    def of(self, keys: Sequence[SeriesKey]) -> Int64Array:
        """Return for each device the sum of the counts of these columns."""
        totals = np.zeros(len(self._selection), np.int64)
        for source, positions, indexes in interruptible(self._located):
            table = source.table
            if not isinstance(table, TableGroup):
                continue
            present = [key for key in keys if key in table.keys]
            sparse = [key for key in present if table.cell_count(key) < table.starts.item(-1)]
            counts = (table.starts[1:] - table.starts[:-1]) * (len(present) - len(sparse))
            with reporting(source.readers):
                for key in sparse:
                    counts += _cell_counts(table, key)
            totals[positions] += counts[indexes]
        return totals


def _disjoint(spans: Iterable[_Span]) -> Iterator[_Span]:
    """Join the spans that overlap; yields them in ascending order."""
    current: _Span | None = None
    for span in sorted(spans, key=lambda span: span.first):
        if current is not None and span.first <= current.last:
            current = _Span(current.first, max(current.last, span.last), None)
            continue
        if current is not None:
            yield current
        current = span
    if current is not None:
        yield current


def _cell_counts(table: TableGroup, key: SeriesKey) -> Array:
    """Return the number of values in one column for each device of a table group."""

    def load() -> tuple[Array, int]:
        starts, rows = table.starts, table.starts.item(-1)
        before = np.zeros(len(starts), np.int64)  # the values before each device's rows, and in total
        for begin in range(0, rows, ROWS_PER_STEP):
            end = min(rows, begin + ROWS_PER_STEP)
            valid = table.presence(key, slice(begin, end))
            filled = np.arange(begin, end) if valid is None else np.flatnonzero(valid) + begin
            before += filled.searchsorted(starts)
        counts = np.diff(before)
        counts = counts.astype(np.min_scalar_type(-int(counts.max()) - 1))
        return counts, counts.nbytes + ENTRY_BYTES

    return table.pages.cache.get((table.pages.path, "counts", table.number, key), load)
