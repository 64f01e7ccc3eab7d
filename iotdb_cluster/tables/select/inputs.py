"""Turns the scans of a translated query into DuckDB's inputs."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeAlias, TypeVar

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.common.columns import Array, Column, DataType, Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, MIB
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.tables.arrays import from_arrow, to_arrow
from iotdb_cluster.tables.scans import (
    AggregateScan,
    BatchCursor,
    DeviceFilter,
    DeviceList,
    LatestScan,
    RowScan,
    TableReader,
)
from iotdb_cluster.tables.select.engine import Connection, Input
from iotdb_cluster.tables.select.plans import Partials, ScanPlan
from iotdb_cluster.tables.select.types import BOOLEAN, INT64, STRING

T = TypeVar("T")


class ClusterRead(NamedTuple):
    """Steps for the coordinator to run. The first step of an `inline` read runs on the event loop."""

    steps: Steps[Any]
    inline: bool = False


Reads: TypeAlias = Generator[ClusterRead, Any, T]
"""A computation that may call DuckDB. It yields each read from the cluster, and is sent its result."""
Read: TypeAlias = Callable[[ClusterRead], Any]
"""Blocks the calling thread until the event loop has carried out a read."""

READ_AHEAD_BYTES = MIB  # of each scan, before DuckDB starts; a smaller input never makes its thread wait
WINDOWS_MAX = 1_000_000  # of a pushed aggregation
UNCHECKED_CELLS_MAX = 500_000  # devices times windows; with more, the extent of the data is looked up first
CELLS_PER_ROW_MAX = 2  # with sparser data, reading the rows is cheaper than aggregating in the data groups


class TooSparse(Exception):
    """An aggregation has too many windows for its rows. The query should run without pushing it down."""


@dataclass(eq=False, slots=True)
class OpenInput:
    """The batches of one scan. `devices` and `rows` count what it has read, for EXPLAIN ANALYZE."""

    plan: ScanPlan
    devices: int
    schema: pa.Schema
    open: Callable[[], BatchCursor]
    convert: Callable[[pa.RecordBatch], pa.RecordBatch]
    ahead: list[pa.RecordBatch] = field(default_factory=list)
    is_complete: bool = False  # `ahead` has all batches
    rows: int = 0
    _cursor: BatchCursor | None = None  # continues after `ahead`

    def read_ahead(self, bytes_max: float) -> Steps[None]:
        cursor, held = self.open(), Reservation("the first rows of a table")
        while not self.is_complete and held.size < bytes_max:
            batch = yield from self._next(cursor)
            self.is_complete = batch is None
            if batch is not None:
                self.ahead.append(batch)
                held.add(batch.get_total_buffer_size())
        self._cursor = cursor

    def as_input(self, read: Read | None) -> Input:
        def batches() -> Iterator[pa.RecordBatch]:
            cursor, self._cursor = self._cursor, None
            if self.is_complete or cursor is not None:
                yield from self.ahead
            if not self.is_complete and read is not None:
                cursor = cursor or self.open()
                while (batch := read(ClusterRead(self._next(cursor)))) is not None:
                    yield batch

        return Input(self.schema, batches, is_large=not self.is_complete)

    def _next(self, cursor: BatchCursor) -> Steps[pa.RecordBatch | None]:
        batch = yield from cursor.next()
        if batch is None:
            return None
        self.rows += batch.num_rows
        return self.convert(batch)


class _Rows:
    """A cursor over rows that are in memory."""

    def __init__(self, rows: pa.Table) -> None:
        self.schema = rows.schema
        self._batches = iter(rows.to_batches())

    def next(self) -> Steps[pa.RecordBatch | None]:
        yield from ()
        return next(self._batches, None)


def open_input(plan: ScanPlan, reader: TableReader, connection: Connection) -> Reads[OpenInput]:
    """Select the devices and windows of a scan. Raises TooSparse."""
    table = plan.table
    # DuckDB needs one column to count the rows.
    columns = {name: column.name for name, column in plan.columns.items()}
    columns = columns or {"row": (table.columns[0] if table.is_system else table.time).name}
    if table.is_system:
        rows = yield ClusterRead(reader.system_rows(table), inline=True)
        return _opened(plan, 0, lambda: _Rows(rows), columns, {})
    tags = {tag.name: plan.choices[tag.name] for tag in table.tags if tag.name in plan.choices}
    tested = [label for test in plan.device_tests for label in test.labels.values()]
    wanted = DeviceFilter(tags, {*columns.values(), *plan.choices, *tested}, plan.low, plan.high)
    devices = _selected((yield ClusterRead(reader.devices(table, wanted))), plan, connection)
    is_empty = plan.low > plan.high or not len(devices)
    low, high = (0, 0) if is_empty else (plan.low, plan.high)
    request: RowScan | AggregateScan | LatestScan
    partials = plan.partials
    lookups: dict[str, tuple[pa.Array, str]] = {}
    if partials is None:
        request = RowScan(devices, tuple(columns.values()), low, high, plan.rows_each, plan.bounds)
    else:
        labels = devices.labels
        lookups = {name: (labels[column], "device") for name, column in columns.items() if column in labels}
        columns, per_device = partials.columns, bool(lookups)
        if partials.latest:
            columns = {**columns, partials.time: "last_time"}
            request = LatestScan(devices, tuple(partials.fields), low)
        else:
            starts, ends = yield from _windows(partials, devices, low, high, reader, connection)
            lookups[partials.time] = _arrow(starts), "window"
            parts = set(columns.values())
            row_counts, row_times = "rows" in parts, not parts.isdisjoint(("first_time", "last_time"))
            fields = tuple(partials.fields.items())
            request = AggregateScan(devices, fields, starts, ends, row_counts, row_times, per_device)
    opened = _opened(plan, len(devices), lambda: reader.scan(request), columns, lookups)
    opened.is_complete = is_empty
    return opened


def _opened(
    plan: ScanPlan,
    devices: int,
    open_cursor: Callable[[], BatchCursor],
    columns: Mapping[str, str],
    lookups: Mapping[str, tuple[pa.Array, str]],
) -> OpenInput:
    """Rename the cursor's `columns` for the SQL, and add `lookups`: values, and the column that indexes them."""
    source = open_cursor().schema
    fields = [(name, source.field(column).type) for name, column in columns.items()]
    schema = pa.schema([*fields, *((name, values.type) for name, (values, _) in lookups.items())])

    def convert(batch: pa.RecordBatch) -> pa.RecordBatch:
        arrays = [batch.column(column) for column in columns.values()]
        arrays += [values.take(batch.column(index)) for values, index in lookups.values()]
        return pa.RecordBatch.from_arrays(arrays, schema=schema)

    return OpenInput(plan, devices, schema, open_cursor, convert)


def device_input(devices: DeviceList, labels: Mapping[str, str]) -> Input:
    """Return a table with each device's position as `device`, and its labels under the keys of `labels`."""
    arrays = [_arrow(np.arange(len(devices))), *(devices.labels[label] for label in labels.values())]
    batch = pa.RecordBatch.from_arrays(arrays, names=["device", *labels])
    return Input(batch.schema, lambda: iter((batch,)))


def _arrow(numbers: Int64Array) -> pa.Array:
    return to_arrow(Column(DataType.INT64, numbers), INT64)


def integers(column: pa.ChunkedArray) -> Int64Array:
    return np.asarray(from_arrow(column, INT64).values)


def _selected(devices: DeviceList, plan: ScanPlan, connection: Connection) -> DeviceList:
    for label, texts in plan.choices.items():
        wanted = to_arrow(Column.of(DataType.TEXT, [text.encode(errors="replace") for text in texts]), STRING)
        matches = np.asarray(from_arrow(pc.is_in(devices.labels[label], value_set=wanted), BOOLEAN).values)
        devices = devices if matches.all() else devices.take(np.flatnonzero(matches))
    if not plan.device_tests or not len(devices):
        return devices
    labels = {name: label for test in plan.device_tests for name, label in test.labels.items()}
    sql = f"SELECT device FROM devices WHERE {' AND '.join(test.sql for test in plan.device_tests)}"
    return devices.take(np.sort(integers(connection.table(sql, {"devices": device_input(devices, labels)})[0])))


def _windows(
    partials: Partials, devices: DeviceList, low: int, high: int, reader: TableReader, connection: Connection
) -> Reads[tuple[Int64Array, Int64Array]]:
    """Return the inclusive bounds of the windows, clipped to the time range."""
    bins = partials.bins
    is_open_ended = low == INT64_MIN or high == INT64_MAX
    if bins is not None and (is_open_ended or bins.count(low, high) * len(devices) > UNCHECKED_CELLS_MAX):
        whole_range = AggregateScan(devices, (), _array(low), _array(high), per_device=False)
        rows, first, last = yield ClusterRead(_extent(reader.scan(whole_range)))
        low, high = (first, last) if rows else (low, low)
        count = bins.count(low, high)
        if count > WINDOWS_MAX or count * len(devices) > UNCHECKED_CELLS_MAX + CELLS_PER_ROW_MAX * rows:
            raise TooSparse
    if bins is None or low == high:
        return _array(low), _array(high)
    later: Array
    if bins.months:
        later = np.sort(integers(connection.table(bins.starts(low, high, "start"), {})[0]))[1:]
    else:
        second = min(bins.first_start(low) + bins.width, high)  # beyond `high` it is unused, and might overflow
        later = second + np.arange(bins.count(low, high) - 1) * bins.width
    return np.concatenate((_array(low), later)), np.concatenate((later - 1, _array(high)))


def _array(number: int) -> Int64Array:
    return np.array([number], np.int64)


def _extent(cursor: BatchCursor) -> Steps[tuple[int, int, int]]:
    """Return the number of rows, and the first and last time."""
    rows, firsts, lasts = 0, [], []
    while (batch := (yield from cursor.next())) is not None:
        rows += int(integers(batch.column("rows")).sum())
        firsts.append(int(integers(batch.column("first_time")).min()))
        lasts.append(int(integers(batch.column("last_time")).max()))
    return rows, min(firsts, default=0), max(lasts, default=0)
