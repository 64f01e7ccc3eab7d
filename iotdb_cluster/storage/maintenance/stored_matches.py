"""Decides exactly whether pending deletions match anything that a chunk file stores.

Values that are overwritten or already hidden count too, because they must leave the file as well. A file names only
the devices and columns of which it has values, and derives its statistics from these. So if no value matches, a rewrite
would erase nothing.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.storage.chunk.multi_device_reader import MultiDeviceGroup
from iotdb_cluster.storage.read.sources import FileUse, ScanDeletion, reporting_corruption
from iotdb_cluster.storage.rows.device_set import row_ranges
from iotdb_cluster.storage.rows.grouping import SeriesKey


def has_values_to_erase(use: FileUse) -> bool:
    """Return False if no tombstone of a file's readers matches a value in their parts of it. Raises SystemFault.

    A file of an earlier version always counts as matched, because less is known about what its writer left in it.
    """
    with reporting_corruption(use.readers):
        if use.file.is_outdated():
            return True
        return any(
            not isinstance(source.device_set, MultiDeviceGroup) or _matches_group(source.device_set, deletion)
            for source in use.sources(None, INT64_MIN, INT64_MAX)
            for deletion in source.deletions
        )


def _matches_group(group: MultiDeviceGroup, deletion: ScanDeletion) -> bool:
    if not deletion.times.within(group.first_time, group.last_time):
        return False
    covered = group.names.covered(deletion.tombstone, group.devices, [name for name, _ in group.keys])
    keys_by_devices: dict[bytes, tuple[Int64Array, list[SeriesKey]]] = {}  # most columns have the same devices
    for key, indexes in zip(group.keys, covered, strict=True):
        if len(indexes):
            keys_by_devices.setdefault(indexes.tobytes(), (indexes, []))[1].append(key)
    with group.sequential(cached=False):
        return any(_matches_series(group, deletion, *series) for series in keys_by_devices.values())


def _matches_series(
    group: MultiDeviceGroup, deletion: ScanDeletion, indexes: Int64Array, keys: Sequence[SeriesKey]
) -> bool:
    """Return whether the devices at these indexes of a group have a value in one of these columns at a deleted time."""
    listed_rows = deletion.tombstone.rows
    begins, ends = group.rows_around(indexes, deletion.times.lows.item(0), deletion.times.highs.item(-1))
    for step in group.steps():
        firsts = begins.clip(step.start, step.stop)
        counts = ends.clip(step.start, step.stop) - firsts
        present = np.flatnonzero(counts > 0)
        if not len(present):
            continue

        rows = row_ranges(firsts[present], counts[present])
        times = group.times(rows)
        is_deleted = deletion.times.mask(times)
        if listed_rows is not None:
            listed = group.names.indexes_in(listed_rows.devices, group.numbers_at(indexes[present]))
            is_deleted &= listed_rows.contains(listed.repeat(counts[present]), times)
        if is_deleted.any():
            masks = (group.presence(key, rows) for key in keys)
            if any(has_value is None or has_value[is_deleted].any() for has_value in masks):
                return True
    return False
