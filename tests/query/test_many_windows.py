"""The shortcuts for aggregations with many short windows give the same results as plain Python."""

import math

import numpy as np

from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage.statistics.states import Needs, merge_states, reduce_points


def test_few_repeated_keys_among_many_states_are_merged() -> None:
    keys = np.array([*range(1_000), 0, 500, 500, 999])
    values, times = np.random.default_rng(1).normal(size=len(keys)), np.arange(len(keys))
    needs = Needs.SUM | Needs.EXTREMES | Needs.ENDS
    merged = merge_states(reduce_points(times, Column(DataType.DOUBLE, values), np.arange(len(keys) + 1), keys, needs))
    part, groups = merged.partials, [values[keys == key].tolist() for key in range(1_000)]
    actual = zip(merged.keys, part.count, part.sum_hi, part.low, part.high, part.first, part.last, strict=True)
    assert list(actual) == [
        (key, len(group), math.fsum(group), min(group), max(group), group[0], group[-1])
        for key, group in enumerate(groups)
    ]
