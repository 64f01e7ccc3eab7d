"""Reads the rows of a table from either server of a migration, and writes them to the target."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

import numpy as np

from iotdb_cluster.cli.client.connection import RequestRefused
from iotdb_cluster.cli.import_export.files.batch import TableTablet
from iotdb_cluster.cli.import_export.import_session import ImportSession
from iotdb_cluster.cli.import_export.tablet_sender import TabletSender
from iotdb_cluster.cli.migrate.batches import MigrationEndpoints, coalesce_pages
from iotdb_cluster.cli.migrate.checksums import MigrationRows, mix, value_bits
from iotdb_cluster.cli.migrate.servers import first_cell
from iotdb_cluster.cli.migrate.sync import RangeSummary, Span
from iotdb_cluster.cli.migrate.table_schema import MigratedTable
from iotdb_cluster.common.columns import BoolArray
from iotdb_cluster.common.errors import Status
from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables.catalog import Category, TableColumn


@dataclass(slots=True)
class TableBatch:
    """A `SyncBatch` for a table, treated as one device. The tags are part of each row's key; column 0 is the time."""

    endpoints: MigrationEndpoints
    session: ImportSession
    table: MigratedTable
    series_mask: BoolArray = field(init=False)
    ttl_ms: int = field(init=False)

    def __post_init__(self) -> None:
        self.series_mask, self.ttl_ms = np.ones((1, len(self.table.columns) + 1), np.bool_), self.table.ttl_ms

    def name(self, _device: int, column: int) -> str:
        return f"{self.table.title}.{self.table.columns[column - 1][0] if column else self.table.time_column}"

    def select_devices(self, _devices: BoolArray) -> TableBatch:
        return self

    def _columns(self, source: bool) -> list[str]:
        time = self.table.time_column if source else self.table.target_time_column
        return [quote_name(time), *(quote_name(column[0]) for column in self.table.columns)]

    def summarize(self, span: Span, *, source: bool) -> RangeSummary:
        server = self.endpoints.source if source else self.endpoints.reader
        time, *others = self._columns(source)
        selected = ", ".join([f"min({time})", f"max({time})", "count(*)", *(f"count({name})" for name in others)])
        summary = RangeSummary.empty(self.series_mask.shape)
        for page in server.pages(f"SELECT {selected} FROM {self.table.sql}{span.condition(time)}"):
            first, last, *counts = (column.cells.tolist()[0] for column in page.columns)
            if counts[0]:
                summary.counts[0], summary.first[0], summary.last[0] = counts, first, last
        return summary

    def scan(self, span: Span, _points: int, *, source: bool) -> Iterator[MigrationRows]:
        server, names = self.endpoints.source if source else self.endpoints.reader, self._columns(source)
        query = f"SELECT {', '.join(names)} FROM {self.table.sql}{span.condition(names[0])}"
        for page in coalesce_pages(server.pages(query)):
            columns = [column.cells for column in page]
            times = np.asarray(columns[0].values)
            keys = times.astype(np.uint64)
            for (_, _, category), column in zip(self.table.columns, columns[1:], strict=True):
                if category == "TAG":
                    keys = mix(keys) + mix(value_bits(column) + 1) * column.mask()
            yield MigrationRows(np.zeros(1, np.int64), np.zeros(1, np.int64), times, keys, columns)

    def write(self, pages: Iterable[MigrationRows]) -> dict[tuple[int, int], str]:
        table, reasons = self.table, {}
        schema = [TableColumn(name, ClientType[kind], Category[category]) for name, kind, category in table.columns]
        for rows in pages:
            tablet = TableTablet.of(table.database, table.name, schema, rows.times, rows.columns[1:])
            ((_, rejections),) = TabletSender(self.session).send([(None, [tablet])])
            if rejections:
                reasons = {(0, column): rejections[0].reason for column in range(len(rows.columns))}
        return reasons

    def delete(self, series: BoolArray, span: Span) -> None:
        """Delete whole rows, unless that would also delete values of columns that the source lacks."""
        if not series.any():
            return
        rows = self.table.sql + span.condition(quote_name(self.table.target_time_column))
        for name, _, category in self.table.target_only:
            query = f"SELECT count({quote_name(name)}) FROM {rows}"
            if category != "ATTRIBUTE" and first_cell(self.endpoints.reader.fetch_all(query)[0]):
                raise RequestRefused(
                    Status.QUERY_PROCESS_ERROR,
                    f"rows that differ were not deleted, because only the target has the column {name}; "
                    f"drop {'the table' if category == 'TAG' else 'that column'} there, or delete the rows yourself",
                )
        if reason := self.endpoints.target.execute(f"DELETE FROM {rows}"):
            raise RequestRefused(Status.QUERY_PROCESS_ERROR, reason)
