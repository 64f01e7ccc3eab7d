"""Reads the summaries of a multi-device group: the aggregation state of each column in each segment.

A segment is a range of one device's rows, such as those of half an hour. The segments of a group cover all its rows.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import IntEnum
from functools import cached_property
from typing import NamedTuple, Protocol

import numpy as np

from iotdb_cluster.common.columns import Array, Int64Array, offsets_of, spread
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.old_formats import statistics_blocks
from iotdb_cluster.storage.chunk.caches import PAGE_OVERHEAD_BYTES
from iotdb_cluster.storage.chunk.pages import NO_BITMAP, FieldReader, PageReader, page_record
from iotdb_cluster.storage.rows.device_set import RowIndex
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.statistics.states import Needs, Partials, state_kind
from iotdb_cluster.storage.statistics.sums import normalized_sums


class SegmentField(IntEnum):
    """The arrays that describe the segments, in their stored order."""

    ROWS = 0
    FIRST_TIME = 1
    DURATION = 2


class ColumnField(IntEnum):
    """The arrays of one column, in their stored order. All but the first omit the segments without a value."""

    NULLS = 0
    LEADING_GAP = 1  # from the segment's first time to the first value's
    TRAILING_GAP = 2
    FIRST = 3
    LAST = 4
    MINIMUM = 5
    MAXIMUM = 6
    SUM = 7
    SUM_REMAINDER = 8


class Segments(NamedTuple):
    """Segment i has the rows `offsets[i]:offsets[i + 1]`, whose times go from `firsts[i]` to `lasts[i]`."""

    offsets: Int64Array
    firsts: Int64Array
    lasts: Int64Array


class Summaries(Protocol):
    """The summaries of a group, which are read on first use. Raises CorruptData then. Do not modify the arrays."""

    def __len__(self) -> int:
        """Return the number of segments."""
        ...

    @property
    def segments(self) -> Segments: ...

    def has_exact_sums(self, key: SeriesKey) -> bool: ...

    def states(self, key: SeriesKey, needs: Needs, numbers: RowIndex) -> Partials:
        """Return a column's state in the segments with these numbers. If its count is 0, the rest is arbitrary."""
        ...


def _cached[T](pages: PageReader, offset: int, size: int, load: Callable[[], T]) -> T:
    """Return what `load` decodes from an offset of a file, which takes `size` bytes of memory."""
    decoded: T | None = pages.cache.summaries.get((pages.path, offset))
    if decoded is None:
        decoded = load()
        pages.cache.summaries.put((pages.path, offset), decoded, size + PAGE_OVERHEAD_BYTES)
    return decoded


class ArraySummaries:
    """The summaries of file version 5, in which each field is a page. A query decodes only the fields that it needs."""

    def __init__(self, pages: PageReader, records: Array, columns: Mapping[SeriesKey, int], rows: int) -> None:
        self._pages = pages
        self._records = records
        self._columns = columns
        self._rows = rows

    def __len__(self) -> int:
        return int(self._records["count"][SegmentField.ROWS])

    def _decode(self, number: int, kind: DataType, count: int) -> Array:
        column = self._pages.cells(kind, page_record(self._records, number), NO_BITMAP, count, cached=False)
        return np.zeros(count, kind.dtype) if column is None else np.asarray(column.values)

    def _array(self, number: int, kind: DataType, count: int) -> Array | None:
        """Return the array with this number, or None if all of its cells are zero."""
        offset, length, *_ = self._records.item(number)
        if not length:
            return None
        return _cached(self._pages, offset, count * kind.dtype.itemsize, lambda: self._decode(number, kind, count))

    @cached_property
    def segments(self) -> Segments:
        def load() -> Segments:
            rows, firsts, durations = (self._decode(field, DataType.INT64, len(self)) for field in SegmentField)
            offsets = offsets_of(rows)
            if offsets.item(-1) != self._rows:
                raise CorruptData(f"{self._pages.path}: a group of {self._rows} rows has summaries of {offsets[-1]}")
            return Segments(offsets, firsts, firsts + durations)

        return _cached(self._pages, self._records["offset"].item(SegmentField.ROWS), 24 * len(self), load)

    def has_exact_sums(self, key: SeriesKey) -> bool:
        del key
        return True

    def states(self, key: SeriesKey, needs: Needs, numbers: RowIndex) -> Partials:
        offsets, firsts, lasts = self.segments
        first_record = len(SegmentField) + len(ColumnField) * self._columns[key]
        counts = offsets[1:][numbers] - offsets[numbers]
        nulls = self._array(first_record + ColumnField.NULLS, DataType.INT64, len(firsts))
        filled = None if nulls is None else np.flatnonzero(nulls < np.diff(offsets))

        def read(field: ColumnField, kind: DataType = key[1]) -> Array:
            array = self._array(first_record + field, kind, len(firsts if filled is None else filled))
            if array is None:
                return np.zeros(len(counts), kind.dtype)
            is_complete = filled is None or len(filled) == len(firsts)
            return (array if is_complete else spread(array, np.asarray(filled), len(firsts)))[numbers]

        states = Partials(state_kind(key[1], needs)[0], counts, firsts[numbers], lasts[numbers])
        if nulls is not None:
            states.count = counts - nulls[numbers]
            states.first_time = states.first_time + read(ColumnField.LEADING_GAP, DataType.INT64)
            states.last_time = states.last_time - read(ColumnField.TRAILING_GAP, DataType.INT64)
        if Needs.SUM in needs:
            terms = read(ColumnField.SUM, DataType.DOUBLE), read(ColumnField.SUM_REMAINDER, DataType.DOUBLE)
            states.sum_hi, states.sum_lo = normalized_sums(*terms)
        if Needs.EXTREMES in needs:
            states.low, states.high = read(ColumnField.MINIMUM), read(ColumnField.MAXIMUM)
        if Needs.ENDS in needs:
            states.first, states.last = read(ColumnField.FIRST), read(ColumnField.LAST)
        return states


class BlockSummaries:
    """Presents the statistics blocks of older files as summaries: one for each device, or for 1,024 of its rows."""

    def __init__(self, count: int, load: Callable[[], Segments], blocks_of: Callable[[SeriesKey], Array]) -> None:
        self._count = count
        self._load = load
        self._blocks_of = blocks_of

    def __len__(self) -> int:
        return self._count

    @cached_property
    def segments(self) -> Segments:
        return self._load()

    def has_exact_sums(self, key: SeriesKey) -> bool:
        return key[1] is not DataType.INT64 or statistics_blocks.has_exact_sums(self._blocks_of(key))

    def states(self, key: SeriesKey, needs: Needs, numbers: RowIndex) -> Partials:
        return statistics_blocks.block_states(key[1], self._blocks_of(key)[numbers], needs)


def device_totals(
    pages: PageReader, sections: Array, columns: Mapping[SeriesKey, int], starts: Int64Array
) -> Summaries:
    """Return the summaries of a multi-device group of file version 4, in which each device is one segment."""
    count = len(starts) - 1

    def cached(number: int, decode: Callable[[bytes], Array]) -> Array:
        offset, length, crc = sections.item(number)
        size = count * (statistics_blocks.BLOCK.itemsize if number else 16)
        return _cached(
            pages, offset, size, lambda: decode(pages.read(offset, length, crc, "a section of device totals"))
        )

    def decode_spans(data: bytes) -> Array:
        fields = FieldReader(data, pages.path)
        return np.stack((fields.integers(count), fields.integers(count)))

    def blocks_of(key: SeriesKey) -> Array:
        return cached(
            1 + columns[key], lambda data: statistics_blocks.unpack_blocks(key[1], data, *cached(0, decode_spans))
        )

    return BlockSummaries(count, lambda: Segments(starts, *cached(0, decode_spans)), blocks_of)


def device_segments(segments: Segments, begins: Int64Array, ends: Int64Array) -> tuple[Int64Array, Int64Array]:
    """Return the first segment of each device, given its rows `begins[i]:ends[i]`, and its number of segments."""
    first = segments.offsets.searchsorted(begins)
    return first, segments.offsets.searchsorted(ends) - first
