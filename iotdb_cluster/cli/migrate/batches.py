"""Groups the series of the tree model into batches, and reads and writes their points."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import compress, groupby, islice
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.client.connection import PageColumn, RequestRefused, ResultPage
from iotdb_cluster.cli.import_export.tablet_sender import TabletSender, split_rows
from iotdb_cluster.cli.migrate.checksums import MigrationRows
from iotdb_cluster.cli.migrate.servers import MigrationSession
from iotdb_cluster.cli.migrate.state import MigrationStateFile
from iotdb_cluster.cli.migrate.sync import RangeSummary, Span
from iotdb_cluster.cli.migrate.target import MigrationTarget
from iotdb_cluster.cli.migrate.ttls import Ttls, ttl_of
from iotdb_cluster.cli.tsfile.paths import internal_path, names_of
from iotdb_cluster.common.blocks import Tablet, client_shape
from iotdb_cluster.common.columns import BoolArray, Column, Int64Array, RowBatch, TextColumn, concat_columns
from iotdb_cluster.common.errors import Status
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.rpc.codec.idl import client
from iotdb_cluster.sql.names import display_path

BATCH_DEVICES_MAX, BATCH_COLUMNS_MAX = 500, 64
PAGE_BYTES = 2 * MIB  # smaller pages of a result are joined
SEPARATE_QUERY_POINTS_MIN = 50_000  # from this many points per device, separate queries cost less than a Device column
_AGGREGATES = ("count", "min_time", "max_time")


class SourceMeasurement(NamedTuple):
    """A measurement to migrate: its internal name, its spelling on the source and its type name."""

    name: str
    source_name: str
    type: str


class MigrationEndpoints(NamedTuple):
    """The sessions of a migration for one data model: to read the source, read the target and write the target."""

    source: MigrationSession
    reader: MigrationSession  # queries the target
    target: MigrationTarget


def coalesce_pages(pages: Iterable[ResultPage]) -> Iterator[list[PageColumn]]:
    """Concatenate result pages until each reaches `PAGE_BYTES`, and yield their columns."""
    pending: list[list[PageColumn]] = []
    size = 0

    def join() -> list[PageColumn]:
        columns = zip(*pending, strict=True)
        return [parts[0].with_cells(concat_columns([part.cells for part in parts])) for parts in columns]

    for page in pages:
        pending.append(page.columns)
        size += RowBatch(np.empty(0, np.int64), [column.cells for column in page.columns]).nbytes
        if size >= PAGE_BYTES:
            yield join()
            pending, size = [], 0
    if pending:
        yield join()


def _runs(column: Column) -> tuple[Int64Array, list[bytes]]:
    """Return where each run of equal strings starts, and its string."""
    strings = column.values
    if not isinstance(strings, TextColumn):
        raise RequestRefused(Status.QUERY_PROCESS_ERROR, "the result has no Device column")
    buffers = [None, pa.py_buffer(np.ascontiguousarray(strings.offsets)), pa.py_buffer(strings.data)]
    array = pa.Array.from_buffers(pa.large_binary(), len(strings), buffers)
    starts = np.flatnonzero(np.append(True, pc.not_equal(array[1:], array[:-1]).to_numpy(zero_copy_only=False)))
    return starts, strings[starts].tolist()


@dataclass(slots=True)
class DeviceBatch:
    """A `SyncBatch` of tree devices whose series are read and copied together."""

    endpoints: MigrationEndpoints
    devices: list[str]
    source_devices: list[str]
    measurements: list[SourceMeasurement]
    series_mask: BoolArray
    ttl_ms: int

    def name(self, device: int, column: int) -> str:
        return display_path(f"{self.devices[device]}.{self.measurements[column].name}")

    def select_devices(self, devices: BoolArray) -> DeviceBatch:
        paths, source_paths = list(compress(self.devices, devices)), list(compress(self.source_devices, devices))
        return replace(self, devices=paths, source_devices=source_paths, series_mask=self.series_mask[devices])

    def _query(
        self, numbers: Sequence[int], expressions: Sequence[str], span: Span, source: bool
    ) -> Iterator[tuple[Int64Array, Int64Array, Column | None, dict[int, list[Column]]]]:
        """Query the devices, applying each format in `expressions`, such as `count({})`, to each measurement.

        Yield per page: the device and first row of each run of rows, the times, and the columns by measurement.
        """
        server = self.endpoints.source if source else self.endpoints.reader
        indexes = np.flatnonzero(self.series_mask[list(numbers)].any(axis=0)).tolist()
        nodes = [server.quote_node(self.measurements[index][source]) for index in indexes]
        paths = [server.quote_path((self.source_devices if source else self.devices)[number]) for number in numbers]
        select_list = ", ".join(expression.format(node) for node in nodes for expression in expressions)
        query = f"SELECT {select_list} FROM {', '.join(paths)}"
        by_device = len(numbers) > 1
        numbers_by_path = {self.devices[number]: number for number in numbers}
        for columns in coalesce_pages(server.pages(query + span.condition() + " ALIGN BY DEVICE" * by_device)):
            times = columns.pop(0).cells if columns[0].is_time else None
            devices, starts = np.array(numbers[:1]), np.zeros(1, np.int64)
            if by_device:  # 0.12 also returns the devices below those in the query
                starts, names = _runs(columns.pop(0).cells)
                devices = np.array([numbers_by_path.get(internal_path(name.decode()), -1) for name in names])
            elif len(columns) > len(indexes) * len(expressions):  # 0.12 also returns deeper series
                depths = {len(names_of(paths[0])) + 1}
                columns = [column for column in columns if len(names_of(column.name)) in depths]
            if len(columns) != len(indexes) * len(expressions):
                raise RequestRefused(
                    Status.TIMESERIES_NOT_EXIST, f"a series of its device was deleted on {server.title}"
                )
            cells = iter(column.cells for column in columns)
            yield devices, starts, times, {index: list(islice(cells, len(expressions))) for index in indexes}

    def summarize(self, span: Span, *, source: bool) -> RangeSummary:
        summary, expressions = RangeSummary.empty(self.series_mask.shape), [f"{name}({{}})" for name in _AGGREGATES]
        for devices, starts, _, cells in self._query(range(len(self.devices)), expressions, span, source):
            for index, columns in cells.items():
                if any(column.type is not DataType.INT64 for column in columns):
                    raise RequestRefused(
                        Status.TIMESERIES_NOT_EXIST, f"the series {self.measurements[index].name} is missing"
                    )
                rows = (devices >= 0) & self.series_mask[devices, index] & columns[1].mask()[starts]
                for matrix, column in zip(summary, columns, strict=True):
                    matrix[devices[rows], index] = column.values[starts[rows]]
        return summary

    def scan(self, span: Span, points: int, *, source: bool) -> Iterator[MigrationRows]:
        numbers = range(len(self.devices))
        groups = (
            [[number] for number in numbers] if points >= SEPARATE_QUERY_POINTS_MIN * len(numbers) else [list(numbers)]
        )
        types = [ClientType[measurement.type].stored_type for measurement in self.measurements]
        for group in groups:
            for devices, starts, time_column, cells in self._query(group, ["{}"], span, source):
                if time_column is None or any(columns[0].type is not types[index] for index, columns in cells.items()):
                    raise RequestRefused(Status.TIMESERIES_NOT_EXIST, "the type of a series of its device has changed")
                times = np.asarray(time_column.values)
                columns = [
                    cells[index][0] if index in cells else Column.nulls(kind, len(times))
                    for index, kind in enumerate(types)
                ]
                if (devices < 0).any():
                    lengths = np.diff(starts, append=len(times))
                    rows, lengths = (devices >= 0).repeat(lengths), lengths[devices >= 0]
                    devices, starts = devices[devices >= 0], lengths.cumsum() - lengths
                    times, columns = times[rows], [column[rows] for column in columns]
                if len(times):
                    yield MigrationRows(devices, starts, times, times, columns)

    def _tablets(self, rows: MigrationRows) -> Iterator[Tablet]:
        lengths = np.diff(rows.starts, append=len(rows.times))
        counts = np.stack([np.add.reduceat(column.mask(), rows.starts, dtype=np.int64) for column in rows.columns], 1)
        counts *= self.series_mask[rows.devices]
        names, types = (
            [measurement.name for measurement in self.measurements],
            [ClientType[measurement.type] for measurement in self.measurements],
        )
        runs = zip(rows.devices.tolist(), rows.starts.tolist(), lengths.tolist(), counts.tolist(), strict=True)
        for number, start, length, points in runs:
            part = slice(start, start + length)
            columns = [
                Column(column.type, column.values[part]) if count == length else column[part]
                for column, count in zip(rows.columns, points, strict=True)
                if count
            ]
            if columns:
                shape = client_shape(tuple(compress(names, points)), tuple(compress(types, points)))
                yield from split_rows(Tablet(self.devices[number], shape, rows.times[part], columns))

    def write(self, pages: Iterable[MigrationRows]) -> dict[tuple[int, int], str]:
        session, reasons = self.endpoints.target.session, {}
        names = [measurement.name for measurement in self.measurements]
        groups = (list(self._tablets(rows)) for rows in pages)
        try:
            for tablets, rejections in TabletSender(session).send((tablets, tablets) for tablets in groups):
                for index, column, _, reason, _ in rejections:
                    tablet = tablets[index]
                    reasons[self.devices.index(tablet.device), names.index(tablet.shape.measurements[column])] = reason
        except BaseException:
            session.disconnect()  # responses may be outstanding
            raise
        return reasons

    def delete(self, series: BoolArray, span: Span) -> None:
        paths = [self.name(device, column) for device, column in np.argwhere(series).tolist()]
        call = "deleteData", lambda session: client().TSDeleteDataReq(session, paths, span.start, span.end)
        if paths and (status := self.endpoints.target.session.write(*call)) is not None:
            raise RequestRefused(status.code, status.message)


def plan_batches(state: MigrationStateFile, ttls: Ttls) -> None:
    """Fill the state table `parts` with one row per device and group of up to `BATCH_COLUMNS_MAX` of its series."""

    def parts() -> Iterator[tuple[int, str, str, str]]:
        rows = state.db.execute("SELECT device, source_device, name, source_name, type FROM series ORDER BY 1, 3")
        for (device, source_device), series in groupby(rows, lambda row: row[:2]):
            ttl = ttl_of(ttls, names_of(device)) if ttls else 0
            while shape := [row[2:] for row in islice(series, BATCH_COLUMNS_MAX)]:
                yield ttl, json.dumps(shape), device, source_device

    state.clear("parts")
    state.db.executemany("INSERT INTO parts VALUES (?, ?, ?, ?)", parts())


def device_batches(state: MigrationStateFile, endpoints: MigrationEndpoints) -> Iterator[DeviceBatch]:
    """Yield the tree's device batches in a reproducible order. Within a batch, a measurement has only one type."""
    members: dict[str, tuple[str, list[SourceMeasurement]]] = {}
    union: dict[str, SourceMeasurement] = {}
    batch_ttl = 0

    def batch() -> DeviceBatch:
        indexes = {name: index for index, name in enumerate(union)}
        series_mask = np.zeros((len(members), len(union)), np.bool_)
        for row, (_, shape) in zip(series_mask, members.values(), strict=True):
            row[[indexes[measurement.name] for measurement in shape]] = True
        source_devices = [source_device for source_device, _ in members.values()]
        return DeviceBatch(endpoints, list(members), source_devices, list(union.values()), series_mask, batch_ttl)

    for (ttl, text), rows in groupby(state.db.execute("SELECT * FROM parts ORDER BY 1, 2, 3"), lambda row: row[:2]):
        shape = list(map(SourceMeasurement._make, json.loads(text)))
        by_name = {measurement.name: measurement for measurement in shape}
        fits = ttl == batch_ttl and len(union | by_name) <= BATCH_COLUMNS_MAX and union | by_name == by_name | union
        for _, _, device, source_device in rows:
            if members and (not fits or device in members or len(members) == BATCH_DEVICES_MAX):
                yield batch()
                members, union = {}, {}
            members[device], batch_ttl, fits = (source_device, shape), ttl, True
            union |= by_name
    if members:
        yield batch()
