"""Returns partial aggregates as the result when each window has only one, so that DuckDB has nothing to merge."""

from __future__ import annotations

from collections.abc import Iterator

import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.tables.arrays import integer_array, to_int64
from iotdb_cluster.tables.select.execute.inputs import OpenInput, Read
from iotdb_cluster.tables.select.plan.scans import WindowRead

MAGNITUDE_MAX = 1 << 61  # with larger times or widths a window's start may overflow, which DuckDB reports


def window_rows(read: WindowRead, opened: OpenInput, fetch: Read | None) -> Iterator[pa.RecordBatch] | None:
    """Build a windowed aggregation's result directly from its scan, or return None if DuckDB must compute it."""
    if read.is_unmerged and max(-opened.plan.low, opened.plan.high, read.bins.width) <= MAGNITUDE_MAX:
        return (_result_batch(read, batch) for batch in opened.as_input(fetch).batches())
    if not opened.is_complete or len(opened.ahead) != 1:
        return None
    times = to_int64(opened.ahead[0].column(read.time))
    if (times[1:] <= times[:-1]).any() or max(-times.item(0), times.item(-1), read.bins.width) > MAGNITUDE_MAX:
        return None
    return iter((_result_batch(read, opened.ahead[0]),))


def _result_batch(read: WindowRead, batch: pa.RecordBatch) -> pa.RecordBatch:
    times, bins = to_int64(batch.column(read.time)), read.bins
    origin = bins.origin % bins.width if bins.width else 0
    labels = (times - origin) // bins.width * bins.width + origin if bins.width else times
    starts = integer_array(labels // read.time_divisor)
    columns = [starts if name == read.time else batch.column(name) for name, _ in read.columns]
    for index, (_, divisor) in enumerate(read.columns):
        if divisor is not None:
            columns[index] = pc.divide(columns[index], batch.column(divisor))
    return pa.RecordBatch.from_arrays(columns, names=[name for name, _ in read.columns])
