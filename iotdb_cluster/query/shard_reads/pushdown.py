"""Executes scan, aggregate and latest requests over the shards of a data group."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from msgspec import structs

from iotdb_cluster.common.columns import RowBatch, concat_rows
from iotdb_cluster.common.limits import SCAN_BATCH_ROWS, SCAN_RESPONSE_BYTES_MAX
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.query.aggregation.device_states import rows_where
from iotdb_cluster.query.budget import Reservation, scale_to_budget
from iotdb_cluster.query.devices.pages import ScanPage, batch_of, concat_device_rows, first_devices
from iotdb_cluster.query.operators.joining import row_sizes
from iotdb_cluster.query.requests import (
    Aggregate,
    DevicePart,
    Latest,
    OpenScan,
    ReadPages,
)
from iotdb_cluster.query.shard_reads.aggregation import aggregate
from iotdb_cluster.query.shard_reads.cursors import ReadableShard, open_cursor, readers_within
from iotdb_cluster.query.shard_reads.latest import read_latest
from iotdb_cluster.query.shard_reads.rows import part_rows, slice_cells_max
from iotdb_cluster.query.shard_reads.whole_database import aggregate_database
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage import (
    DeviceRows,
    ScanCounters,
    has_long_history,
    has_many_cells,
)

NARROW_COLUMNS_MAX = tunable(32, tests=(1,))  # with more, a device with a few thousand rows is already long


def execute(
    shards: Sequence[ReadableShard], request: ReadPages | Aggregate | Latest, counters: ScanCounters | None = None
) -> Any:
    """Execute a point request that needs neither a cursor nor an engine on these shards, and return its response."""
    if isinstance(request, ReadPages):
        return scan_pages(shards, request, counters)
    if any(part.is_whole_database for part in request.parts):
        return aggregate_database(shards, request, counters)
    if not isinstance(request, Latest):
        return aggregate(shards, request, counters)
    if counters is not None:
        counters.rows_read += sum(len(part.devices) for part in request.parts)
    return read_latest(shards, request)


def scan_pages(
    shards: Sequence[ReadableShard], request: ReadPages, counters: ScanCounters | None = None
) -> list[ScanPage]:
    """Scan the shards and return a page for each part. The pages hold whole devices, within `bytes_max` in total."""
    pages, available = [], min(request.bytes_max, scale_to_budget(SCAN_RESPONSE_BYTES_MAX))
    with Reservation("the rows of a scan") as reservation:
        for part in request.parts:
            pages.append(_read_page(shards, part, request, available, counters))
            if (rows := pages[-1].rows) is not None:
                available -= batch_of(rows).nbytes
                reservation.add(2 * batch_of(rows).nbytes)  # and its copy in the response
    return pages


def _read_page(
    shards: Sequence[ReadableShard], part: DevicePart, request: ReadPages, available: int, counters: ScanCounters | None
) -> ScanPage:
    """Read the rows of as many leading devices of a part as fit in `available` bytes."""
    if available <= 0:
        return ScanPage(0)
    done = len(part.devices)
    long: list[int] = []
    is_filtered = part.where is not None or len(request.intervals) > 1
    if request.rows_per_device and done == 1 and not is_filtered:
        long = [0]
    elif request.rows_per_device:  # a few rows of a long history are found faster by a scan of that device
        readers = readers_within(shards, *request.span)
        is_long = has_long_history(readers, part.devices)
        if len(part.measurements) > NARROW_COLUMNS_MAX and not is_filtered:
            is_long |= has_many_cells(readers, part.devices, len(part.measurements), 2 * abs(request.rows_per_device))
        long = np.flatnonzero(is_long).tolist()
        if long and is_filtered:  # the coordinator streams and filters it
            done = long[0]
            long = []
            part = structs.replace(part, devices=part.devices[:done])
    slices: list[DeviceRows] = []
    for rows in _page_slices(shards, part, request, long, available, counters):
        size = batch_of(rows).nbytes
        if size > available:
            if request.keeps_sparse:
                row = len(rows) * available // size
            else:
                row = min(int(np.searchsorted(np.cumsum(row_sizes(batch_of(rows))), available)), len(rows) - 1)
            done = int(rows.devices[np.searchsorted(rows.starts, row, "right") - 1])
            slices = [head for rows in (*slices, rows) if (head := first_devices(rows, done)) is not None]
            break
        slices.append(rows)
        available -= size
    return ScanPage(done, concat_device_rows(slices, ordered=True), request.keeps_sparse)


def _page_slices(
    shards: Sequence[ReadableShard],
    part: DevicePart,
    request: ReadPages,
    long: Sequence[int],
    available: int,
    counters: ScanCounters | None,
) -> Iterator[DeviceRows]:
    """Yield the requested rows of a part by device and time. The devices at the positions `long` are read singly."""
    cells = slice_cells_max()
    cells = cells if part.where is not None else min(cells, available // 8 + 1)
    first = 0
    for stop in interruptible((*long, len(part.devices))):
        if first < stop:
            run = structs.replace(part, devices=part.devices[first:stop])
            for passed in part_rows(
                shards,
                run,
                request.intervals,
                ordered=True,
                keeps_sparse=request.keeps_sparse,
                slice_cells=cells,
                counters=counters,
            ):
                rows = DeviceRows(passed.devices + first, passed.starts, passed.times, passed.columns[: part.returned])
                yield _limit_per_device(rows, request.rows_per_device) if request.rows_per_device else rows
        if (
            stop < len(part.devices)
            and (end_rows := _end_rows(shards, part, stop, request, available, counters or ScanCounters())) is not None
        ):
            if counters is not None:
                counters.rows_read += len(end_rows)
            yield end_rows
        first = stop + 1


def _end_rows(
    shards: Sequence[ReadableShard],
    part: DevicePart,
    position: int,
    request: ReadPages,
    available: int,
    counters: ScanCounters,
) -> DeviceRows | None:
    """Read the first or last rows of one device from that end. Stop early once they exceed `available` bytes."""
    missing, ascending = abs(request.rows_per_device), request.rows_per_device > 0
    device = structs.replace(part, devices=[part.devices[position]])
    scan = OpenScan((device,), request.intervals, batch_rows=min(missing, SCAN_BATCH_ROWS), ascending=ascending)
    batches = []
    for batch in interruptible(open_cursor(shards, scan, counters)):
        returned = RowBatch(batch.times, batch.columns[: part.returned])
        batches.append(returned if len(returned) <= missing else returned[:missing])
        missing -= len(batches[-1])
        if not missing or (
            sum([each.nbytes for each in batches]) > available and _copy(batches, ascending).nbytes > available
        ):
            break
    if not batches:
        return None
    rows = _copy(batches, ascending)
    return DeviceRows(np.array([position], np.int32), np.array([0, len(rows)]), rows.times, list(rows.columns))


def _copy(batches: Sequence[RowBatch], ascending: bool) -> RowBatch:
    """Return the rows in ascending order, as a copy that does not keep their pages in memory."""
    rows = concat_rows(batches)
    return rows[np.arange(len(rows))[:: 1 if ascending else -1]]


def _limit_per_device(rows: DeviceRows, count: int) -> DeviceRows:
    """Keep the first `count` rows of each device, or its last ones if that is negative."""
    lengths, index = np.diff(rows.starts), np.arange(len(rows))
    if count > 0:
        return rows_where(rows, index - np.repeat(rows.starts[:-1], lengths) < count)
    return rows_where(rows, index - np.repeat(rows.starts[1:], lengths) >= count)
