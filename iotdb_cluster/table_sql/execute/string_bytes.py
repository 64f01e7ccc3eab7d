"""Measures the strings in Arrow batches."""

from __future__ import annotations

import numpy as np
import pyarrow as pa

from iotdb_cluster.table_sql.execute.engine import VECTOR_ROWS
from iotdb_cluster.tables.arrays import string_lengths
from iotdb_cluster.tables.scans.fragments import Fragment

_STRING_TYPES = (pa.large_string(), pa.large_binary())


def built_string_bytes(fragment: Fragment, batch: pa.RecordBatch) -> int:
    """Estimate the bytes of the strings that a fragment computes for one vector of a non-empty batch."""
    if not (samples := fragment.built_bytes):
        return 0
    rows: int = min(batch.num_rows, VECTOR_ROWS)
    length = max(min(longest, total // rows + 1) for longest, total in map(string_bytes, batch.columns))
    return rows * int(np.interp(length, list(samples), list(samples.values())))


def string_bytes(array: pa.Array) -> tuple[int, int]:
    """Return the length of an array's longest string, and an upper bound of their total; zeros for other types."""
    values = array.dictionary if isinstance(array, pa.DictionaryArray) else array
    if values.type not in _STRING_TYPES or not len(values):
        return 0, 0
    lengths = string_lengths(values)
    longest = int(lengths.max())
    return longest, int(lengths.sum()) if values is array else longest * len(array)
