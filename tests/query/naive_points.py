"""Executes `ReadPages`, `Aggregate` and `Latest` on dicts of points, one device at a time and without storage."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import Column, RowBatch
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.aggregation import partials
from iotdb_cluster.query.aggregation.device_states import StateCollector, StatesByKind
from iotdb_cluster.query.devices.pages import ScanPage, concat_device_rows
from iotdb_cluster.query.devices.sets import series_of
from iotdb_cluster.query.expressions.serialization import expression_from_json
from iotdb_cluster.query.intervals import times_within
from iotdb_cluster.query.operators.sources import frame_of
from iotdb_cluster.query.planner.conditions import compile_condition
from iotdb_cluster.query.requests import Aggregate, DevicePart, Latest, ReadPages
from iotdb_cluster.query.shard_reads.rows import computed_columns
from iotdb_cluster.storage import DeviceRows
from iotdb_cluster.storage.statistics.states import States, state_kind

Points = dict[str, dict[int, Any]]


def rounded(value: Any, kind: DataType, decimals: int | None) -> Any:
    """Round one value as reads do: halves up, and only if the scaled value fits in 64 bits."""
    if decimals is None or kind not in (DataType.FLOAT, DataType.DOUBLE):
        return value
    scaled = float(value) * 10.0**decimals
    if not abs(scaled) < 2.0**63:
        return value
    whole = math.floor(scaled) + (scaled - math.floor(scaled) >= 0.5)
    return float(np.float32(whole / 10.0**decimals)) if kind is DataType.FLOAT else whole / 10.0**decimals


def _device_rows(points: Points, part: DevicePart, intervals: Sequence[tuple[int, int]]) -> Iterator[RowBatch]:
    """Yield the rows of each device that pass the part's condition."""
    series = [series_of("", item, "", 0, 0) for item in part.measurements]
    condition = compile_condition(
        expression_from_json(part.where), lambda path: [(series[i], path) for i in part.paths[path]]
    )
    for device in part.devices:
        stored = [points.get(f"{device}.{item.name}", {}) for item in part.measurements]
        times = np.array(sorted(set().union(*stored)), np.int64)
        times = times[
            times_within(times, tuple(intervals))
            & times_within(times, condition.intervals)
            & (times >= part.visible_from)
        ]
        columns = [
            Column.of(
                item.type,
                [rounded(cells[time], item.type, item.decimals) if time in cells else None for time in times.tolist()],
            )
            for item, cells in zip(part.measurements, stored, strict=True)
        ]
        rows = RowBatch(times, columns)
        if condition.value is not None and len(rows):
            passed = condition.value.compute(frame_of(series, rows))
            rows = rows[passed.mask() & passed.values]
        yield rows


def scan(points: Points, request: ReadPages) -> list[ScanPage]:
    pages, available = [], request.bytes_max
    for part in request.parts:
        slices, done = [], 0
        for rows in _device_rows(points, part, request.intervals):
            available -= rows.nbytes
            if available < 0:
                break
            if len(rows):
                slices.append(
                    DeviceRows(
                        np.array([done], np.int32), np.array([0, len(rows)]), rows.times, rows.columns[: part.returned]
                    )
                )
            done += 1
        pages.append(ScanPage(done, concat_device_rows(slices, ordered=True)))
    return pages


def aggregate(points: Points, request: Aggregate) -> StatesByKind:
    collector, windows = StateCollector(), len(request.starts)
    for part in request.parts:
        for index, rows in enumerate(_device_rows(points, part, [request.span])):
            if not len(rows):
                continue
            group = index * part.stride if part.groups is None else part.groups[index]
            columns = [*rows.columns, *computed_columns(part)(rows.times, rows.columns)]
            for position, needs, output_index in part.outputs:
                state = partials.of_points(rows.times, columns[position], request.starts, request.ends, needs)
                kind = state_kind(columns[position].type, needs)
                state.type = kind[0]
                states = States((output_index + group) * windows + np.arange(windows), state)
                collector.add(kind, states.take(np.flatnonzero(state.count)))
    return collector.result()


def latest(points: Points, request: Latest) -> StatesByKind:
    return aggregate(points, Aggregate(request.parts, True, np.array([request.low]), np.array([request.high])))
