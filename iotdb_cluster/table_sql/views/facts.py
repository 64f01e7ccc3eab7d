"""Finds the facts that apply in a copy of a reference table, and the keys and times at which two copies differ.

A copy is an Arrow table with the time, then all tags, and then the fields that matter. Its rows are in any order.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import pyarrow as pa

from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.tables.arrays import integer_array, single_array, to_int64, valid_rows


class FactDifferences(NamedTuple):
    """The keys, as values of their `tags`, whose facts differ from `low` to `high`. Some had none there before."""

    tags: list[pa.Array]
    low: Int64Array
    high: Int64Array
    is_new: BoolArray


def _codes(values: pa.Array) -> Int64Array:
    """Number the distinct values. Null is a value too, and so is NaN."""
    return to_int64(values.dictionary_encode(null_encoding="encode").indices)


class _Versions:
    """The rows of a copy by key and time. `starts` and `ends` are those of the time until each key's next row."""

    def __init__(self, rows: pa.Table, tag_count: int, *, is_dated: bool) -> None:
        times, *columns = map(single_array, rows.columns)
        self.tags, self.fields = columns[:tag_count], columns[tag_count:]
        starts = to_int64(times) if is_dated else np.full(len(rows), INT64_MIN)
        keys = list(map(_codes, self.tags))
        self.order = np.lexsort([starts, *keys])
        self.starts, self._positions = starts[self.order], np.arange(len(rows))

        begins_key = self._positions == 0
        for key in keys:
            begins_key[1:] |= np.diff(key[self.order]) != 0
        self._key_starts = np.maximum.accumulate(np.where(begins_key, self._positions, 0))
        self.ends = np.where(np.roll(begins_key, -1), INT64_MAX, np.roll(self.starts, -1) - 1)
        self.is_superseded = ~np.roll(begins_key, -1) & (np.roll(self.starts, -1) == self.starts)

    def latest(self, is_candidate: BoolArray, values: Int64Array) -> Int64Array:
        """Return for each row the value of the key's last candidate up to it, or -1 if there is none."""
        found = np.maximum.accumulate(np.where(is_candidate, self._positions, -1))
        return np.where(found >= self._key_starts, values[found], -1)


def filled_facts(rows: pa.Table, tag_count: int, *, is_dated: bool) -> tuple[pa.Table, Int64Array]:
    """Return a copy in which each row has all values that apply from its time, and the last time of each row."""
    versions = _Versions(rows, tag_count, is_dated=is_dated)
    order = versions.order
    columns = [column.take(integer_array(order)) for column in rows.columns[: 1 + tag_count]]
    for field in versions.fields:
        found = versions.latest(valid_rows(field)[order], order)
        columns.append(field.take(integer_array(np.where(found < 0, order, found))))
    return pa.Table.from_arrays(columns, schema=rows.schema), versions.ends


def fact_differences(old: pa.Table, new: pa.Table, tag_count: int, *, is_dated: bool) -> FactDifferences:
    """Compare two copies. In a dated table, each field applies from its row until the key's next value."""
    versions = _Versions(pa.concat_tables([old, new]), tag_count, is_dated=is_dated)
    order, latest = versions.order, versions.latest
    is_old = order < len(old)
    had_row, has_row = (latest(side, order) >= 0 for side in (is_old, ~is_old))
    differs = had_row != has_row
    for field in versions.fields:
        values, is_set = _codes(field)[order], valid_rows(field)[order]
        differs |= latest(is_old & is_set, values) != latest(~is_old & is_set, values)

    # Both copies may have a row at the same time. Only the second of them has seen both.
    chosen = np.flatnonzero(differs & ~versions.is_superseded)
    tags = [tag.take(integer_array(order[chosen])) for tag in versions.tags]
    return FactDifferences(tags, versions.starts[chosen], versions.ends[chosen], ~had_row[chosen])
