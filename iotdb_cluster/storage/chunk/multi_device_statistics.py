"""The statistics of a multi-device group: time and value bounds of each page, and where its summaries are."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import Array, Int64Array
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage.chunk import layout
from iotdb_cluster.storage.chunk.page_copies import copy_pages
from iotdb_cluster.storage.chunk.pages import FieldReader, PageReader
from iotdb_cluster.storage.chunk.summaries import ColumnField, SegmentField
from iotdb_cluster.storage.chunk.summary_writer import SummaryWriter
from iotdb_cluster.storage.rows.grouping import SeriesKey

_NO_RECORDS = np.empty(0, layout.PAGE)


class MultiDeviceStatistics(NamedTuple):
    """The page bounds of a multi-device group. Both bounds of a page with a NaN are NaN."""

    time_bounds: Int64Array  # [2, pages]: the lowest and the highest
    value_bounds: dict[SeriesKey, Array]  # the same for each numeric column; 0 for a page without values
    summaries: Array = _NO_RECORDS  # PAGE records of the segments' arrays, then of each column's
    totals: Array = _NO_RECORDS  # in older files: SECTION records of the devices' time spans, then of each column

    @classmethod
    def read(cls, fields: FieldReader, keys: Sequence[SeriesKey], pages: int) -> MultiDeviceStatistics:
        def bounds(kind: DataType) -> Array:
            return fields.array(kind.dtype.newbyteorder("<"), 2 * pages).reshape(2, pages)

        times, values = bounds(DataType.INT64), {key: bounds(key[1]) for key in keys if key[1].is_numeric}
        (content,) = fields.take(1)
        if content == layout.HAS_SUMMARIES:
            return cls(times, values, fields.array(layout.PAGE, len(SegmentField) + len(ColumnField) * len(keys)))
        if content == layout.HAS_TOTALS:
            return cls(times, values, totals=fields.array(layout.SECTION, 1 + len(keys)))
        return cls(times, values)


class StatisticsWriter:
    """Collects the statistics of a multi-device group while its rows are written."""

    def __init__(self, keys: Sequence[SeriesKey], summaries: SummaryWriter | None) -> None:
        self._keys = keys
        self._kinds = [kind for _, kind in keys]
        self.summaries = summaries
        self._kept: tuple[PageReader, Array] | None = None  # the file and the records of summaries to copy
        self._time_bounds: list[tuple[int, int]] = []
        self._value_bounds: list[list[tuple[float, float]]] = [[] for _ in keys]

    def add_time_page(self, times: Int64Array) -> None:
        """Begin the statistics of a new page, and record its time bounds."""
        self._time_bounds.append((int(times.min()), int(times.max())))
        for bounds in self._value_bounds:
            bounds.append((0, 0))

    def add_value_page(self, number: int, values: Array) -> None:
        """Record the minimum and maximum of a numeric column in the current page."""
        self._value_bounds[number][-1] = values.min(), values.max()

    def copy_bounds(self, stored: MultiDeviceStatistics, pages: slice) -> None:
        """Add the bounds of pages of another group."""
        self._time_bounds += zip(*stored.time_bounds[:, pages].tolist(), strict=True)
        for key, bounds in zip(self._keys, self._value_bounds, strict=True):
            if key in stored.value_bounds:
                bounds += zip(*stored.value_bounds[key][:, pages].tolist(), strict=True)
            else:
                bounds += [(0, 0)] * (pages.stop - pages.start)

    def keep_summaries(self, file: PageReader, stored: MultiDeviceStatistics, columns: Mapping[SeriesKey, int]) -> None:
        """Use the encoded summaries of another group, which has these columns and exactly the rows of this one."""
        of_segments, of_columns = np.split(stored.summaries, [len(SegmentField)])
        order = [columns[key] for key in self._keys if key in columns]
        self._kept = file, np.concatenate((of_segments, of_columns.reshape(-1, len(ColumnField))[order].ravel()))

    def finish(self, write: Callable[[bytes], int], columns: Sequence[int]) -> bytes:
        """Write the summaries of the columns with these numbers. Return the statistics section of the group's head."""
        bounds = [np.array(self._time_bounds, "<i8")] + [
            np.array(self._value_bounds[number], self._kinds[number].dtype.newbyteorder("<"))
            for number in columns
            if self._kinds[number].is_numeric
        ]
        if self._kept is not None:
            summaries = bytes([layout.HAS_SUMMARIES]) + copy_pages(*self._kept, write).tobytes()
        elif self.summaries is not None:
            summaries = self.summaries.finish(write, columns)
        else:
            summaries = bytes([layout.HAS_ONLY_BOUNDS])
        return b"".join([*(pairs.T.tobytes() for pairs in bounds), summaries])
