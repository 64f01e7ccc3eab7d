"""Executes scan, aggregate and latest requests over the shards of a data group."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

import numpy as np
from msgspec import structs

from iotdb_cluster.common.columns import RowBatch, concat_rows
from iotdb_cluster.common.limits import SCAN_BATCH_ROWS, SCAN_RESPONSE_BYTES_MAX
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
from iotdb_cluster.query.shard_reads.cursors import ReadableShard, open_cursor
from iotdb_cluster.query.shard_reads.latest import read_latest
from iotdb_cluster.query.shard_reads.rows import part_read, part_rows
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage import (
    DeviceRows,
    ScanCounters,
    end_rows,
    has_long_history,
    scan_devices,
)


def execute(
    shards: Sequence[ReadableShard], request: ReadPages | Aggregate | Latest, counters: ScanCounters | None = None
) -> Any:
    """Execute a point request that needs neither a cursor nor an engine on these shards, and return its response."""
    counters = counters or ScanCounters()
    if isinstance(request, ReadPages):
        return scan_pages(shards, request, counters)
    if isinstance(request, Latest) and any(part.is_whole_database for part in request.parts):
        request = Aggregate(request.parts, True, np.array([request.low]), np.array([request.high]))
    if not isinstance(request, Latest):
        return aggregate(shards, request, counters)
    counters.rows_read += sum(len(part.devices) for part in request.parts)
    return read_latest(shards, request, counters)


def scan_pages(shards: Sequence[ReadableShard], request: ReadPages, counters: ScanCounters) -> list[ScanPage]:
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
    shards: Sequence[ReadableShard], part: DevicePart, request: ReadPages, available: int, counters: ScanCounters
) -> ScanPage:
    """Read the rows of as many leading devices of a part as fit in `available` bytes."""
    if available <= 0:
        return ScanPage(0)
    if request.rows_per_device and _is_filtered(part, request):
        # The coordinator streams and filters a long history, because it can stop as soon as it has enough rows.
        is_long = has_long_history(part_read(shards, part, request.span, counters))
        if is_long.any():
            part = structs.replace(part, devices=part.devices[: int(is_long.argmax())])
    if not (done := len(part.devices)):
        return ScanPage(0)
    slices: list[DeviceRows] = []
    for rows in _page_slices(shards, part, request, available, counters):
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


def _is_filtered(part: DevicePart, request: ReadPages) -> bool:
    return part.where is not None or len(request.intervals) > 1


def _page_slices(
    shards: Sequence[ReadableShard], part: DevicePart, request: ReadPages, available: int, counters: ScanCounters
) -> Iterator[DeviceRows]:
    """Yield the requested rows of a part by device and time. Rows beyond `available` bytes may be left out."""
    count = request.rows_per_device
    reads_ends = count != 0 and not _is_filtered(part, request)
    if reads_ends and len(part.devices) == 1:
        if (rows := _end_of_device(shards, part, request, available, counters)) is not None:
            counters.rows_read += len(rows)
            yield rows
        return
    too_many = available // 8 + 1  # even the times of this many rows do not fit
    read = part_read(shards, part, request.span, counters)
    read.keeps_sparse = request.keeps_sparse
    if part.where is None:
        read.slice_cells = min(read.slice_cells, too_many)
    ends = partial(end_rows, count=min(abs(count), too_many), newest=count < 0)
    for passed in part_rows(read, part, ends if reads_ends else scan_devices, request.intervals):
        rows = DeviceRows(passed.devices, passed.starts, passed.times, passed.columns[: part.returned])
        yield _limit_per_device(rows, count) if count and not reads_ends else rows


def _end_of_device(
    shards: Sequence[ReadableShard], part: DevicePart, request: ReadPages, available: int, counters: ScanCounters
) -> DeviceRows | None:
    """Read the first or last rows of one device from that end. Stop early once they exceed `available` bytes."""
    missing, ascending = abs(request.rows_per_device), request.rows_per_device > 0
    scan = OpenScan((part,), request.intervals, batch_rows=min(missing, SCAN_BATCH_ROWS), ascending=ascending)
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
    return DeviceRows(np.zeros(1, np.int32), np.array([0, len(rows)]), rows.times, list(rows.columns))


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
