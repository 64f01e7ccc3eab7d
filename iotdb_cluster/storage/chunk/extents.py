"""Finds one device's rows in the pages of a chunk file, so that they can be read without the device directory."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import Column, Int64Array
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.chunk.multi_device_reader import MultiDeviceGroup, MultiDeviceHead
from iotdb_cluster.storage.chunk.pages import PageReader, page_record
from iotdb_cluster.storage.rows.grouping import SeriesKey

EXTENT_BYTES = 250  # the memory of a cached extent, and of a cache entry


class Extent(NamedTuple):
    """The rows `begin:end` of a page, which belong to one device. `step` is 0 unless their times are evenly spaced."""

    first_time: int
    last_time: int
    step: int
    group: int
    page: int
    begin: int
    end: int

    def times_within(self, pages: PageReader, head: MultiDeviceHead, low: int, high: int) -> tuple[int, Int64Array]:
        """Return the first row with low <= time <= high, and the times of all these rows."""
        first, last, step, _, page, begin, end = self
        if step:
            skipped = max(0, -((first - low) // step))
            return begin + skipped, np.arange(first + skipped * step, min(last, high) + 1, step)
        times = pages.numbers(DataType.INT64, page_record(head.times, page), slice(begin, end))
        skipped = int(times.searchsorted(low))
        return begin + skipped, times[skipped : times.searchsorted(high, "right")]


def find_extents(groups: Iterable[MultiDeviceGroup], device: str) -> list[Extent]:
    """Return the extents of a device in these groups, each of which has rows of it. Raises CorruptData."""
    extents = []
    for group in groups:
        rows, starts, statistics = group.rows_of(device), group.head.page_starts, group.head.statistics
        for page in interruptible(range(bisect_right(starts, rows.start) - 1, bisect_right(starts, rows.stop - 1))):
            begin, end = max(rows.start, starts[page]), min(rows.stop, starts[page + 1])
            if statistics is not None and end - begin == starts[page + 1] - starts[page]:
                first, last, step = statistics.time_bounds.item(0, page), statistics.time_bounds.item(1, page), 0
            else:
                times = group.times(slice(begin, end))
                first, last, step = times.item(0), times.item(-1), _even_step(times)
            extents.append(Extent(first, last, step, group.number, page, begin - starts[page], end - starts[page]))
    return extents


def _even_step(times: Int64Array) -> int:
    if max(-times.item(0), times.item(-1)) > INT64_MAX // 4:
        return 0
    step: int = times.item(1) - times.item(0) if len(times) > 1 else 1
    # numpy computes the length of a range in floating point.
    is_exact = times.item(-1) - times.item(0) < 1 << 52
    return step if is_exact and not np.count_nonzero(times[1:] - times[:-1] != step) else 0


def page_rows(pages: PageReader, head: MultiDeviceHead, page: int, key: SeriesKey, rows: slice) -> Column | None:
    """Return some rows of a column's page, or None if it has no values. Raises CorruptData."""
    if (number := head.columns.get(key)) is None:
        return None
    kind, record = key[1], page_record(head.values[number], page)
    size = head.page_starts[page + 1] - head.page_starts[page]
    if record.cells == size and kind.is_numeric:
        return Column(kind, pages.numbers(kind, record, rows))
    cells = pages.cells(kind, record, page_record(head.bitmaps[number], page), size)
    return None if cells is None else cells[rows]
