"""The common interface of memtable runs and multi-device groups: rows sorted by device and time."""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple, Protocol

import numpy as np

from iotdb_cluster.common.columns import Array, BoolArray, Column, Int64Array, offsets_of
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.storage.rows.device_names import DeviceNames
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.rows.time_index import TimeIndex

type RowIndex = slice | Int64Array  # a slice has a start and a stop; an array is not empty and has no row twice
SORTED_RUNS_MAX = tunable(64, tiny_pages=2)  # up to this many, merging sorted runs is faster than sorting afresh
# Ranges of this average length are read faster one by one than through the numbers of their rows.
LONG_RANGE_ROWS = tunable(1_024, tiny_pages=2, statistics=3)


@dataclass
class RowRanges:
    """Selects `counts[i]` rows, at least one, from each of the ascending `begins[i]`."""

    begins: Int64Array
    counts: Int64Array

    def __len__(self) -> int:
        return int(self.counts.sum())

    @cached_property
    def index(self) -> RowIndex:
        return row_ranges(self.begins, self.counts)

    def rows_at(self, offsets: Int64Array) -> Int64Array:
        """Return the rows at ascending offsets among the selected ones."""
        starts = offsets_of(self.counts)
        return offsets + (self.begins - starts[:-1]).repeat(np.diff(offsets.searchsorted(starts)))


type RowSelection = RowIndex | RowRanges


class ValuedRows(NamedTuple):
    """The ascending rows of some pages that have a value, and the bounds of the page of each requested row."""

    rows: Array
    page_begins: int | Int64Array
    page_ends: int | Int64Array


class DeviceSetRows(Protocol):
    """Immutable rows of a set of devices, sorted by device and time, in memory or in a file.

    Device `devices[i]` has the rows `starts[i]:starts[i + 1]`, at least one. Any thread may read them.
    """

    names: DeviceNames
    device_count: int
    device_bounds: tuple[int, int]  # the first and the last of `devices`
    row_count: int
    first_time: int
    last_time: int

    @property
    def devices(self) -> Int64Array:
        """Ascending numbers in `names`. A file decodes all of them, so prefer the methods for a few devices."""
        ...

    @property
    def starts(self) -> Int64Array:
        """Each device's first row, and `row_count`. A file decodes all of them, so prefer `row_bounds`."""
        ...

    def devices_between(self, low: int, high: int) -> tuple[int, Int64Array]:
        """Return the part of `devices` with low <= number < high, preceded by the index at which it begins."""
        ...

    def numbers_at(self, indexes: Int64Array) -> Int64Array:
        """Return `devices[indexes]`."""
        ...

    def row_bounds(self, indexes: Int64Array) -> tuple[Int64Array, Int64Array]:
        """Return `starts[indexes]` and `starts[indexes + 1]`."""
        ...

    @property
    def keys(self) -> Collection[SeriesKey]:
        """The (measurement, type) of each column."""
        ...

    def cell_count(self, key: SeriesKey) -> int:
        """Return the number of non-null values in a column."""
        ...

    def cell_counts(self, key: SeriesKey) -> Array:
        """Return each device's number of non-null values in a column."""
        ...

    def text_bytes(self, wanted: Sequence[SeriesKey], rows: Int64Array) -> Int64Array | None:
        """Estimate the bytes of strings that precede each of these rows; None if no wanted column holds strings."""
        ...

    def held_cells(self, wanted: Sequence[SeriesKey], rows: Int64Array) -> Int64Array:
        """Estimate the cells that the wanted columns take before each of these rows, if sparse ones stay sparse."""
        ...

    def times(self, rows: RowSelection) -> Int64Array: ...

    def column(self, key: SeriesKey, rows: RowSelection) -> Column | None:
        """Return the given rows of a column in native byte order, or None if there is no such column."""
        ...

    def columns(self, keys: Sequence[SeriesKey], rows: RowSelection) -> list[Column | None]:
        """Return the given rows of several columns, with None for each column that does not exist."""
        ...

    def spans(self, indexes: Int64Array) -> tuple[Int64Array, Int64Array]:
        """Return a lower and an upper bound for the times of each of the devices `devices[indexes]`."""
        ...

    def presence(self, key: SeriesKey, rows: RowSelection) -> BoolArray | None:
        """Return a mask of the given rows in which a column is not null, or None if it has no nulls."""
        ...

    def valued_rows_near(self, key: SeriesKey, rows: Int64Array) -> ValuedRows:
        """Return the rows with a value in a column, of the pages that hold the given rows. A run is one page."""
        ...

    def valued_rows_in(self, key: SeriesKey, rows: slice) -> Array:
        """Return those of the given rows that have a value in a column, which should be mostly null."""
        ...

    def sequences(self, rows: RowSelection) -> Int64Array | None:
        """Return the sequence numbers of unflushed rows, which order rows of equal time; None for a file."""
        ...

    def cached_index(self, key: Hashable) -> Any:
        """Return an index that a reader has derived from these rows, or None."""
        ...

    def cache_index(self, key: Hashable, index: object, size: int) -> None:
        """Keep an index of `size` bytes for later readers, as memory allows."""
        ...

    def page_offsets(self) -> Int64Array:
        """Return the rows, from 0 to their number, at which reads are best divided. None separates equal times."""
        ...

    def rows_around(self, indexes: Int64Array, low: int, high: int) -> tuple[Int64Array, Int64Array]:
        """Return for each device a range of rows that includes those with low <= time <= high, without decoding."""
        ...

    def time_index(self, indexes: Int64Array) -> TimeIndex | None:
        """Return an index of the times, or None if it is not worth building for the devices `devices[indexes]`."""
        ...


def device_shape(device_set: DeviceSetRows, rows: slice) -> tuple[list[SeriesKey], int, int]:
    """Return the columns in which these rows have a value, the number of rows, and the number of values."""
    count = rows.stop - rows.start
    masks = {key: device_set.presence(key, rows) for key in device_set.keys}
    cells = {key: count if mask is None else int(np.count_nonzero(mask)) for key, mask in masks.items()}
    return [key for key in cells if cells[key]], count, sum(cells.values())


def row_count(rows: RowSelection) -> int:
    return int(rows.stop - rows.start) if isinstance(rows, slice) else len(rows)


def row_ranges(begins: Int64Array, counts: Int64Array) -> RowIndex:
    """Return an index that selects `counts[i]` rows from each `begins[i]`. No range may be empty."""
    if len(begins) == 1:
        return slice(begins.item(0), begins.item(0) + counts.item(0))
    ends = counts.cumsum()
    shifts = begins - ends + counts
    if shifts.item(0) == shifts.item(-1) and not np.count_nonzero(shifts != shifts.item(0)):
        return slice(begins.item(0), begins.item(0) + ends.item(-1))
    rows: Int64Array = shifts.repeat(counts)
    rows += np.arange(len(rows))
    return rows


def select_ranges(begins: Int64Array, counts: Int64Array) -> RowSelection:
    """Select the same rows as `row_ranges`, but without listing those of long, ascending ranges."""
    if len(begins) > 1 and counts.sum() >= LONG_RANGE_ROWS * len(begins):
        gaps = begins[1:] - (begins + counts)[:-1]
        if gaps.min() >= 0 and gaps.any():
            firsts = np.append(0, gaps.nonzero()[0] + 1)
            return RowRanges(begins[firsts], np.add.reduceat(counts, firsts))
    return row_ranges(begins, counts)


def as_index(rows: RowSelection) -> RowIndex:
    return rows.index if isinstance(rows, RowRanges) else rows


def group_starts(owners: Array) -> Int64Array:
    """Return the start of each run of equal numbers in a non-empty array, followed by the array's length."""
    edges = np.empty(len(owners) + 1, np.bool_)
    edges[0] = edges[-1] = True
    np.not_equal(owners[1:], owners[:-1], out=edges[1:-1])
    return edges.nonzero()[0]


def intersection(left: Int64Array, right: Int64Array) -> tuple[Int64Array, Int64Array]:
    """Return the indexes in `left` and in `right` of the numbers that both ascending arrays contain."""
    if len(left) > len(right):
        in_right, in_left = intersection(right, left)
        return in_left, in_right
    indexes = right.searchsorted(left)
    common = np.flatnonzero(right.take(indexes, mode="clip") == left)
    return common, indexes[common]


class SortedRows(NamedTuple):
    """The result of sorting rows by device and time: the permutation, and the sorted devices and times.

    `order` is None if the rows were already sorted. `changes` is None if no device has a duplicate timestamp.
    """

    order: Int64Array | None
    owners: Int64Array | None
    times: Int64Array
    changes: BoolArray | None  # [n - 1]: whether the next row has another device or time


def sort_rows(owners: Int64Array | None, times: Int64Array, sequences: Callable[[], Int64Array]) -> SortedRows:
    """Sort rows stably by device, time and sequence number. `owners` has each row's device, or is None for one."""
    order = None
    if owners is not None and (by_owner := _sort_by_owner(owners)) is not None:
        order, owners = by_owner
        times = times[order]
    boundary = np.False_ if owners is None else owners[1:] != owners[:-1]
    changes = (times[1:] > times[:-1]) | boundary
    if changes.all():
        return SortedRows(order, owners, times, None)
    if ((times[1:] < times[:-1]) & ~boundary).any():
        by_time = _order_by_time(owners, times)
        order, times = by_time if order is None else order[by_time], times[by_time]
        changes = (times[1:] != times[:-1]) | boundary
        if changes.all():
            return SortedRows(order, owners, times, None)
    order = np.arange(len(times)) if order is None else order
    first = np.concatenate(([True], changes))
    tied = np.flatnonzero(~(first & np.append(changes, True)))
    rows = order[tied]
    order[tied] = rows[np.lexsort((sequences()[rows], np.cumsum(first[tied])))]
    return SortedRows(order, owners, times, changes)


def _sort_by_owner(owners: Int64Array) -> tuple[Int64Array, Int64Array] | None:
    """Return the permutation that sorts rows stably by device, and the sorted devices; None if they are sorted."""
    descents = np.count_nonzero(owners[1:] < owners[:-1])
    if not descents:
        return None
    if descents <= SORTED_RUNS_MAX:
        order = np.argsort(owners, kind="stable")
        return order, owners[order]
    # Sorting values is several times faster than a stable argsort, and twice as fast again in 32 bits.
    row_bits = len(owners).bit_length()
    keys: Array = owners.astype(np.uint32 if int(owners.max()).bit_length() + row_bits <= 32 else np.int64)
    keys <<= row_bits
    keys |= np.arange(len(owners), dtype=keys.dtype)
    keys.sort()
    return (keys & ((1 << row_bits) - 1)).astype(np.int64, copy=False), (keys >> row_bits).astype(np.int64, copy=False)


def _order_by_time(owners: Int64Array | None, times: Int64Array) -> Int64Array:
    """Return the permutation that sorts each device's rows by time, given rows that are sorted by device."""
    if owners is None:
        return np.argsort(times, kind="stable")
    low = int(times.min())
    span = int(times.max()) - low + 1
    if span * (int(owners[-1]) + 1) >= 1 << 63:
        return np.lexsort((times, owners))
    return np.argsort(owners * span + (times - low), kind="stable")
