"""Executes a fragment at a data group, in short runs of DuckDB that keep its memory and the response bounded."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial

import msgspec
import numpy as np
import pyarrow as pa

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.codec import encode_response
from iotdb_cluster.query.requests import DECLINED, RunFragment
from iotdb_cluster.query.shard_reads.cursors import ReadableShard
from iotdb_cluster.storage import ScanCounters
from iotdb_cluster.table_sql.execute.engine import (
    VECTOR_ROWS,
    WIDE_COLUMNS,
    EngineConnection,
    EngineInput,
    QueryProfile,
)
from iotdb_cluster.table_sql.execute.footprint import BATCH_ROWS_MAX, plan_bytes
from iotdb_cluster.table_sql.execute.neighbor_input import DeviceRuns, NeighborInput
from iotdb_cluster.table_sql.execute.string_bytes import built_string_bytes
from iotdb_cluster.tables.catalog import Category
from iotdb_cluster.tables.scans.fragment_input import FragmentInput, InputRegion, InputSlice
from iotdb_cluster.tables.scans.fragments import INPUT, TIME, FragmentRequest, FragmentResponse, serialize_batches
from iotdb_cluster.tables.scans.value_tests import RowFilter, filter_batch

RUN_ROWS_FIRST = tunable(1 << 22, tests=(32,))  # a larger input makes way for new requests after this many rows
RUN_ROWS_MAX = 1 << 23  # starting a run costs as much as 200,000 rows
PAGED_GROUPS_FIRST = tunable(1 << 15, tests=(16,))  # rows of a run that may return a group for each of them
SAMPLE_ROWS = tunable(1 << 17, tests=(16,))  # rows of the first run of a fragment that must reduce its input
TALLIED_ROWS_MIN = tunable(4_096, tests=(1,))  # a run that starts with a smaller slice gains nothing from a tally
ROWS_PER_GROUP_MIN = 2  # with fewer, grouping twice costs more than sending the rows
GROWTH = 16
RESPONSE_BYTES_MIN = 256 * KIB
ENGINE_BASE_BYTES = 4 * MIB
STATE_BYTES = 128  # upper bound for one numeric aggregate in one group


class FragmentExecution:
    """The execution of one fragment request at a data group. All work happens in `step`."""

    def __init__(self, shards: Sequence[ReadableShard], scan: RunFragment) -> None:
        self._shards, self._scan, self._counters = shards, scan, ScanCounters()
        self._runs: _Runs | None = None

    def step(self, connection: EngineConnection, charge: Callable[[float], None]) -> bytes | None:
        """Run DuckDB on the next input rows, and return the response once all runs are done. Raises CallerError.

        This blocks, and each step may use another engine. `charge` is first called with the most memory that the engine
        may need.
        """
        runs = self._runs = self._runs or _Runs(self._shards, self._scan, self._counters)
        if not runs.is_finished:
            charge(runs.engine_bytes)
            runs.run(connection)
        if not runs.is_finished:
            return None
        return encode_response(self._scan, runs.response(), self._counters.by_name())


def may_read_more(shards: Sequence[ReadableShard], scan: RunFragment, rows: int) -> bool:
    """Return whether a fragment request may visit more than this many rows."""
    request = msgspec.msgpack.decode(scan.fragment, type=FragmentRequest)
    return FragmentInput(shards, scan.parts, request, ScanCounters()).exceeds_cost(rows)


class _Runs:
    """The input position and the accumulated results of a fragment request, across its DuckDB runs.

    The first attempt reads the rows in the order that is fastest, and cannot be resumed. If its result is too large,
    the request is paged instead: it reads in order, and ends with a full response that names the unread rows.
    """

    def __init__(self, shards: Sequence[ReadableShard], scan: RunFragment, counters: ScanCounters) -> None:
        request = msgspec.msgpack.decode(scan.fragment, type=FragmentRequest)
        self._fragment, self._schema = request.fragment, request.fragment.schema
        self._input = FragmentInput(shards, scan.parts, request, counters)
        self._counters = counters
        neighbors = self._fragment.neighbors or None
        self._neighbors = None if neighbors is None else NeighborInput(self._fragment, neighbors, request.shared or ())
        self._bytes_max = max(scan.bytes_max, RESPONSE_BYTES_MIN)
        outputs = self._fragment.outputs.values()
        states = len(outputs) * sum(len(part.devices) for part in scan.parts) if self._fragment.is_grouped else 0
        is_bounded = not self._fragment.has_keys and all(kind.stored_type.width for kind in outputs)
        self.engine_bytes = ENGINE_BASE_BYTES + STATE_BYTES * states if is_bounded else math.inf
        if self._fragment.row_filter:
            self.engine_bytes = 0
        self._results: list[pa.RecordBatch] = []
        self._held = Reservation("the rows of a scan")
        self._built = Reservation("the strings that it computes")
        self._is_paged, self._run_rows = False, RUN_ROWS_FIRST
        self._unread: list[InputRegion] = []  # after the last successful run, if paged
        self._last_row: tuple[InputSlice, int] | None = None  # the last row passed to DuckDB
        self._is_sampling, cost_max = request.conditions.must_reduce, request.conditions.cost_max
        self._is_declined = False
        if self._is_sampling:
            self._run_rows = SAMPLE_ROWS
        if request.is_continued:
            self._start_paging()
        elif cost_max is not None and self._input.exceeds_cost(cost_max):
            self._decline()
        else:
            self._open(self._input.regions() if neighbors is None else self._input.regions_by_shard())

    @property
    def is_finished(self) -> bool:
        return self._slice is None or (self._is_paged and self._held.size >= self._bytes_max * 3 // 4)

    def response(self) -> bytes:
        if self._is_declined:
            return DECLINED
        unread = [] if self._slice is None else self._input.encode_regions(self._unread)
        self._held.add(2 * self._held.size)
        edges = None if self._neighbors is None else self._neighbors.serialized_edges()
        return msgspec.msgpack.encode(FragmentResponse(serialize_batches(self._schema, self._results), unread, edges))

    def run(self, connection: EngineConnection) -> None:
        """Pass the next rows through the fragment, and close the connection. Raises CallerError."""
        count, size = len(self._results), self._held.size
        edge_count = 0 if self._neighbors is None else len(self._neighbors.edges)
        try:
            fits = self._filter(self._fragment.row_filter) if self._fragment.row_filter else self._collect(connection)
        except CallerError:
            if not connection.is_exhausted or self._run_rows == 1:
                raise
            fits = False
        finally:
            connection.close()
            self._built.release()
        if fits and self._neighbors is not None:
            self._neighbors.combine_edges(edge_count)
        elif self._neighbors is not None:
            self._neighbors.keep_edges(edge_count if self._is_paged else 0)
        is_sample, self._is_sampling = self._is_sampling and self._slice is not None, False
        if is_sample and (not fits or ROWS_PER_GROUP_MIN * sum(map(len, self._results)) > SAMPLE_ROWS):
            self._decline()
        elif fits:
            self._advance(self._held.size - size)
        elif self._is_paged:
            del self._results[count:]
            self._held.resize(size)
            self._run_rows = max(1, self._run_rows // GROWTH)
            self._open(self._unread)
        else:
            self._start_paging()

    def _open(self, regions: list[InputRegion]) -> None:
        self._regions = regions
        self._slices = self._input.slices(regions, ordered=self._is_paged or self._neighbors is not None)
        self._parts: list[InputSlice] = []  # the rest of a divided slice
        self._slice, self._offset = self._next_slice(), 0

    def _next_slice(self) -> InputSlice | None:
        return self._parts.pop(0) if self._parts else next(self._slices, None)

    def _decline(self) -> None:
        self._results.clear()
        self._held.release()
        self._is_declined = True
        self._open([])

    def _start_paging(self) -> None:
        self._results.clear()
        self._held.release()
        self._is_paged, self._unread = True, self._input.regions_by_shard()
        self._run_rows = PAGED_GROUPS_FIRST if self._fragment.is_grouped else RUN_ROWS_FIRST
        self._open(self._unread)

    def _advance(self, result_bytes: int) -> None:
        """Record a successful run, and choose the size of the next one."""
        growth = float(GROWTH)
        if self._last_row is None:  # DuckDB found that no row can pass the filter
            self._slice = None
        elif self._is_paged:
            piece, row = self._last_row
            self._unread = piece.regions_after(self._regions, row)
            growth = min(growth, (self._bytes_max - self._held.size) / (result_bytes + 1))
        self._run_rows, self._last_row = max(1, min(int(self._run_rows * growth), RUN_ROWS_MAX)), None

    def _collect(self, connection: EngineConnection) -> bool:
        """Run the fragment once and keep its result batches. Return False as soon as the result is too large."""
        fragment, types = self._fragment, [ClientType.INT32, *self._fragment.outputs.values()]
        width = max(len(types), len(fragment.inputs))
        batch_rows = min(BATCH_ROWS_MAX, max(1, RESPONSE_BYTES_MIN // (8 * len(types))))
        has_strings = not all(kind.stored_type.width for kind in types)
        # Numeric groups are within the engine's limit already, and limiting the result's buffer takes a millisecond.
        is_small = not has_strings and width <= WIDE_COLUMNS and fragment.is_grouped
        profile = QueryProfile(min(batch_rows, VECTOR_ROWS) if has_strings else batch_rows, width, types, is_small)
        connection.zone_rules = fragment.zone_rules or {}
        sql, source = self._tallied_query() or (fragment.sql, self._source(connection))
        with Reservation("its columns and expressions", plan_bytes(sql, width, VECTOR_ROWS)):
            connection.start(sql, {INPUT: source}, profile)
            for batch in iter(connection.next, None):
                self._held.add(batch.get_total_buffer_size())
                self._results.append(batch.rename_columns(self._schema.names).cast(self._schema))
                if self._is_too_large:
                    return False
        return True

    def _filter(self, alternatives: RowFilter) -> bool:
        """Keep the next rows that pass a filter, without DuckDB. Return False as soon as they are too many."""
        times = [name for name, column in self._fragment.inputs.items() if column.category is Category.TIME]
        names = [times[0] if name == TIME else name for name in self._schema.names]
        for batch, _, _ in self._batches():
            if len(kept := filter_batch(alternatives, batch, names)):
                self._results.append(pa.RecordBatch.from_arrays(kept.columns, schema=self._schema))
                self._held.add(self._results[-1].get_total_buffer_size())
                if self._is_too_large:
                    return False
        return True

    @property
    def _is_too_large(self) -> bool:
        if not self._is_paged:
            return self._held.size > self._bytes_max
        # A filter streams its result, so `_batches` ends its input in time.
        return self._fragment.is_grouped and self._run_rows > 1 and self._held.size > 2 * self._bytes_max

    @property
    def _keeps_slices_whole(self) -> bool:
        """Whether a run must end between slices, so that the next one may use the tally."""
        return bool(self._fragment.tally) and not (self._is_paged or self._is_sampling)

    def _tallied_query(self) -> tuple[str, EngineInput] | None:
        """Return the query and the input of a run over classes of rows, if the next slice suits that."""
        tally = self._fragment.tally
        piece = self._slice
        if not tally or self._is_paged or piece is None or self._offset:
            return None
        if len(piece.rows) < TALLIED_ROWS_MIN or piece.classes is None:
            return None
        if self._is_sampling:
            if ROWS_PER_GROUP_MIN * len(piece.classes) > len(piece.rows):
                return None
            self._is_sampling = False  # no class is divided among groups, so the slice has served as the sample
            self._run_rows = RUN_ROWS_FIRST
        return tally.sql, EngineInput(piece.classes.schema, self._class_batches, is_large=True)

    def _class_batches(self) -> Iterator[pa.RecordBatch]:
        """Yield the classes of the next slices. The run ends early at a slice that does not suit the tally."""
        missing = self._run_rows
        while missing > 0 and (piece := self._slice) is not None and piece.classes is not None:
            self._built.resize(max(self._built.size, built_string_bytes(self._fragment, piece.classes)))
            missing -= len(piece.rows)
            self._last_row = piece, len(piece.rows) - 1
            self._counters.tallied_rows += len(piece.rows)
            self._counters.tally_classes += len(piece.classes)
            yield piece.classes
            self._slice = self._next_slice()

    def _source(self, connection: EngineConnection) -> EngineInput:
        if self._neighbors is None:
            return EngineInput(self._input.schema, lambda: (runs.rows for runs in self._batches()), is_large=True)
        batches = partial(self._neighbors.batches, self._batches(), connection)
        return EngineInput(self._neighbors.schema(self._input.schema), batches, is_large=True)

    def _batches(self) -> Iterator[DeviceRuns]:
        missing = self._run_rows
        while missing > 0 and not self.is_finished and (piece := self._slice) is not None:
            if self._fragment.tally and not self._is_paged and not self._offset:  # it was sized for its codes
                piece, *rest = piece.parts()
                self._slice = piece
                self._parts[:0] = rest
            count = len(piece.rows) - self._offset
            count = count if self._keeps_slices_whole else min(count, missing)
            if self._is_paged:
                count = min(count, max(1, len(piece.rows) * self._bytes_max // piece.batch.get_total_buffer_size()))
            runs = DeviceRuns(piece.batch, piece.indexes, np.diff(piece.rows.starts)).slice(self._offset, count)
            self._built.resize(max(self._built.size, built_string_bytes(self._fragment, runs.rows)))
            missing, self._offset = missing - count, self._offset + count
            self._last_row = piece, self._offset - 1
            yield runs
            if self._offset == len(piece.rows):
                self._slice, self._offset = self._next_slice(), 0
