"""Sorts lists of numbers for percentiles, which numpy does ten times as fast as DuckDB."""

from __future__ import annotations

import numpy as np
import pyarrow as pa

from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.tables.arrays import from_arrow, to_arrow, to_int64

LONG_LIST_VALUES = 256  # shorter lists of one length are sorted together
COPIES = 3


def sort_lists(lists: pa.Array) -> pa.Array:
    """Sort each list of doubles. Nulls become NaN, which comes last."""
    with Reservation("the values of a percentile", COPIES * lists.nbytes):
        column = from_arrow(lists.values, ClientType.DOUBLE)
        values = np.array(column.values)
        if column.valid is not None:
            values[~column.valid] = np.nan
        offsets = to_int64(lists.offsets)
        lengths = np.diff(offsets)
        for index in interruptible(np.flatnonzero(lengths >= LONG_LIST_VALUES)):
            values[offsets[index] : offsets[index + 1]].sort()
        for length in np.unique(lengths[lengths < LONG_LIST_VALUES]):
            cells = offsets[:-1][lengths == length, None] + np.arange(length)
            values[cells] = np.sort(values[cells])
        return type(lists).from_arrays(lists.offsets, to_arrow(Column(DataType.DOUBLE, values), ClientType.DOUBLE))
