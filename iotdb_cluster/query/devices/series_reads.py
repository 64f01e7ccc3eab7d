"""Expresses reads of individual series as requests for sets of devices, and splits the responses by series."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from typing import Any, NamedTuple

from msgspec import structs

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.aggregation.device_states import StatesByKind
from iotdb_cluster.query.devices.sets import measurement_of
from iotdb_cluster.query.requests import (
    Aggregate,
    AggregateOutput,
    DevicePart,
    Latest,
    MeasurementInfo,
    Needs,
    SeriesInfo,
    Steps,
)
from iotdb_cluster.storage.statistics.states import Partials, dense, state_kind


class Point(NamedTuple):
    """A timestamp and its value: a bool, int, float or bytes."""

    time: int
    value: Any


def device_key(series: SeriesInfo) -> tuple[int, int, str]:
    """Return what the series of one device share: the database, the lowest visible time and the device's path."""
    return series.database_id, series.visible_from, series.device


def scan_parts(series: Sequence[SeriesInfo]) -> tuple[DevicePart, ...]:
    """Group distinct series into the `DevicePart`s of a scan request that returns them as columns, in order."""
    parts: list[DevicePart] = []
    previous = None
    for (database_id, visible_from, device), run in groupby(series, device_key):
        measurements = tuple(map(measurement_of, run))
        if previous == (database_id, visible_from, measurements):
            parts[-1].devices.append(device)
        else:
            previous = database_id, visible_from, measurements
            parts.append(DevicePart(database_id, visible_from, [device], measurements, returned=len(measurements)))
    return tuple(parts)


def state_parts(
    series: Sequence[SeriesInfo], needs: Sequence[Needs] | None = None, first_output_index: int = 0
) -> tuple[DevicePart, ...]:
    """Return request parts that give these distinct series consecutive output indexes. Omit `needs` for `Latest`."""
    needs = (Needs.ENDS,) * len(series) if needs is None else tuple(needs)
    devices_by_shape: dict[tuple[int, int, tuple[MeasurementInfo, ...], tuple[Needs, ...]], dict[str, int]] = {}
    output_index = 0
    for (database_id, visible_from, device), run in groupby(series, device_key):
        measurements = tuple(map(measurement_of, run))
        key = database_id, visible_from, measurements, needs[output_index : output_index + len(measurements)]
        devices_by_shape.setdefault(key, {})[device] = first_output_index + output_index
        output_index += len(measurements)
    return tuple(
        DevicePart(
            database_id,
            visible_from,
            list(first_indexes),
            measurements,
            outputs=tuple(AggregateOutput(position, need, position) for position, need in enumerate(run_needs)),
            groups=list(first_indexes.values()),
        )
        for (database_id, visible_from, measurements, run_needs), first_indexes in devices_by_shape.items()
    )


def split_states(
    response: StatesByKind, types: Sequence[DataType], needs: Sequence[Needs], windows: int
) -> list[Partials]:
    """Split the response to an `Aggregate` request into the states of all windows for each output index."""
    kinds = map(state_kind, types, needs)
    return [dense(response.get(kind), kind, output_index * windows, windows) for output_index, kind in enumerate(kinds)]


def split_points(response: StatesByKind, output_count: int, *, earliest: bool = False) -> list[Point | None]:
    """Return the point, or None, at each output index of the response to a `Latest` request."""
    points: list[Point | None] = [None] * output_count
    for states in response.values():
        state = states.partials
        values: Any = state.first if earliest else state.last
        times = state.first_time if earliest else state.last_time
        for output_index, time, value in zip(states.keys.tolist(), times.tolist(), values.tolist(), strict=True):
            points[output_index] = Point(time, value)
    return points


def read_states(
    series: Sequence[SeriesInfo], needs: Sequence[Needs], starts: Int64Array, ends: Int64Array
) -> Steps[list[Partials]]:
    """Request the aggregation states of distinct series over one or more windows."""
    response = yield Aggregate(state_parts(series, needs), True, starts, ends)
    return split_states(response, [item.type for item in series], needs, len(starts))


def read_points(
    series: Sequence[SeriesInfo], low: int = INT64_MIN, high: int = INT64_MAX, *, earliest: bool = False
) -> Steps[list[Point | None]]:
    """Return the latest or earliest point of each series with low <= time <= high."""
    if not series or low > high:
        return [None] * len(series)
    distinct = list(dict.fromkeys(series))
    response = yield Latest(state_parts(distinct), low, high, earliest)
    points = dict(zip(distinct, split_points(response, len(distinct), earliest=earliest), strict=True))
    return [points[item] for item in series]


def without_rounding(parts: Sequence[DevicePart]) -> tuple[DevicePart, ...]:
    """Return parts that read values as they were written, whatever precision their series declare."""
    return tuple(
        structs.replace(part, measurements=tuple(structs.replace(item, decimals=None) for item in part.measurements))
        if any(item.decimals is not None for item in part.measurements)
        else part
        for part in parts
    )
