"""Pages of rows of many devices: the response to `ReadPages`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate

import numpy as np

from iotdb_cluster.common.columns import Array, Int64Array, RowBatch, concat_rows
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.sparse_columns import SparseColumn, join_columns, take_rows_of
from iotdb_cluster.query.requests import DevicePart, ReadPages
from iotdb_cluster.storage import DeviceRows
from iotdb_cluster.storage.statistics.states import run_starts


@dataclass(slots=True)
class ScanPage:
    """The result of a scan for one `DevicePart`: all rows of its first `done` devices. `rows` is None if empty."""

    done: int
    rows: DeviceRows | None = None
    keeps_sparse: bool = False  # whether its encoding may have sparse columns


def batch_of(rows: DeviceRows) -> RowBatch:
    return RowBatch(rows.times, rows.columns)


def device_of_rows(rows: DeviceRows) -> Array:
    """Return the device of each row."""
    return np.repeat(rows.devices, np.diff(rows.starts))


def first_devices(rows: DeviceRows, stop: int) -> DeviceRows | None:
    """Return the rows of the devices before position `stop`."""
    count = int(np.searchsorted(rows.devices, stop))
    if count in (0, len(rows.devices)):
        return rows if count else None
    batch = batch_of(rows)[: int(rows.starts[count])]
    return DeviceRows(rows.devices[:count], rows.starts[: count + 1], batch.times, batch.columns)


def device_time_order(devices: Array, times: Int64Array) -> Int64Array:
    """Return the order of some rows by device and time. With a single key, the sort only merges their sorted runs."""
    first = int(times.min())
    span = int(times.max()) - first + 1
    if span * (int(devices.max()) + 1) > INT64_MAX:
        return np.lexsort((times, devices))
    return np.argsort(devices.astype(np.int64) * span + (times - first), kind="stable")


def _concat_sparse(slices: Sequence[DeviceRows]) -> RowBatch:
    *firsts, count = accumulate(map(len, slices), initial=0)
    by_column = zip(*(rows.columns for rows in slices), strict=True)
    columns = [join_columns(count, list(zip(firsts, parts, strict=True))) for parts in by_column]
    return RowBatch(np.concatenate([rows.times for rows in slices]), columns)


def concat_device_rows(slices: Sequence[DeviceRows], *, ordered: bool) -> DeviceRows | None:
    """Concatenate slices that share no (device, time), sorting by device and time unless they are already `ordered`."""
    if len(slices) < 2:
        return slices[0] if slices else None
    devices = np.concatenate([device_of_rows(rows) for rows in slices])
    is_sparse = any(SparseColumn in map(type, rows.columns) for rows in slices)
    batch = _concat_sparse(slices) if is_sparse else concat_rows([batch_of(rows) for rows in slices])
    if not ordered:
        order = device_time_order(devices, batch.times)
        devices = devices[order]
        columns = [column for column in take_rows_of(batch.columns, order) if column is not None]
        batch = RowBatch(batch.times[order], columns)
    begin = run_starts(devices)
    return DeviceRows(devices[begin], np.append(begin, len(devices)), batch.times, batch.columns)


def parts_by_database(parts: Sequence[DevicePart]) -> dict[int, list[int]]:
    """Return the indexes of the parts by the id of their database."""
    indexes: dict[int, list[int]] = {}
    for index, part in enumerate(parts):
        indexes.setdefault(part.database_id, []).append(index)
    return indexes


def merge_scans(request: ReadPages, responses: Sequence[tuple[Sequence[int], Sequence[ScanPage]]]) -> list[ScanPage]:
    """Merge the scan responses of several data groups, each given as (indexes of parts, their pages).

    A merged page ends before the first device that some group has not returned yet.
    """
    by_part: list[list[ScanPage]] = [[] for _ in request.parts]
    for indexes, pages in responses:
        for index, page in zip(indexes, pages, strict=True):
            by_part[index].append(page)
    merged = []
    for part, pages in zip(request.parts, by_part, strict=True):
        done = min((page.done for page in pages), default=len(part.devices))
        truncated = [first_devices(page.rows, done) for page in pages if page.rows is not None]
        merged.append(
            ScanPage(done, concat_device_rows([rows for rows in truncated if rows is not None], ordered=False))
        )
    return merged
