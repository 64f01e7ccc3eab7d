"""Writes rows to tables of the table model."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from typing import Any

from iotdb_cluster.cli.client.connection import Connection
from iotdb_cluster.cli.import_export.import_session import ImportSession
from iotdb_cluster.cli.import_export.tablets import request_of, split_rows
from iotdb_cluster.cli.tsfile.index import TableColumn
from iotdb_cluster.common.columns import ClientType, Column, Int64Array, Tablet, client_shape
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.tables import catalog


def quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


class TableWriter:
    """Creates a database when it first writes to it. Raises Unconfirmed if the server gives no final response."""

    def __init__(self, connect: Callable[[], Connection], retry_s: float) -> None:
        self._connect = connect
        self.session = ImportSession(self._open, retry_s)
        self._database = ""

    def close(self) -> None:
        self.session.disconnect()

    def _open(self) -> Connection:
        with closing(self._connect()) as tree:
            connection = tree.open_another(CURRENT_DIALECT, tables=True)
        try:
            if self._database:
                connection.execute(f"USE {quoted(self._database)}")
        except BaseException:
            connection.abandon()
            raise
        return connection

    def _use(self, database: str) -> str | None:
        self._database = ""
        self.close()
        refused = self.session.execute(f"CREATE DATABASE IF NOT EXISTS {quoted(database)}")
        if reason := self.session.execute(f"USE {quoted(database)}"):
            return refused or reason
        self._database = database
        return None

    def describe(self, database: str, table: str) -> dict[str, catalog.TableColumn]:
        """Return the columns by name; none if the table does not exist or the user has no privilege on it."""
        rows = self.session.query(f"DESC {quoted(database)}.{quoted(table)}")
        return {
            name: catalog.TableColumn(name, ClientType[kind], catalog.Category[category])
            for name, kind, category in ([cell.decode() for cell in row] for row in rows)
        }

    def write(
        self, database: str, table: str, schema: Sequence[TableColumn], times: Int64Array, columns: list[Column]
    ) -> str | None:
        """Return the reason if the server rejects some of the values. A missing table or column is created."""
        if database != self._database and (reason := self._use(database)):
            return reason
        shape = client_shape(tuple(column.name for column in schema), tuple(column.type for column in schema))
        parts = split_rows(Tablet("table", shape, times, columns))
        reasons = [self._insert(table, schema, part) for part in parts]
        return next(filter(None, reasons), None)

    def _insert(self, table: str, schema: Sequence[TableColumn], tablet: Tablet) -> str | None:
        def request(session: int) -> Any:
            insert = request_of(session, tablet)
            insert.deviceId, insert.measurements = table, list(tablet.shape.measurements)
            insert.writeToTable, insert.columnCategories = True, [column.category for column in schema]
            return insert

        return self.session.change("insertTablet", request)
