"""Finds the rows that need no merge, because no other source has a row of the same device and time.

Only such *independent* rows may be skipped by their values or replaced by totals. Any other row may overwrite an older
one, be overwritten, or have some of its columns in another source.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import combinations, pairwise
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.chunk.table_reader import ENTRY_BYTES, TableGroup
from iotdb_cluster.storage.device_table import group_starts, intersection, row_ranges
from iotdb_cluster.storage.table_sources import Located, TableSource, reporting

COMPARED_TABLES_MAX = 12  # up to this many overlapping sources are compared pair by pair
COMPARED_SHARE_MIN = 1 / 32  # a query for fewer of a source's devices merges them instead of comparing all timestamps
COMPARED_ROWS_PER_STEP = 1 << 18


class Cluster(NamedTuple):
    """Sources with overlapping time ranges, split into the devices whose rows need a merge and the others.

    A source may have devices in both lists.
    """

    independent: list[Located]
    overlapping: list[Located]


class _Spans(NamedTuple):
    """The time bounds of each selected device in one source."""

    located: Located
    firsts: Int64Array
    lasts: Int64Array


def clusters(located: Sequence[Located]) -> Iterator[Cluster]:
    """Group sources whose time ranges overlap, and yield the groups in time order."""
    members: list[Located] = []
    reach = INT64_MIN
    for item in sorted(located, key=lambda item: item.source.table.first_time):
        if members and item.source.table.first_time > reach:
            yield _divided(members)
            members = []
        members.append(item)
        reach = max(reach, item.source.table.last_time)
    if members:
        yield _divided(members)


def _divided(members: list[Located]) -> Cluster:
    if len(members) == 1:
        return Cluster(members, []) if members[0].source.distinct else Cluster([], members)
    tables = []
    for item in interruptible(members):
        with reporting(item.source.readers):
            tables.append(_Spans(item, *item.source.table.spans(item.indexes)))
    masks = list(map(np.logical_or, _meets_earlier(tables), _meets_earlier(tables[::-1])[::-1]))
    suspects = [number for number, mask in enumerate(masks) if mask.any()]
    if len(suspects) <= COMPARED_TABLES_MAX and any(_is_worth_comparing(members[number]) for number in suspects):
        masks = [np.zeros_like(mask) for mask in masks]
        for left, right in interruptible(combinations(suspects, 2)):
            in_left, in_right = _conflicts(tables[left], tables[right])
            masks[left][in_left] = masks[right][in_right] = True
    cluster = Cluster([], [])
    for item, mask in zip(members, masks, strict=True):
        needs_merge = mask | (not item.source.distinct)
        cluster.independent.extend(item.where(~needs_merge))
        cluster.overlapping.extend(item.where(needs_merge))
    return cluster


def _meets_earlier(tables: Sequence[_Spans]) -> list[BoolArray]:
    """Return a mask per source of the devices whose time range overlaps their range in the preceding sources."""
    size = 1 + max(table.located.positions.item(-1) for table in tables)
    lows, highs, masks = np.full(size, INT64_MAX), np.full(size, INT64_MIN), []
    for (_, positions, _), firsts, lasts in tables:
        low, high = lows[positions], highs[positions]
        masks.append((firsts <= high) & (lasts >= low))
        lows[positions], highs[positions] = np.minimum(low, firsts), np.maximum(high, lasts)
    return masks


def _is_worth_comparing(located: Located) -> bool:
    table = located.source.table
    is_wide = len(located.indexes) >= COMPARED_SHARE_MIN * len(table.devices)
    return is_wide and isinstance(table, TableGroup) and table.has_totals


def _conflicts(left: _Spans, right: _Spans) -> tuple[Int64Array, Int64Array]:
    """Return the devices that may have the same timestamp in both sources, as indexes into each selection."""
    in_left, in_right = intersection(left.located.positions, right.located.positions)
    meet = (left.firsts[in_left] <= right.lasts[in_right]) & (left.lasts[in_left] >= right.firsts[in_right])
    first, second = left.located.source.table, right.located.source.table
    if isinstance(first, TableGroup) and isinstance(second, TableGroup) and meet.any():
        key = first.pages.path, "common times", first.number, second.pages.path, second.number
        common = first.pages.cache.get(key, lambda: _common_times(left.located.source, right.located.source))
        meet &= common[left.located.indexes[in_left]]
    return in_left[meet], in_right[meet]


def _common_times(left: TableSource, right: TableSource) -> tuple[BoolArray, int]:
    """Return a mask of the devices in `left` that share a timestamp with `right`, and the mask's size in bytes.

    Late rows usually fill gaps and overwrite nothing. Files are immutable, so this needs to be established only once.
    """
    first, second = left.table, right.table
    common = np.zeros(len(first.devices), np.bool_)
    numbers = second.names.find_all(list(map(first.names.names.__getitem__, first.devices.tolist())))
    (listed,) = (numbers >= 0).nonzero()
    in_listed, in_second = intersection(numbers[listed], second.devices)
    in_first = listed[in_listed]
    origin = min(first.first_time, second.first_time)
    width = max(first.last_time, second.last_time) - origin + 1

    def keys(source: TableSource, indexes: Int64Array) -> Int64Array:
        begins = source.table.starts[indexes]
        counts = source.table.starts[indexes + 1] - begins
        with reporting(source.readers):
            times = source.table.times(row_ranges(begins, counts))
        return times - origin + (np.arange(len(indexes)) * width).repeat(counts)

    rows = np.diff(first.starts)[in_first] + np.diff(second.starts)[in_second]
    for begin, end in pairwise(group_starts(rows.cumsum() // COMPARED_ROWS_PER_STEP).tolist()):
        indexes = in_first[begin:end]
        if width * len(indexes) <= INT64_MAX:
            own = keys(left, indexes)
            indexes = indexes[own[intersection(own, keys(right, in_second[begin:end]))[0]] // width]
        common[indexes] = True
    return common, common.nbytes + ENTRY_BYTES
