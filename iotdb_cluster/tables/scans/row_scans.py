"""Reads the rows of a table or view: many devices per request, or one long device through a stream."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from iotdb_cluster.common.columns import Array, Column, Int64Array, RowBatch
from iotdb_cluster.common.limits import SCAN_BATCH_BYTES, SCAN_RESPONSE_BYTES_MAX
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.budget import scale_to_budget
from iotdb_cluster.query.devices.pages import ScanPage, batch_of, device_of_rows
from iotdb_cluster.query.devices.sets import DeviceSelection, MatchedMeasurementSet, series_of
from iotdb_cluster.query.operators.basic import SeriesScan, batch_rows_for
from iotdb_cluster.query.planner.matching import CHUNK_DEVICES_MAX
from iotdb_cluster.query.requests import DevicePart, MeasurementInfo, ReadPages, Steps
from iotdb_cluster.storage.statistics.states import run_starts
from iotdb_cluster.tables.arrays import ARROW_TYPES, LABEL_TYPE, integer_array, labels_at, to_arrow
from iotdb_cluster.tables.catalog import Category, TableColumn
from iotdb_cluster.tables.layout import ROW_MARKER, field_series, measurement_name
from iotdb_cluster.tables.scans.interface import DeviceList, RowScan
from iotdb_cluster.tables.views import source_types

FIRST_DEVICES = tunable(4_096, tests=(2,))  # devices in the first request; later requests adapt to the response size
# A scan that needs only a few rows tries one device, which is read only that far. Then it requests this many, ...
FIRST_DEVICES_LIMITED = tunable(8, tests=(1,))
FIRST_SERIES_LIMITED = 256  # ... but only as many as have this many series
GROWTH = 4
BOUNDED_REQUEST_BYTES = 4 * SCAN_RESPONSE_BYTES_MAX  # the data groups share it evenly, but one may have most rows
FieldKey = tuple[str, str]  # a measurement and its declared type


def source_keys(field: TableColumn) -> list[FieldKey]:
    """Return the keys of all series that the field reads.

    A device of a view has at most one of them. For a widened field, the first that has a value in a row counts.
    """
    if field.earlier_types:
        return [(name, kind.name) for name, kind in field_series(field).items()]
    return [(measurement_name(field), kind.name) for kind in source_types(field)]


def key_of(measurement: MeasurementInfo) -> FieldKey:
    return measurement.name, measurement.declared_type


def makes_rows(devices: DeviceList, measurement: MeasurementInfo) -> bool:
    """Return whether a point of this measurement implies that a table row exists at its time.

    This is true of a table's row marker series, and of every field of a view.
    """
    return devices.table.view is not None or measurement.name == ROW_MARKER


def needed_measurements(
    devices: DeviceList, members: MatchedMeasurementSet, wanted: Collection[FieldKey], *, with_rows: bool = True
) -> tuple[MeasurementInfo, ...]:
    """Return the wanted measurements of a set and, `with_rows`, those that make rows."""
    if with_rows and devices.table.view is not None:
        return members.measurements
    marker = ROW_MARKER if with_rows else None
    names = {marker, *(name for name, _ in wanted)}
    named = [item for item in members.measurements if item.name in names]  # there may be thousands of others
    return tuple([item for item in named if item.name == marker or key_of(item) in wanted])


def order_by_set(selection: DeviceSelection) -> Int64Array:
    return np.argsort(selection.set_of, kind="stable") if len(selection.sets) > 1 else np.arange(len(selection))


def runs_by_set(
    selection: DeviceSelection, positions: Int64Array
) -> Iterator[tuple[MatchedMeasurementSet, int, Int64Array]]:
    """Split devices that are sorted by measurement set into runs. Yield (set, start in `positions`, positions)."""
    if len(selection.sets) == 1:
        yield selection.sets[0], 0, positions
        return
    starts = run_starts(selection.set_of[positions]).tolist()
    for start, stop in zip(starts, [*starts[1:], len(positions)], strict=True):
        yield selection.sets[selection.set_of[positions[start]]], start, positions[start:stop]


class ScannedRows(NamedTuple):
    """Scanned rows of devices that share a measurement set. Row i belongs to the device at position `devices[i]`."""

    devices: Array
    times: Int64Array
    columns: dict[FieldKey, Column]


class TableRowFetcher:
    """Fetches the rows of a table scan, with at least the `wanted` fields.

    With `sparse_bytes`, it asks for responses of that size in which columns may be sparse; see `ReadPages`.
    """

    def __init__(self, scan: RowScan, wanted: Collection[FieldKey], sparse_bytes: int = 0) -> None:
        self._sparse_bytes = sparse_bytes
        self._devices, self._wanted = scan.devices, wanted
        self._span, self._rows_each = (scan.low, scan.high), scan.rows_each
        self._unread = order_by_set(scan.devices.selection)[: None if scan.low <= scan.high else 0]
        limited = max(1, min(FIRST_DEVICES_LIMITED, FIRST_SERIES_LIMITED // max(1, len(wanted))))
        self._second_chunk = limited if scan.rows_max else 0
        self._chunk = 1 if scan.rows_max else FIRST_DEVICES  # 0: the next device is streamed
        self._is_bounded = scan.is_bounded
        self._stream: SeriesScan | None = None
        self._streamed_rows = self._streamed_bytes = 0

    @property
    def is_streaming(self) -> bool:
        """Whether it is in the middle of a device that does not fit in a response."""
        return self._stream is not None

    def pull(self) -> Steps[list[ScannedRows] | None]:
        """Return the next rows, one item per measurement set, or None at the end."""
        while len(self._unread):
            if pieces := (yield from (self._read_chunk() if self._chunk else self._read_stream())):
                return pieces
        return None

    def _measurements(self, members: MatchedMeasurementSet) -> tuple[MeasurementInfo, ...]:
        return needed_measurements(self._devices, members, self._wanted)

    def _part(self, members: MatchedMeasurementSet, positions: Int64Array) -> DevicePart:
        read, names = self._measurements(members), self._devices.selection.names(positions)
        return DevicePart(members.database_id, members.visible_from, names, read, returned=len(read))

    def _read_chunk(self) -> Steps[list[ScannedRows]]:
        """Read the next chunk of devices in one request, and adapt the chunk size to the response."""
        selection, chunk = self._devices.selection, self._unread[: self._chunk]
        runs = list(runs_by_set(selection, chunk))
        parts = [self._part(members, positions) for members, _, positions in runs]
        bytes_max = BOUNDED_REQUEST_BYTES if self._is_bounded else scale_to_budget(SCAN_BATCH_BYTES)
        bytes_max = self._sparse_bytes or bytes_max
        request = ReadPages(tuple(parts), (self._span,), bytes_max, self._rows_each, bool(self._sparse_bytes))
        pages: list[ScanPage] = yield request
        pieces, done, size = [], 0, 0
        for (_, _, positions), part, page in zip(runs, parts, pages, strict=True):
            if page.rows is not None:
                columns = dict(zip(map(key_of, part.measurements), page.rows.columns, strict=True))
                pieces.append(ScannedRows(positions[device_of_rows(page.rows)], page.rows.times, columns))
                size += batch_of(page.rows).nbytes
            done += page.done
            if page.done < len(positions):
                break
        fitting = bytes_max * 3 // 4 * done // (size + 1)
        limit = min(max(GROWTH * done, self._second_chunk), CHUNK_DEVICES_MAX) if done == len(chunk) else done
        self._unread, self._chunk = self._unread[done:], min(limit, max(1, fitting))
        return pieces

    def _open(self, low: int, ascending: bool) -> SeriesScan:
        selection, position = self._devices.selection, self._unread[0]
        members = selection.sets[selection.set_of[position]]
        location = members.database, members.database_id, members.visible_from
        series = [series_of(selection.devices[position], item, *location) for item in self._measurements(members)]
        rows = min(batch_rows_for(series), abs(self._rows_each)) if self._rows_each else batch_rows_for(series)
        return SeriesScan(series, low, self._span[1], ascending, rows)

    def _start_of_last_rows(self) -> Steps[int]:
        low, missing, newest_first = self._span[0], -self._rows_each, self._open(self._span[0], ascending=False)
        while missing > 0 and (rows := (yield from newest_first.pull())) is not None:
            low, missing = int(rows.times[-1]), missing - len(rows)
        yield from newest_first.close()
        return low

    def _read_stream(self) -> Steps[list[ScannedRows]]:
        """Read the next rows of one device that is too large for a single response."""
        if self._stream is None:
            low = (yield from self._start_of_last_rows()) if self._rows_each < 0 else self._span[0]
            self._stream, self._streamed_rows, self._streamed_bytes = self._open(low, ascending=True), 0, 0
        rows: RowBatch | None = None
        if not 0 < self._rows_each <= self._streamed_rows:
            rows = yield from self._stream.pull()
        if rows is None:
            yield from self._stream.close()
            # then the next device probably is, too
            is_long = self._streamed_bytes > scale_to_budget(SCAN_BATCH_BYTES) // 2
            self._stream, self._unread, self._chunk = None, self._unread[1:], 0 if is_long else GROWTH
            return []
        self._streamed_rows, self._streamed_bytes = self._streamed_rows + len(rows), self._streamed_bytes + rows.nbytes
        selection, position = self._devices.selection, self._unread[0]
        keys = map(key_of, self._measurements(selection.sets[selection.set_of[position]]))
        return [ScannedRows(np.full(len(rows), position), rows.times, dict(zip(keys, rows.columns, strict=True)))]


class RowCursor:
    """Returns the rows of a `RowScan` as Arrow batches."""

    def __init__(self, scan: RowScan) -> None:
        devices = self._devices = scan.devices
        self._columns = [devices.table.by_name[name] for name in scan.columns]
        wanted = {key for column in self._columns if column.category is Category.FIELD for key in source_keys(column)}
        self._source, self._missing = TableRowFetcher(scan, wanted), scan.rows_max or math.inf
        self.schema = pa.schema(
            (column.name, LABEL_TYPE if column.name in devices.labels else ARROW_TYPES[column.type])
            for column in self._columns
        )
        self._with_positions = scan.with_positions
        if scan.with_positions:
            self.schema = self.schema.append(pa.field("", pa.int64()))

    def next(self) -> Steps[pa.RecordBatch | None]:
        pieces = (yield from self._source.pull()) if self._missing > 0 else None
        if pieces is None:
            return None
        devices = np.concatenate([piece.devices for piece in pieces])
        self._missing -= len(devices)
        labels, starts = self._devices.labels, run_starts(devices)
        runs = devices[starts], np.concatenate((starts[1:], (len(devices),))) - starts
        arrays = [
            labels_at(labels[column.name], *runs) if column.name in labels else _values(column, pieces)
            for column in self._columns
        ]
        if self._with_positions:
            arrays.append(integer_array(devices))
        return pa.RecordBatch.from_arrays(arrays, schema=self.schema)


def _values(column: TableColumn, pieces: list[ScannedRows]) -> pa.Array:
    arrays = [to_arrow(stored_column(column, piece.times, piece.columns), column.type) for piece in pieces]
    return arrays[0] if len(arrays) == 1 else pa.concat_arrays(arrays)


def stored_column(column: TableColumn, times: Int64Array, series: Mapping[FieldKey, Column]) -> Column:
    """Return the time or a field of some rows in the column's type, or nulls if they have none of its series."""
    if column.category is Category.TIME:
        return Column(column.type.stored_type, times)
    if not (stored := [series[key] for key in source_keys(column) if key in series]):
        return Column.nulls(column.type.stored_type, len(times))
    return merge_series(stored, column.type.stored_type)


def merge_series(stored: Sequence[Column], kind: DataType) -> Column:
    """Return a field's values from the columns of its `source_keys`. In each row, the first with a value counts."""
    values, *earlier = stored
    if values.type is not kind:
        values = Column(kind, np.asarray(values.values, kind.dtype), values.valid)
    for narrower in earlier:
        if values.valid is not None:
            numbers = np.where(values.valid, np.asarray(values.values), np.asarray(narrower.values, kind.dtype))
            values = Column(kind, numbers, None if narrower.valid is None else values.valid | narrower.valid)
    return values
