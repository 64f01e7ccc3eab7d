"""Reads the first or last few rows of many devices, without reading the rest of their history."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pyarrow as pa

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.table_sql.execute.window_grid import RowTimeProbe
from iotdb_cluster.tables.arrays import to_int64
from iotdb_cluster.tables.scans.fragments import DEVICE
from iotdb_cluster.tables.scans.interface import AggregateScan, BatchCursor, RowScan, TableReader

FIRST_SPAN_S = 86_400
GROWTH = 8
DEVICES_MIN = 17  # fewer are read at once, which saves the requests that count their rows


def open_end_rows(reader: TableReader, per_second: int, scan: RowScan) -> BatchCursor:
    """Open a scan with `rows_each`. If its devices are many, look for their rows near the end of its range first."""
    span = FIRST_SPAN_S * per_second
    if scan.high - scan.low <= GROWTH * span:
        return reader.scan(scan)
    # The counts of a view are those of its points, not of its rows.
    is_counted = len(scan.devices) >= DEVICES_MIN and scan.devices.table.view is None
    return _EndRowCursor(reader, scan, span) if is_counted else reader.scan(scan)


class _EndRowCursor:
    """A `BatchCursor` that counts rows in growing time ranges from one end, and reads the devices that have enough."""

    def __init__(self, reader: TableReader, scan: RowScan, span: int) -> None:
        self.schema = reader.scan(scan).schema
        self._reader = reader
        self._scan = scan
        self._span = span
        self._uncounted = scan.low, scan.high
        self._missing: Int64Array = np.full(len(scan.devices), abs(scan.rows_each))
        self._cursor: BatchCursor | None = None

    def next(self) -> Steps[pa.RecordBatch | None]:
        while True:
            if self._cursor is not None and (batch := (yield from self._cursor.next())) is not None:
                return batch
            if not len(positions := np.flatnonzero(self._missing > 0)):
                return None
            low, high = yield from self._count_next_range(positions)
            devices = self._scan.devices.take(positions[self._missing[positions] <= 0])
            scan = replace(self._scan, devices=devices, low=low, high=high)
            self._cursor = self._reader.scan(scan) if len(devices) else None

    def _count_next_range(self, positions: Int64Array) -> Steps[tuple[int, int]]:
        """Count more rows of some devices, and return the range of all times that have been counted."""
        scan = self._scan
        newest = scan.rows_each < 0
        devices = scan.devices.take(positions)
        extent = RowTimeProbe(self._reader, devices)
        low, high = self._uncounted
        if low > high or not len(edges := (yield from extent.edges(low, high, newest=newest, any_device=True))):
            self._missing[:] = 0
            return scan.low, scan.high
        edge = int(edges[0])
        first, last = (max(low, edge - self._span), edge) if newest else (edge, min(high, edge + self._span))
        self._uncounted = (low, first - 1) if newest else (last + 1, high)
        self._span *= GROWTH
        windows = np.array([first]), np.array([last])
        counts = self._reader.scan(AggregateScan(devices, (), *windows, np.arange(len(devices)), row_times=False))
        while (batch := (yield from counts.next())) is not None:
            self._missing[positions[to_int64(batch[DEVICE])]] -= to_int64(batch["rows"])
        return (first, scan.high) if newest else (scan.low, last)
