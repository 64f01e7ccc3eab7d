"""Finds the rows that need no merge, because no other source has a row of the same device and time.

Only such *independent* rows may be skipped by their values or replaced by totals. Any other row may overwrite an older
one, be overwritten, or have some of its columns in another source.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.chunk.multi_device_reader import ENTRY_BYTES, MultiDeviceGroup
from iotdb_cluster.storage.chunk.summary_writer import are_summaries_worthwhile
from iotdb_cluster.storage.read.segments import SelectedSegments
from iotdb_cluster.storage.read.selection import LocatedDevices
from iotdb_cluster.storage.read.sources import ScanSource, reporting_corruption
from iotdb_cluster.storage.rows.device_set import DeviceSetRows, group_starts, intersection, row_ranges
from iotdb_cluster.storage.rows.packed_names import names_at

COMPARED_SOURCES_MAX = tunable(256, tests=(1,))  # up to this many overlapping sources are compared pair by pair, ...
COMPARED_PAIRS_PER_SOURCE = 6  # ... if they form at most this many overlapping pairs each
# A query for fewer of a source's devices merges them instead of comparing all timestamps.
COMPARED_SHARE_MIN = tunable(1 / 32, tests=(0, 2))
COMPARED_ROWS_PER_STEP = tunable(1 << 18, tiny_pages=10)
SAMPLED_DEVICES = 16  # of a source, whose first times decide its place among the others


class OverlapGroup(NamedTuple):
    """Sources with overlapping time ranges, split into the devices whose rows need a merge and the others.

    A source may have devices in both lists.
    """

    independent: list[LocatedDevices]
    overlapping: list[LocatedDevices]


class _Spans(NamedTuple):
    """The time bounds of each selected device in one source."""

    located: LocatedDevices
    firsts: Int64Array
    lasts: Int64Array


def overlap_groups(located: Sequence[LocatedDevices]) -> Iterator[OverlapGroup]:
    """Group sources whose time ranges overlap, and yield the groups in time order."""
    members: list[LocatedDevices] = []
    last_time = INT64_MIN
    for item in sorted(located, key=lambda item: item.source.device_set.first_time):
        if members and item.source.device_set.first_time > last_time:
            yield _split_by_overlap(members)
            members = []
        members.append(item)
        last_time = max(last_time, item.source.device_set.last_time)
    if members:
        yield _split_by_overlap(members)


def _split_by_overlap(members: list[LocatedDevices]) -> OverlapGroup:
    ranges = sorted((item.positions.item(0), item.positions.item(-1)) for item in members)
    if all(left[1] < right[0] for left, right in pairwise(ranges)):  # as in the groups of one file
        independent = [item for item in members if item.source.distinct]
        return OverlapGroup(independent, [item for item in members if not item.source.distinct])
    spans = [_Spans(item, *_spans_of(item.source, item.indexes)) for item in interruptible(members)]
    masks = _possibly_overlapping(spans)
    suspects = [number for number, mask in enumerate(masks) if mask.any()]
    if not suspects and all(item.source.distinct for item in members):
        return OverlapGroup(members, [])
    if pairs := _pairs_to_compare(members, suspects):
        masks = [np.zeros_like(mask) for mask in masks]
        for left, right in interruptible(pairs):
            in_left, in_right = _conflicts(spans[left], spans[right])
            masks[left][in_left] = masks[right][in_right] = True
    group = OverlapGroup([], [])
    for item, mask in zip(members, masks, strict=True):
        needs_merge = mask | (not item.source.distinct)
        group.independent.extend(item.where(~needs_merge))
        group.overlapping.extend(item.where(needs_merge))
    return group


def _spans_of(source: ScanSource, indexes: Int64Array) -> tuple[Int64Array, Int64Array]:
    with reporting_corruption(source.readers):
        return source.device_set.spans(indexes)


def _ranges_overlap(
    firsts: Int64Array, lasts: Int64Array, other_firsts: Int64Array | int, other_lasts: Int64Array | int
) -> BoolArray:
    """Return a mask of the time ranges that overlap their counterparts. Both bounds are inclusive."""
    return (firsts <= other_lasts) & (lasts >= other_firsts)


def possible_overlaps(located: Sequence[LocatedDevices]) -> Iterator[list[int]]:
    """Yield for each source the numbers of all that overlap it in their ranges of times and of devices."""
    lows = np.array([(item.source.device_set.first_time, item.positions.item(0)) for item in located])
    highs = np.array([(item.source.device_set.last_time, item.positions.item(-1)) for item in located])
    for low, high in interruptible(zip(lows, highs, strict=True)):
        yield np.flatnonzero(((lows <= high) & (highs >= low)).all(axis=1)).tolist()


def _pairs_to_compare(members: Sequence[LocatedDevices], suspects: list[int]) -> list[tuple[int, int]]:
    """Return all pairs of the suspects that may have a row in common, or none if comparing them would not pay."""
    if len(suspects) > COMPARED_SOURCES_MAX or not any(_is_worth_comparing(members[number]) for number in suspects):
        return []
    partners = enumerate(possible_overlaps([members[number] for number in suspects]))
    pairs = [(suspects[left], suspects[right]) for left, others in partners for right in others if left < right]
    return pairs if len(pairs) <= COMPARED_PAIRS_PER_SOURCE * len(suspects) else []


def _possibly_overlapping(spans: Sequence[_Spans]) -> list[BoolArray]:
    """Return a mask per source that includes the devices whose time range overlaps their range in another source.

    Any order of the sources finds all of those, but also marks the devices whose rows have another order. The sources
    are therefore ordered as for most devices, and not by their first rows, which one late row would change.
    """
    order = sorted(range(len(spans)), key=lambda number: _typical_time(spans[number].firsts))
    ordered = [spans[number] for number in order]
    masks = _overlaps_earlier(ordered)
    if any(map(np.count_nonzero, masks)):
        masks = list(map(np.logical_or, masks, _overlaps_earlier(ordered[::-1])[::-1]))
    return [masks[rank] for rank in np.argsort(order).tolist()]


def _typical_time(times: Int64Array) -> int:
    """Return the median of a sample of times."""
    sample: list[int] = sorted(times[:: max(1, len(times) // SAMPLED_DEVICES)].tolist())
    return sample[len(sample) // 2]


def _overlaps_earlier(spans: Sequence[_Spans]) -> list[BoolArray]:
    """Return a mask per source of the devices whose time range overlaps their range in the preceding sources."""
    size = 1 + max(item.located.positions.item(-1) for item in spans)
    lows, highs, masks = np.full(size, INT64_MAX), np.full(size, INT64_MIN), []
    for (_, positions, _), firsts, lasts in spans:
        low, high = lows[positions], highs[positions]
        masks.append(_ranges_overlap(firsts, lasts, low, high))
        lows[positions], highs[positions] = np.minimum(low, firsts), np.maximum(high, lasts)
    return masks


def _is_worth_comparing(located: LocatedDevices) -> bool:
    device_set = located.source.device_set
    is_wide = len(located.indexes) >= COMPARED_SHARE_MIN * device_set.device_count
    return (
        is_wide
        and isinstance(device_set, MultiDeviceGroup)
        and (device_set.summaries is not None or are_summaries_worthwhile(np.diff(device_set.starts)))
    )


def _conflicts(left: _Spans, right: _Spans) -> tuple[Int64Array, Int64Array]:
    """Return the devices that may have the same timestamp in both sources, as indexes into each selection."""
    in_left, in_right = intersection(left.located.positions, right.located.positions)
    overlaps = _ranges_overlap(left.firsts[in_left], left.lasts[in_left], right.firsts[in_right], right.lasts[in_right])
    first, second = left.located.source.device_set, right.located.source.device_set
    if isinstance(first, MultiDeviceGroup) and isinstance(second, MultiDeviceGroup) and overlaps.any():
        key = first.pages.path, "common times", first.number, second.pages.path, second.number
        common = first.pages.cache.get(key, lambda: _common_times(left.located.source, right.located.source))
        overlaps &= common[left.located.indexes[in_left]]
    return in_left[overlaps], in_right[overlaps]


def _common_times(left: ScanSource, right: ScanSource) -> tuple[BoolArray, int]:
    """Return a mask of the devices in `left` that share a timestamp with `right`, and the mask's size in bytes.

    Late rows usually fill gaps and overwrite nothing. Files are immutable, so this needs to be established only once.
    """
    first, second = left.device_set, right.device_set
    common = np.zeros(len(first.devices), np.bool_)
    in_first, in_second = _overlapping_devices(left, right)
    low, high = max(first.first_time, second.first_time), min(first.last_time, second.last_time)
    rows = np.diff(first.starts)[in_first] + np.diff(second.starts)[in_second]
    for begin, end in pairwise(group_starts(rows.cumsum() // COMPARED_ROWS_PER_STEP).tolist()):
        positions = np.arange(end - begin)
        if (width := high - low + 1) * len(positions) <= INT64_MAX:
            sides = (
                LocatedDevices(left, positions, in_first[begin:end]),
                LocatedDevices(right, positions, in_second[begin:end]),
            )
            small, large = sorted(sides, key=lambda side: _rows_per_device(side.source.device_set))
            keys = _row_keys(small, low, high, None)
            others = _row_keys(large, low, high, keys) if len(keys) else keys
            positions = keys[intersection(keys, others)[0]] // width
        common[in_first[begin + positions]] = True
    return common, common.nbytes + ENTRY_BYTES


def _overlapping_devices(left: ScanSource, right: ScanSource) -> tuple[Int64Array, Int64Array]:
    """Return the indexes in both sources of the devices whose time ranges in them overlap.

    One late row makes its whole file overlap earlier ones, but only its own device must be looked up and compared.
    """
    first, second = left.device_set, right.device_set
    left_firsts, left_lasts = _spans_of(left, np.arange(first.device_count))
    right_firsts, right_lasts = _spans_of(right, np.arange(second.device_count))
    in_first = np.flatnonzero(_ranges_overlap(left_firsts, left_lasts, second.first_time, second.last_time))
    in_second = np.flatnonzero(_ranges_overlap(right_firsts, right_lasts, first.first_time, first.last_time))

    if len(in_first) <= len(in_second):
        in_first, in_second = _find_devices(first, in_first, second)
    else:
        in_second, in_first = _find_devices(second, in_second, first)
    overlaps = _ranges_overlap(
        left_firsts[in_first], left_lasts[in_first], right_firsts[in_second], right_lasts[in_second]
    )
    return in_first[overlaps], in_second[overlaps]


def _find_devices(rows: DeviceSetRows, indexes: Int64Array, other: DeviceSetRows) -> tuple[Int64Array, Int64Array]:
    """Return those of the indexes whose devices `other` has too, and their indexes there."""
    numbers = other.names.find_all(names_at(rows.names.names, rows.devices[indexes]))
    (listed,) = (numbers >= 0).nonzero()
    in_listed, in_other = intersection(numbers[listed], other.devices)
    return indexes[listed[in_listed]], in_other


def _rows_per_device(rows: DeviceSetRows) -> float:
    return rows.row_count / rows.device_count


def _row_keys(located: LocatedDevices, low: int, high: int, near: Int64Array | None) -> Int64Array:
    """Return ascending keys of the device and time of rows from `low` to `high`, at least of those among `near`."""
    rows, width = located.source.device_set, high - low + 1
    with reporting_corruption(located.source.readers):
        owners = located.positions
        begins, ends = rows.rows_around(located.indexes, low, high)
        if near is not None and isinstance(rows, MultiDeviceGroup) and rows.summaries is not None:
            selected = SelectedSegments.of(located, rows.summaries, low, high)
            devices, offsets = np.divmod(near, width)
            touched = selected.overlapped(devices, offsets + low, offsets + low)
            owners, numbers = selected.owners[touched], selected.numbers[touched]
            begins, ends = rows.summaries.segments.offsets[[numbers, numbers + 1]]
        (present,) = (ends > begins).nonzero()
        if not len(present):
            return present
        counts = (ends - begins)[present]
        times = rows.times(row_ranges(begins[present], counts))
    keys: Int64Array = times - low + (owners[present] * width).repeat(counts)
    return keys[(times >= low) & (times <= high)]
