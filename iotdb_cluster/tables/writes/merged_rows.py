"""Counts the rows of an INSERT that are merged, because they have the tags and time of another of its rows."""

from __future__ import annotations

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.layout import devices_of_tags
from iotdb_cluster.tables.rows import TableRows

COMPARED_ROWS_MAX = 4_000_000  # a longer statement is compared in sections of this many rows
_TIME_FACTOR = 0x5851_F42D_4C95_7F2D  # odd, so that different times of one device never get the same hash


class MergedRowCounter:
    """Counts the distinct and the merged rows of one statement, by a 64-bit hash of their device and time."""

    def __init__(self, table: Table) -> None:
        self._table = table
        self._hashes: list[Int64Array] = []
        self._pending = 0
        self._merged = 0
        self.total = 0

    def add(self, rows: TableRows) -> None:
        count, columns = len(rows.times), dict(zip(rows.shape.measurements, rows.columns, strict=True))
        devices = devices_of_tags(self._table.storage_path, [columns.get(tag.name) for tag in self._table.tags], count)
        names = np.fromiter(map(hash, devices.names), np.int64, len(devices.names))
        self._hashes.append(devices.per_row(names, count) + rows.times * _TIME_FACTOR)
        self.total += count
        self._pending += count
        if self._pending >= COMPARED_ROWS_MAX:
            self._compare()

    def _compare(self) -> None:
        hashes = np.concatenate(self._hashes)
        self._hashes, self._pending = [], 0
        hashes.sort()
        self._merged += int(np.count_nonzero(hashes[1:] == hashes[:-1]))

    def counts(self) -> dict[str, int]:
        if self._hashes:
            self._compare()
        return {"written": self.total - self._merged, "merged": self._merged}
