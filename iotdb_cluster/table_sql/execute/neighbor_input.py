"""Adds neighbor columns to the input of a fragment at a data group, and sets aside the edges of its runs."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from iotdb_cluster.common.columns import Int64Array, offsets_of
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.query.budget import Reservation, scale_to_budget
from iotdb_cluster.table_sql.execute.engine import EngineConnection, EngineInput
from iotdb_cluster.tables.arrays import ARROW_TYPES, boolean_array, integer_array, to_int64
from iotdb_cluster.tables.scans.fragments import INPUT, ROW, Fragment, Neighbors, serialize_batches
from iotdb_cluster.tables.scans.neighbors import find_edges, with_nan_as_null, with_neighbors

COMBINED_BYTES = MIB  # smaller batches are joined first, because each has a fixed cost
BATCH_CELLS_MAX = tunable(1 << 20, tests=(256,))  # rows times added columns that are computed at once
BATCH_COPIES = 3


class DeviceRuns(NamedTuple):
    """Rows in runs: the next `counts[i]` are consecutive rows of the device at position `devices[i]`."""

    rows: pa.RecordBatch
    devices: Int64Array
    counts: Int64Array

    def slice(self, begin: int, count: int) -> DeviceRuns:
        if not begin and count >= len(self.rows):
            return self
        counts = np.diff(offsets_of(self.counts).clip(begin, begin + count))
        return DeviceRuns(self.rows.slice(begin, count), self.devices[counts > 0], counts[counts > 0])


class NeighborInput:
    """Turns runs into the input of a fragment. All rows of the `shared` devices become edges."""

    def __init__(self, fragment: Fragment, neighbors: Neighbors, shared: Sequence[int]) -> None:
        self._neighbors = neighbors
        self._shared = np.array(shared, np.int64)
        self._edge_schema = fragment.edge_schema
        self._added = neighbors.operands | {column.name: column.type for column in neighbors.columns}
        self._held = Reservation("the rows of a scan")
        self.edges: list[pa.RecordBatch] = []

    def schema(self, scanned: pa.Schema) -> pa.Schema:
        return pa.schema([*scanned, *((name, ARROW_TYPES[kind]) for name, kind in self._added.items())])

    def keep_edges(self, count: int) -> None:
        """Drop all but the first `count` batches of edges, because the later rows will be read again."""
        del self.edges[count:]
        self._held.resize(sum(batch.get_total_buffer_size() for batch in self.edges))

    def combine_edges(self, first: int) -> None:
        """Join the batches of edges from this index on. Small ones keep malloc from reusing the space between them."""
        if len(self.edges) > first + 1:
            self.edges[first:] = [pa.concat_batches(self.edges[first:])]

    def serialized_edges(self) -> memoryview:
        self._held.add(2 * self._held.size)
        return serialize_batches(self._edge_schema, self.edges)

    def batches(self, source: Iterable[DeviceRuns], connection: EngineConnection) -> Iterator[pa.RecordBatch]:
        """Yield the rows whose neighbors are all in their own run, and add the others to `edges`."""
        step = max(1, scale_to_budget(BATCH_CELLS_MAX) // max(1, len(self._added)))
        for runs in _combined(source):
            for begin in range(0, len(runs.rows), step):
                part = runs.slice(begin, step)
                with Reservation("the rows of a scan", BATCH_COPIES * self._added_bytes(part.rows)):
                    rows = self._inner_rows(self._with_operands(part, connection))
                    yield rows.select([*runs.rows.schema.names, *self._added])

    def _added_bytes(self, rows: pa.RecordBatch) -> int:
        strings = (rows[column.operand] for column in self._neighbors.columns if not column.type.stored_type.width)
        return 8 * len(rows) * len(self._added) + sum(int(values.nbytes) for values in strings)

    def _with_operands(self, runs: DeviceRuns, connection: EngineConnection) -> DeviceRuns:
        """Apply the conditions that come before the window functions, and compute their operands."""
        if not self._neighbors.sql:
            return runs._replace(rows=with_nan_as_null(runs.rows, self._neighbors))
        rows, devices, counts = runs
        numbered = rows.append_column(ROW, integer_array(np.arange(len(rows))))
        with connection.nested() as nested:
            result = nested.table(self._neighbors.sql, {INPUT: EngineInput(numbered.schema, lambda: iter([numbered]))})
        kept = to_int64(result[ROW])
        if (kept[1:] < kept[:-1]).any():  # DuckDB makes a join of a long IN list, which reorders rows
            order = kept.argsort(kind="stable")
            result = result.take(integer_array(order))
            kept = kept[order]
        if len(result) < len(rows):
            rows = rows.take(integer_array(kept))
            counts = np.diff(kept.searchsorted(offsets_of(counts)))
        for name, kind in self._neighbors.operands.items():
            values = result[name].combine_chunks() if len(result) else pa.nulls(0)
            rows = rows.append_column(name, values.cast(ARROW_TYPES[kind]))
        return DeviceRuns(rows, devices, counts)

    def _inner_rows(self, runs: DeviceRuns) -> pa.RecordBatch:
        rows = runs.rows
        starts = offsets_of(runs.counts)
        is_pending, is_edge = find_edges(rows, self._neighbors, starts)
        if len(self._shared):
            is_pending |= np.isin(runs.devices, self._shared).repeat(runs.counts)
            is_edge |= is_pending
        edges = np.flatnonzero(is_edge)
        arrays = [
            integer_array(runs.devices[starts.searchsorted(edges, "right") - 1], ClientType.INT32),
            boolean_array(is_pending[edges]),
            *rows.select(self._edge_schema.names[2:]).take(integer_array(edges)).columns,
        ]
        self.edges.append(pa.RecordBatch.from_arrays(arrays, schema=self._edge_schema))
        self._held.add(self.edges[-1].get_total_buffer_size())
        rows = with_neighbors(rows, self._neighbors)
        # A batch would be filtered through a list of rows, whereas an array is copied in stretches.
        is_inner = boolean_array(~is_pending)
        return pa.RecordBatch.from_arrays([array.filter(is_inner) for array in rows.columns], schema=rows.schema)


def _combined(source: Iterable[DeviceRuns]) -> Iterator[DeviceRuns]:
    small: list[DeviceRuns] = []
    size = 0
    for runs in source:
        if runs.rows.nbytes >= COMBINED_BYTES:
            yield runs
            continue
        small.append(runs)
        size += runs.rows.get_total_buffer_size()
        if size >= COMBINED_BYTES:
            yield _concatenate(small)
            small = []
            size = 0
    if small:
        yield _concatenate(small)


def _concatenate(parts: Sequence[DeviceRuns]) -> DeviceRuns:
    rows, devices, counts = zip(*parts, strict=True)
    return DeviceRuns(pa.concat_batches(rows), np.concatenate(devices), np.concatenate(counts))
