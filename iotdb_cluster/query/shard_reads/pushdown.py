"""Executes scan, aggregate and latest requests over the shards of a data group."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from msgspec import structs

from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.limits import SCAN_BATCH_BYTES
from iotdb_cluster.query.aggregation.device_states import rows_where
from iotdb_cluster.query.budget import Reservation, scale_to_budget
from iotdb_cluster.query.devices.pages import ScanPage, batch_of, concat_device_rows, first_devices
from iotdb_cluster.query.operators.joining import row_sizes
from iotdb_cluster.query.requests import (
    DevicePart,
    Latest,
    PointRequest,
    Scan,
)
from iotdb_cluster.query.shard_reads import cursors
from iotdb_cluster.query.shard_reads.aggregation import aggregate
from iotdb_cluster.query.shard_reads.cursors import ReadableShard, readers_within
from iotdb_cluster.query.shard_reads.latest import read_latest
from iotdb_cluster.query.shard_reads.rows import part_rows
from iotdb_cluster.storage import (
    DeviceRows,
    ScanCounters,
    has_long_history,
)
from iotdb_cluster.storage.read.device_scan import SLICE_CELLS


def execute(shards: Sequence[ReadableShard], request: PointRequest, counters: ScanCounters | None = None) -> Any:
    """Execute a point request that needs no cursor on these shards, and return its response."""
    if isinstance(request, Scan):
        return scan_pages(shards, request, counters)
    return read_latest(shards, request) if isinstance(request, Latest) else aggregate(shards, request, counters)


def open_cursor(shards: Sequence[ReadableShard], request: Scan) -> Iterator[RowBatch]:
    """Return an iterator over the batches of a cursor scan, that is, a `Scan` with `batch_rows`."""
    return cursors.scan(shards, request)


def scan_pages(shards: Sequence[ReadableShard], request: Scan, counters: ScanCounters | None = None) -> list[ScanPage]:
    """Scan the shards and return a page for each part. The pages hold whole devices, within `bytes_max` in total."""
    pages, available = [], min(request.bytes_max, scale_to_budget(SCAN_BATCH_BYTES))
    with Reservation("the rows of a scan") as reservation:
        for part in request.parts:
            pages.append(_read_page(shards, part, request, available, counters))
            if (rows := pages[-1].rows) is not None:
                available -= batch_of(rows).nbytes
                reservation.add(2 * batch_of(rows).nbytes)  # and its copy in the response
    return pages


def _read_page(
    shards: Sequence[ReadableShard], part: DevicePart, request: Scan, available: int, counters: ScanCounters | None
) -> ScanPage:
    """Read the rows of as many leading devices of a part as fit in `available` bytes."""
    devices = part.devices
    if request.rows_per_device:  # a few rows of a long history are found faster by a scan of that device
        long = has_long_history(readers_within(shards, *request.span), devices)
        devices = devices[: int(np.argmax(long))] if long.any() else devices
    if available <= 0 or not devices:
        return ScanPage(0)
    cells = (
        scale_to_budget(SLICE_CELLS)
        if part.where is not None
        else min(scale_to_budget(SLICE_CELLS), available // 8 + 1)
    )
    slices: list[DeviceRows] = []
    done, part = len(devices), structs.replace(part, devices=devices)
    for passed in part_rows(shards, part, request.intervals, ordered=True, slice_cells=cells, counters=counters):
        rows = DeviceRows(passed.devices, passed.starts, passed.times, passed.columns[: part.returned])
        rows = _limit_per_device(rows, request.rows_per_device) if request.rows_per_device else rows
        size = batch_of(rows).nbytes
        if size > available:
            row = min(int(np.searchsorted(np.cumsum(row_sizes(batch_of(rows))), available)), len(rows) - 1)
            done = int(rows.devices[np.searchsorted(rows.starts, row, "right") - 1])
            slices = [head for rows in (*slices, rows) if (head := first_devices(rows, done)) is not None]
            break
        slices.append(rows)
        available -= size
    return ScanPage(done, concat_device_rows(slices, ordered=True))


def _limit_per_device(rows: DeviceRows, count: int) -> DeviceRows:
    """Keep the first `count` rows of each device, or its last ones if that is negative."""
    lengths, index = np.diff(rows.starts), np.arange(len(rows))
    if count > 0:
        return rows_where(rows, index - np.repeat(rows.starts[:-1], lengths) < count)
    return rows_where(rows, index - np.repeat(rows.starts[1:], lengths) >= count)
