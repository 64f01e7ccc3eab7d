"""Rows that have been converted for a table and wait to be written."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace

import numpy as np

from iotdb_cluster.common.blocks import Devices
from iotdb_cluster.common.columns import Column, Int64Array, concat_columns
from iotdb_cluster.tables.catalog import Table, TableColumn
from iotdb_cluster.tables.errors import unknown_column
from iotdb_cluster.tables.rows import TableRows
from iotdb_cluster.tables.writes.assignments import assigned_values
from iotdb_cluster.tables.writes.inserts import rows_of

COLUMN_BYTES = 400  # estimated memory of the objects that hold one column
DEVICE_BYTES = 60  # of a name, besides its characters
NULL_BYTES = 9  # a value or an offset, and its mask


@dataclass(frozen=True, slots=True)
class TableBatch:
    """Rows for one version of a table. `values` has the columns other than the time.

    `remainders` are the nanoseconds that were cut off `times`, unless all are 0. `devices` are those of the rows,
    if they have been kept.
    """

    table: Table
    times: Int64Array
    values: dict[TableColumn, Column]
    remainders: Int64Array | None = None
    devices: Devices | None = None

    def __len__(self) -> int:
        return len(self.times)

    @property
    def is_truncated(self) -> bool:
        """Whether digits were cut off some of the times."""
        return self.remainders is not None

    @property
    def data_bytes(self) -> int:
        """The memory of the times, values and devices."""
        time_bytes = self.times.nbytes * (1 if self.remainders is None else 2)
        names = () if self.devices is None else self.devices.names
        device_bytes = DEVICE_BYTES * len(names) + sum(map(len, names)) + (4 * len(self) if names else 0)
        return time_bytes + device_bytes + sum([column.nbytes + len(self) for column in self.values.values()])

    @property
    def overhead_bytes(self) -> int:
        """The estimated memory that does not depend on the number of rows."""
        return COLUMN_BYTES * (1 + len(self.values))

    @property
    def size(self) -> int:
        return self.data_bytes + self.overhead_bytes

    def take(self, rows: Int64Array) -> TableBatch:
        """Return a copy of the rows with these indexes."""
        values = {column: cells[rows] for column, cells in self.values.items()}
        remainders = self.remainders[rows] if self.remainders is not None and self.remainders[rows].any() else None
        return TableBatch(self.table, self.times[rows], values, remainders)

    def all_remainders(self) -> Int64Array:
        return np.zeros(len(self), np.int64) if self.remainders is None else self.remainders

    def converted(self, current: Table) -> TableBatch:
        """Return the rows with the columns of a later version of the table. Raises CallerError."""
        if current is self.table:
            return self
        values = {
            target: assigned_values(cells, column.type, target, "the statement")
            for (column, cells), target in zip(self.values.items(), current_columns(self.values, current), strict=True)
        }
        return TableBatch(current, self.times, values, self.remainders)

    def rows(self) -> TableRows:
        rows = rows_of(self.table, list(self.values), self.times, list(self.values.values()))
        return rows if self.devices is None else replace(rows, known_devices=(self.table, self.devices))

    def with_devices(self) -> TableBatch:
        """Return a copy that keeps its devices, so that they are computed only once. Raises CallerError."""
        return replace(self, devices=self.rows().devices_in(self.table))


def current_columns(columns: Collection[TableColumn], current: Table) -> list[TableColumn]:
    """Return the same columns in a later version of their table. Raises CallerError if one was dropped."""
    by_id = {column.id: column for column in current.columns}
    if dropped := [column.name for column in columns if column.id not in by_id]:
        raise unknown_column(dropped[0], "it was dropped before the rows were stored")
    return [by_id[column.id] for column in columns]


def group_batches(batches: Iterable[TableBatch], bytes_max: int) -> list[list[TableBatch]]:
    """Divide batches into groups for `join_batches` of about `bytes_max` at most. Each table's rows stay in order."""
    by_table: dict[int, list[TableBatch]] = {}
    for batch in batches:
        by_table.setdefault(batch.table.id, []).append(batch)
    groups: list[list[TableBatch]] = []
    for members in by_table.values():
        columns = set[TableColumn]()
        size = rows = cells = 0
        for index, batch in enumerate(members):
            columns.update(batch.values)
            size += batch.data_bytes
            rows += len(batch)
            cells += len(batch) * len(batch.values)
            joined_size = size + NULL_BYTES * (rows * len(columns) - cells)
            if not index or batch.table is not members[index - 1].table or joined_size > bytes_max:
                groups.append([])
                columns = set(batch.values)
                size = batch.data_bytes
                rows = len(batch)
                cells = len(batch) * len(batch.values)
            groups[-1].append(batch)
    return groups


def join_batches(batches: Sequence[TableBatch]) -> TableBatch:
    """Concatenate batches of one version of a table. Writing a null has the same effect as omitting the column."""
    if len(batches) == 1:
        return batches[0]
    values = {
        column: concat_columns(
            [batch.values.get(column) or Column.nulls(column.type.stored_type, len(batch)) for batch in batches]
        )
        for column in dict.fromkeys(column for batch in batches for column in batch.values)
    }
    is_truncated = any(batch.remainders is not None for batch in batches)
    remainders = np.concatenate([batch.all_remainders() for batch in batches]) if is_truncated else None
    return TableBatch(batches[0].table, np.concatenate([batch.times for batch in batches]), values, remainders)
