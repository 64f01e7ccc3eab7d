"""Conditions on values that let a scan leave rows out."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple, cast

import numpy as np

from iotdb_cluster.common.columns import Array, BoolArray, Column, TextColumn, spread
from iotdb_cluster.common.sparse_columns import SparseColumn
from iotdb_cluster.common.text_patterns import ANY_TEXT, TextPatterns
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.chunk.multi_device_reader import MultiDeviceGroup
from iotdb_cluster.storage.chunk.page_filters import filter_admits, probes_of
from iotdb_cluster.storage.chunk.pages import page_record
from iotdb_cluster.storage.read.text_matching import may_match
from iotdb_cluster.storage.rows.grouping import SeriesKey

# A string that so many pages in a row may have is frequent, so only one filter in as many is read until one lacks it.
FREQUENT_PAGES = tunable(16, tests=(1, 2))


class ValueBounds(NamedTuple):
    """Permits a scan to drop the rows in which a column is null, below `low` or above `high`. NaN is never dropped.

    `column` is an index into the scan's columns. With `decimals`, the bounds apply to the rounded values. For a
    column of strings, the rows may be dropped in which it is null or matches none of the `patterns`.
    """

    column: int
    low: float = -math.inf
    high: float = math.inf
    decimals: int | None = None
    patterns: TextPatterns = ANY_TEXT


class RangeFilter(NamedTuple):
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
        return isinstance(other, RangeFilter) and bool(self.low <= other.low and other.high <= self.high)

    def matches(self, column: Column) -> BoolArray:
        """Return a mask of the non-null cells that are within the bounds or NaN."""
        values = np.asarray(column.values)
        outside: BoolArray = values < self.low
        if self.high < math.inf:
            outside |= values > self.high
        return ~outside if column.valid is None else column.valid & ~outside


@dataclass(frozen=True)
class TextFilter:
    """Patterns for the stored bytes of a column of strings."""

    key: SeriesKey
    patterns: TextPatterns

    @cached_property
    def is_lookup(self) -> bool:
        """Whether it passes only whole strings, so that the filters of pages can rule it out."""
        return self.patterns.values is not None

    @cached_property
    def _probes(self) -> Array:
        return probes_of(TextColumn.of(self.patterns.values or []))

    def admits(self, page_filter: bytes) -> bool:
        """Return whether a lookup may find a string in a page with this filter, which may be empty."""
        return not page_filter or bool(filter_admits(page_filter, self._probes).any())

    def includes(self, other: ColumnFilter) -> bool:
        """Return whether this filter is known to pass all values that another one does."""
        return isinstance(other, TextFilter) and self.patterns == other.patterns

    def matches(self, column: Column) -> BoolArray:
        """Return a mask of non-null cells that includes all that match."""
        strings = column.cells if isinstance(column, SparseColumn) else column.values
        matches = may_match(cast(TextColumn, strings), self.patterns)
        if isinstance(column, SparseColumn):
            return spread(matches, column.rows, len(column))
        return matches if column.valid is None else matches & column.valid


type ColumnFilter = RangeFilter | TextFilter


def admitted_pages(group: MultiDeviceGroup, condition: ColumnFilter, pages: BoolArray) -> BoolArray:
    """Return which of the marked pages of a group may have a value that passes a filter, without decoding them."""
    head = group.head
    if condition.key not in head.columns:
        return np.zeros_like(pages)
    records = head.values[head.columns[condition.key]]
    admitted: BoolArray = pages & (records["count"] > 0)
    if isinstance(condition, TextFilter) and condition.is_lookup:
        streak = 0  # of admitted pages
        for page in interruptible(np.flatnonzero(admitted & (records["filter_words"] > 0)).tolist()):
            is_tested = streak < FREQUENT_PAGES or streak % FREQUENT_PAGES == 0
            streak += 1
            if is_tested and not condition.admits(group.pages.page_filter(page_record(records, page))):
                admitted[page] = False
                streak = 0
    elif isinstance(condition, RangeFilter) and head.statistics is not None:
        admitted &= condition.admits(*head.statistics.value_bounds[condition.key])
    return admitted


def column_filters(
    bounds: Sequence[ValueBounds], wanted: Sequence[SeriesKey], presence_only: Collection[SeriesKey]
) -> list[ColumnFilter]:
    """Convert value bounds to filters on stored columns. Ranges are widened for rounding and FLOAT comparisons."""
    filters: list[ColumnFilter] = []
    for column, low, high, decimals, patterns in bounds:
        if wanted[column][1] is DataType.TEXT and wanted[column] not in presence_only and patterns != ANY_TEXT:
            filters.append(TextFilter(wanted[column], patterns))
        if wanted[column][1].is_numeric and wanted[column] not in presence_only:
            with np.errstate(all="ignore"):
                outer = np.nextafter(np.array([low, high], np.float32), np.array([-math.inf, math.inf], np.float32))
            rounding = 0.0 if decimals is None else 10.0**-decimals
            filters.append(
                RangeFilter(wanted[column], np.float64(outer[0]) - rounding, np.float64(outer[1]) + rounding)
            )
    return filters
