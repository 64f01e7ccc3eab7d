"""Indexes the few rows of a source whose values are in a rarely met range or match rare text.

The first scan that looks for such values builds the index from the pages that it must read anyway. It then serves any
devices, time range and narrower range of values. Sources are immutable, and deletions are applied afterwards.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterator
from functools import partial
from typing import NamedTuple, cast

import numpy as np
from crc32c import crc32c

from iotdb_cluster.common.columns import BoolArray, Column, Int64Array, concat_columns
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.chunk.multi_device_reader import ENTRY_BYTES, MultiDeviceGroup, MultiDeviceHead
from iotdb_cluster.storage.codecs.ids import Codec
from iotdb_cluster.storage.memory.runs import SortedRun
from iotdb_cluster.storage.read.value_bounds import ColumnFilter, RangeFilter, admitted_pages
from iotdb_cluster.storage.rows.device_set import DeviceSetRows
from iotdb_cluster.storage.rows.grouping import SeriesKey

RARE_SHARE_MAX = 1 / 128  # of a source's rows ...
RARE_ROWS_ALLOWED = tunable(16, tiny_pages=8)  # ... plus this many
GROUP_ROWS_MIN = tunable(32_768, tests=(8,), tiny_pages=12)  # smaller groups of files are not indexed
TEXT_INDEXES_MAX = 4  # of one column
RARE_TEXT_BYTES_MAX = 256 << 10  # of the strings in one index
STEP_BYTES_MAX = tunable(16 << 20, tests=(0,), tiny_pages=800)  # of the strings whose codes are searched at once
FIRST_STEP_DIVISOR = 8  # a short first step often shows that the matches are too many


class RareRows(NamedTuple):
    """The ascending numbers, the times and the cells of rows that pass a filter."""

    condition: ColumnFilter
    rows: Int64Array
    times: Int64Array
    column: Column

    def where(self, mask: BoolArray) -> RareRows:
        return RareRows(self.condition, self.rows[mask], self.times[mask], self.column[mask])


def rare_rows(device_set: DeviceSetRows, condition: ColumnFilter, *, may_build: bool) -> RareRows | None:
    """Return all rows of a source that pass a filter, or None if they are not indexed."""
    is_small_group = isinstance(device_set, MultiDeviceGroup) and device_set.row_count < GROUP_ROWS_MIN
    if is_small_group or condition.key not in device_set.keys:
        return None
    kind = _kind_of_index(condition)
    pattern_bytes = 0 if isinstance(condition, RangeFilter) else condition.patterns.nbytes
    indexed: RareRows | None = device_set.cached_index(("rare", kind))
    if indexed is not None and indexed.condition.includes(condition):
        return indexed if indexed.condition == condition else indexed.where(condition.matches(indexed.column))
    frequent: ColumnFilter | None = device_set.cached_index(("frequent", kind))
    if not may_build or (frequent is not None and condition.includes(frequent)):
        return None
    if (indexed := _find_rows(device_set, condition)) is None:
        device_set.cache_index(("frequent", kind), condition, ENTRY_BYTES + pattern_bytes)
    else:
        size = 3 * ENTRY_BYTES + 2 * indexed.rows.nbytes + indexed.column.nbytes + pattern_bytes
        device_set.cache_index(("rare", kind), indexed, size)
    return indexed


def _kind_of_index(condition: ColumnFilter) -> Hashable:
    """Return the key under which a source keeps the index for a filter, in place of any other with that key."""
    if isinstance(condition, RangeFilter):  # one for high values, one for low values and one for a closed range
        return condition.key, condition.low == -math.inf, condition.high == math.inf
    return condition.key, crc32c(b"".join(map(b"".join, condition.patterns.alternatives))) % TEXT_INDEXES_MAX


def _find_rows(device_set: DeviceSetRows, condition: ColumnFilter) -> RareRows | None:
    """Return the rows that pass a filter, or None as soon as they are too many."""
    allowed_rows = RARE_SHARE_MAX * device_set.row_count + RARE_ROWS_ALLOWED
    allowed_bytes = RARE_TEXT_BYTES_MAX if condition.key[1] is DataType.TEXT else math.inf
    numbers = [np.empty(0, np.int64)]
    cells = [Column.of(condition.key[1], [])]
    for matches, read in _matches(device_set, condition):
        if (allowed_rows := allowed_rows - len(matches)) < 0:
            return None
        if len(matches) and (column := read()) is not None:
            if (allowed_bytes := allowed_bytes - column.nbytes) < 0:
                return None
            numbers.append(matches)
            cells.append(Column(column.type, column.values))
    rows = np.concatenate(numbers)
    return RareRows(condition, rows, device_set.times(rows).copy() if len(rows) else rows, concat_columns(cells))


def _matches(
    device_set: DeviceSetRows, condition: ColumnFilter
) -> Iterator[tuple[Int64Array, Callable[[], Column | None]]]:
    """Yield the matching rows of the pages that may have any, in steps, and a function that copies their cells."""
    key = condition.key
    if isinstance(device_set, SortedRun):
        (rows,) = device_set.rows_passing(key, condition.matches).nonzero()
        yield rows, partial(device_set.column, key, rows)
        return
    group = cast(MultiDeviceGroup, device_set)
    head = group.head
    admitted = admitted_pages(group, condition, np.ones(len(head.times), np.bool_))
    for first, stop in interruptible(_steps(head, key, admitted)):
        begin, end = head.page_starts[first], head.page_starts[stop]
        if stop == first + 1:
            column = group.page_cells(key[1], head.columns[key], first, end - begin)
        else:
            with group.sequential(cached=False, single_read=True):
                column = group.column(key, slice(begin, end))
        if column is not None:
            (rows,) = condition.matches(column).nonzero()
            yield rows + begin, partial(column.__getitem__, rows)


def _steps(head: MultiDeviceHead, key: SeriesKey, pages: BoolArray) -> Iterator[tuple[int, int]]:
    """Yield the marked pages as ranges. Adjacent dictionary pages share one, so that their strings are tested once."""
    is_coded = [*(pages & (head.values[head.columns[key]]["codec"] == Codec.DICTIONARY)).tolist(), False]
    bytes_max = STEP_BYTES_MAX // FIRST_STEP_DIVISOR
    stop = 0
    for first in pages.nonzero()[0].tolist():
        if first < stop:
            continue
        stop = first + 1
        if is_coded[first]:
            sizes = head.text_bytes[key]
            fitting = int(sizes.searchsorted(sizes[first] + bytes_max, "right")) - 1
            stop = max(stop, min(is_coded.index(False, first), fitting))
            bytes_max = min(2 * bytes_max, STEP_BYTES_MAX)
        yield first, stop
