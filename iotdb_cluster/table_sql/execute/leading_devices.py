"""Reads devices in the order of a label until they have enough rows for a LIMIT."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.table_sql.plan.scans import LabelOrder
from iotdb_cluster.tables.arrays import column_of, to_int64
from iotdb_cluster.tables.scans.interface import BatchCursor, RowScan

FIRST_SERIES = tunable(256, tests=(4,))  # the first request has as many devices as have this many columns together
GROWTH = 8


def open_leading_devices(open_rows: Callable[[RowScan], BatchCursor], order: LabelOrder, scan: RowScan) -> BatchCursor:
    """Open a scan of which only the first `rows_each` rows are needed if its devices are sorted in an order."""
    count = max(1, FIRST_SERIES // len(scan.columns))
    return open_rows(scan) if len(scan.devices) <= count else _LeadingDeviceCursor(open_rows, order, scan, count)


def _count_preceding(labels: pa.Array, order: LabelOrder) -> Int64Array:
    """Return for each label how many others are sorted strictly before it."""
    ranks = to_int64(pc.rank(labels, tiebreaker="dense").view(pa.int64()))
    keys = -ranks if order.descending else ranks
    keys = np.where(column_of(labels).mask(), keys, INT64_MIN if order.nulls_first else INT64_MAX)
    return np.sort(keys).searchsorted(keys)


class _LeadingDeviceCursor:
    """A `BatchCursor` that scans growing portions of the sorted devices. Those with equal labels are read together."""

    def __init__(
        self, open_rows: Callable[[RowScan], BatchCursor], order: LabelOrder, scan: RowScan, count: int
    ) -> None:
        self._open_rows = open_rows
        self._scan = scan
        self._count = count
        self._missing = abs(scan.rows_each)
        self._preceding = _count_preceding(scan.devices.labels[order.label], order)
        self._read = 0  # devices
        self._cursor = self._open_next()
        self.schema = self._cursor.schema

    def _open_next(self) -> BatchCursor:
        positions = np.flatnonzero((self._preceding >= self._read) & (self._preceding < self._read + self._count))
        self._read += len(positions)
        self._count *= GROWTH
        return self._open_rows(replace(self._scan, devices=self._scan.devices.take(positions)))

    def next(self) -> Steps[pa.RecordBatch | None]:
        while (batch := (yield from self._cursor.next())) is None:
            if self._missing <= 0 or self._read == len(self._preceding):
                return None
            self._cursor = self._open_next()
        self._missing -= batch.num_rows
        return batch
