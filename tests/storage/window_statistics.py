"""Dense aggregation states of stored series, which are easier to compare than the sparse ones of the server."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage.read.interface import ReadInterface
from iotdb_cluster.storage.read.series_statistics import series_states
from iotdb_cluster.storage.statistics.blocks import stored_needs
from iotdb_cluster.storage.statistics.states import (
    Needs,
    Partials,
    dense,
    merge_states,
    state_kind,
)
from iotdb_cluster.storage.statistics.window_plan import SeriesWindowPlan


def statistics_of(
    readers: Sequence[ReadInterface],
    series: Sequence[tuple[str, str, DataType]],
    starts: Int64Array,
    ends: Int64Array,
    needs: Needs | None = None,
    decimals: int | None = None,
) -> Partials:
    """Return the aggregation state of each series in each window starts[i] <= time <= ends[i], series by series.

    `readers` are shards with disjoint times, and `series` are (device, measurement, type) of one type. Windows ascend
    and are disjoint; one with end < start is empty. `needs` defaults to all that the type supports. With `decimals`,
    floating-point values are rounded before they are aggregated.
    """
    kind = series[0][2]
    needs = stored_needs(kind) | Needs.ENDS if needs is None else needs
    keys = np.arange(len(series)) * len(starts)
    states = series_states(readers, series, keys, SeriesWindowPlan.of(kind, starts, ends, needs, decimals))
    return dense(states and merge_states(states), state_kind(kind, needs), 0, len(series) * len(starts))
