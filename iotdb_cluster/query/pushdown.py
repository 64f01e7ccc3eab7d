"""Requests for many devices, executed at a data group in one pass over its units for each measurement set."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import Column, DataType, Int64Array, RowBatch
from iotdb_cluster.common.limits import INT64_MAX, SCAN_BATCH_BYTES
from iotdb_cluster.query import fragments, partials
from iotdb_cluster.query.budget import Reservation, batch_bytes, scaled
from iotdb_cluster.query.device_pages import Page, batch_of, first_devices, joined
from iotdb_cluster.query.device_sets import names_at, series_of
from iotdb_cluster.query.device_states import (
    Collector,
    States,
    StatesByKind,
    rows_where,
    run_starts,
    segments_of,
    state_kind,
    states_of,
)
from iotdb_cluster.query.expressions.values import Frame
from iotdb_cluster.query.fragments import WINDOWS_TOGETHER, Unit
from iotdb_cluster.query.intervals import times_within
from iotdb_cluster.query.operators.joining import row_sizes
from iotdb_cluster.query.part_expressions import computed_columns
from iotdb_cluster.query.partials import Partials
from iotdb_cluster.query.planner.conditions import condition_of, expression_from_json
from iotdb_cluster.query.requests import (
    Aggregate,
    DevicePart,
    Latest,
    Needs,
    Output,
    PointRequest,
    Scan,
    SeriesInfo,
)
from iotdb_cluster.query.series_reads import series_of_parts, unrounded
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.sql.intervals import Intervals, intersect
from iotdb_cluster.storage import DeviceRows, PointCounts, has_long_history, latest_points, round_values, scan_devices
from iotdb_cluster.storage.device_scan import SLICE_CELLS

SLICE_COPIES = 3  # a slice, and the arrays that are computed from it
TEXT_DEVICES_FIRST = 8  # whose latest strings are read before their length is known
COUNTED_DEVICES_MIN = 32  # fewer devices are scanned, which does not read the bitmaps of whole table groups


def _readers(units: Sequence[Unit], low: int, high: int) -> list[Any]:
    return [unit.reader for unit in units if max(low, unit.low) <= min(high, unit.high)]


def _series(part: DevicePart, device: str, position: int) -> SeriesInfo:
    return series_of(device, part.measurements[position], "", part.database_id, part.visible_from)


def _slices(
    units: Sequence[Unit],
    part: DevicePart,
    devices: Sequence[str],
    intervals: Intervals,
    slice_cells: int,
    presence_only: Collection[int] = (),
) -> Iterator[DeviceRows]:
    """Yield the rows that are within the intervals and pass the part's condition, rounded as their series declare."""
    test, series = None, []
    if part.where is not None:
        series = [_series(part, "", position) for position in range(len(part.measurements))]
        condition = condition_of(
            expression_from_json(part.where), lambda path: [(series[position], path) for position in part.paths[path]]
        )
        test, intervals = condition.value, intersect([intervals, condition.intervals])
    if not intervals:
        return
    low, high = max(intervals[0][0], part.visible_from), intervals[-1][1]
    if not (readers := _readers(units, low, high)):
        return
    wanted = [(measurement.name, measurement.type) for measurement in part.measurements]
    scan = scan_devices(readers, devices, wanted, low, high, presence_only=presence_only, slice_cells=slice_cells)
    with Reservation("the rows of a scan") as reservation:
        for scanned in interruptible(scan):
            reservation.resize(SLICE_COPIES * batch_bytes(batch_of(scanned)))
            rows = _rounded(scanned, part, presence_only)
            if len(intervals) > 1:
                rows = rows_where(rows, times_within(rows.times, intervals))
            if test is not None and len(rows):
                passed = test.compute(Frame(rows.times, dict(zip(series, rows.columns, strict=True))))
                rows = rows_where(rows, passed.mask() & np.asarray(passed.values))
            if len(rows):
                yield rows


def _rounded(rows: DeviceRows, part: DevicePart, skipped: Collection[int]) -> DeviceRows:
    columns = list(rows.columns)
    for position, measurement in enumerate(part.measurements):
        if measurement.decimals is not None and position not in skipped:
            column = columns[position]
            values = round_values(np.asarray(column.values), measurement.decimals)
            columns[position] = Column(column.type, values, column.valid)
    return DeviceRows(rows.devices, rows.starts, rows.times, columns)


# --- rows -------------------------------------------------------------------------------------------------------------


def scan_pages(units: Sequence[Unit], request: Scan) -> list[Page]:
    """Return a page for each part. Together they hold at most `bytes_max`, and only whole devices."""
    pages, available = [], min(request.bytes_max, scaled(SCAN_BATCH_BYTES))
    with Reservation("the rows of a scan") as reservation:
        for part in request.parts:
            pages.append(_page(units, part, request, available))
            if (rows := pages[-1].rows) is not None:
                available -= batch_of(rows).nbytes
                reservation.add(2 * batch_of(rows).nbytes)  # and its copy in the response
    return pages


def _page(units: Sequence[Unit], part: DevicePart, request: Scan, available: int) -> Page:
    devices = part.devices
    if request.rows_each:  # a few rows of a long history are found faster by a scan of that device
        long = has_long_history(_readers(units, *request.span), devices)
        devices = devices[: int(np.argmax(long))] if long.any() else devices
    if available <= 0 or not devices:
        return Page(0)
    cells = scaled(SLICE_CELLS) if part.where is not None else min(scaled(SLICE_CELLS), available // 8 + 1)
    slices: list[DeviceRows] = []
    done = len(devices)
    for passed in _slices(units, part, devices, request.intervals, cells):
        rows = DeviceRows(passed.devices, passed.starts, passed.times, passed.columns[: part.returned])
        rows = _ends(rows, request.rows_each) if request.rows_each else rows
        size = batch_of(rows).nbytes
        if size > available:
            row = min(int(np.searchsorted(np.cumsum(row_sizes(batch_of(rows))), available)), len(rows) - 1)
            done = int(rows.devices[np.searchsorted(rows.starts, row, "right") - 1])
            slices = [head for rows in (*slices, rows) if (head := first_devices(rows, done)) is not None]
            break
        slices.append(rows)
        available -= size
    return Page(done, joined(slices, ordered=True))


def _ends(rows: DeviceRows, count: int) -> DeviceRows:
    """Keep the first `count` rows of each device, or its last ones if that is negative."""
    lengths, index = np.diff(rows.starts), np.arange(len(rows))
    if count > 0:
        return rows_where(rows, index - np.repeat(rows.starts[:-1], lengths) < count)
    return rows_where(rows, index - np.repeat(rows.starts[1:], lengths) >= count)


# --- aggregations -----------------------------------------------------------------------------------------------------


def aggregate_devices(units: Sequence[Unit], request: Aggregate) -> StatesByKind:
    collector = Collector()
    for part in interruptible(request.parts):
        low, high = request.span
        readers = _readers(units, max(low, part.visible_from), high)
        if not readers:
            continue
        devices, groups = part.devices, _groups(part)
        if part.where is None and not part.computed and (long := has_long_history(readers, devices)).any():
            _add_statistics(collector, units, part, request, names_at(devices, np.flatnonzero(long)), groups[long])
            devices, groups = names_at(devices, np.flatnonzero(~long)), groups[~long]
        spans = [request.span] if devices else []
        if len(devices) >= COUNTED_DEVICES_MIN and _only_counts(part, request):
            spans = _add_counts(collector, readers, part, devices, groups, (max(low, part.visible_from), high))
        for span in spans:
            _add_scanned(collector, units, part, request, devices, groups, span)
    return collector.result()


def _only_counts(part: DevicePart, request: Aggregate) -> bool:
    plain = part.where is None and not part.computed and len(request.starts) == 1 and not request.with_times
    return plain and not any(output.needs for output in part.outputs)


def _add_counts(
    collector: Collector,
    readers: list[Any],
    part: DevicePart,
    devices: Sequence[str],
    groups: Int64Array,
    span: tuple[int, int],
) -> list[tuple[int, int]]:
    """Add the counts that storage knows without a scan; return the time ranges that they do not cover."""
    wanted = [(measurement.name, measurement.type) for measurement in part.measurements]
    stored = PointCounts(readers, devices, wanted, *span)
    by_slot: dict[int, list[tuple[str, DataType]]] = {}
    for position, _, slot in part.outputs:
        by_slot.setdefault(slot, []).append(wanted[position])
    begin = run_starts(groups)
    for slot, keys in interruptible(by_slot.items()):
        counts = np.add.reduceat(stored.of(keys), begin)
        present = np.flatnonzero(counts)
        times = np.zeros(len(present), np.int64)
        states = States(groups[begin[present]] + slot, Partials(DataType.INT64, counts[present], times, times))
        collector.add(state_kind(DataType.INT64, Needs.COUNT), states)
    return stored.remaining


def _add_scanned(
    collector: Collector,
    units: Sequence[Unit],
    part: DevicePart,
    request: Aggregate,
    devices: Sequence[str],
    groups: Int64Array,
    span: tuple[int, int],
) -> None:
    windows = len(request.starts)
    valued = {output.position for output in part.outputs if output.needs}.union(*part.paths.values())
    presence_only = [position for position in range(len(part.measurements)) if position not in valued]
    compute = computed_columns(part)
    for rows in _slices(units, part, devices, (span,), scaled(SLICE_CELLS), presence_only):
        segments = segments_of(rows, request.starts, request.ends)
        if not len(segments.rows):
            continue
        bounds, keys = segments.bounds, groups[segments.devices] * windows + segments.windows
        if not request.with_times and not part.stride:  # adjacent devices of one group are one run
            begin = run_starts(keys)
            bounds, keys = np.append(bounds[begin], bounds[-1]), keys[begin]
        times = segments.rows.times if request.with_times else None
        columns = [*segments.rows.columns, *compute(segments.rows.times, segments.rows.columns)]
        for position, needs, slot in interruptible(part.outputs):
            column = columns[position]
            states = states_of(times, column, bounds, keys + slot * windows, needs, exact=part.where is not None)
            collector.add(state_kind(column.type, needs), states)


def _add_statistics(
    collector: Collector,
    units: Sequence[Unit],
    part: DevicePart,
    request: Aggregate,
    devices: Sequence[str],
    groups: Int64Array,
) -> None:
    """Aggregate devices with long histories from the statistics of their blocks."""
    windows = len(request.starts)
    together = max(1, scaled(WINDOWS_TOGETHER) // (windows * len(part.outputs) + 16))
    for first in range(0, len(devices), together):
        keys = (groups[first : first + together, None] * windows + np.arange(windows)).ravel()
        for position, needs, slot in interruptible(part.outputs):
            series = [_series(part, device, position) for device in devices[first : first + together]]
            states = partials.concat(
                fragments.aggregate(units, series, [needs] * len(series), request.starts, request.ends)
            )
            kind = state_kind(states.type, needs)
            states.type = kind[0]
            collector.add(kind, States(keys + slot * windows, states).take(np.flatnonzero(states.count)))


def _add_latest(collector: Collector, readers: list[Any], part: DevicePart, groups: Int64Array, low: int) -> None:
    def add(outputs: Sequence[Output], first: int, stop: int) -> int:
        measurements = [part.measurements[output.position] for output in outputs]
        wanted = [(measurement.name, measurement.type) for measurement in measurements]
        size = 0
        for output, (times, column) in zip(
            outputs, latest_points(readers, part.devices[first:stop], wanted, low), strict=True
        ):
            points = Partials(column.type, np.ones(len(times), np.int64), times, times, last=column.values)
            states = States(groups[first:stop] + output.slot, points)
            collector.add((column.type, Needs.ENDS), states if column.valid is None else states.take(column.valid))
            size += column.values.nbytes
        return size

    texts = [output for output in part.outputs if part.measurements[output.position].type is DataType.TEXT]
    numbers = [output for output in part.outputs if part.measurements[output.position].type is not DataType.TEXT]
    if numbers:
        add(numbers, 0, len(part.devices))
    first, count = 0, TEXT_DEVICES_FIRST
    while texts and first < len(part.devices):
        size = add(texts, first, first + count)
        first, count = first + count, max(1, min(64 * count, count * SCAN_BATCH_BYTES // size))


def _latest(units: Sequence[Unit], request: Latest) -> StatesByKind:
    low, high = request.span
    if high < INT64_MAX or request.earliest or unrounded(request.parts) != request.parts:
        return aggregate_devices(units, Aggregate(request.parts, True, np.array([low]), np.array([high])))
    collector = Collector()
    for part in interruptible(request.parts):
        if readers := _readers(units, max(low, part.visible_from), high):
            _add_latest(collector, readers, part, _groups(part), max(low, part.visible_from))
    return collector.result()


def _groups(part: DevicePart) -> Int64Array:
    return np.arange(len(part.devices)) * part.stride if part.groups is None else np.array(part.groups, np.int64)


def execute(units: Sequence[Unit], request: PointRequest) -> Any:
    """Return the response to a request that needs no cursor."""
    if isinstance(request, Scan):
        return scan_pages(units, request)
    return _latest(units, request) if isinstance(request, Latest) else aggregate_devices(units, request)


def open_cursor(units: Sequence[Unit], request: Scan) -> Iterator[RowBatch]:
    """Yield the batches of a scan that has `batch_rows`."""
    yield from fragments.scan(
        units, series_of_parts(request.parts), *request.span, request.ascending, request.batch_rows
    )
