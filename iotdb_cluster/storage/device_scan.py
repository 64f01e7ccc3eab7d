"""Scans the rows of many devices at once."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from iotdb_cluster.columns import BoolArray, Column, Int32Array, Int64Array
from iotdb_cluster.storage.grouping import SeriesKey
from iotdb_cluster.storage.reader import UnitReader

SLICE_CELLS = 1 << 19  # times and values that a scan holds at a time


@dataclass(slots=True)
class DeviceRows:
    """Rows sorted by device, then strictly by time. Arrays are native and must not be modified.

    Rows `starts[i]:starts[i + 1]` belong to the device at position `devices[i]` of the scan's list; none of these
    ranges is empty. Every row has a value in at least one column.
    """

    devices: Int32Array  # [k], ascending
    starts: Int64Array  # [k + 1]
    times: Int64Array
    columns: list[Column]

    def __len__(self) -> int:
        return len(self.times)


def scan_devices(
    readers: Sequence[UnitReader],
    devices: Sequence[str],
    wanted: Sequence[SeriesKey],
    low: int,
    high: int,
    *,
    presence_only: Collection[int] = (),
    slice_cells: int = SLICE_CELLS,
) -> Iterator[DeviceRows]:
    """Yield the live rows with low <= time <= high in non-empty slices, in the order of `devices`.

    `readers` are units with disjoint times, in ascending order. `devices` are distinct; sorted ones are read fastest.
    A device with more rows than a slice holds continues in the next slice. Of the columns numbered in `presence_only`,
    only `valid` is meaningful, which saves decoding their values.
    """
    del presence_only
    for position, device in enumerate(devices):
        for reader in readers:
            for rows in reader.read_device(device, wanted, low, high, True, max(1, slice_cells // (len(wanted) + 1))):
                yield DeviceRows(np.array([position], np.int32), np.array([0, len(rows)]), rows.times, rows.columns)


def has_long_history(readers: Sequence[UnitReader], devices: Sequence[str]) -> BoolArray:
    """Return for each device whether it has so many rows that `statistics_of` aggregates it faster than a scan."""
    files = [file for reader in readers for file in reader.snapshot.files]
    return np.array([any(device in file.devices() for file in files) for device in devices], np.bool_)
