"""Finds from metadata when devices have rows, so that queries can begin at one end of a history and stop early."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.chunk.grouping import SeriesKey
from iotdb_cluster.storage.snapshot import SnapshotReader
from iotdb_cluster.storage.table_sources import Selection, file_uses, reporting, shard_batches, table_sources

BAND_GROWTH = 16  # large, because each band of a table group decodes most of its pages


class _Extent(NamedTuple):
    first: int
    last: int
    rows: float  # an estimate

    def within(self, low: int, high: int) -> _Extent:
        """Return the part in a time range, assuming evenly spaced rows; it is empty if `first > last`."""
        first, last = max(self.first, low), min(self.last, high)
        return _Extent(first, last, self.rows * (last - first + 1) / (self.last - self.first + 1))


def time_extent(
    readers: Sequence[SnapshotReader], devices: Sequence[str], wanted: Sequence[SeriesKey], low: int, high: int
) -> tuple[int, int] | None:
    """Return a range that contains all rows of `scan_devices` and may be wider; None only if there are no rows."""
    batches, selection = shard_batches(readers), Selection(devices)
    oldest = next(_extents(batches, selection, wanted, low, high), None)
    if oldest is None:
        return None
    return oldest.first, next(_extents(batches[:0:-1], selection, wanted, low, high), oldest).last


def time_bands(
    readers: Sequence[SnapshotReader],
    devices: Sequence[str],
    wanted: Sequence[SeriesKey],
    low: int,
    high: int,
    rows: int,
    *,
    newest: bool,
) -> Iterator[tuple[int, int]]:
    """Yield disjoint time ranges that contain all rows of `scan_devices`, beginning with the newest or the oldest.

    The first is expected to have `rows` rows or all of a shard, and later ones grow.
    """
    batches, target = shard_batches(readers), 2.0 * max(rows, 1)
    for whole in _extents(reversed(batches) if newest else batches, Selection(devices), wanted, low, high):
        rest = whole
        while rest.rows > 2 * target and rest.first < rest.last:
            width = int((rest.last - rest.first) * target / rest.rows)
            if newest:
                yield rest.last - width, rest.last
                rest = rest.within(rest.first, rest.last - width - 1)
            else:
                yield rest.first, rest.first + width
                rest = rest.within(rest.first + width + 1, rest.last)
            target *= BAND_GROWTH
        yield rest.first, rest.last


def _extents(
    batches: Iterable[Sequence[SnapshotReader]], selection: Selection, wanted: Sequence[SeriesKey], low: int, high: int
) -> Iterator[_Extent]:
    """Yield the extent of each batch of shards that may have rows."""
    for readers in interruptible(batches):
        parts = [part for part in _group_extents(readers, selection, wanted, low, high) if part.first <= part.last]
        if parts:
            firsts, lasts, rows = zip(*parts, strict=True)
            yield _Extent(min(firsts), max(lasts), sum(rows))


def _group_extents(
    readers: Sequence[SnapshotReader], selection: Selection, wanted: Sequence[SeriesKey], low: int, high: int
) -> Iterator[_Extent]:
    """Yield the extent of the selected devices in each table and row group, without other shards' parts of a file."""
    uses = file_uses(readers, low, high)
    for source, _, indexes in selection.locate(table_sources(readers, uses, selection.devices, wanted, low, high)):
        table, spans = source.table, source.spans
        with reporting(source.readers):
            firsts, lasts = table.spans(indexes)
        rows = int((table.starts[indexes + 1] - table.starts[indexes]).sum())
        own = (low, high) if spans is None else (max(low, spans.lows.item(0)), min(high, spans.highs.item(-1)))
        yield _Extent(int(firsts.min()), int(lasts.max()), rows).within(*own)
    for use in uses:
        own = max(low, use.parts[0][0].info.first_time), min(high, use.parts[-1][0].info.last_time)
        names = map(selection.devices.__getitem__, np.flatnonzero(selection.with_row_groups([use])).tolist())
        if numbers := [number for name in names for number in use.file.row_groups()[name]]:
            groups = use.file.index.groups[numbers]
            first, last = int(groups["first_time"].min()), int(groups["last_time"].max())
            yield _Extent(first, last, int(groups["rows"].sum())).within(*own)
