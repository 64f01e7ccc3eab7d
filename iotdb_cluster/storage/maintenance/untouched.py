"""Finds the devices that a compaction would write as they are stored, so that their pages can be copied."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.storage.chunk import layout
from iotdb_cluster.storage.chunk.multi_device_reader import MultiDeviceGroup
from iotdb_cluster.storage.chunk.stored_devices import StoredDevices
from iotdb_cluster.storage.read.inventory import InventoryGroup
from iotdb_cluster.storage.read.segments import devices_with_deletions
from iotdb_cluster.storage.read.sources import ScanSource
from iotdb_cluster.storage.rows.device_set import intersection

# Each copied range can leave a short page at both ends.
COPIED_PAGES_MIN = tunable(4, tests=(1, 1_000_000), tiny_pages=1, small_groups=1, statistics=1)
PAGE_FILL_MIN = 0.5  # a group whose pages are emptier on average is encoded again


def untouched_devices(planned: InventoryGroup, level: int, *, with_summaries: bool) -> list[StoredDevices]:
    """Return, in order, the long ranges of devices that have rows in only one group, and no deletions."""
    groups = [_copyable_group(item.source, planned, level, with_summaries) for item in planned.located]
    if all(group is None for group in groups):
        return []
    matches = [intersection(planned.positions, item.positions) for item in planned.located]
    source_counts = np.bincount(np.concatenate([members for members, _ in matches]))
    ranges: list[StoredDevices] = []
    for item, group, (members, found) in zip(planned.located, groups, matches, strict=True):
        if group is not None and len(members):
            indexes = item.indexes[found]
            is_untouched = (source_counts[members] == 1) & ~devices_with_deletions(item.source, indexes)
            if is_untouched.any():
                ranges += _long_ranges(group, planned.positions, members[is_untouched], indexes[is_untouched])
    return sorted(ranges, key=lambda stored: stored.devices.item(0))


def _copyable_group(
    source: ScanSource, planned: InventoryGroup, level: int, with_summaries: bool
) -> MultiDeviceGroup | None:
    """Return a source's group if its pages are as good as new ones, and have no cells of other shards or groups."""
    group = source.device_set
    if not isinstance(group, MultiDeviceGroup) or group.head.level is None or group.head.level < level:
        return None
    if source.spans is not None or not set(group.keys).issubset(planned.keys):
        return None
    if with_summaries and group.summaries is None:
        return None
    page_rows = np.diff(group.head.page_offsets)
    return group if page_rows.mean() >= PAGE_FILL_MIN * min(page_rows.max(), layout.MULTI_DEVICE_PAGE_ROWS) else None


def _long_ranges(
    group: MultiDeviceGroup, positions: Int64Array, members: Int64Array, indexes: Int64Array
) -> Iterator[StoredDevices]:
    """Yield the ranges of devices that are consecutive both in the new group (`members`) and in the old (`indexes`)."""
    breaks = np.flatnonzero((np.diff(members) != 1) | (np.diff(indexes) != 1)) + 1
    firsts = np.append(0, breaks)
    lasts = np.append(breaks, len(members)) - 1
    offsets = group.head.page_offsets
    first_pages = offsets.searchsorted(group.starts[indexes[firsts]])
    end_pages = offsets.searchsorted(group.starts[indexes[lasts] + 1], "right") - 1
    is_long = end_pages - first_pages >= COPIED_PAGES_MIN
    for first, last in zip(firsts[is_long].tolist(), lasts[is_long].tolist(), strict=True):
        starts = group.starts[indexes.item(first) : indexes.item(last) + 2]
        rows = slice(starts.item(0), starts.item(-1))
        yield StoredDevices(group, positions[members[first : last + 1]], np.diff(starts), rows)
