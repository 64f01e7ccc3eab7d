"""Numbers the windows of VARIATION. Each depends on where the previous one ended, which SQL cannot express."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from iotdb_cluster.common.columns import Array, Int64Array


@dataclass(slots=True)
class VariationState:
    """The position of one VARIATION call in its sorted input, kept between vectors."""

    row: int = 0
    index: int = 0
    baseline: float = math.nan

    def advance(self, rows: Int64Array, values: Array, delta: float) -> Int64Array:
        """Return the window of each row. `rows` count from 1 in each partition, and NaN is a missing value."""
        if ((np.diff(rows, prepend=self.row) != 1) & (rows != 1)).any():
            raise ValueError("VARIATION did not get its rows in order")
        indexes, index, baseline = [], self.index, self.baseline
        for row, value in zip(rows.tolist(), values.tolist(), strict=True):
            if row == 1:
                index, baseline = 0, value
            elif abs(value - baseline) > delta:
                index, baseline = index + 1, value
            elif math.isnan(baseline):
                baseline = value
            indexes.append(index)
        self.row, self.index, self.baseline = int(rows[-1]), index, baseline
        return np.array(indexes, np.int64)
