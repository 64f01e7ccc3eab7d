"""Reads the rows of a `DevicePart` at a data group: visible under its TTL, rounded, and filtered by its condition."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace

import numpy as np

from iotdb_cluster.common.columns import Column, DictionaryText, Int64Array
from iotdb_cluster.common.time_ranges import Intervals, intersect
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.aggregation.device_states import rows_where
from iotdb_cluster.query.budget import Reservation, batch_bytes, scale_to_budget
from iotdb_cluster.query.devices.pages import batch_of
from iotdb_cluster.query.devices.sets import series_of, shared_zeros
from iotdb_cluster.query.expressions.serialization import expression_from_json
from iotdb_cluster.query.expressions.values import InputFrame, compute_all
from iotdb_cluster.query.intervals import times_within
from iotdb_cluster.query.planner.compiler import ExpressionCompiler
from iotdb_cluster.query.planner.conditions import compile_condition
from iotdb_cluster.query.requests import DevicePart
from iotdb_cluster.query.shard_reads.cursors import ReadableShard, readers_within
from iotdb_cluster.query.shard_reads.value_bounds import text_bounds, value_bounds
from iotdb_cluster.runtime.cancellation import interruptible, is_inline
from iotdb_cluster.sql.ast.expressions import reads_time
from iotdb_cluster.storage import DeviceRows, ScanCounters, ShardRead
from iotdb_cluster.storage.read.device_scan import CODED_TEXT_DIVISOR
from iotdb_cluster.storage.read.request import SLICE_CELLS
from iotdb_cluster.storage.statistics.sums import round_column

INLINE_SLICE_CELLS = 1 << 17  # reading a slice cannot be interrupted
SLICE_COPIES = 3  # a slice, and the arrays that are computed from it


def slice_cells_max() -> int:
    """Return how many cells the current query may read at a time."""
    return scale_to_budget(INLINE_SLICE_CELLS if is_inline() else SLICE_CELLS)


def columns_of(part: DevicePart) -> list[tuple[str, DataType]]:
    return [(measurement.name, measurement.type) for measurement in part.measurements]


def groups_of(part: DevicePart) -> Int64Array:
    """Return the aggregation group of each device of a part."""
    if part.is_whole_database:
        return shared_zeros(np.iinfo(np.int32).max)  # for any position that storage assigns
    if part.groups is None:
        return np.arange(len(part.devices)) * part.stride
    return np.fromiter(part.groups, np.int64, len(part.groups))


def part_read(
    shards: Sequence[ReadableShard], part: DevicePart, span: tuple[int, int], counters: ScanCounters
) -> ShardRead:
    """Return the storage request for a part's series within a time range and its TTL."""
    low, high = max(span[0], part.visible_from), span[1]
    readers = readers_within(shards, low, high)
    return ShardRead(
        readers,
        () if part.is_whole_database else part.devices,
        columns_of(part),
        low,
        high,
        every_device=part.is_whole_database,
        slice_cells=slice_cells_max(),
        counters=counters,
    )


def part_rows(
    read: ShardRead,
    part: DevicePart,
    scan: Callable[[ShardRead], Iterator[DeviceRows]],
    intervals: Intervals | None = None,
) -> Iterator[DeviceRows]:
    """Yield the rows of a scan that pass the part's condition and lie within any intervals, in non-empty slices."""
    intervals = ((read.low, read.high),) if intervals is None else intervals
    test, series = None, []
    if part.where is not None:
        where = expression_from_json(part.where)
        series = [series_of("", item, "", part.database_id, part.visible_from) for item in part.measurements]
        condition = compile_condition(where, lambda path: [(series[position], path) for position in part.paths[path]])
        test, intervals = condition.value, intersect([intervals, condition.intervals])
        bounds = [*read.bounds, *value_bounds(where, part), *text_bounds(where, part)]
        read = replace(read, bounds=bounds, with_times=read.with_times or reads_time(where))
    if not intervals or not read.readers:
        return
    low, high = max(intervals[0][0], read.low), min(intervals[-1][1], read.high)
    if low > high:
        return
    read = replace(read, low=low, high=high, with_times=read.with_times or len(intervals) > 1)
    with Reservation("the rows of a scan") as reservation:
        for scanned in interruptible(scan(read)):
            reservation.resize(slice_bytes(scanned, takes_codes=read.takes_codes))
            read.counters.rows_read += len(scanned)
            rows = round_rows(scanned, part, read.presence_only)
            if len(intervals) > 1:
                rows = rows_where(rows, times_within(rows.times, intervals))
            if test is not None and len(rows):
                passed = test.compute(InputFrame(rows.times, dict(zip(series, rows.columns, strict=True))))
                rows = rows_where(rows, passed.mask() & np.asarray(passed.values))
            if len(rows):
                yield rows


def slice_bytes(rows: DeviceRows, *, takes_codes: bool = False) -> int:
    """Return the memory to reserve while a slice is processed."""
    size = batch_bytes(batch_of(rows))
    if takes_codes:
        coded = [column.values for column in rows.columns if isinstance(column.values, DictionaryText)]
        size -= sum(strings.nbytes - strings.nbytes // CODED_TEXT_DIVISOR for strings in coded)
    return SLICE_COPIES * size


def round_rows(rows: DeviceRows, part: DevicePart, presence_only: Collection[int]) -> DeviceRows:
    """Round each column to the precision that its measurement declares."""
    columns = [
        column if position in presence_only else round_column(column, measurement.decimals)
        for position, (column, measurement) in enumerate(zip(rows.columns, part.measurements, strict=True))
    ]
    return DeviceRows(rows.devices, rows.starts, rows.times, columns)


def computed_columns(part: DevicePart) -> Callable[[Int64Array, Sequence[Column]], list[Column]]:
    """Return a function that evaluates `part.computed` on times and a column for each of the part's measurements."""
    series = [series_of("", item, "", part.database_id, part.visible_from) for item in part.measurements]
    compiler = ExpressionCompiler(lambda path: [(series[position], path) for position in part.paths[path]])
    computations = [compiler.values(expression_from_json(node))[0].compute for node in part.computed]
    return lambda times, columns: compute_all(computations, InputFrame(times, dict(zip(series, columns, strict=True))))
