"""Selects the segments of a scan's devices, and finds those that a deletion or another source touches."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.chunk.multi_device_reader import MultiDeviceGroup
from iotdb_cluster.storage.chunk.summaries import Summaries, device_segments
from iotdb_cluster.storage.read.selection import LocatedDevices
from iotdb_cluster.storage.read.sources import ScanSource, reporting_corruption
from iotdb_cluster.storage.rows.device_set import intersection, row_ranges
from iotdb_cluster.storage.rows.grouping import SeriesKey

# Up to this many rows of another source are compared by their own times, and more by those of segments or devices.
COMPARED_ROWS_MAX = tunable(1 << 19, tests=(0, 10))


class SelectedSegments(NamedTuple):
    """The segments that some devices have in a time range, in the order of `located` and then of time."""

    located: LocatedDevices
    summaries: Summaries
    numbers: Int64Array  # among the group's segments
    owners: Int64Array  # the index in `located` of each one's device
    firsts: Int64Array
    lasts: Int64Array

    @classmethod
    def of(cls, located: LocatedDevices, summaries: Summaries, low: int, high: int) -> SelectedSegments:
        group, segments = located.source.device_set, summaries.segments
        first, counts = device_segments(segments, *group.row_bounds(located.indexes))
        index = row_ranges(first, counts)
        arrays = [
            np.arange(index.start, index.stop) if isinstance(index, slice) else index,
            np.arange(len(counts)).repeat(counts),
            segments.firsts[index],
            segments.lasts[index],
        ]
        if low > group.first_time or high < group.last_time:
            (kept,) = ((arrays[2] <= high) & (arrays[3] >= low)).nonzero()
            arrays = [array[kept] for array in arrays]
        return cls(located, summaries, *arrays)

    def row_counts(self) -> Int64Array:
        offsets = self.summaries.segments.offsets
        return offsets[1:][self.numbers] - offsets[self.numbers]

    def row_ranges(self, marks: BoolArray) -> tuple[Int64Array, Int64Array]:
        """Return the ascending begins and ends of the rows of the marked segments, of which there is at least one."""
        numbers, offsets = np.sort(self.numbers[marks]), self.summaries.segments.offsets
        (gaps,) = (np.diff(numbers) > 1).nonzero()
        return offsets[numbers[np.append(0, gaps + 1)]], offsets[numbers[np.append(gaps, -1)] + 1]

    def rows_of(self, marks: BoolArray) -> list[LocatedDevices]:
        """Restrict the source to the rows of the marked segments. The list is empty if there are none."""
        if not marks.any():
            return []
        has_rows = np.zeros(len(self.located.indexes), np.bool_)
        has_rows[self.owners[marks]] = True
        source = self.located.source.within(*self.row_ranges(marks))
        return self.located._replace(source=source).where(has_rows)

    def overlapped(self, owners: Int64Array, firsts: Int64Array, lasts: Int64Array) -> BoolArray:
        """Mark the segments that may overlap a time range `firsts[i]` to `lasts[i]` of the device `owners[i]`."""
        if not len(self.numbers):
            return np.zeros(0, np.bool_)
        low, high = int(self.firsts.min()), int(self.lasts.max())
        # Times are rounded down so that they fit into one key with the device. That can only add overlaps.
        time_bits = 62 - len(self.located.indexes).bit_length()
        shift = max(0, (high - low).bit_length() + 1 - time_bits)

        def keys(devices: Int64Array, times: Int64Array) -> Int64Array:
            packed: Int64Array = (devices << time_bits) + ((times.clip(low, high) >> shift) - (low >> shift))
            return packed

        (near,) = ((firsts <= high) & (lasts >= low)).nonzero()
        begins = keys(self.owners, self.lasts).searchsorted(keys(owners[near], firsts[near]))
        ends = keys(self.owners, self.firsts).searchsorted(keys(owners[near], lasts[near]), "right")
        size = len(self.numbers) + 1
        return (np.bincount(begins, minlength=size) - np.bincount(ends, minlength=size)).cumsum()[:-1] > 0

    def overlapped_by(self, sources: Sequence[LocatedDevices]) -> BoolArray:
        """Mark the segments in whose time range any of these sources but their own may have a row of their device."""
        is_overlapped = np.zeros(len(self.numbers), np.bool_)
        for other in interruptible(sources):
            if other is self.located:
                continue
            owners, common = intersection(self.located.positions, other.positions)
            if not len(owners):
                continue
            shared = LocatedDevices(other.source, other.positions[common], other.indexes[common])
            with reporting_corruption(other.source.readers):
                members, firsts, lasts = _time_ranges(shared, int(self.firsts.min()), int(self.lasts.max()))
            is_overlapped |= self.overlapped(owners[members], firsts, lasts)
        return is_overlapped


def _time_ranges(located: LocatedDevices, low: int, high: int) -> tuple[Int64Array, Int64Array, Int64Array]:
    """Return ranges that hold all rows of some devices from `low` to `high`: index in `located`, first, last time."""
    rows = located.source.device_set
    begins, ends = rows.rows_around(located.indexes, low, high)
    (present,) = (ends > begins).nonzero()
    counts = (ends - begins)[present]
    if not len(present):
        return present, present, present
    if counts.sum() <= COMPARED_ROWS_MAX:
        times = rows.times(row_ranges(begins[present], counts))
        return present.repeat(counts), times, times
    if isinstance(rows, MultiDeviceGroup) and rows.summaries is not None:
        selected = SelectedSegments.of(located, rows.summaries, low, high)
        return selected.owners, selected.firsts, selected.lasts
    return present, *rows.spans(located.indexes[present])


def deleted_ranges(
    located: LocatedDevices, wanted: Sequence[SeriesKey], owners: Int64Array, firsts: Int64Array, lasts: Int64Array
) -> BoolArray:
    """Mark the time ranges in which a deletion may hide a wanted value. `owners` are their indexes in `located`."""
    rows = located.source.device_set
    is_deleted = np.zeros(len(owners), np.bool_)
    for tombstone, times, _ in interruptible(located.source.deletions):
        devices = rows.numbers_at(located.indexes)
        is_covered = np.zeros(len(devices), np.bool_)
        for indexes in rows.names.covered(tombstone, devices, [name for name, _ in wanted]):
            is_covered[indexes] = True
        if not is_covered.any():
            continue
        (touched,) = is_covered[owners].nonzero()
        touched = touched[times.overlaps_each(firsts[touched], lasts[touched])]
        if tombstone.rows is not None:
            listed = rows.names.indexes_in(tombstone.rows.devices, devices)[owners[touched]]
            touched = touched[tombstone.rows.overlaps_each(listed, firsts[touched], lasts[touched])]
        is_deleted[touched] = True
    return is_deleted


def devices_with_deletions(source: ScanSource, indexes: Int64Array) -> BoolArray:
    """Return for the devices at these indexes of a source whether a deletion may hide any of their points."""
    rows = source.device_set
    owners = np.arange(len(indexes))
    spans = np.full(len(indexes), rows.first_time), np.full(len(indexes), rows.last_time)
    return deleted_ranges(LocatedDevices(source, owners, indexes), list(rows.keys), owners, *spans)
