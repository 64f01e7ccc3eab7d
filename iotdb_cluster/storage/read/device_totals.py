"""Lets aggregations use the per-device totals stored in multi-device groups instead of reading rows."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TypeGuard

import numpy as np

from iotdb_cluster.common.columns import Array, BoolArray, Int64Array
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.chunk.counters import ScanCounters
from iotdb_cluster.storage.chunk.multi_device_reader import ENTRY_BYTES, MultiDeviceGroup
from iotdb_cluster.storage.read.computed_totals import computed_totals
from iotdb_cluster.storage.read.selection import LocatedDevices
from iotdb_cluster.storage.read.sources import ScanSource, reporting_corruption
from iotdb_cluster.storage.rows.device_set import DeviceSetRows
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.statistics.blocks import BLOCK

WHOLE_FILE_SHARE = 0.9  # the sizes of the parts of a shared file are rounded down, so they add up to slightly less


@dataclass(slots=True)
class DeviceTotals:
    """Precomputed statistics that replace rows in an aggregation. Do not modify the arrays.

    Entry i summarizes points of the device at position `devices[i]` in window `windows[i]`.
    """

    devices: Int64Array  # ascending
    windows: Int64Array
    counts: list[Int64Array]  # of each column; may be 0
    # BLOCK records of each column, valid if the count is not 0; empty if only counts were requested.
    blocks: list[Array]


@dataclass(frozen=True, slots=True)
class Summarizer:
    """Finds the totals that an aggregation can use; see `summarize_shards`."""

    wanted: Sequence[SeriesKey]
    starts: Int64Array
    ends: Int64Array
    counts_only: bool
    counters: ScanCounters

    def applies_to(self, device_set: DeviceSetRows) -> TypeGuard[MultiDeviceGroup]:
        """Return whether the rows are a multi-device group that can supply the requested totals."""
        return isinstance(device_set, MultiDeviceGroup) and (self.counts_only or device_set.has_totals)

    def split(self, located: LocatedDevices) -> tuple[DeviceTotals | None, list[LocatedDevices]]:
        """Return the usable totals of a source whose rows need no merge, and the devices that must be read instead."""
        source, device_set = located.source, located.source.device_set
        if not self.applies_to(device_set):
            return None, [located]
        with reporting_corruption(source.readers):
            firsts, lasts = device_set.spans(located.indexes)
            windows = self.ends.searchsorted(lasts)
            covered = (windows < len(self.ends)) & (self.starts.take(windows, mode="clip") <= firsts)
            self._exclude_deleted(located, firsts, lasts, covered)
            if not covered.any() or not _is_all_visible(source, device_set):
                return None, [located]
            totals = self._totals(device_set, located.where(covered)[0], windows[covered])
        pages = np.count_nonzero(
            device_set.pages_with(located.indexes) & ~device_set.pages_with(located.indexes[~covered])
        )
        self.counters.pages_summarized += int(pages) * len(device_set.head.columns.keys() & self.wanted)
        return totals, located.where(~covered)

    def compute(self, located: LocatedDevices) -> DeviceTotals | None:
        """Compute per-device statistics for the devices whose stored totals `split` could not use.

        Return None if their rows must be read instead, as when their source is not within one window.
        """
        group = located.source.device_set
        if self.counts_only or not isinstance(group, MultiDeviceGroup):
            return None
        window, pages_read = int(self.ends.searchsorted(group.last_time)), self.counters.pages_read
        if window == len(self.ends) or self.starts[window] > group.first_time:
            return None
        if (blocks := computed_totals(located, self.wanted)) is None:
            return None
        if self.counters.pages_read == pages_read:
            pages = np.count_nonzero(group.pages_with(located.indexes))
            self.counters.pages_summarized += int(pages) * len(group.head.columns.keys() & self.wanted)
        counts = [column["count"].astype(np.int64) for column in blocks]
        return DeviceTotals(located.positions, np.full(len(located.positions), window), counts, blocks)

    def _exclude_deleted(
        self, located: LocatedDevices, firsts: Int64Array, lasts: Int64Array, covered: BoolArray
    ) -> None:
        device_set, live = located.source.device_set, located.source.live
        if live is not None and not self._counts_rows(device_set):
            covered &= live.deleted_counts[located.indexes] == 0
        for tombstone, times, _ in interruptible(located.source.deletions):
            (touched,) = (covered & times.overlaps_each(firsts, lasts)).nonzero()
            numbers = device_set.devices[located.indexes[touched]]
            for deleted in device_set.names.covered(tombstone, numbers, [name for name, _ in self.wanted]):
                covered[touched[deleted]] = False

    def _counts_rows(self, device_set: DeviceSetRows) -> bool:
        """Return whether row counts suffice for the aggregation, because it only counts columns without nulls.

        Deleted rows can then be subtracted from the counts.
        """
        keys = (key for key in self.wanted if key in device_set.keys)
        return self.counts_only and all(device_set.cell_count(key) == device_set.starts[-1] for key in keys)

    def _totals(self, group: MultiDeviceGroup, located: LocatedDevices, windows: Int64Array) -> DeviceTotals:
        indexes, totals = located.indexes, DeviceTotals(located.positions, windows, [], [])
        row_counts = group.starts[indexes + 1] - group.starts[indexes]
        if located.source.live is not None:
            row_counts -= located.source.live.deleted_counts[indexes]
        for key in interruptible(self.wanted):
            if not self.counts_only:
                blocks = group.totals(key).take(indexes) if key in group.keys else np.zeros(len(indexes), BLOCK)
                totals.blocks.append(blocks)
                counts = blocks["count"]
            elif key not in group.keys:
                counts = np.zeros_like(row_counts)
            else:
                counts = row_counts if group.cell_count(key) == group.starts[-1] else group.cell_counts(key)[indexes]
            totals.counts.append(counts.astype(np.int64, copy=False))
        return totals


def _is_all_visible(source: ScanSource, group: MultiDeviceGroup) -> bool:
    """Return whether all rows of a group belong to the shards being read, and none to others in a shared file."""
    spans = source.spans
    if spans is None or source.share < WHOLE_FILE_SHARE:
        return spans is None

    def load() -> tuple[bool, int]:
        return all(spans.mask(group.times(rows)).all() for rows in group.steps()), 2 * spans.lows.nbytes + ENTRY_BYTES

    key = group.pages.path, "visible", group.number, spans.lows.tobytes(), spans.highs.tobytes()
    return group.pages.cache.get(key, load)
