"""Reads one device's rows from a shard with bounded memory, for a scan that may cover a thousand devices.

An open storage reader keeps a decoded page, often 100 times larger than the batch that the scan needs next. Pages are
kept while the budget has memory to spare. Otherwise a few rows are copied, and the page is decoded again later.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from functools import partial
from itertools import chain

import numpy as np

from iotdb_cluster.common.columns import Array, RowBatch, TextColumn, concat_rows
from iotdb_cluster.common.limits import COMPACTED_PAGE_ROWS, MIB
from iotdb_cluster.query.budget import Reservation, batch_bytes, scale_to_budget
from iotdb_cluster.query.operators.joining import row_sizes

COPIED_BYTES = 32 * MIB  # total size of the rows that a scan copies out of pages that it cannot keep
PAGE_BYTES_MAX = 32 * MIB  # storage ends a page at this size
DECODINGS_MAX = 8  # how often one page is decoded at most, if the copies fit


def device_batches(
    read: Callable[[int, int], Iterator[RowBatch]],
    low: int,
    high: int,
    ascending: bool,
    batch_rows: int,
    device_count: int,
) -> Iterator[RowBatch]:
    """Yield the batches of `read(low, high)`, reopening the reader whenever its page does not fit the budget.

    `read` returns batches of at most `batch_rows` rows. `device_count` is the number of devices that share the budget.
    """
    with Reservation("the pages of a scan") as reservation:
        while low <= high:
            copied = yield from _yield_while_pages_fit(
                read(low, high), reservation, device_count, partial(_page_bytes, ascending, batch_rows)
            )
            if copied is None:
                return
            reservation.resize(batch_bytes(copied))
            for first in range(0, len(copied), batch_rows):
                yield copied[first : first + batch_rows]
            last = int(copied.times[-1])
            low, high = (last + 1, high) if ascending else (low, last - 1)


def _yield_while_pages_fit(
    batches: Iterator[RowBatch], reservation: Reservation, device_count: int, estimate: Callable[[RowBatch], int]
) -> Generator[RowBatch, None, RowBatch | None]:
    """Yield row batches as long as the decoded page behind each fits in the query's spare memory.

    If a page does not fit, return a copy of the next rows. Return None if all batches were yielded.
    """
    for rows in batches:
        page_bytes = estimate(rows)
        if not reservation.resize_if_spare(page_bytes):
            size = min(max(page_bytes // DECODINGS_MAX, rows.nbytes), scale_to_budget(COPIED_BYTES) // device_count)
            return _copy_first_rows(chain([rows], batches), size)
        yield rows
    return None


def _copy_first_rows(batches: Iterator[RowBatch], size: int) -> RowBatch:
    """Return a copy of the first rows with about `size` bytes, at least one row."""
    parts, missing = [], size
    for rows in batches:
        if rows.nbytes >= missing:
            parts.append(rows[: 1 + int(np.searchsorted(np.cumsum(row_sizes(rows)), missing))])
            break
        parts.append(rows)
        missing -= rows.nbytes
    rows = concat_rows(parts)
    return rows[np.arange(len(rows))]


def _page_bytes(ascending: bool, batch_rows: int, rows: RowBatch) -> int:
    """Estimate the size of the page that the batch came from."""
    values = rows.columns[0].values
    cells = values.offsets if isinstance(values, TextColumn) else values
    page_rows = min(max(_base_length(rows.times), _base_length(cells)), COMPACTED_PAGE_ROWS)
    if not ascending and 2 * len(rows) >= batch_rows:  # a reversed batch is a copy, which does not show its page
        page_rows = COMPACTED_PAGE_ROWS
    size, count = rows.nbytes, len(rows)
    return size + min(size * max(0, page_rows - count) // count, PAGE_BYTES_MAX)


def _base_length(array: Array) -> int:
    base = array.base
    return base.nbytes // array.itemsize if isinstance(base, np.ndarray) else len(array)
