"""Executes a `Latest` request at a data group."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np

from iotdb_cluster.common.limits import SCAN_BATCH_BYTES
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.aggregation.device_states import StateCollector, StatesByKind
from iotdb_cluster.query.requests import AggregateOutput, DevicePart, Latest
from iotdb_cluster.query.shard_reads.cursors import ReadableShard, readers_within
from iotdb_cluster.query.shard_reads.rows import groups_of
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage import ScanCounters, ShardRead, latest_points
from iotdb_cluster.storage.rows.name_lists import name_range
from iotdb_cluster.storage.statistics.states import Needs, Partials, States
from iotdb_cluster.storage.statistics.sums import round_column

TEXT_DEVICES_FIRST = tunable(8, tests=(1,))  # devices in the first read of strings, whose length is still unknown
TEXT_COLUMNS_MAX = tunable(16, tests=(1,))  # string columns that are read at a time


def read_latest(shards: Sequence[ReadableShard], request: Latest, counters: ScanCounters) -> StatesByKind:
    """Return the latest (or earliest) point of each requested series, as states keyed by output index."""
    collector = StateCollector()
    for part in interruptible(request.parts):
        output_batches: dict[tuple[int, int | None], list[AggregateOutput]] = {}
        text_count = 0
        for output in part.outputs:
            measurement, batch = part.measurements[output.position], 0
            if measurement.type is DataType.TEXT:
                batch, text_count = 1 + text_count // TEXT_COLUMNS_MAX, text_count + 1
            output_batches.setdefault((batch, measurement.decimals), []).append(output)
        for outputs in output_batches.values():
            for states in _latest_states(shards, request, part, outputs, counters):
                collector.add((states.partials.type, Needs.ENDS), states)
    return collector.result()


def _latest_states(
    shards: Sequence[ReadableShard],
    request: Latest,
    part: DevicePart,
    outputs: Sequence[AggregateOutput],
    counters: ScanCounters,
) -> Iterator[States]:
    """Yield the latest points of outputs with the same rounding. Strings are read in steps, to respect the budget."""
    low = max(request.low, part.visible_from)
    readers, groups = readers_within(shards, low, request.high), groups_of(part)
    measurements = [part.measurements[output.position] for output in outputs]
    columns = [(measurement.name, measurement.type) for measurement in measurements]
    output_indexes = np.array([output.output_index for output in outputs])[:, None]
    first, count = 0, TEXT_DEVICES_FIRST if measurements[0].type is DataType.TEXT else len(groups)
    while first < len(groups):
        devices = name_range(part.devices, first, first + count)
        keys = output_indexes + groups[first : first + count]
        size = 1
        read = ShardRead(readers, devices, columns, low, request.high, counters=counters)
        for series, times, column in latest_points(read, earliest=request.earliest):
            values = round_column(column, measurements[0].decimals).values
            points = Partials(column.type, np.ones(len(times), np.int64), times, times)
            points.first, points.last = (values, None) if request.earliest else (None, values)
            size += values.nbytes
            yield States(keys.take(series), points)
        first, count = first + count, max(1, min(64 * count, count * SCAN_BATCH_BYTES // size))
