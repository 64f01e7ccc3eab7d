"""The statistics of a multi-device group: time and value bounds of each page, and totals of each device."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
from crc32c import crc32c

from iotdb_cluster.common.columns import Array, Column, Int64Array, TextColumn, native, offsets_of
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage.chunk import layout
from iotdb_cluster.storage.chunk.pages import FieldReader
from iotdb_cluster.storage.codecs.ids import pack_nested
from iotdb_cluster.storage.codecs.pages import encode_values
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.rows.row_set import RowSet
from iotdb_cluster.storage.statistics.blocks import BLOCK, block_statistics, pack_blocks, total_of_blocks

# Average rows per device that a group needs to get totals.
TOTALS_DEVICE_ROWS_MIN = tunable(64, tiny_pages=2, small_groups=1, statistics=1)
# Fewer rows are scanned about as fast as totals are decoded.
TOTALS_GROUP_ROWS_MIN = tunable(32_768, tiny_pages=16, small_groups=16, statistics=1)
# Largest size of the totals, relative to the pages.
TOTALS_SHARE_MAX = tunable(1 / 8, tiny_pages=100, small_groups=100, statistics=100)
TOTALS_LEVEL = 4  # pcodec compression level


class MultiDeviceStatistics(NamedTuple):
    """The page bounds and device totals of a multi-device group. Both bounds of a page with a NaN are NaN."""

    time_bounds: Int64Array  # [2, pages]: the lowest and the highest
    value_bounds: dict[SeriesKey, Array]  # the same for each numeric column; 0 for a page without values
    totals: Array  # SECTION records of the devices' time spans, then of each column's totals; empty if there are none

    @classmethod
    def read(cls, fields: FieldReader, keys: Sequence[SeriesKey], pages: int) -> MultiDeviceStatistics:
        def bounds(kind: DataType) -> Array:
            return fields.array(kind.dtype.newbyteorder("<"), 2 * pages).reshape(2, pages)

        times, values = bounds(DataType.INT64), {key: bounds(key[1]) for key in keys if key[1].is_numeric}
        return cls(times, values, fields.array(layout.SECTION, 1 + len(keys) if fields.take(1)[0] else 0))


def are_totals_worthwhile(row_counts: Array) -> bool:
    """Return whether totals are worth computing for devices with these numbers of rows."""
    return int(row_counts.sum()) >= max(TOTALS_GROUP_ROWS_MIN, TOTALS_DEVICE_ROWS_MIN * len(row_counts))


def column_totals(column: Column | None, times: Int64Array, starts: Int64Array) -> Array:
    """Return a column's statistics, as a BLOCK record, for each range of rows `starts[i]:starts[i + 1]`."""
    blocks = np.zeros(len(starts) - 1, BLOCK)
    if column is None:
        return blocks
    rows, cells = column.present()
    values = None if isinstance(cells, TextColumn) else np.asarray(native(cells))
    if rows is not None:
        times, starts = times[rows], rows.searchsorted(starts)
    (used,) = np.diff(starts).nonzero()
    if len(used):
        blocks[used] = block_statistics(column.type, None if values is None else values[None], times, starts[used])[0]
    return blocks


class StatisticsWriter:
    """Collects the statistics of a multi-device group while its rows are written."""

    def __init__(self, keys: Sequence[SeriesKey], *, with_totals: bool) -> None:
        self._kinds = [kind for _, kind in keys]
        self._with_totals = with_totals
        self._time_bounds: list[tuple[int, int]] = []
        self._value_bounds: list[list[tuple[float, float]]] = [[] for _ in keys]
        self._spans: list[Int64Array] = []
        self._totals: list[list[Array]] = [[] for _ in keys]

    def add_time_page(self, times: Int64Array) -> None:
        """Begin the statistics of a new page, and record its time bounds."""
        self._time_bounds.append((int(times.min()), int(times.max())))
        for bounds in self._value_bounds:
            bounds.append((0, 0))

    def add_value_page(self, number: int, values: Array) -> None:
        """Record the minimum and maximum of a numeric column in the current page."""
        self._value_bounds[number][-1] = values.min(), values.max()

    def add_devices(self, counts: Int64Array, rows: RowSet, *, continues: bool) -> None:
        """Add rows to the per-device totals. With `continues`, the first device is the previous call's last."""
        if not self._with_totals:
            return
        starts = offsets_of(counts)
        spans = rows.times[np.stack((starts[:-1], starts[1:] - 1))]
        if continues:
            spans[0, 0], self._spans[-1] = self._spans[-1][0, -1], self._spans[-1][:, :-1]
        self._spans.append(spans)
        for kind, column, totals in zip(self._kinds, rows.columns, self._totals, strict=True):
            blocks = column_totals(column, rows.times, starts)
            if continues:
                both, totals[-1] = np.concatenate((totals[-1][-1:], blocks[:1])), totals[-1][:-1]
                if both["count"].any():
                    blocks[:1] = np.frombuffer(total_of_blocks(kind, both).block, BLOCK)
            totals.append(blocks)

    def finish(self, write: Callable[[bytes], int], columns: Sequence[int], page_bytes: int) -> bytes:
        """Write the device totals unless they are too large. Return the statistics section of the group's head."""
        bounds = [np.array(self._time_bounds, "<i8")] + [
            np.array(self._value_bounds[number], self._kinds[number].dtype.newbyteorder("<"))
            for number in columns
            if self._kinds[number].is_numeric
        ]
        sections = self._encode_totals(columns) if self._with_totals else []
        if sum(map(len, sections)) > TOTALS_SHARE_MAX * page_bytes:
            sections = []
        records = np.array([(write(data), len(data), crc32c(data)) for data in sections], layout.SECTION)
        return b"".join([*(pairs.T.tobytes() for pairs in bounds), bytes([bool(sections)]), records.tobytes()])

    def _encode_totals(self, columns: Sequence[int]) -> list[bytes]:
        firsts, lasts = np.ascontiguousarray(np.concatenate(self._spans, axis=1))
        spans = b"".join([pack_nested(encode_values(DataType.INT64, times, TOTALS_LEVEL)) for times in (firsts, lasts)])
        return [spans] + [
            pack_blocks(self._kinds[number], np.concatenate(self._totals[number]), firsts, lasts, TOTALS_LEVEL)
            for number in columns
        ]
