"""Dense aggregation states of stored series, which are easier to compare than the sparse ones of the server."""

from __future__ import annotations

from collections.abc import Sequence

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.requests import Aggregate, AggregateOutput, DevicePart, MeasurementInfo
from iotdb_cluster.query.shard_reads import aggregation
from iotdb_cluster.query.shard_reads.cursors import ReadableShard
from iotdb_cluster.storage import ShardReader
from iotdb_cluster.storage.statistics.states import (
    Needs,
    Partials,
    dense,
    state_kind,
    stored_needs,
)


def statistics_of(
    readers: Sequence[ShardReader],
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
    (windows,) = (starts <= ends).nonzero()
    parts = tuple(
        DevicePart(
            *(0, INT64_MIN, [device], (MeasurementInfo(name, kind, kind.name, decimals=decimals),)),
            outputs=(AggregateOutput(0, needs, number),),
        )
        for number, (device, name, _) in enumerate(series)
    )
    states = None
    if len(windows):
        request = Aggregate(parts, True, starts[windows], ends[windows])
        states = aggregation.aggregate(list(map(ReadableShard, readers)), request).get(state_kind(kind, needs))
    if states is not None:
        states.keys = states.keys // len(windows) * len(starts) + windows[states.keys % len(windows)]
    return dense(states, state_kind(kind, needs), 0, len(series) * len(starts))
