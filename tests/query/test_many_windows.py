"""The shortcuts for aggregations with many short windows give the same results as plain Python."""

import math
from itertools import product

import numpy as np

from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.aggregation.device_states import segments_of
from iotdb_cluster.storage import DeviceRows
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


def test_rows_get_their_windows_whatever_the_length_of_the_outer_ones() -> None:
    for origin, first, last, gap in product((-(2**63), -9, 2**63 - 30), (2, 3, 4, 5), (2, 3, 4), (0, 1)):
        bounds = origin + np.cumsum([0, first, 3, 3, 3, last])
        starts, ends = bounds[:-1], bounds[1:] - 1 - gap
        times = np.array(range(starts[0], ends[-1] + 1))
        segments = segments_of(DeviceRows(np.array([0]), np.array([0, len(times)]), times, []), starts, ends)
        actual = zip(segments.windows.repeat(np.diff(segments.bounds)), segments.rows.times, strict=True)
        assert list(actual) == [(index, time) for index in range(5) for time in range(starts[index], ends[index] + 1)]
