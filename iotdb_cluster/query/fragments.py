"""The parts of a query that run where the points are: on the units of one storage group in one data group.

Everything here is plain computation over `ReadInterface`s and may run on a worker thread. Values of FLOAT and DOUBLE
are rounded as their series says; points that the TTL hides are left out.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise

import numpy as np

from iotdb_cluster.common.columns import Column, DataType, Int64Array, RowBatch
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, KIB, SCAN_BATCH_BYTES
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.query import partials
from iotdb_cluster.query.budget import Reservation, batch_bytes, scaled
from iotdb_cluster.query.device_rows import device_batches
from iotdb_cluster.query.device_states import Collector, dense, window_states
from iotdb_cluster.query.operators.joining import Source, concat_rows, next_rows, row_sizes
from iotdb_cluster.query.partials import Partials
from iotdb_cluster.query.requests import Needs, SeriesInfo
from iotdb_cluster.runtime.cancellation import interruptible, is_inline
from iotdb_cluster.storage import ReadInterface, Statistics, round_values, statistics_of

DEVICE_ROWS_MIN = 256  # rows of one device that are read ahead at least, where a batch has so many
REFILL_BYTES_MAX = 4 * KIB  # a device with more rows left is not read ahead

WINDOWS_TOGETHER = 1 << 16  # of several series that are computed together
STATISTICS_BYTES = 200  # working memory of storage for one window of one series
TEXT_WINDOWS_FIRST = 8  # windows of a TEXT series that are computed before the length of its strings is known


@dataclass(frozen=True, slots=True)
class Unit:
    """A unit's points; they lie within [low, high], which spares asking it for others."""

    reader: ReadInterface
    low: int = INT64_MIN
    high: int = INT64_MAX

    @classmethod
    def of_shard(cls, reader: ReadInterface, key: int, interval: int) -> Unit:
        """Return the unit with the bounds of a shard's time partition."""
        low = key_partition(key) * interval
        return cls(reader, low, low + interval - 1)


def _rounded(series: SeriesInfo, column: Column) -> Column:
    if series.decimals is None or series.type not in (DataType.FLOAT, DataType.DOUBLE):
        return column
    return Column(column.type, round_values(np.asarray(column.values), series.decimals), column.valid)


# --- rows -------------------------------------------------------------------------------------------------------------
def scan(
    units: Sequence[Unit], series: Sequence[SeriesInfo], low: int, high: int, ascending: bool, batch_rows: int
) -> Iterator[RowBatch]:
    """The rows of distinct series with low <= time <= high, joined by time: one column for each series.

    `units` have disjoint times and come in ascending order. Batches are not empty and have at most `batch_rows` rows.
    SystemFault where a unit is damaged.
    """
    for unit in units if ascending else reversed(units):
        begin, end = max(low, unit.low), min(high, unit.high)
        if begin <= end:
            yield from _scan_unit(unit.reader, series, begin, end, ascending, batch_rows)


def _scan_unit(
    reader: ReadInterface, series: Sequence[SeriesInfo], low: int, high: int, ascending: bool, batch_rows: int
) -> Iterator[RowBatch]:
    types = [one.type for one in series]
    devices: dict[tuple[str, int], list[int]] = {}
    for at, one in enumerate(series):
        devices.setdefault((one.device, one.visible_from), []).append(at)
    sources, readers = [], []
    # Devices often share their times: a row of the result then takes one row of each.
    rows_each = max(min(batch_rows, DEVICE_ROWS_MIN), batch_rows // (len(devices) or 1))
    for (device, visible), where in devices.items():
        if max(low, visible) <= high:
            wanted = [(series[at].measurement, series[at].type) for at in where]
            sources.append(Source(tuple(where)))
            read = partial(_read, reader, device, wanted, ascending, rows_each)
            if len(devices) == 1 and is_inline():  # a query on the event loop holds its one page only briefly
                readers.append(read(max(low, visible), high))
            else:
                readers.append(device_batches(read, max(low, visible), high, ascending, rows_each, len(devices)))
    with Reservation("the rows of a scan") as reservation:
        while True:
            for source, batches in zip(sources, readers, strict=True):
                _refill(source, batches, rows_each)
            rows = next_rows(sources, types, ascending)
            if rows is None:
                return
            if len(sources) > 1:  # otherwise they are a view of the device's page
                reservation.resize(batch_bytes(rows))
            columns = [_rounded(one, column) for one, column in zip(series, rows.columns, strict=True)]
            yield from cut(RowBatch(rows.times, columns), batch_rows)


def _read(
    reader: ReadInterface,
    device: str,
    wanted: Sequence[tuple[str, DataType]],
    ascending: bool,
    rows: int,
    low: int,
    high: int,
) -> Iterator[RowBatch]:
    return reader.read_device(device, wanted, low, high, ascending, rows)


def _refill(source: Source, batches: Iterator[RowBatch], batch_rows: int) -> None:
    """Read the next batch, also if a few rows are left: they would end the next join almost at once."""
    left = source.rows
    if source.done or (left is not None and (len(left) > batch_rows // 8 or left.nbytes > REFILL_BYTES_MAX)):
        return
    rows = next(batches, None)
    source.done = rows is None
    if rows is not None:
        source.rows = rows if left is None else concat_rows([left, rows])


def cut(rows: RowBatch, batch_rows: int) -> Iterator[RowBatch]:
    """In pieces of at most so many rows, and of about `SCAN_BATCH_BYTES` where there are more than one."""
    batch_size = scaled(SCAN_BATCH_BYTES)
    if rows.nbytes > batch_size:
        batches = np.cumsum(row_sizes(rows)) // batch_size
        cuts = [0, *(np.flatnonzero(np.diff(batches)) + 1).tolist(), len(rows)]
    else:
        cuts = [0, len(rows)]
    for low, high in pairwise(cuts):
        for at in range(low, high, batch_rows):
            stop = min(high, at + batch_rows)
            yield rows if stop - at == len(rows) else rows[at:stop]


# --- aggregations -----------------------------------------------------------------------------------------------------
def aggregate(
    units: Sequence[Unit], series: Sequence[SeriesInfo], needs: Sequence[Needs], starts: Int64Array, ends: Int64Array
) -> list[Partials]:
    """The partial state of each series over w windows (ascending, disjoint, inclusive), merged over the units."""
    out = [partials.empty(one.type, need, 0) for one, need in zip(series, needs, strict=True)]
    alike: dict[tuple[DataType, Needs, int | None, int], list[int]] = {}
    for at, (one, need) in enumerate(zip(series, needs, strict=True)):
        alike.setdefault((one.type, need, one.decimals, one.visible_from), []).append(at)
    together = max(1, scaled(WINDOWS_TOGETHER) // (len(starts) or 1))
    window_bytes = sum(map(partials.state_bytes, needs)) + STATISTICS_BYTES * min(together, len(series))
    with Reservation("aggregation states", len(starts) * window_bytes) as reservation:
        for (kind, need, _, visible), places in alike.items():
            met = _units_met(units, np.maximum(starts, visible), ends)
            readers = [unit.reader for unit in met]
            for begin in range(0, len(places), together):
                some = places[begin : begin + together]
                if need & Needs.SUM and kind is DataType.BOOLEAN:
                    states = [_of_truth_values(met, series[at], need, starts, ends) for at in some]
                elif need & Needs.ENDS and kind is DataType.TEXT and len(starts):
                    states = [_of_texts(readers, series[at], need, starts, ends, reservation) for at in some]
                else:
                    states = _states(readers, [series[at] for at in some], need, starts, ends)
                for at, state in zip(some, states, strict=True):
                    out[at] = state
    return out


def _of_texts(
    readers: Sequence[ReadInterface],
    series: SeriesInfo,
    need: Needs,
    starts: Int64Array,
    ends: Int64Array,
    reservation: Reservation,
) -> Partials:
    """Compute first and last strings in steps of about `SCAN_BATCH_BYTES`, each charged before the next begins."""
    parts, first, count = [], 0, TEXT_WINDOWS_FIRST
    while first < len(starts):
        parts += _states(readers, [series], need, starts[first : first + count], ends[first : first + count])
        size = partials.text_bytes(parts[-1])
        reservation.add(2 * size)
        first, count = first + count, max(1, min(4 * count, count * SCAN_BATCH_BYTES // max(size, 1)))
    return partials.concat(parts)


def _units_met(units: Sequence[Unit], starts: Int64Array, ends: Int64Array) -> list[Unit]:
    """Those in whose times a window lies, or a part of one."""
    if len(starts) == 1:
        low, high = int(starts[0]), int(ends[0])
        return [unit for unit in units if unit.low <= high and unit.high >= low]
    first = ends.searchsorted(np.array([unit.low for unit in units], np.int64), "left")
    last = starts.searchsorted(np.array([unit.high for unit in units], np.int64), "right")
    return [units[at] for at in np.flatnonzero(first < last).tolist()]


def _of_truth_values(
    units: Sequence[Unit], one: SeriesInfo, need: Needs, starts: Int64Array, ends: Int64Array
) -> Partials:
    """Storage keeps no sums of truth values."""
    collector, kind = Collector(), (one.type, need)
    visible = np.maximum(starts, one.visible_from)
    for unit in interruptible(units):
        low, high = max(int(visible[0]), unit.low), min(int(ends[-1]), unit.high)
        for times, values in unit.reader.read(one.device, one.measurement, one.type, low, high):
            collector.add(kind, window_states(times, Column(one.type, values), visible, ends, need))
    return dense(collector.result().get(kind), kind, 0, len(starts))


def _states(
    readers: Sequence[ReadInterface], series: Sequence[SeriesInfo], need: Needs, starts: Int64Array, ends: Int64Array
) -> list[Partials]:
    """Of series that differ in their names alone."""
    found = statistics_of(
        readers,
        [(one.device, one.measurement, one.type) for one in series],
        np.maximum(starts, series[0].visible_from),  # what the TTL hides is an empty window, or the rest of one
        ends,
        series[0].decimals,
        values=need != Needs.COUNT,
        sums=bool(need & Needs.SUM),
    )
    whole = _from_statistics(series[0].type, need, found)
    if len(series) == 1:
        return [whole]
    return [partials.take(whole, slice(at, at + len(starts))) for at in range(0, len(whole), len(starts))]


def _from_statistics(kind: DataType, need: Needs, found: Statistics) -> Partials:
    there = found.count > 0
    out = Partials(
        kind,
        found.count,
        np.where(there, found.first_times, INT64_MAX),
        np.where(there, found.last_times, INT64_MIN),
    )
    if need & Needs.SUM and found.sum_hi is not None and found.sum_lo is not None:
        out.sum_hi, out.sum_lo = np.where(there, found.sum_hi, 0.0), np.where(there, found.sum_lo, 0.0)
    if need & Needs.EXTREMES:
        out.low, out.high = found.min_values, found.max_values
    if need & Needs.ENDS:
        out.first, out.last = found.first_values, found.last_values
    return out
