"""Conditions on values that let a scan leave rows out."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import Array, BoolArray, Column
from iotdb_cluster.storage.rows.grouping import SeriesKey


class ValueBounds(NamedTuple):
    """Permits a scan to drop the rows in which a column is null, below `low` or above `high`. NaN is never dropped.

    `column` is an index into the scan's columns. With `decimals`, the bounds apply to the rounded values.
    """

    column: int
    low: float = -math.inf
    high: float = math.inf
    decimals: int | None = None


class ColumnFilter(NamedTuple):
    """Bounds on the stored values of a numeric column."""

    key: SeriesKey
    low: np.float64
    high: np.float64

    def admits(self, lowest: Array, highest: Array) -> BoolArray:
        """Return a mask of the value ranges that may contain a match. `highest` is NaN for a range with a NaN."""
        admitted: BoolArray = ~((highest < self.low) | (lowest > self.high)) | np.isnan(highest)
        return admitted

    def includes(self, other: ColumnFilter) -> bool:
        """Return whether this filter passes all values that another one of the same column does."""
        return bool(self.low <= other.low and other.high <= self.high)

    def matches(self, column: Column) -> BoolArray:
        """Return a mask of the non-null cells that are within the bounds or NaN."""
        values = np.asarray(column.values)
        outside: BoolArray = values < self.low
        if self.high < math.inf:
            outside |= values > self.high
        return ~outside if column.valid is None else column.valid & ~outside


def column_filters(
    bounds: Sequence[ValueBounds], wanted: Sequence[SeriesKey], presence_only: Collection[SeriesKey]
) -> list[ColumnFilter]:
    """Convert value bounds to filters on stored numeric columns, widened for rounding and FLOAT comparisons."""
    filters = []
    for column, low, high, decimals in bounds:
        if wanted[column][1].is_numeric and wanted[column] not in presence_only:
            with np.errstate(all="ignore"):
                outer = np.nextafter(np.array([low, high], np.float32), np.array([-math.inf, math.inf], np.float32))
            rounding = 0.0 if decimals is None else 10.0**-decimals
            filters.append(
                ColumnFilter(wanted[column], np.float64(outer[0]) - rounding, np.float64(outer[1]) + rounding)
            )
    return filters
