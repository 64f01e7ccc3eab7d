"""Converts the tombstones of a multi-device group to a cached mask of its rows.

Applying a tombstone needs the timestamps, which can cost more to decode than the values. Files are immutable, so the
result is the same for every query until the next deletion.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from hashlib import blake2b

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.chunk.multi_device_reader import ENTRY_BYTES, MultiDeviceGroup
from iotdb_cluster.storage.read.selection import LocatedDevices
from iotdb_cluster.storage.read.sources import LiveRowMask, reporting_corruption
from iotdb_cluster.storage.rows.device_set import row_ranges
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.tombstones import TimeRangeSet

# A scan of fewer of a group's devices applies the tombstones to its own rows instead.
MASKED_SHARE_MIN = tunable(1 / 4, tests=(0, 2))
MASKED_ROWS_MAX = 1 << 24  # a mask takes one bit per row in the cache, and one byte while it is built

_RowDeletion = tuple[Int64Array, TimeRangeSet]  # indexes of a group's devices, and their deleted times


def with_deletion_mask(located: LocatedDevices, wanted: Sequence[SeriesKey]) -> LocatedDevices:
    """Replace a source's tombstones with a mask, if much of it is read and they treat all wanted columns alike."""
    source, group = located.source, located.source.device_set
    if not source.deletions or not isinstance(group, MultiDeviceGroup) or source.kept_rows is not None:
        return located
    if any(deletion.tombstone.rows is not None for deletion in source.deletions):
        return located
    share = source.share * len(located.indexes) / group.device_count
    if share < MASKED_SHARE_MIN or group.row_count > MASKED_ROWS_MAX:
        return located
    measurements = [key[0] for key in wanted if key in group.keys]
    deletions: list[_RowDeletion] = []
    digest = blake2b()
    for tombstone, times, _ in interruptible(source.deletions):
        indexes, *others = group.names.covered(tombstone, group.devices, measurements)
        if not all(np.array_equal(indexes, other) for other in others):
            return located
        if len(indexes):
            deletions.append((indexes, times))
            digest.update(np.concatenate(([len(indexes), len(times.lows)], indexes, times.lows, times.highs)).data)
    key = group.pages.path, "live rows", group.number, digest.digest()
    with reporting_corruption(source.readers):
        mask = group.pages.cache.get(key, lambda: _build_mask(group, deletions, digest.digest())) if deletions else None
    return located._replace(source=replace(source, deletions=(), live=mask))


def _build_mask(group: MultiDeviceGroup, deletions: Sequence[_RowDeletion], digest: bytes) -> tuple[LiveRowMask, int]:
    """Return the mask of the rows that no deletion covers, and its size in bytes."""
    live, deleted_counts = np.ones(group.row_count, np.bool_), np.zeros(group.device_count, np.int64)
    for step in group.steps():
        starts = group.starts.clip(step.start, step.stop)
        counts = np.diff(starts)
        for covered, times in interruptible(deletions):
            if len(indexes := covered[counts[covered] > 0]):
                rows = row_ranges(starts[indexes], counts[indexes])
                with group.sequential(cached=False):
                    live[rows] &= ~times.mask(group.times(rows))
        deleted_counts += np.diff(np.flatnonzero(~live[step]).searchsorted(starts - step.start))
    mask = LiveRowMask(np.packbits(live), deleted_counts, digest)
    return mask, mask.bits.nbytes + deleted_counts.nbytes + ENTRY_BYTES
