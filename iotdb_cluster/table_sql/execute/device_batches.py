"""Divides devices into batches of a bounded size, keeping those with the same key together."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import pyarrow as pa

from iotdb_cluster.common.columns import Array, Int64Array
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.storage.statistics.states import run_starts
from iotdb_cluster.tables.arrays import to_int64
from iotdb_cluster.tables.scans.fragment_scans import renumber_devices
from iotdb_cluster.tables.scans.fragments import DEVICE
from iotdb_cluster.tables.scans.interface import AggregateScan, BatchCursor, DeviceList, TableReader


class DeviceSizes(NamedTuple):
    """The number of rows of each device, and the time from its first row to its last."""

    rows: Int64Array
    durations: Array


class DeviceBatch(NamedTuple):
    """The ascending positions of some devices, and the sum of their sizes."""

    positions: Int64Array
    size: int


class RenumberedCursor:
    """A cursor over some devices, whose batches name them by their `positions` among all."""

    def __init__(self, cursor: BatchCursor, positions: Int64Array) -> None:
        self.schema = cursor.schema
        self._cursor = cursor
        self._positions = positions

    def next(self) -> Steps[pa.RecordBatch | None]:
        batch = yield from self._cursor.next()
        return None if batch is None else renumber_devices(batch, self._positions)


def device_sizes(reader: TableReader, devices: DeviceList, low: int, high: int) -> Steps[DeviceSizes]:
    """Look up the size of each device in a time range, which stored statistics mostly answer."""
    sizes = DeviceSizes(np.zeros(len(devices), np.int64), np.zeros(len(devices)))
    cursor = reader.scan(AggregateScan(devices, (), np.array([low]), np.array([high]), np.arange(len(devices))))
    while (batch := (yield from cursor.next())) is not None:
        positions = to_int64(batch[DEVICE])
        sizes.rows[positions] = to_int64(batch["rows"])
        sizes.durations[positions] = to_int64(batch["last_time"]).astype(float) - to_int64(batch["first_time"])
    return sizes


def batch_devices(keys: Int64Array, sizes: Array, size_max: int) -> list[DeviceBatch]:
    """Group devices by ascending ranges of their keys. Only a batch with a single key can exceed `size_max`."""
    order = keys.argsort(kind="stable")
    starts = np.append(run_starts(keys[order]), len(keys))
    totals = np.append(0, sizes[order].cumsum())[starts]
    batches = []
    end = 0
    while (begin := end) < len(starts) - 1:
        end = max(begin + 1, int(totals.searchsorted(totals[begin] + size_max, "right")) - 1)
        batches.append(DeviceBatch(np.sort(order[starts[begin] : starts[end]]), int(totals[end] - totals[begin])))
    return batches
