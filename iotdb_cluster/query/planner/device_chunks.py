"""The rows of ALIGN BY DEVICE: one request for each chunk of devices, whose sets are merged in device order.

A response holds whole devices. A device with more rows or windows than fit is streamed through its own operators.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import Column, Int64Array, RowBatch
from iotdb_cluster.common.errors import InvariantViolation
from iotdb_cluster.common.limits import INT64_MAX, KIB, SCAN_BATCH_BYTES
from iotdb_cluster.common.time_ranges import ALL_TIME, intersect
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.aggregation import partials
from iotdb_cluster.query.aggregation.panes import Panes
from iotdb_cluster.query.aggregation.windows import WholeWindow, WindowBounds, Windows, windows_of
from iotdb_cluster.query.budget import Reservation, batch_bytes, scale_to_budget
from iotdb_cluster.query.devices.pages import ScanPage, batch_of, first_devices
from iotdb_cluster.query.expressions.values import compute_all
from iotdb_cluster.query.intervals import describe_intervals
from iotdb_cluster.query.operators.basic import (
    Chained,
    Limit,
    Operator,
    SingleSourceOperator,
    describe_work,
    rows_for_width,
)
from iotdb_cluster.query.operators.joining import drop_empty_rows, scatter
from iotdb_cluster.query.operators.sources import frame_of
from iotdb_cluster.query.operators.states import STATES_MAX
from iotdb_cluster.query.plan import QueryContext, drive
from iotdb_cluster.query.planner.device_plans import (
    ExecutionMethod,
    SetPlan,
    SetRows,
    compile_device,
    has_stateful_expression,
)
from iotdb_cluster.query.planner.matching import CHUNK_DEVICES_MAX, DeviceMatch, format_devices
from iotdb_cluster.query.planner.merged_states import states_of_windows
from iotdb_cluster.query.planner.parts import PartLayout, rows_of_part
from iotdb_cluster.query.planner.plain_select import is_aggregation
from iotdb_cluster.query.requests import (
    CloseScan,
    Needs,
    OpenScan,
    Pull,
    ReadPages,
    Request,
    ScanStream,
    SeriesInfo,
    Steps,
)
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.sql.ast.queries import Query
from iotdb_cluster.sql.ast.statements import GroupByTime
from iotdb_cluster.sql.intervals import time_intervals_of
from iotdb_cluster.sql.names import display_path
from iotdb_cluster.storage.statistics.states import Partials, run_starts

GROWTH = 4  # factor by which chunks, and responses under a LIMIT, grow from one request to the next
FIRST_BYTES = 32 * KIB  # size of the first response under a small LIMIT
# Under a LIMIT, the first of this many devices is streamed. Fewer are not worth the additional request.
STREAMED_FIRST_DEVICES_MIN = tunable(100, tests=(2,))
OVERLAP_STATES = 16  # an overlapping window counts as this many states, for its panes and tree nodes


@dataclass(frozen=True, slots=True)
class RowDemand:
    """The rows that a consumer needs: the first `total` overall, or the first `per_device` of each device (None: all).

    `descending`: the rows of a device come newest first. `span`: only raw rows in this time range. `windows`: only
    the windows low <= k < high, counted in the order of the rows.
    """

    descending: bool = False
    total: int | None = None
    per_device: int | None = None
    span: tuple[int, int] = ALL_TIME[0]
    windows: tuple[int, int] | None = None


class DeviceChunks(Operator):
    """Reads the rows of the matched devices in order, a chunk per request. `plans` has one plan per non-empty set."""

    def __init__(
        self,
        query: Query,
        context: QueryContext,
        matched: DeviceMatch,
        plans: Mapping[int, SetPlan],
        layout: PartLayout,
        demand: RowDemand,
    ) -> None:
        self.types = layout.row_types
        self._query, self._context, self._layout, self._demand = query, context, layout, demand
        self._paths, self._selection, self._plans = matched.paths, matched.selection, plans
        self._method = max((plan.method for plan in plans.values()), default=ExecutionMethod.ROWS)
        self._intervals = intersect([time_intervals_of(query.where)[0], (demand.span,)])
        self._window_bounds: WindowBounds | None = None  # all windows, if those of several devices fit in a request
        self._chunk_size_max = CHUNK_DEVICES_MAX
        self._position = 0  # index of the first device that has not been read
        self._current: Operator | None = None
        if is_aggregation(query) and (query.grouping is None or isinstance(query.grouping, GroupByTime)):
            self._plan_windows()
        self._chunk_size, self._bytes_max = self._chunk_size_max, SCAN_BATCH_BYTES
        if demand.total is not None:
            self._chunk_size = max(2, min(demand.total // GROWTH, self._chunk_size_max))
            self._bytes_max = max(FIRST_BYTES, 16 * len(self.types) * demand.total)
            # One long history can satisfy the limit. A stream stops there, whereas a page has whole devices.
            is_raw = not is_aggregation(query) and time_intervals_of(query.where)[1]
            if is_raw and len(self._selection) >= STREAMED_FIRST_DEVICES_MIN:
                self._current = self._stream_device()

    def details(self) -> list[str]:
        plans, method = self._plans.values(), self._method
        lines = [
            f"devices: {len(self._selection)}, measurement sets: {len(plans)}",
            *describe_intervals(self._intervals),
        ]
        streams_rows = len(self._selection) == 1 and method is ExecutionMethod.ROWS
        if tests := [plan.condition.value.name for plan in plans if plan.condition.value is not None]:
            lines.append(
                describe_work("filter", tests, pushed=method is not ExecutionMethod.PER_DEVICE and not streams_rows)
            )
        if calls := [call.label for plan in plans for call in plan.calls]:
            lines.append(describe_work("aggregate", calls, pushed=method is ExecutionMethod.STATES))
        return lines

    def _plan_windows(self) -> None:
        """Limit the chunk size so that the states of all demanded windows fit in one request."""
        grouping, context = self._query.grouping, self._context
        windows: Windows = WholeWindow()
        states = 1
        if isinstance(grouping, GroupByTime):
            windows = windows_of(grouping, context.zone, context.precision)
            states = OVERLAP_STATES if grouping.step.total < grouping.interval.total else 1
        low, high = self._demand.windows or (0, len(windows))
        high = min(high, len(windows))
        if low >= high:
            self._position = len(self._selection)
            return
        width = max((len(plan.calls) for plan in self._plans.values()), default=1)
        fitting = scale_to_budget(STATES_MAX) // ((high - low) * states * max(width, 1))
        self._chunk_size_max = max(1, min(self._chunk_size_max, fitting))
        if self._chunk_size_max > 1 and len(self._selection) > 1:
            if self._demand.descending:
                low, high = len(windows) - high, len(windows) - low
            self._window_bounds = starts, ends, _ = windows.slice(low, high)
            self._intervals = intersect([self._intervals, ((int(starts[0]), int(ends.max())),)])

    def pull(self) -> Steps[RowBatch | None]:
        while True:
            if self._current is not None:
                if (rows := (yield from self._current.pull())) is not None:
                    return rows
                yield from self._current.close()
                self._current = None
            count = min(self._chunk_size, self._chunk_size_max, len(self._selection) - self._position)
            if not count:
                return None
            if count == 1:
                self._current = self._stream_device()
            elif self._method is ExecutionMethod.STATES and self._window_bounds is not None:
                self._current = yield from self._aggregate_chunk(count, self._window_bounds)
            else:
                self._current = yield from self._scan_chunk(count)

    def close(self) -> Steps[None]:
        self._position, current, self._current = len(self._selection), self._current, None
        if current is not None:
            yield from current.close()

    def _stream_device(self) -> Operator:
        """Return operators that stream the rows of the next device on its own."""
        measurement_set = self._selection.sets[self._selection.set_of[self._position]]
        device = self._selection.devices[self._position]
        self._position += 1
        self._chunk_size = max(self._chunk_size, GROWTH)
        part = compile_device(self._query, self._context, self._paths, measurement_set, device)
        demand = self._demand
        rows = rows_of_part(
            self._query,
            self._context,
            part,
            self._layout,
            descending=demand.descending,
            span=demand.span,
            windows=demand.windows,
        )
        return rows if demand.per_device is None else Limit(rows, demand.per_device, 0)

    def _chunk_sets(self, count: int) -> list[tuple[SetPlan, Int64Array]]:
        chunk = self._selection.by_set(self._position, self._position + count)
        return [(self._plans[number], positions) for number, positions in chunk]

    def _aggregate_chunk(self, count: int, run: WindowBounds) -> Steps[Operator]:
        """Have the data groups aggregate the next `count` devices, and return an operator over the result."""
        sets, parts, output_indexes = self._chunk_sets(count), [], [0]
        for plan, positions in sets:
            parts.append(plan.request(self._selection.names(positions), ExecutionMethod.STATES, output_indexes[-1]))
            output_indexes.append(output_indexes[-1] + len(plan.inputs) * len(positions))
        panes = Panes(*run[:2])
        with_times = any(call.function.needs_times for plan, _ in sets for call in plan.calls)
        response = yield from states_of_windows(parts, panes.starts, panes.ends, self._intervals, with_times)
        self._position, self._chunk_size = self._position + count, GROWTH * count
        with Reservation("aggregation states", output_indexes[-1] * len(panes) * 2 * partials.STATE_BYTES_MAX):
            results = [
                _renumber_devices(plan.rows_of_states(response, output_index, len(positions), run, panes), positions)
                for (plan, positions), output_index in zip(interruptible(sets), output_indexes, strict=False)
            ]
        return _Merged(self._selection.devices, results, self._layout, self._demand.descending)

    def _scan_chunk(self, count: int) -> Steps[Operator]:
        """Scan up to `count` further devices, and return an operator over their result rows."""
        method, demand, sets = max(self._method, ExecutionMethod.ROWS), self._demand, self._chunk_sets(count)
        pages = [ScanPage(len(positions)) for _, positions in sets]
        if self._intervals:
            parts = tuple(plan.request(self._selection.names(positions), method) for plan, positions in sets)
            limits_rows = method is ExecutionMethod.ROWS and self._window_bounds is None
            per_device = min(demand.per_device or 0, INT64_MAX) if limits_rows else 0
            bytes_max = min(self._bytes_max, scale_to_budget(SCAN_BATCH_BYTES))
            pages = yield ReadPages(parts, self._intervals, bytes_max, -per_device if demand.descending else per_device)
        stop = self._advance(count, [positions for _, positions in sets], pages)
        scanned = []
        for (plan, positions), page in zip(sets, pages, strict=True):
            if done := int(np.searchsorted(positions, stop)):
                scanned.append((plan, positions[:done], page.rows and first_devices(page.rows, done)))
        if method is ExecutionMethod.PER_DEVICE:
            batches = [batch_of(rows) for _, _, rows in scanned if rows]
            return _Held(Chained(self.types, self._device_operators(scanned)), batches)
        if self._window_bounds is None:
            results = [_renumber_devices(plan.raw_rows(rows), positions) for plan, positions, rows in scanned if rows]
        else:
            panes = Panes(*self._window_bounds[:2])
            results = [
                _renumber_devices(plan.rows_of_folds(rows, len(positions), self._window_bounds, panes), positions)
                for plan, positions, rows in interruptible(scanned)
            ]
        return _Merged(self._selection.devices, results, self._layout, demand.descending)

    def _advance(self, count: int, positions: Sequence[Int64Array], pages: Sequence[ScanPage]) -> int:
        """Advance to the first device that the scan did not return, and size the next request to fit its byte limit."""
        end = self._position + count
        unread = [
            int(set_positions[page.done])
            for set_positions, page in zip(positions, pages, strict=True)
            if page.done < len(set_positions)
        ]
        stop = min(unread, default=end)
        self._bytes_max = min(GROWTH * self._bytes_max, SCAN_BATCH_BYTES)
        size = sum(batch_of(page.rows).nbytes for page in pages if page.rows)
        fitting = scale_to_budget(self._bytes_max) * 3 // 4 * sum(page.done for page in pages) // (size + 1)
        wanted = count // 2 if unread else GROWTH * count
        self._chunk_size = max(1, min(fitting, wanted)) if stop > self._position else 1
        self._position = stop
        return stop

    def _device_operators(self, scanned: Sequence[tuple[SetPlan, Int64Array, Any]]) -> Iterator[Operator]:
        """Yield one operator per device that computes its rows from the pages already read."""
        query, stateful = self._query, has_stateful_expression(self._query)
        devices: list[tuple[int, SetPlan, Any, int, int]] = []
        for plan, positions, rows in scanned:
            bounds = [0] * (len(positions) + 1)
            if rows is not None:
                bounds = rows.starts[np.searchsorted(rows.devices, np.arange(len(positions) + 1))].tolist()
            devices += [
                (position, plan, rows, bounds[i], bounds[i + 1]) for i, position in enumerate(positions.tolist())
            ]
        for position, plan, rows, low, high in interruptible(sorted(devices, key=lambda entry: entry[0])):
            if low == high and self._window_bounds is None:
                continue
            device, measurement_set = self._selection.devices[position], plan.measurement_set
            part = replace(plan.part, labels=(display_path(device) if self._layout.quoted else device,))
            if stateful:
                part = compile_device(query, self._context, self._paths, measurement_set, device)
            nulls = [Column.nulls(item.type, 0) for item in measurement_set.measurements if not rows]
            names = [measurement.name for measurement in measurement_set.measurements]
            page = batch_of(rows)[low:high] if rows else RowBatch(np.zeros(0, np.int64), nulls)
            context = replace(self._context, state_reader=partial(_page_states, names, page))
            source = rows_of_part(query, context, part, self._layout, descending=self._demand.descending)
            yield _FromPage(source, names, page)


def _page_states(
    names: Sequence[str],
    rows: RowBatch,
    series: Sequence[SeriesInfo],
    needs: Sequence[Needs],
    starts: Int64Array,
    ends: Int64Array,
) -> Steps[list[Partials]]:
    """Aggregate series of one device from its rows, which have the named columns."""
    yield from ()
    columns = dict(zip(names, rows.columns, strict=True))
    return [
        partials.of_points(rows.times, columns[item.measurement], starts, ends, need)
        for item, need in zip(series, needs, strict=True)
    ]


def _renumber_devices(result: SetRows, positions: Int64Array) -> SetRows:
    """Renumber a result's devices from positions within the chunk's set to positions in the selection."""
    return SetRows(result.plan, positions[result.devices], result.rows)


class _Merged(Operator):
    """Merges the per-set results of a chunk in device order, computing names and expressions batch by batch."""

    def __init__(self, devices: Sequence[str], results: list[SetRows], layout: PartLayout, descending: bool) -> None:
        self.types, self._quoted = layout.row_types, layout.quoted
        self._names, self._results = devices, [result for result in results if len(result.rows)]
        for result in self._results if descending else ():
            order = len(result.rows) - 1 - np.argsort(result.devices[::-1], kind="stable")
            result.rows = result.rows[order]
        sizes = [len(result.rows) for result in self._results]
        self._devices = np.concatenate([result.devices for result in self._results] or [np.zeros(0, np.int64)])
        self._result_of_row = np.repeat(np.arange(len(sizes)), sizes)  # the result that each row comes from
        if len(sizes) > 1:
            order = np.argsort(self._devices, kind="stable")
            self._devices, self._result_of_row = self._devices[order], self._result_of_row[order]
        self._taken = [0] * len(sizes)
        size = sum(batch_bytes(result.rows) for result in self._results) + 24 * sum(sizes)
        self._reservation = Reservation("the rows of a scan", size)

    def pull(self) -> Steps[RowBatch | None]:
        yield from ()
        if not len(self._devices):
            return None
        count = rows_for_width(len(self.types) + len(self._names[self._devices[0]]) // 8)
        devices, self._devices = self._devices[:count], self._devices[count:]
        result_of_row, self._result_of_row = self._result_of_row[:count], self._result_of_row[count:]
        count, types = len(devices), self.types[1:]
        times = np.empty(count, np.int64)
        cells: list[list[tuple[Int64Array, Column]]] = [[] for _ in types]
        order = np.argsort(result_of_row, kind="stable")
        for row_positions in interruptible(np.split(order, run_starts(result_of_row[order])[1:])):
            result_index = int(result_of_row[row_positions[0]])
            result, first = self._results[result_index], self._taken[result_index]
            rows, plan = result.rows[first : first + len(row_positions)], result.plan
            self._taken[result_index] += len(row_positions)
            times[row_positions] = rows.times
            columns = compute_all([value.compute for value in plan.values], frame_of(plan.leaves, rows))
            for column_index, column in zip(plan.positions, columns, strict=True):
                cells[column_index].append((row_positions, column))
        columns = [
            pieces[0][1] if pieces and len(pieces[0][0]) == count else scatter(kind, count, pieces)
            for kind, pieces in zip(types, cells, strict=True)
        ]
        return RowBatch(times, [self._labels(devices), *columns])

    def _labels(self, devices: Int64Array) -> Column:
        begin = run_starts(devices)
        first, last = int(devices[0]), int(devices[-1])
        adjacent = last - first + 1 == len(begin)
        names = self._names[first : last + 1] if adjacent else [*map(self._names.__getitem__, devices[begin].tolist())]
        labels = format_devices(names, self._quoted)
        if len(begin) < len(devices):
            labels = labels[np.repeat(np.arange(len(begin)), np.diff(begin, append=len(devices)))]
        return Column(DataType.TEXT, labels)

    def close(self) -> Steps[None]:
        self._results, self._devices = [], self._devices[:0]
        self._reservation.release()
        yield from ()


class _Held(SingleSourceOperator):
    """Keeps the pages that its source reads from charged to the query's memory budget until it is closed."""

    def __init__(self, source: Operator, pages: Sequence[RowBatch]) -> None:
        super().__init__(source)
        self._reservation = Reservation("the rows of a scan", sum(map(batch_bytes, pages)))

    def pull(self) -> Steps[RowBatch | None]:
        return self._source.pull()

    def close(self) -> Steps[None]:
        self._reservation.release()
        return self._source.close()


class _FromPage(SingleSourceOperator):
    """Runs one device's operators, serving their scan requests from rows in memory that have the named columns."""

    def __init__(self, source: Operator, names: Sequence[str], rows: RowBatch) -> None:
        super().__init__(source)
        self._times, self._columns = rows.times, dict(zip(names, rows.columns, strict=True))
        self._streams: list[Iterator[RowBatch]] = []

    def pull(self) -> Steps[RowBatch | None]:
        yield from ()
        return drive(self._source.pull(), self._serve)

    def close(self) -> Steps[None]:
        yield from ()
        drive(self._source.close(), self._serve)

    def _serve(self, request: Request) -> Any:
        match request:
            case OpenScan(parts=(part,), intervals=((first_time, last_time),)):
                rows = RowBatch(self._times, [self._columns[measurement.name] for measurement in part.measurements])
                low, high = np.searchsorted(rows.times, first_time), np.searchsorted(rows.times, last_time, "right")
                rows = drop_empty_rows(rows[low:high])
                rows, size = rows if request.ascending else rows[np.arange(len(rows))[::-1]], request.batch_rows
                self._streams.append(rows[first : first + size] for first in range(0, len(rows), size))
                return [ScanStream(len(self._streams) - 1, tuple(range(len(part.measurements))))]
            case Pull():
                return [next(self._streams[stream], None) for stream in request.streams]
            case CloseScan():
                return None
        raise InvariantViolation(f"the operators of a device sent {type(request).__name__}")
