"""FILL(LINEAR) between rows of equal time, and in rows that are not sorted by time."""

from __future__ import annotations

import numpy as np

from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.operators.fill import interpolate_nulls


def test_linear_fill_between_equal_timestamps_uses_the_previous_value() -> None:
    column = Column.of(DataType.INT32, [4, None, 8, None, 12])
    assert interpolate_nulls(np.array([5, 5, 5, 6, 7]), column).tolist() == [4, 4, 8, 10, 12]


def test_linear_fill_leaves_a_null_outside_the_time_range_of_its_neighbors() -> None:
    column = Column.of(DataType.DOUBLE, [10.0, None, None, None, 20.0])
    assert interpolate_nulls(np.array([5, 9, 1, 6, 7]), column).tolist() == [10.0, None, None, 15.0, 20.0]
