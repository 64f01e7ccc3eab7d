"""Turns the scans of a translated query into DuckDB's inputs."""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple, assert_never

import numpy as np
import pyarrow as pa

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, MIB
from iotdb_cluster.common.time_units import DAY_US
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.storage.statistics.states import run_starts
from iotdb_cluster.table_sql.execute.device_batches import RenumberedCursor, device_sizes
from iotdb_cluster.table_sql.execute.device_selection import select_devices
from iotdb_cluster.table_sql.execute.early_stops import SMALL_INPUT, LimitedCursor, open_end_rows
from iotdb_cluster.table_sql.execute.engine import EngineConnection, EngineInput
from iotdb_cluster.table_sql.execute.event_windows import EventCursor
from iotdb_cluster.table_sql.execute.hold.cursor import SpanCursor
from iotdb_cluster.table_sql.execute.leading_devices import open_leading_devices
from iotdb_cluster.table_sql.execute.nearest_rows import (
    NearestRowCursor,
    ScannedRowCursor,
    are_few,
    cheaper_scan,
    has_few_matches,
    lookup_groups,
)
from iotdb_cluster.table_sql.execute.neighbor_edges import NeighborCursor, plan_edge_batches
from iotdb_cluster.table_sql.execute.time_spans import SpanReader, skipping_spans
from iotdb_cluster.table_sql.execute.window_grid import RowTimeProbe, WindowGrid
from iotdb_cluster.table_sql.expressions.temporal.bins import Bins
from iotdb_cluster.table_sql.parse.literals import QueryText
from iotdb_cluster.table_sql.plan.held_spans import HeldSpans
from iotdb_cluster.table_sql.plan.scans import (
    PERIOD_END,
    AllRows,
    AnyRows,
    EndRows,
    LatestValues,
    LimitedRows,
    NearestRows,
    Reduction,
    RowsWithNeighbors,
    ScanPlan,
    SystemRows,
    TopRows,
    WindowStates,
    tested_labels,
)
from iotdb_cluster.tables.arrays import LABEL_TYPE, from_arrow, integer_array, labels_at, to_int64
from iotdb_cluster.tables.catalog import TableColumn
from iotdb_cluster.tables.scans.fragments import DEVICE, TIME, FragmentConditions
from iotdb_cluster.tables.scans.interface import (
    AggregateScan,
    BatchCursor,
    DeviceFilter,
    DeviceList,
    FragmentScan,
    LatestScan,
    ListForm,
    RowScan,
    TableReader,
    TableScan,
)


class ClusterRead(NamedTuple):
    """A read from the cluster, as steps for the coordinator. If `inline`, the first runs on the event loop."""

    steps: Steps[Any]
    inline: bool = False


type Reads[T] = Generator[ClusterRead, Any, T]
"""A computation that may call DuckDB. It yields each read from the cluster, and is sent its result."""
type Read = Callable[[ClusterRead], Any]
"""Blocks the calling thread until the event loop has carried out a read."""

# Per scan, before DuckDB starts; a smaller input never makes its thread wait.
READ_AHEAD_BYTES = tunable(MIB, tests=(2_000,))
READ_AHEAD_COLUMNS = 512  # and as much again for each such number of result columns, which DuckDB is slow to plan
WINDOWS_MAX = 1_000_000  # windows in a pushed aggregation
# Groups times windows; with more, the extent of the data is looked up first.
UNCHECKED_CELLS_MAX = tunable(500_000, tests=(10,))
UNCHECKED_DAYS_MAX = 4_000  # likewise for calendar windows, whose clock changes must be searched
UNPROBED_WINDOWS_MAX = tunable(5_000, tests=(0,))  # windows of whole partitions that may replace an open time range
CELLS_PER_ROW_MAX = 2  # with sparser data, a fragment is cheaper than listing the windows
LIMITED_WINDOW_SECONDS_MIN = 60  # under a LIMIT, where rows are not counted, narrower windows are taken to be sparse


class SparseWindowsError(Exception):
    """An aggregation's windows are too many for its rows, or cannot be listed, so it must run without states."""


class DeclinedScansError(Exception):
    """The data of the scans `names` does not suit the way in which the plan reduces their rows."""

    def __init__(self, names: frozenset[str]) -> None:
        super().__init__(names)
        self.names = names


@dataclass(frozen=True, slots=True)
class DeviceParts:
    """Reads a scan for some of its devices at a time."""

    plan: ScanPlan
    reader: TableReader
    devices: DeviceList
    groups: Int64Array
    grid: WindowGrid

    def rows(self) -> Steps[Int64Array]:
        """Return about how many rows the scan has for each device."""
        grid = self.grid
        rows, _ = yield from device_sizes(self.reader, self.devices, grid.low, grid.high)
        if not isinstance(self.plan.form, WindowStates):
            return rows
        return np.minimum(rows, grid.bins.count(grid.low, grid.high) if grid.bins else 1)

    def open(self, positions: Int64Array, fits: bool) -> BatchCursor:
        """Read whole groups of devices. If they are known to be few enough that it `fits`, one request may do."""
        grid = self.grid
        groups = positions.searchsorted(self.groups[positions])
        request = _request(self.plan, self.devices.take(positions), groups, grid, grid.low, grid.high)
        fields = (column for column in self.plan.columns.values() if column.name not in self.devices.labels)
        if isinstance(request, FragmentScan | RowScan) and all(column.type.stored_type.width for column in fields):
            request = replace(request, is_bounded=fits)
        cursor = self.reader.scan(request)
        return cursor if isinstance(request, RowScan) else RenumberedCursor(cursor, positions)


@dataclass(eq=False, slots=True)
class OpenInput:
    """An open scan that supplies batches to DuckDB. `devices` and `rows` count what it read, for EXPLAIN ANALYZE."""

    plan: ScanPlan
    devices: int
    schema: pa.Schema
    open: Callable[[], BatchCursor]
    convert: Callable[[pa.RecordBatch], pa.RecordBatch]
    ahead: list[pa.RecordBatch] = field(default_factory=list)
    is_complete: bool = False  # `ahead` has all batches
    rows: int = 0
    conditional: BatchCursor | None = None  # used for the first read instead of `open`, and may be declined
    parts: DeviceParts | None = None
    device_batches: int = 0
    list_form: ListForm = ListForm.COMPLETE
    _cursor: BatchCursor | None = None  # continues after `ahead`
    _held: Reservation = field(default_factory=lambda: Reservation("the first rows of a table"))

    def read_ahead(self, bytes_max: float) -> Steps[None]:
        """Read the first batches. Raises FragmentDeclinedError."""
        cursor = self.conditional or self.open()
        while not self.is_complete and self._held.size < bytes_max:
            batch = yield from self._next(cursor)
            self.is_complete = batch is None
            if batch is not None:
                self.ahead.append(batch)
                self._held.add(batch.get_total_buffer_size())
        self._cursor = cursor

    @property
    def ahead_bytes(self) -> int:
        return self._held.size

    def discard(self) -> None:
        """Free the batches that were read ahead. The input must not be read afterwards."""
        self.ahead.clear()
        self._held.release()

    def restart(self) -> None:
        """Forget the rows that were read ahead, because the scan will be read in `parts`."""
        self.discard()
        self._cursor = None
        self.rows = 0

    def batches_of(self, cursor: BatchCursor, read: Read) -> Iterator[pa.RecordBatch]:
        while (batch := read(ClusterRead(self._next(cursor)))) is not None:
            yield batch

    def as_input(self, read: Read | None) -> EngineInput:
        def batches() -> Iterator[pa.RecordBatch]:
            cursor, self._cursor = self._cursor, None
            if self.is_complete or cursor is not None:
                yield from self.ahead
            if not self.is_complete and read is not None:
                yield from self.batches_of(cursor or self.open(), read)

        return EngineInput(self.schema, batches, is_large=not self.is_complete)

    def _next(self, cursor: BatchCursor) -> Steps[pa.RecordBatch | None]:
        batch = yield from cursor.next()
        if batch is None:
            return None
        self.rows += batch.num_rows
        return self.convert(batch)


class _MemoryCursor:
    """A cursor over rows that are in memory."""

    def __init__(self, rows: pa.Table) -> None:
        self.schema = rows.schema
        self._batches = iter(rows.to_batches())

    def next(self) -> Steps[pa.RecordBatch | None]:
        yield from ()
        return next(self._batches, None)


def open_input(
    plan: ScanPlan,
    reader: TableReader,
    connection: EngineConnection,
    statement: QueryText,
    cutoffs: dict[str, int],
    *,
    may_decline: bool,
) -> Reads[OpenInput]:
    """Select the devices and windows of a scan, and open it as an input. Raises SparseWindowsError.

    With `may_decline`, the data groups decline a GROUP BY that hardly reduces their rows. All scans of one attempt to
    run a query share the `cutoffs` of `LimitedCursor`.
    """
    if isinstance(plan.form, SystemRows):
        return (yield from _open_system_rows(plan, plan.form, reader))
    if isinstance(plan.form, HeldSpans):
        return (yield from _open_held_spans(plan, plan.form, reader, connection, statement))
    plan, reader = _by_spans(plan, reader)

    def open_list(listed: DeviceList) -> Reads[OpenInput]:
        devices = select_devices(listed, plan, connection, statement)
        return _open_devices(plan, reader, devices, connection, cutoffs, may_decline=may_decline)

    wanted = _wanted_devices(plan, _columns_or(plan, plan.table.time).values())
    short_form = _short_form(plan, wanted) if statement.analyze or not statement.explain else ListForm.COMPLETE
    listed = yield ClusterRead(reader.devices(plan.table, replace(wanted, short_form=short_form)))
    opened = yield from open_list(listed)
    if listed.form is ListForm.SAMPLE and isinstance(plan.form, AnyRows):
        yield ClusterRead(opened.read_ahead(READ_AHEAD_BYTES))
        if opened.rows < plan.form.rows:
            opened.discard()
            return (yield from open_list((yield ClusterRead(reader.devices(plan.table, wanted)))))
        opened.is_complete = True
    return opened


def _short_form(plan: ScanPlan, wanted: DeviceFilter) -> ListForm:
    """Return the form that can replace a long list of the scan's devices."""
    form = plan.form
    if plan.device_tests or plan.required_labels or plan.batch_labels:
        return ListForm.COMPLETE
    if isinstance(form, AnyRows):
        return ListForm.SAMPLE
    if not isinstance(form, WindowStates | LatestValues) or not form.merges_devices:
        return ListForm.COMPLETE
    table = plan.table
    reads_labels = any(label.name in wanted.columns for label in (*table.tags, *table.attributes))
    has_layers = any(table.by_name[name].earlier_types for name in form.fields)
    return ListForm.COMPLETE if reads_labels or has_layers else ListForm.MERGED


def _open_devices(
    plan: ScanPlan,
    reader: TableReader,
    devices: DeviceList,
    connection: EngineConnection,
    cutoffs: dict[str, int],
    *,
    may_decline: bool,
) -> Reads[OpenInput]:
    """Open the scan of a stored table for the selected devices, as `open_input` describes."""
    columns = _columns_or(plan, plan.table.time)
    if any(devices.labels[label].null_count for label in plan.required_labels):
        raise DeclinedScansError(frozenset([plan.name]))
    labels = {name: column for name, column in columns.items() if column in devices.labels}
    lookups = {name: devices.labels[label] for name, label in labels.items()}
    groups, extent = _groups(plan, devices, labels.values()), RowTimeProbe(reader, devices)
    if isinstance(nearest := plan.form, NearestRows) and len(devices) and plan.low <= plan.high:
        stored = {name: name for name in plan.columns if name not in labels}
        looked_up = lookup_groups(plan, nearest, devices)
        scan = None if are_few(looked_up) else (yield ClusterRead(cheaper_scan(plan, nearest, extent, looked_up)))
        if scan is None:
            rows = partial(NearestRowCursor, plan, nearest, reader, devices, looked_up or [])
            return _build_input(plan, len(devices), rows, stored, lookups)
        plan = scan
        if plan.low <= plan.high and has_few_matches(nearest, devices):
            scanned = partial(ScannedRowCursor, plan, nearest, reader, devices)
            return _build_input(plan, len(devices), scanned, stored, lookups)
    is_empty = plan.low > plan.high or not len(devices)
    grid = WindowGrid(0, 0) if is_empty else (yield from _grid(plan, extent, groups))
    parts = DeviceParts(_without_lookups(plan), reader, devices, groups, grid)
    open_request = reader.scan if is_empty else (yield from _request_opener(parts, connection))
    limit = plan.limit

    def open_range(low: int, high: int) -> BatchCursor:
        return open_request(_request(plan, devices, groups, grid, low, high))

    def open_fragment(conditions: FragmentConditions, low: int = grid.low, high: int = grid.high) -> BatchCursor | None:
        if plan.fragment is None:
            return None
        return open_request(FragmentScan(devices, plan.fragment, groups, low, high, conditions))

    def open_cursor() -> BatchCursor:
        if limit is None:
            return open_range(grid.low, grid.high)
        return LimitedCursor(plan, limit, extent, grid, open_range, open_fragment, SMALL_INPUT, cutoffs)

    match form := plan.form:
        case LatestValues():
            columns = {**form.columns, form.time: f"{form.ends[0]}_time"}
        case WindowStates():
            columns = {**form.columns, form.time: TIME}
        case Reduction():
            columns = {name: name for name in (DEVICE, *form.types)}
        case _ if plan.fragment is not None:
            columns = {name: name if name in plan.fragment.outputs else TIME for name in columns if name not in labels}
        case _:  # a `RowScan` returns the labels itself
            lookups = {}
    opened = _build_input(plan, len(devices), open_cursor, columns, lookups)
    if isinstance(form, WindowStates) and form.label:
        _add_window_labels(opened, form.label, grid)
    opened.is_complete = is_empty
    opened.list_form = devices.form
    opened.parts = parts if plan.events is None else None
    if may_decline and limit is None and plan.fragment is not None and plan.fragment.has_keys:
        opened.conditional = open_fragment(FragmentConditions(must_reduce=True))
    return opened


def _by_spans(plan: ScanPlan, reader: TableReader) -> tuple[ScanPlan, TableReader]:
    """Return the plan with only the spans that are worth a request of their own, and a reader that sends those."""
    if len(plan.spans) <= 1:
        return plan, reader
    spans = skipping_spans(plan.spans, reader.partition_interval)
    return plan.changed(spans=spans), SpanReader(reader, spans) if len(spans) > 1 else reader


def _wanted_devices(plan: ScanPlan, columns: Collection[str]) -> DeviceFilter:
    tags = {tag.name: plan.choices[tag.name] for tag in plan.table.tags if tag.name in plan.choices}
    tested = tested_labels(plan.device_tests)
    tested += [column.name for column in plan.fragment.inputs.values()] if plan.fragment else ()
    tested += plan.neighbors.partition if plan.neighbors else ()
    return DeviceFilter(tags, {*columns, *plan.choices, *plan.batch_labels, *tested}, plan.low, plan.high)


def _columns_or(plan: ScanPlan, default: TableColumn) -> dict[str, str]:
    """Map the scan's columns to their names in the table. DuckDB needs at least one to count the rows."""
    return {name: column.name for name, column in plan.columns.items()} or {"row": default.name}


def _open_system_rows(plan: ScanPlan, form: SystemRows, reader: TableReader) -> Reads[OpenInput]:
    columns = _columns_or(plan, plan.table.columns[0]) | ({plan.period_end: PERIOD_END} if plan.has_periods else {})
    if form.compute is None:
        rows = yield ClusterRead(reader.system_rows(plan.table), inline=True)
    else:
        rows = form.compute(list(columns.values()))
    return _build_input(plan, 0, partial(_MemoryCursor, rows), columns, {})


def _open_held_spans(
    plan: ScanPlan, form: HeldSpans, reader: TableReader, connection: EngineConnection, statement: QueryText
) -> Reads[OpenInput]:
    # A device needs no row in the time range to have spans there.
    oldest = max(INT64_MIN, plan.low - form.max_age) if form.skips_silence and form.max_age else INT64_MIN
    wanted = replace(_wanted_devices(plan, _columns_or(plan, plan.table.time).values()), low=oldest)
    devices = select_devices((yield ClusterRead(reader.devices(plan.table, wanted))), plan, connection, statement)
    open_cursor = partial(SpanCursor, plan, form, reader, devices)
    return OpenInput(plan, len(devices), open_cursor().schema, open_cursor, lambda batch: batch)


def _without_lookups(plan: ScanPlan) -> ScanPlan:
    return plan.changed(form=plan.form.fallback) if isinstance(plan.form, NearestRows) else plan


def _request_opener(parts: DeviceParts, connection: EngineConnection) -> Reads[Callable[[Any], BatchCursor]]:
    """Return the function that opens a cursor for a request of a scan. Raises DeclinedScansError."""
    plan = parts.plan
    if plan.events is not None:
        return partial(EventCursor, parts.reader, events=plan.events)
    if isinstance(plan.form, EndRows):
        open_rows = partial(open_end_rows, parts.reader, plan.form.per_second)
        return open_rows if plan.form.order is None else partial(open_leading_devices, open_rows, plan.form.order)
    if plan.fragment is None or not (neighbors := plan.fragment.neighbors):
        return parts.reader.scan
    whole = FragmentScan(parts.devices, plan.fragment, parts.groups, parts.grid.low, parts.grid.high)
    if (batches := (yield ClusterRead(plan_edge_batches(parts.reader, whole, neighbors)))) is None:
        raise DeclinedScansError(frozenset([plan.name]))
    return partial(NeighborCursor, parts.reader, neighbors, batches, connection)


def _add_window_labels(opened: OpenInput, name: str, grid: WindowGrid) -> None:
    convert = opened.convert
    opened.schema = opened.schema.append(pa.field(name, pa.int64()))
    opened.convert = lambda batch: convert(batch).append_column(
        name, integer_array(grid.labels_of(to_int64(batch[TIME])))
    )


def _groups(plan: ScanPlan, devices: DeviceList, labels: Collection[str]) -> Int64Array:
    """Return the groups into which the data groups may merge the devices, given the labels that the query reads."""
    merges_states = isinstance(plan.form, WindowStates) and plan.form.merges_devices
    return devices.groups(labels) if merges_states or isinstance(plan.form, Reduction) else np.arange(len(devices))


def _request(
    plan: ScanPlan, devices: DeviceList, groups: Int64Array, grid: WindowGrid, low: int, high: int
) -> TableScan:
    """Return the request that reads the scan's form for some of its devices and times."""
    if plan.fragment is not None:
        return FragmentScan(devices, plan.fragment, groups, low, high)

    def stored_rows(rows_each: int = 0, *, newest: bool = False, rows_max: int = 0) -> RowScan:
        columns = tuple(column.name for column in plan.columns.values() or (plan.table.time,))
        return RowScan(devices, columns, low, high, -rows_each if newest else rows_each, rows_max)

    match form := plan.form:
        case AllRows():
            return stored_rows()
        case AnyRows():
            return stored_rows(form.rows, rows_max=form.rows)
        case EndRows():
            return stored_rows(form.rows, newest=form.newest)
        case LimitedRows(limit):
            return stored_rows(limit.rows if form.limits_devices else 0, newest=limit.newest)
        case NearestRows():
            return _request(_without_lookups(plan), devices, groups, grid, low, high)
        case LatestValues():
            return LatestScan(devices, tuple(form.fields), low, high, form.ends)
        case WindowStates():
            row_times = not {"first_time", "last_time"}.isdisjoint(form.columns.values())
            return AggregateScan(devices, tuple(form.fields.items()), *grid.windows(low, high), groups, row_times)
        case HeldSpans() | Reduction() | RowsWithNeighbors() | SystemRows() | TopRows():
            raise AssertionError(f"{type(form).__name__} cannot be requested without a fragment")
        case _:
            assert_never(form)


def _build_input(
    plan: ScanPlan,
    devices: int,
    open_cursor: Callable[[], BatchCursor],
    columns: Mapping[str, str],
    labels: Mapping[str, pa.Array],
) -> OpenInput:
    """Build an input that renames a cursor's `columns` for the SQL and adds each row's device `labels`."""
    unused = [open_cursor()]  # serves the first read
    source = unused[0].schema
    form = plan.form
    is_repeated = form.bins is not None if isinstance(form, WindowStates) else not isinstance(form, LatestValues)
    fields = [(name, source.field(column).type) for name, column in columns.items()]
    schema = pa.schema(
        [*fields, *((name, LABEL_TYPE if is_repeated else values.type) for name, values in labels.items())]
    )

    def convert(batch: pa.RecordBatch) -> pa.RecordBatch:
        arrays = [batch.column(column) for column in columns.values()]
        if labels and is_repeated:
            positions = np.asarray(from_arrow(batch[DEVICE], ClientType.INT32).values)
            starts = run_starts(positions)
            runs = positions[starts], np.diff(starts, append=len(positions))
            arrays += [labels_at(values, *runs) for values in labels.values()]
        else:
            arrays += [values.take(batch[DEVICE]) for values in labels.values()]
        return pa.RecordBatch.from_arrays(arrays, schema=schema)

    return OpenInput(plan, devices, schema, lambda: unused.pop() if unused else open_cursor(), convert)


def _grid(plan: ScanPlan, extent: RowTimeProbe, groups: Int64Array) -> Reads[WindowGrid]:
    """Return the time range to read and its windows. Raises SparseWindowsError."""
    low, high = plan.low, plan.high
    form = plan.form
    limit = plan.limit
    if not isinstance(form, WindowStates) or (bins := form.bins) is None:
        return WindowGrid(low, high, limit.bins if limit else None)
    group_count = int(np.count_nonzero(groups == np.arange(len(groups))))

    def has_many_cells() -> bool:
        return bins.count(low, high) * group_count > UNCHECKED_CELLS_MAX

    def is_long() -> bool:
        return not bins.width and bins.calendar.micros_of(high - low) > UNCHECKED_DAYS_MAX * DAY_US

    if limit is not None and bins.width:
        if has_many_cells() and bins.width < LIMITED_WINDOW_SECONDS_MIN * bins.calendar.per_second:
            raise SparseWindowsError
        return WindowGrid(low, high, bins)
    if low == INT64_MIN or high == INT64_MAX or has_many_cells() or is_long():
        low, high = yield ClusterRead(_within_partitions(extent, bins, low, high))
    for newest in (True, False):
        if (high == INT64_MAX if newest else low == INT64_MIN) or has_many_cells() or is_long():
            edges = yield ClusterRead(extent.edges(low, high, newest=newest, any_device=True))
            if not len(edges):
                return WindowGrid(low, low)
            low, high = (low, int(edges[0])) if newest else (int(edges[0]), high)
    if (count := bins.count(low, high)) > WINDOWS_MAX:
        raise SparseWindowsError
    if has_many_cells():
        rows = yield ClusterRead(extent.rows(low, high))
        if count * group_count > UNCHECKED_CELLS_MAX + CELLS_PER_ROW_MAX * rows:
            raise SparseWindowsError
    return WindowGrid(low, high, bins) if bins.width else _calendar_grid(bins, low, high, is_key=bool(form.key))


def _within_partitions(extent: RowTimeProbe, bins: Bins, low: int, high: int) -> Steps[tuple[int, int]]:
    """Narrow a range to the table's time partitions, if their windows cost less than finding the first and last row."""
    span = yield from extent.reader.partition_span(extent.devices, low, high)
    if span is None or max(map(abs, span)) > INT64_MAX // 2:  # an empty window must not overflow
        return low, high
    first = max(low, span[0])
    last = min(high, span[1])
    if bins.count(first, last) > UNPROBED_WINDOWS_MAX:
        return low, high
    return first, last


def _calendar_grid(bins: Bins, low: int, high: int, *, is_key: bool) -> WindowGrid:
    """List calendar windows. If the label `is_key`, each label must have exactly one. Raises SparseWindowsError."""
    if not bins.can_list(low, high):
        raise SparseWindowsError
    starts, labels = bins.windows(low, high)
    if is_key:
        if (labels[1:] < labels[:-1]).any():  # the clocks went back into an earlier window
            raise SparseWindowsError
        firsts = run_starts(labels)
        starts, labels = starts[firsts], labels[firsts]
    return WindowGrid(low, high, bins, starts[1:], labels)
