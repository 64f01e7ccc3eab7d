"""Compares two versions of a reference table: for which keys, and at which times, do other values apply?

A version is an Arrow table with the time, then all tags, and then the fields that matter. Its rows are in any order.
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


def fact_differences(old: pa.Table, new: pa.Table, tag_count: int, *, is_dated: bool) -> FactDifferences:
    """Compare two versions. In a dated table, each field applies from its row until the key's next value."""
    times, *columns = map(single_array, pa.concat_tables([old, new]).columns)
    tags, fields = columns[:tag_count], columns[tag_count:]
    count = len(times)
    starts = to_int64(times) if is_dated else np.full(count, INT64_MIN)
    keys = list(map(_codes, tags))
    order = np.lexsort([starts, *keys])
    starts, is_old, positions = starts[order], order < len(old), np.arange(count)

    begins_key = positions == 0
    for key in keys:
        begins_key[1:] |= np.diff(key[order]) != 0
    key_start = np.maximum.accumulate(np.where(begins_key, positions, 0))

    def latest(is_candidate: BoolArray, values: Int64Array) -> Int64Array:
        """Return for each row the value of the key's last candidate up to it, or -1 if there is none."""
        found = np.maximum.accumulate(np.where(is_candidate, positions, -1))
        return np.where(found >= key_start, values[found], -1)

    had_row, has_row = (latest(side, positions) >= 0 for side in (is_old, ~is_old))
    differs = had_row != has_row
    for field in fields:
        values, is_set = _codes(field)[order], valid_rows(field)[order]
        differs |= latest(is_old & is_set, values) != latest(~is_old & is_set, values)

    # Both versions may have a row at the same time. Only the second of them has seen both.
    ends_key, next_start = np.roll(begins_key, -1), np.roll(starts, -1)
    chosen = np.flatnonzero(differs & (ends_key | (next_start != starts)))
    high = np.where(ends_key[chosen], INT64_MAX, next_start[chosen] - 1)
    rows = integer_array(order[chosen])
    return FactDifferences([tag.take(rows) for tag in tags], starts[chosen], high, ~had_row[chosen])
