"""Completes a fragment with neighbor columns: joins the edges of all runs, and passes them through the fragment too."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.query.budget import scale_to_budget
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.storage.statistics.states import run_starts
from iotdb_cluster.table_sql.execute.device_batches import RenumberedCursor, batch_devices, device_sizes
from iotdb_cluster.table_sql.execute.engine import EngineConnection, EngineInput
from iotdb_cluster.table_sql.execute.string_bytes import built_string_bytes
from iotdb_cluster.tables.arrays import integer_array, labels_at, to_int64
from iotdb_cluster.tables.scans.fragment_scans import by_device_and_time, renumber_devices
from iotdb_cluster.tables.scans.fragments import DEVICE, INPUT, PENDING, UNCONDITIONAL, Neighbors
from iotdb_cluster.tables.scans.interface import BatchCursor, EdgeRows, FragmentScan, TableReader
from iotdb_cluster.tables.scans.neighbors import reach, with_neighbors

EDGE_BYTES_MAX = tunable(24 * MIB, tests=(8_000,))  # estimated size of the edges of one batch of devices
EDGE_COPIES = 3
STRING_BYTES = 256  # assumed for each string of an edge
RUN_ROWS = 2_048  # a low estimate of the rows after which storage ends a run within a shard
UNCOUNTED_RUNS = 4_096  # assumed for a device whose rows were not counted
SORTED_BYTES_MAX = MIB  # a filter's result up to this size is returned by device and time


class EdgeBatches(NamedTuple):
    """The positions of the devices that are read together, and each device's key and whether another one has it."""

    positions: Sequence[Int64Array]
    keys: Int64Array
    is_shared: BoolArray


def plan_edge_batches(reader: TableReader, scan: FragmentScan, neighbors: Neighbors) -> Steps[EdgeBatches | None]:
    """Divide the devices of a scan so that the edges of a batch fit in memory. Return None if one key's do not."""
    keys = scan.devices.groups(neighbors.partition)
    is_shared = np.bincount(keys)[keys] > 1
    types = [column.type for column in scan.fragment.stored_inputs.values()]
    types += [column.type for column in neighbors.columns]
    row_bytes = 8 * (1 + len(neighbors.operands)) + sum(kind.stored_type.width or STRING_BYTES for kind in types)
    rows_max = scale_to_budget(EDGE_BYTES_MAX) // row_bytes
    rows_per_run = sum(2 * sum(reach(columns)) for columns in neighbors.by_rows().values())
    if not is_shared.any() and len(keys) * UNCOUNTED_RUNS * rows_per_run <= rows_max:
        return EdgeBatches([np.arange(len(keys))], keys, is_shared)
    rows, durations = yield from device_sizes(reader, scan.devices, scan.low, scan.high)
    runs = 2 + durations // reader.partition_interval + rows // RUN_ROWS
    edges = np.where(is_shared, rows, np.minimum(rows, runs * rows_per_run))
    batches = batch_devices(keys, edges + rows_per_run, rows_max)  # moving aggregates pad each key
    if any(batch.size > rows_max for batch in batches):
        return None
    return EdgeBatches([batch.positions for batch in batches], keys, is_shared)


@dataclass(eq=False)
class NeighborCursor:
    """Returns the results of a fragment with neighbor columns, for one batch of devices after another."""

    reader: TableReader
    neighbors: Neighbors
    batches: EdgeBatches
    connection: EngineConnection
    scan: FragmentScan

    def __post_init__(self) -> None:
        self.schema = self.scan.fragment.schema
        self._done = 0  # batches of devices
        self._current: tuple[BatchCursor, EdgeRows] | None = None

    def next(self) -> Steps[pa.RecordBatch | None]:
        results: list[pa.RecordBatch] = []
        size = 0
        while size < SORTED_BYTES_MAX and self._done < len(self.batches.positions):
            positions = self.batches.positions[self._done]
            cursor, edges = self._current = self._current or self._open(positions)
            if (batch := (yield from cursor.next())) is None:
                parts = self._finish(edges, positions)
                self._current = None
                self._done += 1
            else:
                parts = [batch]
            results += filter(len, parts)
            size += sum(part.nbytes for part in parts)
        if not results:
            return None
        rows = pa.concat_batches(results)
        return rows if self.scan.fragment.is_grouped or size >= SORTED_BYTES_MAX else by_device_and_time(rows)

    def _open(self, positions: Int64Array) -> tuple[BatchCursor, EdgeRows]:
        scan = self.scan
        edges = EdgeRows(self.batches.is_shared[positions])
        leaders, groups = np.unique(scan.groups[positions], return_inverse=True)
        conditions = UNCONDITIONAL if self._done else scan.conditions
        part = replace(scan, devices=scan.devices.take(positions), groups=groups, conditions=conditions, edges=edges)
        return RenumberedCursor(self.reader.scan(part), leaders), edges

    def _finish(self, edges: EdgeRows, positions: Int64Array) -> list[pa.RecordBatch]:
        """Return the fragment's results for the rows that the data groups left pending."""
        fragment = self.scan.fragment
        count = sum(map(len, edges.batches))
        with edges.held as held:
            held.resize(EDGE_COPIES * (held.size + 8 * count * len(self.neighbors.columns)))
            if not count or not len(rows := self._pending_rows(pa.concat_batches(edges.batches), positions)):
                return []
            held.add(built_string_bytes(fragment, rows))
            with self.connection.nested() as nested:
                result = nested.table(fragment.sql, {INPUT: EngineInput(rows.schema, lambda: iter([rows]))})
        return list(result.rename_columns(self.schema.names).cast(self.schema).to_batches())

    def _pending_rows(self, edges: pa.RecordBatch, positions: Int64Array) -> pa.RecordBatch:
        """Return the pending rows among the edges of some devices, with all columns of the fragment's input."""
        scan = self.scan
        devices = positions[to_int64(edges[DEVICE])]
        keys = self.batches.keys[devices]
        order = np.lexsort((devices, to_int64(edges[self.neighbors.time]), keys))
        starts = np.append(run_starts(keys[order]), len(order))
        rows = with_neighbors(edges.take(integer_array(order)), self.neighbors, starts)
        rows = rows.filter(rows[PENDING])
        devices = positions[to_int64(rows[DEVICE])]
        firsts = run_starts(devices)
        for name, column in scan.fragment.inputs.items():
            if (labels := scan.devices.labels.get(column.name)) is not None:
                rows = rows.append_column(name, labels_at(labels, devices[firsts], np.diff(firsts, append=len(rows))))
        return renumber_devices(rows, scan.groups[positions])
