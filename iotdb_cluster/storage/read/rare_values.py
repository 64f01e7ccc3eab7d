"""Indexes the few rows of a source whose values are in a rarely met range, such as those above an alarm threshold.

The first scan that looks for such values builds the index from the pages that it must read anyway. It then serves any
devices, time range and narrower range of values. Sources are immutable, and deletions are applied afterwards.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Iterator
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Column, Int64Array, concat_columns
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.chunk.multi_device_reader import ENTRY_BYTES, MultiDeviceGroup
from iotdb_cluster.storage.read.value_bounds import ColumnFilter
from iotdb_cluster.storage.rows.device_set import DeviceSetRows

RARE_SHARE_MAX = 1 / 512  # of a source's rows ...
RARE_ROWS_ALLOWED = 16  # ... plus this many
GROUP_ROWS_MIN = 32_768  # smaller groups of files are not indexed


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
    is_small_group = isinstance(device_set, MultiDeviceGroup) and device_set.starts.item(-1) < GROUP_ROWS_MIN
    if is_small_group or condition.key not in device_set.keys:
        return None
    # A column has an index for high values, one for low values and one for a closed range.
    kind: Hashable = condition.key, condition.low == -math.inf, condition.high == math.inf
    indexed: RareRows | None = device_set.cached_index(("rare", kind))
    if indexed is not None and indexed.condition.includes(condition):
        return indexed if indexed.condition == condition else indexed.where(condition.matches(indexed.column))
    frequent: ColumnFilter | None = device_set.cached_index(("frequent", kind))
    if not may_build or (frequent is not None and condition.includes(frequent)):
        return None
    if (indexed := _find_rows(device_set, condition)) is None:
        device_set.cache_index(("frequent", kind), condition, ENTRY_BYTES)
    else:
        device_set.cache_index(("rare", kind), indexed, 3 * (ENTRY_BYTES + indexed.rows.nbytes))
    return indexed


def _find_rows(device_set: DeviceSetRows, condition: ColumnFilter) -> RareRows | None:
    """Return the rows that pass a filter, or None as soon as they are too many."""
    allowed = RARE_SHARE_MAX * device_set.starts.item(-1) + RARE_ROWS_ALLOWED
    numbers = [np.empty(0, np.int64)]
    cells = [Column.of(condition.key[1], [])]
    for first_row, column in interruptible(_candidate_pages(device_set, condition)):
        if column is not None:
            (matches,) = condition.matches(column).nonzero()
            if (allowed := allowed - len(matches)) < 0:
                return None
            numbers.append(matches + first_row)
            cells.append(Column(column.type, column.values[matches]))
    rows = np.concatenate(numbers)
    return RareRows(condition, rows, device_set.times(rows).copy() if len(rows) else rows, concat_columns(cells))


def _candidate_pages(device_set: DeviceSetRows, condition: ColumnFilter) -> Iterator[tuple[int, Column | None]]:
    """Yield the first row and the cells of each page whose bounds admit a match. A run is one page."""
    key = condition.key
    if not isinstance(device_set, MultiDeviceGroup):
        yield 0, device_set.column(key, slice(0, device_set.starts.item(-1)))
        return
    head = device_set.head
    admitted = head.values["count"][head.columns[key]] > 0
    if head.statistics is not None:
        admitted &= condition.admits(*head.statistics.value_bounds[key])
    for page in admitted.nonzero()[0].tolist():
        begin, end = head.page_starts[page : page + 2]
        yield begin, device_set.page_cells(key[1], head.columns[key], page, end - begin)
