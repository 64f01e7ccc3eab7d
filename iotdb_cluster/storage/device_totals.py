"""Lets aggregations use the per-device totals stored in multi-device groups instead of reading rows."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TypeGuard

import numpy as np

from iotdb_cluster.common.columns import Array, BoolArray, Int64Array
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.chunk.grouping import SeriesKey
from iotdb_cluster.storage.chunk.table_reader import ENTRY_BYTES, TableGroup
from iotdb_cluster.storage.counters import ScanCounters
from iotdb_cluster.storage.device_table import DeviceTable
from iotdb_cluster.storage.statistics.segments import BLOCK
from iotdb_cluster.storage.table_sources import Located, TableSource, reporting

WHOLE_FILE_SHARE = 0.9  # the sizes of the parts of a shared file are rounded down, so they add up to slightly less


@dataclass(slots=True)
class DeviceTotals:
    """Precomputed statistics that replace rows in an aggregation. Do not modify the arrays.

    Entry i summarizes points of the device at position `devices[i]` in window `windows[i]`.
    """

    devices: Int64Array  # ascending
    windows: Int64Array
    counts: list[Int64Array]  # of each column; may be 0
    blocks: list[
        Array
    ]  # BLOCK records of each column, valid if the count is not 0; empty if only counts were requested


@dataclass(frozen=True, slots=True)
class Summarizer:
    """Finds the totals that an aggregation can use; see `summarize_shards`."""

    wanted: Sequence[SeriesKey]
    starts: Int64Array
    ends: Int64Array
    counts_only: bool
    counters: ScanCounters

    def applies_to(self, table: DeviceTable) -> TypeGuard[TableGroup]:
        """Return whether the rows are a multi-device group that can supply the requested totals."""
        return isinstance(table, TableGroup) and (self.counts_only or table.has_totals)

    def split(self, located: Located) -> tuple[DeviceTotals | None, list[Located]]:
        """Return the usable totals of a source whose rows need no merge, and the devices that must be read instead."""
        source, table = located.source, located.source.table
        if not self.applies_to(table):
            return None, [located]
        with reporting(source.readers):
            firsts, lasts = table.spans(located.indexes)
            windows = self.ends.searchsorted(lasts)
            covered = (windows < len(self.ends)) & (self.starts.take(windows, mode="clip") <= firsts)
            self._exclude_deleted(located, firsts, lasts, covered)
            if not covered.any() or not _is_all_visible(source, table):
                return None, [located]
            totals = self._totals(table, located.where(covered)[0], windows[covered])
        pages = np.count_nonzero(table.pages_with(located.indexes) & ~table.pages_with(located.indexes[~covered]))
        self.counters.pages_summarized += int(pages) * len(table.head.columns.keys() & self.wanted)
        return totals, located.where(~covered)

    def _exclude_deleted(self, located: Located, firsts: Int64Array, lasts: Int64Array, covered: BoolArray) -> None:
        table = located.source.table
        for stone, times, _ in interruptible(located.source.deletions):
            (touched,) = (covered & times.touch_each(firsts, lasts)).nonzero()
            numbers = table.devices[located.indexes[touched]]
            for deleted in table.names.covered(stone, numbers, [name for name, _ in self.wanted]):
                covered[touched[deleted]] = False

    def _totals(self, table: TableGroup, located: Located, windows: Int64Array) -> DeviceTotals:
        indexes, totals = located.indexes, DeviceTotals(located.positions, windows, [], [])
        row_counts = table.starts[indexes + 1] - table.starts[indexes]
        for key in interruptible(self.wanted):
            if not self.counts_only:
                blocks = table.totals(key).take(indexes) if key in table.keys else np.zeros(len(indexes), BLOCK)
                totals.blocks.append(blocks)
                counts = blocks["count"]
            elif key not in table.keys:
                counts = np.zeros_like(row_counts)
            else:
                counts = row_counts if table.cell_count(key) == table.starts[-1] else table.cell_counts(key)[indexes]
            totals.counts.append(counts.astype(np.int64, copy=False))
        return totals


def _is_all_visible(source: TableSource, table: TableGroup) -> bool:
    """Return whether all rows of a group belong to the shards being read, and none to others in a shared file."""
    spans = source.spans
    if spans is None or source.share < WHOLE_FILE_SHARE:
        return spans is None

    def load() -> tuple[bool, int]:
        return all(spans.mask(table.times(rows)).all() for rows in table.steps()), 2 * spans.lows.nbytes + ENTRY_BYTES

    key = table.pages.path, "visible", table.number, spans.lows.tobytes(), spans.highs.tobytes()
    return table.pages.cache.get(key, load)
