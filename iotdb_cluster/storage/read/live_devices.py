"""Finds the devices that have undeleted points in a time range. It reads indexes and times, but no values."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.chunk.multi_device_reader import ENTRY_BYTES, MultiDeviceGroup
from iotdb_cluster.storage.read.sources import ScanSource, file_uses, scan_sources
from iotdb_cluster.storage.rows.device_names import NAMES_PER_STEP, DeviceNames
from iotdb_cluster.storage.rows.device_set import group_starts
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.rows.packed_names import names_at
from iotdb_cluster.storage.shards.snapshot import SnapshotReader

COLUMNS_PER_STEP = tunable(16, tests=(1,))  # columns that are tested against deletions in one read
COUNTED_REPEATS_MAX = 4  # counting devices gives up after this many times the wanted number of names


def live_devices(
    readers: Sequence[SnapshotReader],
    wanted: Collection[SeriesKey] | None = None,
    low: int = INT64_MIN,
    high: int = INT64_MAX,
) -> Iterator[list[str]]:
    """Yield non-empty batches of the devices with a point of a wanted series (None: any). Raises CorruptData.

    No such device is missing. A device may be repeated, and one whose points only surround the range may be included.
    """
    reported: dict[DeviceNames, BoolArray] = {}  # the files of a stable fleet share their names
    for reader in interruptible(readers):
        uses, earlier, reported = file_uses([reader], low, high), reported, {}
        for source in interruptible(scan_sources([reader], uses, None, wanted, low, high)):
            names = source.device_set.names
            if names not in reported:
                reported[names] = earlier[names] if names in earlier else np.zeros(len(names), np.bool_)
            indexes = np.flatnonzero(~reported[names][source.device_set.devices])
            numbers = source.device_set.devices[_live_indexes(source, indexes, wanted, low, high)]
            reported[names][numbers] = True
            for start in range(0, len(numbers), NAMES_PER_STEP):
                yield names_at(names.names, numbers[start : start + NAMES_PER_STEP])


def has_many_devices(readers: Sequence[SnapshotReader], key: SeriesKey, low: int, high: int, count: int) -> bool:
    """Return True only if at least `count` devices, a positive number, have a point in a time range.

    This reads no rows: it counts only the multi-device groups within the range that have no deletions. Raises
    CorruptData.
    """
    marks: dict[DeviceNames, BoolArray] = {}
    counted: list[MultiDeviceGroup] = []
    total = 0  # of the marks; a device has one for each list of names
    compared_from = count
    for reader in interruptible(readers):
        for source in interruptible(scan_sources((), file_uses([reader], low, high), None, [key], low, high)):
            if _is_all_live(source, low, high) and isinstance(group := source.device_set, MultiDeviceGroup):
                names, numbers = group.names, group.devices
                counted.append(group)
                if names not in marks:
                    marks[names] = np.zeros(len(names), np.bool_)
                total += len(numbers) - int(np.count_nonzero(marks[names][numbers]))
                marks[names][numbers] = True
                if total >= count and np.count_nonzero(marks[names]) >= count:  # one list has no name twice
                    return True
        if total >= compared_from:
            if _cached_count(counted, marks) >= count:
                return True
            if total >= COUNTED_REPEATS_MAX * count:
                return False
            compared_from = total + total // 4
    return total >= count and _cached_count(counted, marks) >= count


def _cached_count(groups: Sequence[MultiDeviceGroup], marks: dict[DeviceNames, BoolArray]) -> int:
    """Return the number of distinct devices in some groups, whose devices are marked."""
    key = "devices", *((group.pages.path, group.number) for group in groups)
    return groups[0].pages.cache.get(key, lambda: (_distinct_count(marks), ENTRY_BYTES * len(groups)))


def _distinct_count(marks: dict[DeviceNames, BoolArray]) -> int:
    """Count the distinct hashes of the marked names, of which there is at least one."""
    hashes = np.concatenate([names.hashes(marked) for names, marked in interruptible(marks.items())])
    hashes.sort()
    return len(group_starts(hashes)) - 1


def _is_all_live(source: ScanSource, low: int, high: int) -> bool:
    rows = source.device_set
    return not source.deletions and source.spans is None and low <= rows.first_time and rows.last_time <= high


def _live_indexes(
    source: ScanSource, indexes: Int64Array, wanted: Collection[SeriesKey] | None, low: int, high: int
) -> Int64Array:
    device_set = source.device_set
    if not len(indexes) or _is_all_live(source, low, high):
        return indexes
    keys = list(device_set.keys if wanted is None else wanted)
    is_live = np.zeros(len(indexes), np.bool_)
    for start in range(0, len(keys), COLUMNS_PER_STEP):
        columns, undecided = keys[start : start + COLUMNS_PER_STEP], np.flatnonzero(~is_live)
        if not len(undecided):
            break
        if (piece := source.read(undecided, indexes[undecided], columns, low, high, columns)) is not None:
            is_live[piece.positions] = True
    return indexes[is_live]


def is_empty(reader: SnapshotReader) -> bool:
    """Return whether a shard has no undeleted point. Without deletions, this reads nothing. Raises CorruptData."""
    snapshot = reader.snapshot
    if not snapshot.tombstones:
        return not snapshot.files and not any(memtable.has_rows for memtable in snapshot.memtables)
    return not any(live_devices([reader]))
