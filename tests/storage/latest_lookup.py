"""Returns the results of `latest_points` as plain values."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import ShardRead, ShardReader, latest_points

Series = tuple[str, str, DataType]


def latest_by_series(
    readers: Sequence[ShardReader], devices: Sequence[str], wanted: Sequence[Any], *bounds: int, earliest: bool = False
) -> dict[Series, tuple[int, Any]]:
    series, points = [(device, *key) for key in wanted for device in devices], {}
    for numbers, times, column in latest_points(ShardRead(readers, devices, wanted, *bounds), earliest=earliest):
        for number, time, value in zip(numbers.tolist(), times.tolist(), column.tolist(), strict=True):
            assert series[number] not in points
            assert series[number][2] is column.type
            points[series[number]] = time, value
    return points


def latest_of(reader: ShardReader, series: Series, *bounds: int, earliest: bool = False) -> tuple[int, Any] | None:
    return latest_by_series([reader], [series[0]], [series[1:]], *bounds, earliest=earliest).get(series)
