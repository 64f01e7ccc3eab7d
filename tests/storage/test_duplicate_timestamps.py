"""Merging rows of equal time."""

import numpy as np

from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage.rows.row_set import collapse_duplicates


def test_merging_duplicate_timestamps_stores_no_bytes_for_null_strings():
    long = b"x" * 10_000
    (merged,) = collapse_duplicates(
        np.array([0, *range(100)]), [Column.of(DataType.TEXT, [long, *[None] * 100])]
    ).columns
    assert merged.tolist() == [long, *[None] * 99]
    assert merged.values.packed() == long
